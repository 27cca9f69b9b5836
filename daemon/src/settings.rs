//! `node.json`: the addresses that a node stores for its membership, next to its identity.

use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::address::{self, LocalAddress, Origin, is_container_bridge};

/// The format version that this build writes, and the newest that it reads.
const FORMAT: u32 = 1;

/// The stored addresses of this node and its managers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    format: u32,
    /// Address at which other nodes reach this node's API, if it is a manager.
    pub advertise_addr: SocketAddr,
    /// Address that the API binds to.
    pub listen_addr: SocketAddr,
    /// Local address for VXLAN traffic.
    pub data_path_addr: IpAddr,
    /// Manager addresses (host:port) given at join time. The agent stores a more recent list.
    pub remotes: Vec<String>,
    /// How `advertise_addr` was selected; `None` if it is not a local address.
    #[serde(default)]
    pub advertise_from: Option<Origin>,
    /// How `data_path_addr` was selected.
    #[serde(default)]
    pub data_path_from: Option<Origin>,
    /// Identifies the cluster recovery (by its epoch) that the operator told this node to trust, by
    /// running `swarm join` again; 0 if none.
    #[serde(default)]
    pub approved_epoch: u64,
    /// Set if a NAT translates the advertised address to `data_path_addr`, and other nodes may send
    /// overlay traffic through it.
    #[serde(default)]
    pub nat: Option<Nat>,
}

/// Which nodes send their overlay traffic to the advertised address of a node behind NAT.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Nat {
    /// The nodes outside the subnet of its local address.
    OutsideSubnet,
    /// All nodes.
    Always,
}

/// A node's settings, resolved against the host's current addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location {
    /// The settings, with each address that the host has lost replaced by a current one if
    /// possible.
    pub settings: Settings,
    /// The interface that has the data path address.
    pub interface: Option<String>,
    /// Address at which the agent reaches the local manager.
    pub local_manager: SocketAddr,
    /// Describes a configured address that the host has lost, if any.
    pub address_error: Option<String>,
    /// Whether the host has usable addresses, but not the advertised one.
    pub address_replaced: bool,
}

impl Location {
    /// Returns whether the node must restart its components when its resolved addresses change from
    /// `self` to `now`.
    #[must_use]
    pub fn requires_restart(&self, now: &Self) -> bool {
        match now.address_error {
            None => self != now,
            // A configured address is gone. Restart only if the agent now needs another address to
            // reach the local manager. If the host has no address at all, the loss may be brief, so
            // wait.
            Some(_) => now.address_replaced && self.local_manager != now.local_manager,
        }
    }
}

/// An error in accessing `node.json`.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    /// Reading or writing failed.
    #[error("{path}: {source}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The file is malformed or has a newer format.
    #[error("{path} is damaged: {reason}")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The parse error.
        reason: String,
    },
}

