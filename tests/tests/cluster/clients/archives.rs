//! Loads image archives of other builders and compares a container's files with their layers.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use swarm_lab::IMAGE_DIR;
use swarm_tests::cluster::Cluster;
use swarm_tests::oci::archive::{self, Node};
use swarm_tests::oci::images::Storage;
use swarm_tests::oci::samples;

/// Paths that the engine provides in every container, regardless of the image.
const PROVIDED: [&str; 8] = [
    ".dockerenv",
    "dev",
    "proc",
    "sys",
    "etc/hostname",
    "etc/hosts",
    "etc/mtab",
    "etc/resolv.conf",
];

#[test]
fn image_archives_load_with_the_files_that_their_layers_describe() -> Result<()> {
    let extra = archive::extra()?;
    let cluster = Cluster::up(1, 1)?;
    let dir = tempfile::tempdir()?;
    let storage = Storage::new(&Path::new(IMAGE_DIR).join("registry"), dir.path());
    samples::write(dir.path(), &storage.base_layer("busybox")?)?;
    let samples = archive::list(dir.path())?;
    let program = super::docker("28")?;
    let docker = |args: &[&str], input: Option<&Path>| -> Result<Vec<u8>> {
        let mut command = cluster.command("h1", &program)?;
        command.env("DOCKER_HOST", "unix:///run/swarm/docker.sock");
        if let Some(path) = input {
            command.stdin(std::fs::File::open(path)?);
        }
        let output = command.args(args).output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "docker {args:?}: {errors}");
        Ok(output.stdout)
    };
    let check = |path: &Path| -> Result<()> {
        docker(&["load"], Some(path))?;
        let images = archive::read(path)?;
        let ids: Vec<String> = images
            .iter()
            .map(|it| archive::digest(&it.config))
            .collect();
        for (image, id) in images.iter().zip(&ids) {
            let name = image.tags.first().unwrap_or(id);
            docker(&["create", "--name", "files", name, "none"], None)?;
            let exported = docker(&["export", "files"], None)?;
            docker(&["rm", "-v", "files"], None)?;
            same_files(image, &exported).context(name.clone())?;
        }
        Ok(())
    };
    for path in samples.iter().chain(&extra) {
        check(path).with_context(|| path.display().to_string())?;
        // Otherwise a layer that an earlier archive had in another compression would not be unpacked.
        docker(&["image", "prune", "-af"], None)?;
    }
    for name in ["docker-build", "kaniko"] {
        docker(&["load"], Some(&dir.path().join(format!("{name}.tar"))))?;
        let output = docker(&["run", "--rm", &format!("sample/{name}:1")], None)?;
        ensure!(output == b"final\n", "{name}: {output:?}");
    }
    println!(
        "checked {} sample archives and {} additional ones",
        samples.len(),
        extra.len()
    );
    Ok(())
}

fn same_files(image: &archive::Saved, exported: &[u8]) -> Result<()> {
    let expected = archive::flatten(image.layers.iter().map(|layer| &layer.data[..]))?;
    let found = archive::flatten([exported])?;
    for path in expected.keys().chain(found.keys()) {
        let (expected, found) = (expected.get(path), found.get(path));
        // The engine also creates mount points and the working directory.
        let is_provided = PROVIDED.iter().any(|it| path.starts_with(it))
            || (expected, found) == (None, Some(&Node::Directory));
        ensure!(
            is_provided || expected == found,
            "{path:?} is {found:?}, expected {expected:?}"
        );
    }
    Ok(())
}
