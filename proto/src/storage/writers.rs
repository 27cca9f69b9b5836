//! Which mounts the successive tasks of a slot must not write to at once. Pure.

use std::path::Path;

use crate::blocker::Blocker;
use crate::template::Input;
use crate::v1::{Mount, MountConsistency, MountType, Reason, Task, TaskSpec};
use crate::{docker_paths, mount};

/// Reason code of a task that waits for an earlier writer of its mounts to exit.
pub const WAITS_FOR_WRITER: &str = "waiting-for-writer";

/// The values of the mount option `consistency`, with [`Mount::shared`] and the consistency.
const OPTIONS: [(&str, bool, MountConsistency); 6] = [
    ("", false, MountConsistency::Default),
    ("overlap", false, MountConsistency::Overlap),
    ("exclusive", false, MountConsistency::Exclusive),
    ("shared", true, MountConsistency::Default),
    ("shared-overlap", true, MountConsistency::Overlap),
    ("shared-exclusive", true, MountConsistency::Exclusive),
];

impl MountConsistency {
    /// Parses the mount option `consistency` into [`Mount::shared`] and [`Mount::consistency`].
    /// Docker Desktop's values have no effect.
    ///
    /// # Errors
    /// Fails with the valid values.
    pub fn parse(word: &str) -> Result<(bool, i32), String> {
        match OPTIONS.iter().find(|it| it.0 == word) {
            Some(&(_, shared, consistency)) => Ok((shared, consistency.into())),
            None if ["default", "consistent", "cached", "delegated"].contains(&word) => {
                Ok(Default::default())
            }
            None => Err(format!(
                "invalid consistency {word:?}: use overlap or exclusive; for a bind mount also shared, shared-overlap or shared-exclusive"
            )),
        }
    }
}

impl Mount {
    /// Returns the value of the mount option `consistency`; empty for the default.
    #[must_use]
    pub fn consistency_option(&self) -> &'static str {
        let found = OPTIONS
            .iter()
            .find(|it| (it.1, it.2) == (self.shared, self.consistency()));
        found.map_or("", |it| it.0)
    }

    /// Whether a task can write data to it that the next task finds.
    #[must_use]
    pub fn is_written(&self) -> bool {
        !self.read_only
            && match self.r#type() {
                MountType::Volume => !self.source.is_empty(),
                MountType::Bind => !docker_paths::is_socket(&self.source),
                MountType::Tmpfs => false,
            }
    }

    /// Whether a one-off task may use it only while no other task of its service does.
    #[must_use]
    pub fn excludes_one_offs(&self) -> bool {
        self.is_written()
            && self.consistency() != MountConsistency::Overlap
            && !self.depends_on(Input::Task)
    }

    /// Whether it is written, and the user has not chosen its consistency.
    #[must_use]
    pub fn is_undecided(&self) -> bool {
        self.is_written() && self.consistency() == MountConsistency::Default
    }

    /// Whether it holds all or part of a path that the image has `declared` with `VOLUME`.
    #[must_use]
    pub fn covers_any(&self, declared: &[String]) -> bool {
        declared
            .iter()
            .filter_map(|path| mount::target(&format!("/{path}")))
            .any(|path| are_nested(&path, Path::new(&self.target)))
    }
}

/// Whether the paths are equal, or one is below the other.
#[must_use]
pub fn are_nested(one: &Path, other: &Path) -> bool {
    one.starts_with(other) || other.starts_with(one)
}

impl TaskSpec {
    /// Returns the mounts of the task's container.
    #[must_use]
    pub fn mounts(&self) -> &[Mount] {
        self.container
            .as_ref()
            .map_or(&[], |container| &container.mounts)
    }
}

impl Task {
    /// Returns the mounts for which [`Mount::is_written`] is true.
    pub fn written_mounts(&self) -> impl Iterator<Item = &Mount> {
        let mounts = self.spec.iter().flat_map(|spec| spec.mounts());
        mounts.filter(|mount| mount.is_written())
    }

    /// Whether the task's reason only says that it has a [`bound_volume`], which is no obstacle.
    #[must_use]
    pub fn reports_bound_volume(&self) -> bool {
        matches!(
            self.reason().and_then(Reason::blocker),
            Some(Blocker::Bind(_))
        )
    }
}

/// Returns the reason with which a node reports an undecided bind mount over one of the image's
/// `declared` volumes. Only a leader below [`crate::level::Gate::DataRule`] reads it.
#[must_use]
pub fn bound_volume(declared: &[String], mounts: &[Mount]) -> Option<Reason> {
    let mut binds = mounts
        .iter()
        .filter(|mount| mount.r#type() == MountType::Bind);
    let target = &binds
        .find(|mount| mount.is_undecided() && mount.covers_any(declared))?
        .target;
    Some(Reason {
        code: "bound-volume".to_owned(),
        // The object survives when reasons are joined.
        object: Blocker::Bind(target).to_string(),
        message: "a VOLUME of the image is a bind mount".to_owned(),
        ..Reason::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(source: &str, target: &str) -> Mount {
        let kind = if source.starts_with('/') {
            MountType::Bind
        } else {
            MountType::Volume
        };
        Mount {
            r#type: kind.into(),
            source: source.to_owned(),
            target: target.to_owned(),
            ..Mount::default()
        }
    }

    #[test]
    fn only_a_bind_at_above_or_below_an_image_volume_is_reported() {
        let declared = ["/var/db/".to_owned()];
        for (source, target, is_reported) in [
            ("/srv", "/var/db", true),
            ("/srv", "/var", true),
            ("/srv", "/var/db/16", true),
            ("/srv", "/var/db2", false),
            ("named", "/var/db", false),
        ] {
            let reason = bound_volume(&declared, &[mount(source, target)]);
            assert_eq!(reason.is_some(), is_reported, "{source}:{target}");
        }
    }
}
