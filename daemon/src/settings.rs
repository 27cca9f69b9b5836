//! What the node remembers of its membership besides its identity: `node.json`.

use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::address::{self, LocalAddress, Origin, is_for_containers};

/// The newest format this build writes, and the newest it reads.
const FORMAT: u32 = 1;

/// Where this node is, and where its managers are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    format: u32,
    /// host:port that others reach this node's API at, if it is a manager.
    pub advertise_addr: SocketAddr,
    /// What the API is bound to.
    pub listen_addr: SocketAddr,
    /// Where VXLAN packets leave from and arrive.
    pub data_path_addr: IpAddr,
    /// host:port of managers: where the node came from. The agent keeps a newer list.
    pub remotes: Vec<String>,
    /// How the address that others reach was chosen; absent if it is not this machine's own.
    #[serde(default)]
    pub advertise_from: Option<Origin>,
    /// How the address for VXLAN packets was chosen.
    #[serde(default)]
    pub data_path_from: Option<Origin>,
    /// The epoch of the manager that root last named with `swarm join` on this member; 0 if none.
    #[serde(default)]
    pub approved_epoch: u64,
}

/// Where the node is now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location {
    /// The settings with the addresses that the machine has now.
    pub settings: Settings,
    /// The interface with the address for VXLAN packets.
    pub interface: Option<String>,
    /// Where this node reaches its own manager.
    pub own_manager: SocketAddr,
    /// An address that is gone.
    pub trouble: Option<String>,
    /// The machine has addresses, but not the one that the node is known by.
    pub has_another: bool,
}

impl Location {
    /// Whether a node that was started here has to start again there.
    #[must_use]
    pub fn leads_to(&self, now: &Self) -> bool {
        match now.trouble {
            None => self != now,
            // Its own agent reaches the manager another way. An address that is only away for a moment is waited for.
            Some(_) => now.has_another && self.own_manager != now.own_manager,
        }
    }
}

/// The file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    /// Reading or writing failed.
    #[error("{path}: {source}")]
    Io {
        /// The file.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// It is not what this build writes.
    #[error("{path} is damaged: {reason}")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What does not fit.
        reason: String,
    },
}

impl Settings {
    /// Settings in this build's format.
    #[must_use]
    pub fn new(
        advertise_addr: SocketAddr,
        listen_addr: SocketAddr,
        data_path_addr: IpAddr,
        remotes: Vec<String>,
    ) -> Self {
        Self {
            format: FORMAT,
            advertise_addr,
            listen_addr,
            data_path_addr,
            remotes,
            advertise_from: None,
            data_path_from: None,
            approved_epoch: 0,
        }
    }

    /// Where the node is on a machine with these addresses.
    #[must_use]
    pub fn place(&self, local: &[LocalAddress]) -> Location {
        let mut settings = self.clone();
        let mut troubles = Vec::new();
        let mut find = |known: IpAddr, origin: Option<&Origin>| match origin {
            Some(origin) => address::again(known, origin, local).unwrap_or_else(|trouble| {
                if !troubles.contains(&trouble) {
                    troubles.push(trouble);
                }
                known
            }),
            None => known,
        };
        let advertise = find(self.advertise_addr.ip(), self.advertise_from.as_ref());
        settings.advertise_addr.set_ip(advertise);
        settings.data_path_addr = find(self.data_path_addr, self.data_path_from.as_ref());
        if self.listen_addr.ip() == self.advertise_addr.ip() {
            settings.listen_addr.set_ip(advertise);
        }
        let on = |addr: IpAddr| local.iter().find(|address| address.addr == addr);
        let mut own_manager = settings.advertise_addr;
        if on(advertise).is_none() {
            own_manager = settings.listen_addr;
            match own_manager.ip() {
                IpAddr::V4(ip) if ip.is_unspecified() => {
                    own_manager.set_ip(Ipv4Addr::LOCALHOST.into());
                }
                IpAddr::V6(ip) if ip.is_unspecified() => {
                    own_manager.set_ip(Ipv6Addr::LOCALHOST.into());
                }
                _ => {}
            }
        }
        Location {
            interface: on(settings.data_path_addr).map(|address| address.interface.clone()),
            own_manager,
            has_another: on(advertise).is_none()
                && local
                    .iter()
                    .any(|address| !is_for_containers(&address.interface)),
            settings,
            trouble: (!troubles.is_empty()).then(|| troubles.join("; ")),
        }
    }

