//! The host directories in which bind mounts keep data. Pure.
//!
//! A directory that holds a slot gets a volume record, whose name is its path.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::v1::{ClusterVolume, Mount, MountFacts, MountType, Service, Task};
use crate::volume_record::is_built_in;

/// Returns the name of the record for a mount's source. A path has one spelling.
#[must_use]
pub fn record_name(source: String) -> String {
    if source.starts_with('/') {
        PathBuf::from_iter(Path::new(&source).components())
            .display()
            .to_string()
    } else {
        source
    }
}

/// Returns the directory that a volume with these options binds.
fn device<'a>(driver: &str, options: &'a BTreeMap<String, String>) -> Option<&'a Path> {
    let binds = options
        .get("o")?
        .split(',')
        .any(|it| ["bind", "rbind"].contains(&it));
    (binds && is_built_in(driver)).then_some(Path::new(options.get("device")?))
}

impl Mount {
    /// Returns the path of a bind mount, or the one that the options of its volume bind.
    #[must_use]
    pub fn host_path(&self) -> Option<&Path> {
        match self.r#type() {
            MountType::Bind => Some(Path::new(&self.source)),
            _ => device(&self.volume_driver, &self.volume_options),
        }
    }

    /// Whether `source` names its volume or its path, in any spelling.
    #[must_use]
    pub fn has_source(&self, source: &str) -> bool {
        Path::new(&self.source) == Path::new(source)
    }

    /// Whether it is a writable bind mount that the user has not declared as shared.
    #[must_use]
    pub fn may_be_local_directory(&self) -> bool {
        self.r#type() == MountType::Bind && self.is_written() && !self.shared
    }
}

impl Task {
    /// Returns the bind mounts that may bind the task's slot to a node.
    pub fn directories(&self) -> impl Iterator<Item = &Mount> {
        self.written_mounts()
            .filter(|it| it.may_be_local_directory())
    }

    /// Returns the mounts that may have a record: named volumes and [`Self::directories`].
    pub fn recorded_mounts(&self) -> impl Iterator<Item = &Mount> {
        self.named_volumes().chain(self.directories())
    }

    /// Returns what the task's node has reported about its mounts.
    #[must_use]
    pub fn mount_facts(&self) -> Option<&MountFacts> {
        self.status.as_ref()?.mounts.as_ref()
    }
}

impl Service {
    /// Returns the [`Task::mount_facts`] of one of `tasks` that has the service's image and mounts.
    pub fn mount_facts<'a>(
        &self,
        tasks: impl IntoIterator<Item = &'a Task>,
    ) -> Option<&'a MountFacts> {
        let wanted = self.container()?;
        let is_alike = |task: &&Task| {
            task.service_id == self.id
                && task
                    .container()
                    .is_some_and(|it| it.image == wanted.image && it.mounts == wanted.mounts)
        };
        tasks
            .into_iter()
            .filter(is_alike)
            .find_map(Task::mount_facts)
    }

    /// Returns the bind mounts that are data.
    pub fn local_directories<'a>(&self, tasks: impl IntoIterator<Item = &'a Task>) -> Vec<&Mount> {
        let mounts = self.task_spec().into_iter().flat_map(|it| it.mounts());
        let mut binds = Vec::from_iter(mounts.filter(|it| it.may_be_local_directory()));
        if !binds.is_empty() {
            let facts = self.mount_facts(tasks);
            binds.retain(|it| it.is_data_directory(facts));
        }
        binds
    }
}

impl ClusterVolume {
    /// Whether this is the record of a bound directory, which is neither moved nor backed up.
    #[must_use]
    pub fn is_directory(&self) -> bool {
        self.name().starts_with('/')
    }

    /// Like [`Mount::host_path`].
    #[must_use]
    pub fn host_path(&self) -> Option<&Path> {
        let details = self.details.as_ref()?;
        if self.is_directory() {
            Some(Path::new(&details.name))
        } else {
            device(&details.driver, &details.options)
        }
    }

    /// Says how the slots of a directory get to another node.
    #[must_use]
    pub fn release_advice(&self) -> String {
        let (path, host) = (self.name(), &self.hostname);
        let word = self.name_in_command();
        // A global service can be neither scaled nor moved.
        if !self.bindings.is_empty() && self.bindings.iter().all(|it| it.slot == 0) {
            return format!(
                "its global service has a directory {path} of its own on each node; to give up the one on {host}, run `swarm volume forget {word} --node {host}`"
            );
        }
        format!(
            "to run its service on another node, scale it to 0, copy the bound directory {path} there (first move aside what that node has at this path), add a constraint for that node, run `swarm volume forget {word} --node {host}`, move its other volumes there if it has any, and scale it up"
        )
    }

    /// Returns the name as one word of a shell command. A directory's path may need quotes.
    #[must_use]
    pub fn name_in_command(&self) -> String {
        let name = self.name();
        let is_plain = |it: char| it.is_alphanumeric() || "/._-+@:".contains(it);
        if name.chars().all(is_plain) {
            name.to_owned()
        } else {
            format!("'{}'", name.replace('\'', r"'\''"))
        }
    }
}
