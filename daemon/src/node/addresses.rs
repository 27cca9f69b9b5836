//! Selects this node's addresses, and applies changes made by the operator or on the host.

use std::net::IpAddr;

use swarm_proto::metadata::with_cause;
use swarm_proto::v1::{Cause, NodeAddresses};
use tonic::Status;

use super::{Node, failed};
use crate::member::Membership;
use crate::settings::{Nat, Settings};
use crate::{address, address_flags};

impl Node {
    /// Resolves the user's address flags into settings. `hint` is the local address to use where
    /// the flags leave the choice open, such as that of the route to a manager.
    pub(super) async fn settings_for(
        &self,
        flags: &NodeAddresses,
        hint: Option<IpAddr>,
    ) -> Result<Settings, Status> {
        let host = &self.env.host;
        let local = host.addresses().map_err(|error| {
            Status::internal(format!("cannot list this host's IP addresses: {error}"))
        })?;
        let mut hints = Vec::from_iter(hint);
        // The route to an address behind NAT is usually the default route.
        if let Ok(literal) = address::advertise(&flags.advertise_addr, &[]) {
            hints.extend(host.source_for(&literal.to_string()).await);
        }
        address_flags::resolve(flags, &local, &hints).map_err(|error| {
            let status = Status::invalid_argument(error.to_string());
            match error {
                address::AddressError::Several { .. } => {
                    with_cause(status, Cause::AmbiguousAddress)
                }
                _ => status,
            }
        })
    }

    /// Like [`Self::settings_for`], for a node that enters a swarm. Unless a flag gives a port, it
    /// avoids the port of a Docker Swarm manager on the same host.
    pub(super) async fn first_settings(
        &self,
        flags: &NodeAddresses,
        hint: Option<IpAddr>,
    ) -> Result<Settings, Status> {
        let mut settings = self.settings_for(flags, hint).await?;
        let is_taken = |protocol, port| self.env.host.is_port_taken(protocol, port);
        if !address::has_port(&flags.advertise_addr)
            && !address::has_port(&flags.listen_addr)
            && let Some(port) = crate::beside_docker::api_port(self.env.host.has_docker(), is_taken)
        {
            settings.advertise_addr.set_port(port);
            settings.listen_addr.set_port(port);
        }
        Ok(settings)
    }

    /// Returns the stored settings updated with the addresses given in `at`. A listen IP or port
    /// that equalled that of the old advertise address follows the new advertise address.
    pub(super) async fn with_addresses(
        &self,
        stored: &Settings,
        mut at: NodeAddresses,
    ) -> Result<Settings, Status> {
        let keeps_advertised = at.advertise_addr.is_empty();
        if keeps_advertised {
            if at.listen_addr.is_empty() {
                return Ok(stored.clone());
            }
            let host = self.env.host.addresses()?;
            at.advertise_addr = stored
                .locate(&host)
                .settings
                .advertise_addr
                .ip()
                .to_string();
        }
        let follows = at.listen_addr.is_empty();
        let follows_ip = follows && stored.listen_addr.ip() == stored.advertise_addr.ip();
        if follows_ip {
            at.listen_addr = format!("0.0.0.0:{}", stored.listen_addr.port());
        } else if follows {
            at.listen_addr = stored.listen_addr.to_string();
        }
        if at.data_path_addr.is_empty() {
            at.data_path_addr = match stored.nat {
                Some(Nat::Always) => at.advertise_addr.clone(),
                None if stored.data_path_addr != stored.advertise_addr.ip() => {
                    stored.data_path_addr.to_string()
                }
                Some(Nat::OutsideSubnet) | None => String::new(),
            };
        }
        let mut settings = self.settings_for(&at, Some(stored.data_path_addr)).await?;
        settings.remotes.clone_from(&stored.remotes);
        if keeps_advertised {
            settings.advertise_from.clone_from(&stored.advertise_from);
            settings.data_path_from.clone_from(&stored.data_path_from);
        }
        if follows_ip {
            let ip = settings
                .nat
                .map_or(settings.advertise_addr.ip(), |_| settings.data_path_addr);
            settings.listen_addr.set_ip(ip);
        }
        if follows && stored.listen_addr.port() == stored.advertise_addr.port() {
            settings
                .listen_addr
                .set_port(settings.advertise_addr.port());
        }
        // Check now that the new port is free: otherwise swarmd could not restart with these
        // settings.
        let listen = settings.listen_addr;
        if listen.port() != stored.listen_addr.port()
            && let Err(error) = self.env.net.listen(&listen.to_string()).await
        {
            return Err(Status::failed_precondition(format!(
                "cannot listen on {listen}: {error}; choose another port"
            )));
        }
        Ok(settings)
    }

    pub(crate) async fn set_addresses(&self, at: NodeAddresses) -> Result<NodeAddresses, Status> {
        let guard = self.lock_checked().await?;
        let settings = match &*guard.0 {
            Some(member) => {
                let settings = self.with_addresses(&member.stored, at).await?;
                settings.save(&self.env.data_dir).map_err(failed)?;
                self.restart(guard).await?;
                settings
            }
            None => self.take_over(guard, at).await?,
        };
        Ok(NodeAddresses {
            advertise_addr: settings.advertise_addr.to_string(),
            listen_addr: settings.listen_addr.to_string(),
            data_path_addr: settings.data_path_addr.to_string(),
        })
    }

    /// Restarts the node's components in this process if a change of the host's addresses affects
    /// them. Containers, connections and DNS keep working.
    ///
    /// # Errors
    /// Fails if the node cannot resume from disk. The process must then exit.
    pub async fn follow_addresses(&self) -> anyhow::Result<()> {
        let local = match self.env.host.addresses() {
            Ok(local) => local,
            Err(error) => {
                // This function runs again on the next address change.
                tracing::warn!(%error, "cannot list this host's IP addresses");
                return Ok(());
            }
        };
        let new_location = |member: &Option<Membership>| match member {
            Some(member) => {
                let now = member.stored.locate(&local);
                member.location.requires_restart(&now).then_some(now)
            }
            None => None,
        };
        if new_location(&*self.member.read().await).is_none() {
            return Ok(());
        }
        let mut guard = self.lock().await;
        let Some(now) = new_location(&guard.0) else {
            return Ok(());
        };
        tracing::info!(
            advertise_addr = %now.settings.advertise_addr,
            data_path_addr = %now.settings.data_path_addr,
            "this machine's addresses have changed"
        );
        guard.stop_member().await;
        self.resume(guard).await
    }
}
