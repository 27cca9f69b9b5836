//! Tests of `images.rs`.

use super::*;

#[test]
fn an_image_is_in_the_registry_s_files_as_it_was_described() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let storage = Storage::new(dir.path(), dir.path());
    let text = r#"
            [[image]]
            name = "lower"
            layers = [[{ file = "a/b", text = "{n}", own = [7, 8] }]]
            times = 2
            [[image]]
            name = "upper"
            from = "lower"
            layers = [[{ gone = "a/b" }, { opaque = "c" }]]
            compression = "zstd"
            config = { User = "app" }
        "#;
    let file: File = toml::from_str(text)?;
    for image in &file.image {
        storage.make(image)?;
    }
    let (config, layers) = storage.parts_of("upper")?;
    assert_eq!(config["config"]["User"], "app");
    assert_eq!(layers.len(), 3);
    let mut names = Vec::new();
    for (layer, id) in layers
        .iter()
        .zip(config["rootfs"]["diff_ids"].as_array().context("IDs")?)
    {
        let packed = fs::read(storage.data(layer["digest"].as_str().context("digest")?)?)?;
        assert_eq!(layer["size"], packed.len());
        let mut plain = Vec::new();
        if layer["mediaType"]
            .as_str()
            .is_some_and(|kind| kind.ends_with("zstd"))
        {
            plain = zstd::decode_all(&packed[..])?;
        } else {
            flate2::read::GzDecoder::new(&packed[..]).read_to_end(&mut plain)?;
        }
        assert_eq!(*id, hex(Sha256::new().chain_update(&plain)));
        for entry in tar::Archive::new(&plain[..]).entries()? {
            names.push(entry?.path()?.display().to_string());
        }
    }
    assert_eq!(names, ["a/b", "a/b", "a/.wh.b", "c/.wh..wh..opq"]);
    Ok(())
}