impl Settings {
    /// Creates settings in the current format.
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
            nat: None,
        }
    }

    /// Returns whether the API's socket accepts connections to `addr`, an address of this host.
    #[must_use]
    pub fn listens_at(&self, addr: SocketAddr) -> bool {
        let listen = self.listen_addr;
        listen == addr || (listen.ip().is_unspecified() && listen.port() == addr.port())
    }

    /// Returns the address to which other nodes are told to send overlay traffic.
    #[must_use]
    pub fn reported_data_path(&self) -> IpAddr {
        match self.nat {
            Some(Nat::Always) => self.advertise_addr.ip(),
            Some(Nat::OutsideSubnet) | None => self.data_path_addr,
        }
    }

    /// Resolves the settings against the host's current addresses.
    #[must_use]
    pub fn locate(&self, local: &[LocalAddress]) -> Location {
        let mut settings = self.clone();
        let mut problems = Vec::new();
        let mut find = |known: IpAddr, origin: Option<&Origin>| match origin {
            Some(origin) => address::rediscover(known, origin, local).unwrap_or_else(|problem| {
                if !problems.contains(&problem) {
                    problems.push(problem);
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
        let mut local_manager = settings.advertise_addr;
        // Never depend on an address that is not this host's own: a NAT may not forward packets back
        // to their sender, and a floating address moves.
        if on(advertise).is_none() || self.nat.is_some() {
            local_manager = settings.listen_addr;
            let data_path = settings.data_path_addr;
            let is_usable = self.nat.is_some() && on(data_path).is_some();
            match local_manager.ip() {
                // The managers show the address that a node connects from, so avoid loopback.
                ip if ip.is_unspecified() && is_usable => local_manager.set_ip(data_path),
                IpAddr::V4(ip) if ip.is_unspecified() => {
                    local_manager.set_ip(Ipv4Addr::LOCALHOST.into());
                }
                IpAddr::V6(ip) if ip.is_unspecified() => {
                    local_manager.set_ip(Ipv6Addr::LOCALHOST.into());
                }
                _ => {}
            }
        }
        Location {
            interface: on(settings.data_path_addr).map(|address| address.interface.clone()),
            local_manager,
            address_replaced: on(advertise).is_none()
                && local
                    .iter()
                    .any(|address| !is_container_bridge(&address.interface)),
            settings,
            address_error: (!problems.is_empty()).then(|| problems.join("; ")),
        }
    }

    /// Reads the settings. Returns `None` if the node is not in a swarm.
    ///
    /// # Errors
    /// Fails if the file exists but is unreadable or malformed.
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
                "the file has format version {}, but this swarmd supports up to {FORMAT}: use a newer swarmd",
                settings.format
            ));
        }
        Ok(settings)
    }

    /// Writes the settings atomically and durably.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn save(&self, data_dir: &Path) -> Result<(), SettingsError> {
        save_json(data_dir, file(data_dir), self)
    }

    /// Returns whether the settings exist, readable or not.
    #[must_use]
    pub fn exist(data_dir: &Path) -> bool {
        file(data_dir).exists()
    }

    /// Deletes the settings, if they exist.
    ///
    /// # Errors
    /// Fails if the file cannot be removed.
    pub fn remove(data_dir: &Path) -> Result<(), SettingsError> {
        remove(data_dir, file(data_dir))
    }

    /// Ends the membership durably by renaming `node.json` to `left.json`, which marks cleanup as
    /// pending until [`Settings::mark_cleaned`]. Works on a full disk.
    ///
    /// # Errors
    /// Fails if the file cannot be renamed; the node is then still a member. Also fails if the
    /// rename cannot be synced; a restart may then end the membership. Both can be retried.
    pub fn leave(data_dir: &Path) -> Result<(), SettingsError> {
        let path = file(data_dir);
        let renamed = std::fs::rename(&path, left(data_dir)).or_else(|error| match error.kind() {
            // An earlier attempt renamed the file but failed to sync the directory.
            std::io::ErrorKind::NotFound if Self::needs_cleanup(data_dir) => Ok(()),
            _ => Err(error),
        });
        renamed
            .and_then(|()| std::fs::File::open(data_dir)?.sync_all())
            .map_err(|source| SettingsError::Io { path, source })
    }

    /// Returns whether this node left a swarm whose containers or networks may still exist.
    #[must_use]
    pub fn needs_cleanup(data_dir: &Path) -> bool {
        left(data_dir).exists()
    }

    /// Records that the cleanup after leaving a swarm is complete.
    ///
    /// # Errors
    /// Fails if the marker file cannot be removed.
    pub fn mark_cleaned(data_dir: &Path) -> Result<(), SettingsError> {
        remove(data_dir, left(data_dir))
    }
}

