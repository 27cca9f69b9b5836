//! Decides which mounts are data. Pure.
//!
//! A service that mounts no local data is stateless, and its storage is ephemeral. A service that
//! mounts any keeps all of it: see [`crate::directories`] and [`crate::image_volumes`].

use std::path::Path;

use crate::template::Input;
use crate::v1::{Mount, MountConsistency, MountFacts, MountType, VolumeScope};

/// Paths that belong to the host, with all that is below them.
const HOST_TREES: &[&str] = &[
    "/boot",
    "/dev",
    "/etc/ca-certificates",
    "/etc/default",
    "/etc/docker",
    "/etc/group",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/localtime",
    "/etc/machine-id",
    "/etc/os-release",
    "/etc/passwd",
    "/etc/pki",
    "/etc/ssh",
    "/etc/ssl",
    "/etc/swarm",
    "/etc/systemd",
    "/etc/timezone",
    "/lib/modules",
    "/proc",
    "/run/containerd",
    "/run/dbus",
    "/run/docker",
    "/run/lock",
    "/run/log",
    "/run/swarm",
    "/run/systemd",
    "/run/udev",
    "/run/user",
    "/sys",
    "/tmp/.X11-unix",
    "/usr/lib/modules",
    "/usr/share/ca-certificates",
    "/usr/share/fonts",
    "/usr/share/zoneinfo",
    "/var/lib/docker/containers",
    "/var/log",
    "/var/run",
];

/// Directories that belong to the host, but below which users keep data.
const HOST_PARENTS: &[&str] = &[
    "/",
    "/etc",
    "/lib",
    "/run",
    "/tmp",
    "/usr",
    "/usr/share",
    "/var",
    "/var/lib",
    "/var/lib/docker",
    "/var/lib/docker/volumes",
    "/var/tmp",
];

/// What is at the source of a mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backing {
    /// No node has looked yet.
    Unknown,
    /// A directory or a volume that only its node has.
    Local,
    /// Storage that other nodes reach too.
    Shared,
    /// A single file, a socket, or memory.
    Other,
}

impl Backing {
    /// Returns what a task's node has reported about one of its writable bind mounts.
    #[must_use]
    pub fn reported(facts: Option<&MountFacts>, mount: &Mount) -> Self {
        match facts {
            None => Self::Unknown,
            Some(facts) if facts.local_directories.contains(&mount.target) => Self::Local,
            Some(facts) if facts.shared.contains(&mount.target) => Self::Shared,
            Some(_) => Self::Other,
        }
    }
}

impl From<VolumeScope> for Backing {
    fn from(scope: VolumeScope) -> Self {
        match scope {
            VolumeScope::Local => Self::Local,
            VolumeScope::Shared => Self::Shared,
            VolumeScope::Ephemeral => Self::Other,
        }
    }
}

impl Mount {
    /// Whether it is local data, which holds its slot on a node. For an unknown backing, that is
    /// a guess.
    #[must_use]
    pub fn is_data(&self, backing: Backing) -> bool {
        let backing = match backing {
            Backing::Unknown => self.likely_backing(),
            known => known,
        };
        let is_lasting = self.r#type() == MountType::Volume || self.is_written();
        is_lasting && backing == Backing::Local && self.may_name_data()
    }

    /// Whether it is a bind mount that holds its slot, given what a task's node has reported.
    #[must_use]
    pub fn is_data_directory(&self, facts: Option<&MountFacts>) -> bool {
        self.may_be_local_directory() && self.is_data(Backing::reported(facts, self))
    }

    /// Whether its source may be local data, of this service or of another that writes to it.
    #[must_use]
    pub fn may_name_data(&self) -> bool {
        let is_lasting = match self.r#type() {
            MountType::Volume => !self.source.is_empty(),
            MountType::Bind => !self.shared && !self.is_of_host(),
            MountType::Tmpfs => false,
        };
        is_lasting && !self.depends_on(Input::Task)
    }

    /// Whether it is data unless its node finds otherwise.
    #[must_use]
    pub fn may_be_data(&self) -> bool {
        self.is_data(self.volume_scope().map_or(Backing::Local, Backing::from))
    }

    fn likely_backing(&self) -> Backing {
        // As in "nginx.conf" and "Caddyfile", but not in "conf.d".
        let target = Path::new(&self.target);
        let is_file =
            target.extension().is_some_and(|it| it != "d") || self.target.ends_with("file");
        match self.r#type() {
            MountType::Volume => self.volume_scope().map_or(Backing::Local, Backing::from),
            MountType::Bind if !is_file => Backing::Local,
            MountType::Bind | MountType::Tmpfs => Backing::Other,
        }
    }

    /// Whether its source belongs to the host, and the user has not claimed it for one writer.
    #[must_use]
    pub fn is_of_host(&self) -> bool {
        let source = Path::new(&self.source);
        let is_listed = HOST_TREES.iter().any(|it| source.starts_with(it))
            || HOST_PARENTS.iter().any(|it| source == Path::new(it));
        is_listed && self.consistency() != MountConsistency::Exclusive
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bind(source: &str, target: &str) -> Mount {
        Mount {
            source: source.to_owned(),
            target: target.to_owned(),
            ..Mount::default()
        }
    }

    #[test]
    fn a_writable_local_directory_is_data_unless_it_is_the_hosts() {
        for (source, is_data) in [
            ("/srv/nats", true),
            ("/var/lib/postgresql", true),
            ("/tmp/db", true),
            ("/run/media/disk", true),
            ("/var/lib/docker/volumes/db/_data", true),
            ("/etc/letsencrypt", true),
            ("/etc/ssl/certs", false),
            ("/etc/localtime", false),
            ("/", false),
            ("/tmp/", false),
            ("/var/log/nginx", false),
            ("/run/dbus", false),
            ("/var/run", false),
            ("/var/lib/docker/volumes", false),
        ] {
            let mount = bind(source, "/d");
            assert_eq!(mount.is_data(Backing::Local), is_data, "{source}");
        }
    }

    #[test]
    fn a_directory_that_is_read_only_or_shared_is_no_data() {
        let changed = |change: fn(&mut Mount)| {
            let mut mount = bind("/srv", "/d");
            change(&mut mount);
            mount.is_data(Backing::Local)
        };
        assert!(!changed(|it| it.read_only = true));
        assert!(!changed(|it| it.shared = true));
        assert!(!changed(|it| it.source = "/srv/{{.Task.ID}}".to_owned()));
        assert!(changed(|it| {
            it.source = "/var/log/audit".to_owned();
            it.set_consistency(MountConsistency::Exclusive);
        }));
        assert!(!bind("/srv", "/d").is_data(Backing::Shared));
        assert!(!bind("/srv", "/d").is_data(Backing::Other));
    }

    #[test]
    fn a_report_overrules_the_guess_from_the_name() {
        let mount = bind("/srv/site.example", "/www/site.example");
        assert!(!mount.is_data(Backing::Unknown));
        assert!(mount.is_data(Backing::Local));
        assert!(!bind("/srv/Caddyfile", "/etc/caddy/Caddyfile").is_data(Backing::Unknown));
        assert!(bind("/srv/conf", "/etc/app/conf.d").is_data(Backing::Unknown));
    }
}
