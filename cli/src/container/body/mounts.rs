//! Converts the flags that add mounts: `--volume`, `--mount` and `--tmpfs`. Pure.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use swarm_docker_api::common::Mount;
use swarm_docker_api::engine::config::{KeySet, key_set};
use swarm_flag_values as flag_values;
use swarm_proto::v1::MountType;

/// Splits `--volume` values into anonymous volumes and `Binds` entries.
pub fn volumes(texts: &[String], here: &Path) -> Result<(KeySet, Vec<String>), String> {
    let (mut unnamed, mut binds) = (Vec::new(), Vec::new());
    for text in texts {
        match text.split_once(':') {
            None if text.starts_with('/') => unnamed.push(text.clone()),
            Some((source, rest)) if !source.is_empty() && !rest.is_empty() => {
                // "./data" is a local directory; "data" is a volume.
                let source = if source.starts_with('.') || source.starts_with('/') {
                    absolute(source, here)
                } else {
                    source.to_owned()
                };
                binds.push(format!("{source}:{rest}"));
            }
            _ => {
                return Err(format!(
                    "invalid volume specification: {text:?}: expected SOURCE:TARGET, e.g. data:/var/lib/data"
                ));
            }
        }
    }
    Ok((key_set(unnamed), binds))
}

/// Parses a `--mount` value. A bind mount's source may be relative to `here`.
pub fn mount(text: &str, here: &Path) -> Result<Mount, String> {
    let mut mount = flag_values::mount(text)?;
    if mount.r#type() == MountType::Bind {
        mount.source = absolute(&mount.source, here);
    }
    Ok(Mount::from(&mount))
}

/// Parses `--tmpfs` values, e.g. "/run:size=64m".
pub fn tmpfs(texts: &[String]) -> BTreeMap<String, String> {
    let each = texts.iter().map(|text| {
        let (target, options) = text.split_once(':').unwrap_or((text, ""));
        (target.to_owned(), options.to_owned())
    });
    each.collect()
}

/// Makes a local path absolute, relative to `here`.
fn absolute(path: &str, here: &Path) -> String {
    if path.starts_with('/') {
        path.to_owned()
    } else {
        let parts = here.join(path);
        let parts: PathBuf = parts
            .components()
            .filter(|part| *part != std::path::Component::CurDir)
            .collect();
        parts.to_string_lossy().into_owned()
    }
}
