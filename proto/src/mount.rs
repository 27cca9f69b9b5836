//! The short syntax of volumes and tmpfs mounts, and the rules for mount paths. Docker's API and
//! Compose files use the same syntax.

use std::path::{Component, Path, PathBuf};

use crate::size;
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

    /// Builds a tmpfs mount from options such as "size=64m,mode=1777". Does not check their ranges.
    ///
    /// # Errors
    /// Returns the first option that is unknown or malformed.
    pub fn tmpfs<'a>(target: &str, options: &'a str) -> Result<Self, &'a str> {
        let mut mount = Self {
            r#type: MountType::Tmpfs.into(),
            target: target.to_owned(),
            ..Self::default()
        };
        for option in options.split(',').filter(|option| !option.is_empty()) {
            match option.split_once('=').unwrap_or((option, "")) {
                ("size", size) => mount.tmpfs_size_bytes = signed_size(size).ok_or(option)?,
                ("mode", mode) => {
                    mount.tmpfs_mode = u32::from_str_radix(mode, 8).map_err(|_| option)?;
                }
                ("ro", "") => mount.read_only = true,
                // Accepted without effect, because every container tmpfs has these by default.
                ("rw" | "nosuid" | "nodev" | "noexec", "") => {}
                _ => return Err(option),
            }
        }
        Ok(mount)
    }
}

/// Parses a size with an optional sign. Nodes treat a negative tmpfs size as unset.
fn signed_size(text: &str) -> Option<i64> {
    match text.strip_prefix('-') {
        Some(magnitude) => size::parse(magnitude).map(|bytes| -bytes),
        None => size::parse(text.strip_prefix('+').unwrap_or(text)),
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
    fn tmpfs_options_are_parsed() {
        let mount = Mount::tmpfs("/run", "size=1.5MiB,mode=1770,ro,noexec").unwrap();
        assert_eq!(
            (mount.tmpfs_size_bytes, mount.tmpfs_mode),
            (3 << 19, 0o1770)
        );
        assert!(mount.read_only);
        assert_eq!(
            Mount::tmpfs("/run", "size=-1").unwrap().tmpfs_size_bytes,
            -1
        );
        for invalid in ["size=big", "mode=9", "exec", "ro=1"] {
            assert_eq!(Mount::tmpfs("/run", invalid), Err(invalid));
        }
    }

    #[test]
    fn targets_are_absolute_and_below_the_root() {
        assert_eq!(target("/a//./b/"), Some("/a/b".into()));
        for invalid in ["", "a", "./a", "/", "//.", "/a/../b", "/a\0"] {
            assert_eq!(target(invalid), None, "{invalid:?}");
        }
    }
}
