//! The paths that an image declares with `VOLUME`, for which a service has no mount. Pure.

use std::collections::BTreeSet;

use crate::mount;
use crate::v1::Mount;

/// Number of paths that a warning lists.
const LISTED_MAX: usize = 5;

/// Returns the `declared` paths that have no mount at or above them, normalized and sorted. Paths
/// that cannot be mount targets, such as "/", are ignored.
///
/// Docker creates a volume below a mount too. That would hide the part of a named volume in which a
/// service already keeps its data.
#[must_use]
pub fn unmounted(declared: &[String], mounts: &[Mount]) -> Vec<String> {
    let paths: BTreeSet<_> = (declared.iter())
        .filter_map(|path| mount::target(&format!("/{path}")))
        .filter(|path| !mounts.iter().any(|mount| path.starts_with(&mount.target)))
        .collect();
    (paths.iter().map(|path| path.display().to_string())).collect()
}

/// Returns the warning about the [`unmounted`] paths, if there are any.
#[must_use]
pub fn warning(declared: &[String], mounts: &[Mount]) -> Option<String> {
    let paths = unmounted(declared, mounts);
    let listed = paths.iter().take(LISTED_MAX);
    let listed: Vec<String> = listed.map(|path| format!("{path:.200}")).collect();
    (!listed.is_empty()).then(|| {
        format!(
            "the image has the VOLUME {} without a mount, so that data does not outlive the task: mount a named volume there to keep it",
            listed.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mount_at_or_above_a_volume_covers_it() {
        let covers = |target: &str, path: &str| {
            let mount = Mount {
                target: target.to_owned(),
                ..Mount::default()
            };
            warning(&[path.to_owned()], &[mount]).is_none()
        };
        assert!(covers("/data/", "data") && covers("/var/lib", "/var/lib/db/"));
        assert!(!covers("/data/sub", "/data") && !covers("/dat", "/data"));
    }

    #[test]
    fn paths_are_normalized_and_invalid_ones_are_ignored() {
        let declared = ["data/", "/data", "/", "", "/a/../b", "//c"].map(str::to_owned);
        assert_eq!(unmounted(&declared, &[]), ["/c", "/data"]);
    }
}