/// Replaces a file in the data directory atomically and durably.
pub(crate) fn save_json(
    data_dir: &Path,
    path: PathBuf,
    value: &impl Serialize,
) -> Result<(), SettingsError> {
    let write = || -> std::io::Result<()> {
        let mut temporary = tempfile::NamedTempFile::new_in(data_dir)?;
        serde_json::to_writer_pretty(&mut temporary, value)?;
        temporary.flush()?;
        temporary.as_file().sync_all()?;
        temporary.persist(&path).map_err(|error| error.error)?;
        std::fs::File::open(data_dir)?.sync_all()
    };
    swarm_space::spare::retry(write).map_err(|source| SettingsError::Io {
        path: path.clone(),
        source,
    })
}

/// Removes a file durably. Otherwise a power cut could restore a membership without its identity.
pub(crate) fn remove(data_dir: &Path, path: PathBuf) -> Result<(), SettingsError> {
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
    fn settings_round_trip_until_removed() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Settings::load(dir.path()).unwrap(), None);
        settings().save(dir.path()).unwrap();
        assert_eq!(Settings::load(dir.path()).unwrap(), Some(settings()));
        Settings::remove(dir.path()).unwrap();
        Settings::remove(dir.path()).unwrap();
        assert_eq!(Settings::load(dir.path()).unwrap(), None);
    }

    #[test]
    fn only_relevant_address_changes_require_a_restart() {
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
        let first = settings.locate(&local(&[("eth0", "10.0.0.1")]));
        assert_eq!((&first.settings, &first.address_error), (&settings, &None));
        assert!(!first.requires_restart(&first.clone()));
        // The DHCP lease expires.
        let nowhere = settings.locate(&local(&[]));
        assert!(nowhere.address_error.is_some() && !first.requires_restart(&nowhere));
        assert_eq!(nowhere.local_manager.to_string(), "127.0.0.1:2377");
        // Another interface has an address: the agent must still reach the local manager.
        let replaced = settings.locate(&local(&[("eth1", "10.0.0.9")]));
        assert!(replaced.address_error.is_some() && first.requires_restart(&replaced));
        assert!(!nowhere.requires_restart(&replaced) && !replaced.requires_restart(&nowhere));
        let moved = settings.locate(&local(&[("eth0", "10.0.0.9")]));
        assert!(first.requires_restart(&moved) && nowhere.requires_restart(&moved));
        assert_eq!(moved.settings.advertise_addr.to_string(), "10.0.0.9:2377");
        assert_eq!(moved.settings.data_path_addr.to_string(), "10.0.0.9");
        // The same address on another interface, which may have a smaller MTU.
        assert!(first.requires_restart(&settings.locate(&local(&[("eth1", "10.0.0.1")]))));
        // The node started before its network was up.
        assert!(nowhere.requires_restart(&first));
        // A listen address equal to the advertise address follows it.
        settings.listen_addr = settings.advertise_addr;
        let moved = settings.locate(&local(&[("eth0", "10.0.0.9")]));
        assert_eq!(moved.settings.listen_addr.to_string(), "10.0.0.9:2377");
    }

    #[test]
    fn the_agent_reaches_its_own_manager_without_the_nat() {
        let mut settings = settings();
        settings.advertise_addr = "203.0.113.7:99".parse().unwrap();
        settings.nat = Some(Nat::OutsideSubnet);
        let eth0 = LocalAddress {
            interface: "eth0".to_owned(),
            addr: settings.data_path_addr,
        };
        assert_eq!(
            settings.locate(&[eth0]).local_manager.to_string(),
            "10.0.0.1:2377"
        );
        assert_eq!(
            settings.locate(&[]).local_manager.to_string(),
            "127.0.0.1:2377"
        );
    }

    #[test]
    fn leaving_can_be_retried_after_a_failed_directory_sync() {
        let dir = tempfile::tempdir().unwrap();
        assert!(Settings::leave(dir.path()).is_err(), "not a member");
        settings().save(dir.path()).unwrap();
        // The first attempt renamed the file and then failed.
        std::fs::rename(file(dir.path()), left(dir.path())).unwrap();
        Settings::leave(dir.path()).unwrap();
        assert_eq!(Settings::load(dir.path()).unwrap(), None);
        assert!(Settings::needs_cleanup(dir.path()));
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
