//! Selects this node's addresses, and applies changes made by the operator or on the host.

use swarm_proto::v1::NodeAddresses;
use tonic::Status;

use super::{Node, NodeGuard, failed, not_in_swarm};
use crate::address;
use crate::member::Membership;
use crate::settings::Settings;

impl Node {
    /// Resolves the user's address flags into settings. `source` is the local address of the route
    /// to a manager, and serves as the default advertise address.
    pub(super) fn settings(
        &self,
        advertise: &str,
        listen: &str,
        data_path: &str,
        remotes: Vec<String>,
        source: Option<std::net::IpAddr>,
    ) -> Result<Settings, Status> {
        let local = self.env.host.addresses().map_err(|error| {
            Status::internal(format!("cannot list this host's IP addresses: {error}"))
        })?;
        let invalid = |error: address::AddressError| Status::invalid_argument(error.to_string());
        let advertise_text = advertise;
        let chosen = local.iter().find(|address| {
            Some(address.addr) == source && !address::is_container_bridge(&address.interface)
        });
        let advertise =
            address::advertise(advertise, chosen.map_or(&local[..], std::slice::from_ref))
                .map_err(invalid)?;
        let mut listen = address::listen(listen, &local).map_err(invalid)?;
        // Docker clients send 0.0.0.0 to mean all addresses of both families.
        if advertise.is_ipv6() && listen.ip().is_unspecified() {
            listen.set_ip(std::net::Ipv6Addr::UNSPECIFIED.into());
        }
        let (data_path_text, data_path) = if data_path.is_empty() {
            (advertise_text, advertise.ip())
        } else {
            let chosen = address::advertise(data_path, &local).map_err(invalid)?;
            (data_path, chosen.ip())
        };
        if !local.iter().any(|address| address.addr == data_path) && !data_path.is_loopback() {
            return Err(Status::invalid_argument(format!(
                "the data path address must be a local address, but this host does not have {data_path} - specify \
                 one with --data-path-addr"
            )));
        }
        let mut settings = Settings::new(advertise, listen, data_path, remotes);
        settings.advertise_from = address::origin(advertise_text, advertise.ip(), &local);
        settings.data_path_from = address::origin(data_path_text, data_path, &local);
        Ok(settings)
    }

    pub(super) fn settings_for(
        &self,
        at: &NodeAddresses,
        remotes: Vec<String>,
    ) -> Result<Settings, Status> {
        self.settings(
            &at.advertise_addr,
            &at.listen_addr,
            &at.data_path_addr,
            remotes,
            None,
        )
    }

    /// Returns the stored settings updated with the addresses given in `at`. A listen IP or port
    /// that equalled that of the old advertise address follows the new advertise address.
    pub(super) async fn with_addresses(
        &self,
        stored: &Settings,
        mut at: NodeAddresses,
    ) -> Result<Settings, Status> {
        if at.advertise_addr.is_empty() {
            return Ok(stored.clone());
        }
        let follows = at.listen_addr.is_empty();
        let follows_ip = follows && stored.listen_addr.ip() == stored.advertise_addr.ip();
        if follows && !follows_ip {
            at.listen_addr = stored.listen_addr.to_string();
        }
        if at.data_path_addr.is_empty() && stored.data_path_addr != stored.advertise_addr.ip() {
            at.data_path_addr = stored.data_path_addr.to_string();
        }
        let mut settings = self.settings_for(&at, stored.remotes.clone())?;
        if follows_ip {
            settings.listen_addr = settings.advertise_addr;
        } else if follows && stored.listen_addr.port() == stored.advertise_addr.port() {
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
        let guard = self.lock().await;
        let settings = self
            .with_addresses(&guard.0.as_ref().ok_or_else(not_in_swarm)?.stored, at)
            .await?;
        settings.save(&self.env.data_dir).map_err(failed)?;
        self.restart(guard).await?;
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
        let NodeGuard(mut member) = self.lock().await;
        let Some(now) = new_location(&member) else {
            return Ok(());
        };
        tracing::info!(
            advertise_addr = %now.settings.advertise_addr,
            data_path_addr = %now.settings.data_path_addr,
            "this machine's addresses have changed"
        );
        if let Some(member) = member.take() {
            member.stop().await;
        }
        self.resume(NodeGuard(member)).await
    }
}
