//! The short syntax of volumes, and the rules for mount paths. Docker's API and Compose files use
//! the same syntax.

use std::path::{Component, Path, PathBuf};

use crate::v1::{Mount, MountType};

/// The valid values of `Mount.bind_propagation`. The first is the default.
pub const PROPAGATIONS: [&str; 6] = [
    "rprivate", "private", "rshared", "shared", "rslave", "slave",
];

/// The valid values of `Mount.bind_recursive`. The first is the default.
pub const RECURSIVE_MODES: [&str; 4] = ["enabled", "disabled", "writable", "readonly"];

/// Splits "[SOURCE:]TARGET[:OPTIONS]" into its three parts; a missing part is empty. Returns `None`
/// if there are more parts.
#[must_use]
pub fn split_volume(text: &str) -> Option<(&str, &str, &str)> {
    match text.split(':').collect::<Vec<_>>()[..] {
        [target] => Some(("", target, "")),
        [source, target] => Some((source, target, "")),
        [source, target, options] => Some((source, target, options)),
        _ => None,
    }
}

/// Normalizes an absolute path. Returns `None` if it is relative or contains `..` or a NUL byte.
#[must_use]
pub fn absolute(path: &str) -> Option<PathBuf> {
    let parts = Path::new(path).components();
    let climbs = parts.clone().any(|part| part == Component::ParentDir);
    (path.starts_with('/') && !climbs && !path.contains('\0')).then(|| parts.collect())
}

/// Normalizes a mount target: an [`absolute`] path other than "/".
#[must_use]
pub fn target(path: &str) -> Option<PathBuf> {
    absolute(path).filter(|path| path != Path::new("/"))
}

impl Mount {
    /// Applies the options of a volume or bind mount, such as "ro,rslave".
    ///
    /// # Errors
    /// Returns the first unknown option.
    pub fn apply_options<'a>(&mut self, options: &'a str) -> Result<(), &'a str> {
        for option in options.split(',') {
            match option {
                "ro" => self.read_only = true,
                "nocopy" => self.no_copy = true,
                // No effect: "rw" is the default, SELinux relabelling ("z", "Z") is not
                // implemented, and the others are Docker Desktop's consistency modes.
                "" | "rw" | "z" | "Z" | "consistent" | "cached" | "delegated" => {}
                _ if PROPAGATIONS.contains(&option) => {
                    option.clone_into(&mut self.bind_propagation)
                }
                _ => return Err(option),
            }
        }
        Ok(())
    }

    /// Defaults to "rslave" propagation if this bind mount overlaps the engine's data directory.
    /// A private copy of the mounts in that directory would keep them in use after the engine has
    /// unmounted them.
    ///
    /// # Errors
    /// Fails, and changes nothing, if such a mount has a mode other than "rslave" and "rshared".
    pub fn follow_data_dir(&mut self, data_dir: &Path) -> Result<(), String> {
        let overlaps =
            |source: PathBuf| source.starts_with(data_dir) || data_dir.starts_with(source);
        if self.r#type() != MountType::Bind || !absolute(&self.source).is_some_and(overlaps) {
            return Ok(());
        }
        match self.bind_propagation.as_str() {
            "" => "rslave".clone_into(&mut self.bind_propagation),
            "rslave" | "rshared" => {}
            other => {
                return Err(format!(
                    "invalid mount config: must use either propagation mode \"rslave\" or \"rshared\" when mount source is within the daemon root, daemon root: {data_dir:?}, bind mount source: {:?}, propagation: {other:?}",
                    self.source
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_have_up_to_three_parts() {
        assert_eq!(split_volume("/b"), Some(("", "/b", "")));
        assert_eq!(split_volume("a:/b:ro,z"), Some(("a", "/b", "ro,z")));
        assert_eq!(split_volume("a:/b:ro:z"), None);
        let mut mount = Mount::default();
        assert_eq!(mount.apply_options("ro,,Z,nocopy,rslave"), Ok(()));
        assert!(mount.read_only && mount.no_copy && mount.bind_propagation == "rslave");
        assert_eq!(mount.apply_options("ro,fast"), Err("fast"));
    }

    #[test]
    fn a_bind_that_overlaps_the_data_directory_follows_its_unmounts() {
        let propagation = |source: &str, mode: &str| {
            let mut mount = Mount {
                r#type: MountType::Bind.into(),
                source: source.to_owned(),
                bind_propagation: mode.to_owned(),
                ..Mount::default()
            };
            let checked = mount.follow_data_dir(Path::new("/var/lib/swarm"));
            checked.map(|()| mount.bind_propagation)
        };
        for source in [
            "/",
            "/var/lib/",
            "/var/lib/swarm",
            "/var//lib/swarm/volumes",
        ] {
            assert_eq!(propagation(source, "").unwrap(), "rslave");
            assert_eq!(propagation(source, "rshared").unwrap(), "rshared");
            assert!(
                propagation(source, "slave")
                    .unwrap_err()
                    .contains("daemon root")
            );
        }
        assert_eq!(propagation("/var/lib/swarm2", "").unwrap(), "");
        assert_eq!(propagation("/srv", "private").unwrap(), "private");
    }

    #[test]
    fn targets_are_absolute_and_below_the_root() {
        assert_eq!(target("/a//./b/"), Some("/a/b".into()));
        for invalid in ["", "a", "./a", "/", "//.", "/a/../b", "/a\0"] {
            assert_eq!(target(invalid), None, "{invalid:?}");
        }
    }
}
