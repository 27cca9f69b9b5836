//! Runs the user's own `docker` command, to build and to export images.

use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use swarm_proto::docker_paths::CREATE_BUILDER;

use swarm_compose::Build;
use swarm_image_format::Bundle;

use crate::output::meter::Metered;

fn docker() -> Command {
    let mut command = Command::new("docker");
    command.stdin(Stdio::null());
    command
}

fn not_started(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => "docker is not installed on this machine".to_owned(),
        _ => format!("cannot run docker: {error}"),
    }
}

/// Checks that `docker` reaches an engine that can build images. Blocks.
pub fn check() -> Result<(), String> {
    let version = docker()
        .args(["version", "--format", "{{json .Server}}"])
        .output();
    let version = version.map_err(|error| not_started(&error))?;
    if !version.status.success() {
        let text = String::from_utf8_lossy(&version.stderr);
        return Err(format!("docker failed: {}", text.trim()));
    }
    let server: serde_json::Value = serde_json::from_slice(&version.stdout).unwrap_or_default();
    let has_builder = std::env::var_os("BUILDX_BUILDER").is_some_and(|it| !it.is_empty());
    if server["Platform"]["Name"] == "swarm" && !has_builder {
        Err(format!(
            "docker is connected to swarmd, which cannot build images without a builder ({CREATE_BUILDER})"
        ))
    } else {
        Ok(())
    }
}

/// Builds an image. Docker's output goes to standard error. Blocks.
pub fn build(build: &Build, platform: &str, quiet: bool) -> Result<(), String> {
    let mut command = docker();
    command.args(["build", "--tag", &build.image, "--platform", platform]);
    command.args(&build.flags).stdout(io::stderr());
    if quiet {
        command.arg("--quiet").stdout(Stdio::null());
    }
    // Podman's default format, OCI, has no `HEALTHCHECK`. Docker ignores the variable.
    command.env("BUILDAH_FORMAT", "docker");
    // Other builders than the default one keep the result to themselves.
    if std::env::var_os("BUILDX_BUILDER").is_some() {
        command.arg("--load");
    }
    if build.dockerfile.is_some() {
        command.arg("--file=-").stdin(Stdio::piped());
    }
    let child = command.arg("--").arg(&build.context).spawn();
    let mut child = child.map_err(|error| not_started(&error))?;
    if let Some((mut stdin, text)) = child.stdin.take().zip(build.dockerfile.as_ref()) {
        // If docker has ended early, its exit status says so.
        let _ = stdin.write_all(text.as_bytes());
    }
    match child.wait().map_err(|error| not_started(&error))? {
        status if status.success() => Ok(()),
        status => Err(format!("`docker build` failed ({status})")),
    }
}

/// Exports an image into `dir`; see [`Bundle::read`]. Blocks.
pub fn save(image: &str, dir: &Path, platform: &str, quiet: bool) -> Result<Vec<Bundle>, String> {
    let mut command = docker();
    command.args(["save", "--", image]);
    let child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mut child = child.map_err(|error| not_started(&error))?;
    let archive = child.stdout.take().ok_or("docker has no output")?;
    let mut archive = Metered::new(archive, "Read", quiet);
    let bundles = Bundle::read(archive.by_ref(), dir, platform);
    if bundles.is_ok() {
        // Padding follows the end of the archive.
        let _ = io::copy(&mut archive, &mut io::sink());
    }
    drop(archive);
    let ended = child
        .wait_with_output()
        .map_err(|error| not_started(&error))?;
    let message = String::from_utf8_lossy(&ended.stderr);
    match (ended.status.success(), message.trim()) {
        (false, message) if !message.is_empty() && !message.ends_with("broken pipe") => {
            Err(format!("`docker save` failed for {image}: {message}"))
        }
        _ => bundles.map_err(|error| error.to_string()),
    }
}