    /// Reads them; `None` when the node is in no swarm.
    ///
    /// # Errors
    /// The file is there but cannot be used; the error names it.
    pub fn load(data_dir: &Path) -> Result<Option<Self>, SettingsError> {
        let path = file(data_dir);
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(SettingsError::Io { path, source }),
        };
        match Self::parse(&text) {
            Ok(settings) => Ok(Some(settings)),
            Err(reason) => Err(SettingsError::Damaged { path, reason }),
        }
    }

    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let settings: Self = serde_json::from_str(text).map_err(|error| error.to_string())?;
        if settings.format > FORMAT {
            return Err(format!(
                "it has format {}, this build knows up to {FORMAT}: use a newer swarmd",
                settings.format
            ));
        }
        Ok(settings)
    }

    /// Writes them durably: a crash leaves the old file or the new one.
    ///
    /// # Errors
    /// Writing failed; the error names the file.
    pub fn save(&self, data_dir: &Path) -> Result<(), SettingsError> {
        let path = file(data_dir);
        let write = || -> std::io::Result<()> {
            let mut temporary = tempfile::NamedTempFile::new_in(data_dir)?;
            serde_json::to_writer_pretty(&mut temporary, self)?;
            temporary.flush()?;
            temporary.as_file().sync_all()?;
            temporary.persist(&path).map_err(|error| error.error)?;
            std::fs::File::open(data_dir)?.sync_all()
        };
        write().map_err(|source| SettingsError::Io {
            path: path.clone(),
            source,
        })
    }

    /// Forgets them.
    ///
    /// # Errors
    /// Removing failed; the error names the file.
    pub fn remove(data_dir: &Path) -> Result<(), SettingsError> {
        remove(data_dir, file(data_dir))
    }

    /// Ends the membership for good, whatever comes after. What it has made on this machine is still
    /// to be removed, until [`Settings::cleaned`]. Needs no space on the disk.
    ///
    /// # Errors
    /// The file cannot be renamed; the node is still a member then.
    pub fn leave(data_dir: &Path) -> Result<(), SettingsError> {
        let path = file(data_dir);
        std::fs::rename(&path, left(data_dir))
            .and_then(|()| std::fs::File::open(data_dir)?.sync_all())
            .map_err(|source| SettingsError::Io { path, source })
    }

    /// Whether this node has left a swarm, and something of it may still be on the machine.
    #[must_use]
    pub fn to_clean(data_dir: &Path) -> bool {
        left(data_dir).exists()
    }

    /// Nothing of the swarm that was left is on this machine any more.
    ///
    /// # Errors
    /// Removing the mark failed; the error names the file.
    pub fn cleaned(data_dir: &Path) -> Result<(), SettingsError> {
        remove(data_dir, left(data_dir))
    }
}

/// Durably, or a power cut brings back a membership whose identity is gone.
fn remove(data_dir: &Path, path: PathBuf) -> Result<(), SettingsError> {
    let removed =
        std::fs::remove_file(&path).and_then(|()| std::fs::File::open(data_dir)?.sync_all());
    match removed {
        Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
            Err(SettingsError::Io { path, source })
        }
        _ => Ok(()),
    }
}

fn file(data_dir: &Path) -> PathBuf {
    data_dir.join("node.json")
}

fn left(data_dir: &Path) -> PathBuf {
    data_dir.join("left.json")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings() -> Settings {
        Settings::new(
            "10.0.0.1:2377".parse().unwrap(),
            "0.0.0.0:2377".parse().unwrap(),
            "10.0.0.1".parse().unwrap(),
            vec!["10.0.0.2:2377".to_owned()],
        )
    }

    #[test]
    fn what_was_saved_is_loaded_until_it_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Settings::load(dir.path()).unwrap(), None);
        settings().save(dir.path()).unwrap();
        assert_eq!(Settings::load(dir.path()).unwrap(), Some(settings()));
        Settings::remove(dir.path()).unwrap();
        Settings::remove(dir.path()).unwrap();
        assert_eq!(Settings::load(dir.path()).unwrap(), None);
    }

    #[test]
    fn a_node_starts_again_where_it_is_found_and_only_then() {
        let local = |list: &[(&str, &str)]| -> Vec<LocalAddress> {
            let address = |(interface, addr): &(&str, &str)| LocalAddress {
                interface: (*interface).to_owned(),
                addr: addr.parse().unwrap(),
            };
            list.iter().map(address).collect()
        };
        let mut settings = settings();
        let found = Some(Origin::Found("eth0".to_owned()));
        (settings.advertise_from, settings.data_path_from) = (found.clone(), found);
        let first = settings.place(&local(&[("eth0", "10.0.0.1")]));
        assert_eq!((&first.settings, &first.trouble), (&settings, &None));
        assert!(!first.leads_to(&first.clone()));
        // A lease that ends, and another one.
        let nowhere = settings.place(&local(&[]));
        assert!(nowhere.trouble.is_some() && !first.leads_to(&nowhere));
        assert_eq!(nowhere.own_manager.to_string(), "127.0.0.1:2377");
        // Another in its place: its own agent must not lose the manager.
        let replaced = settings.place(&local(&[("eth1", "10.0.0.9")]));
        assert!(replaced.trouble.is_some() && first.leads_to(&replaced));
        assert!(!nowhere.leads_to(&replaced) && !replaced.leads_to(&nowhere));
        let moved = settings.place(&local(&[("eth0", "10.0.0.9")]));
        assert!(first.leads_to(&moved) && nowhere.leads_to(&moved));
        assert_eq!(moved.settings.advertise_addr.to_string(), "10.0.0.9:2377");
        assert_eq!(moved.settings.data_path_addr.to_string(), "10.0.0.9");
        // The same address on another card, which may take smaller packets.
        assert!(first.leads_to(&settings.place(&local(&[("eth1", "10.0.0.1")]))));
        // Booted before its network was up.
        assert!(nowhere.leads_to(&first));
        // What is bound to the address moves with it.
        settings.listen_addr = settings.advertise_addr;
        let moved = settings.place(&local(&[("eth0", "10.0.0.9")]));
        assert_eq!(moved.settings.listen_addr.to_string(), "10.0.0.9:2377");
    }

    #[test]
    fn a_damaged_or_newer_file_is_named() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("node.json"), "{").unwrap();
        let error = Settings::load(dir.path()).unwrap_err().to_string();
        assert!(error.contains("node.json"), "{error}");
        let mut newer = settings();
        newer.format = FORMAT + 1;
        newer.save(dir.path()).unwrap();
        let error = Settings::load(dir.path()).unwrap_err().to_string();
        assert!(error.contains("newer swarmd"), "{error}");
    }
}
