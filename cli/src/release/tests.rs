use std::fs;

use proptest::prelude::*;
use tempfile::TempDir;

use super::*;

const ARM: &str = "swarm-1.2.3-linux-aarch64.tar.gz";
const X86: &str = "swarm-1.2.3-linux-x86_64.tar.gz";

/// Writes release 1.2.3. Each program is the start of an ELF header, followed by its name.
pub fn directory() -> (TempDir, Location) {
    let dir = tempfile::tempdir().unwrap();
    let mut sums = format!("{}  install.sh\n", "0".repeat(64));
    for (file, machine) in [(ARM, 183), (X86, 62)] {
        for name in ["swarm", "swarmd", "swarm-shim"] {
            let program = [&[0; 18][..], &[machine, 0], name.as_bytes()].concat();
            fs::write(dir.path().join(name), program).unwrap();
        }
        let packed = fs::read(files::pack(&dir.path().join("swarm")).unwrap()).unwrap();
        sums += &format!("{}  {file}\n", hex::encode(Sha256::digest(&packed)));
        fs::write(dir.path().join(file), packed).unwrap();
    }
    fs::write(dir.path().join(checksums::FILE), sums).unwrap();
    let location = Location::Path(dir.path().to_owned());
    (dir, location)
}

#[tokio::test]
async fn a_damaged_release_is_refused_with_the_cause() {
    for (damage, cause) in [
        (
            format!("truncate -s -1 {ARM}"),
            "does not match its checksum",
        ),
        (format!("rm {ARM}"), "cannot get swarm-1.2.3-linux-aarch64"),
        (
            format!("cp {X86} {ARM}; sha256sum -b *.gz >$sums"),
            "programs for x86_64",
        ),
        (
            format!("echo >{ARM}; sha256sum *.gz >$sums"),
            "cannot use the archive",
        ),
        (
            format!("sha256sum {X86} >$sums"),
            "no checksum of an archive for aarch64",
        ),
        (format!("sha256sum {ARM} >>$sums"), "more than one release"),
        (
            "sed -i /x86/s/-1.2.3/-1.2.4/ $sums".into(),
            "more than one release",
        ),
        ("sed -i s,-1.2.3,-/../1, $sums".into(), "no checksum"),
        ("echo '<html>' >$sums".into(), "no checksum"),
        ("truncate -s 2M $sums".into(), "limit of 1 MiB"),
        ("rm $sums".into(), "cannot get SHA256SUMS"),
    ] {
        let (dir, location) = directory();
        let mut shell = std::process::Command::new("sh");
        shell.args(["-ec", &damage]).env("sums", checksums::FILE);
        assert!(shell.current_dir(&dir).status().unwrap().success());
        let fetched = async { Release::open(&location).await?.archive("aarch64").await };
        let error = fetched.await.unwrap_err();
        assert!(error.contains(cause), "{damage}: {error}");
    }
}

#[test]
fn a_location_is_a_path_or_a_web_address() {
    assert_eq!(
        "https://a/b/".parse(),
        Ok(Location::Url("https://a/b".into()))
    );
    assert_eq!("file:///a".parse(), Ok(Location::Path("/a".into())));
    assert_eq!("dist".parse(), Ok(Location::Path("dist".into())));
    assert!("ftp://a".parse::<Location>().is_err());
    assert!("".parse::<Location>().is_err());
}

proptest! {
    #[test]
    fn no_listed_name_leaves_the_directory(text in "[0-9a-f]{63,64} [ *]swarm-[a./?é]{0,4}-linux-.{0,2}\\.tar\\.gz") {
        for listed in Checksums::parse(&text).iter().flat_map(|it| it.archives.values()) {
            prop_assert!(!listed.name.contains(['/', '?', '#', '%']));
        }
    }
}
