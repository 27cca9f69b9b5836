//! VXLAN overlay networks on this node.
//!
//! An [`Overlay`] is a namespace with a bridge and one VXLAN device per subnet. All forwarding
//! entries come from the endpoint table ([`forwarding`]), so there is no MAC learning and no
//! flooding. The VXLAN device answers containers' ARP and NDP requests, which never leave the node.
//!
//! While the cluster's encryption setting changes, an overlay has a second set of VXLAN devices on
//! its standby path. They only receive, until the forwarding entries move to them.

mod config;
mod fast_path;
mod forwarding;
mod namespace;
mod traffic;

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use swarm_proto::NetworkId;
use swarm_proto::network::RELAY_TABLE;
use swarm_proto::v1::{EncryptionReport, EncryptionStage};
use swarm_sys::owner::Owner;
use tokio::sync::watch;

pub use self::config::OverlayConfig;
pub use self::forwarding::Forwarding;
pub use self::namespace::{Overlay, Users};
use crate::error::{NetworkError, failed_to};
use crate::host::netns::Netns;
use crate::mesh::Meshes;
use crate::model::NetworkView;
use crate::naming::NetnsDir;
use crate::sync::Slots;
use crate::tables::Tables;
use crate::underlay::{DataPath, Detection, Underlay};

/// The overlays that exist on this node, each behind its own lock.
#[derive(Debug)]
pub struct Overlays {
    slots: Slots<NetworkId, Overlay>,
    /// True from a change of the host's data-path interface until every overlay has been updated.
    underlay_pending: AtomicBool,
    /// The result of [`Self::report_encryption`].
    pub encryption: watch::Sender<Option<EncryptionReport>>,
    dir: NetnsDir,
    tables: Arc<Tables>,
    data_path: Arc<DataPath>,
    meshes: Arc<Meshes>,
}

impl Overlays {
    pub fn new(
        dir: NetnsDir,
        tables: Arc<Tables>,
        data_path: Arc<DataPath>,
        meshes: Arc<Meshes>,
    ) -> Self {
        Self {
            slots: Slots::new(),
            underlay_pending: AtomicBool::new(false),
            encryption: watch::Sender::default(),
            dir,
            tables,
            data_path,
            meshes,
        }
    }

    /// Returns the networks that have an overlay.
    pub fn existing(&self) -> Vec<NetworkId> {
        self.slots.occupied()
    }

    /// Creates an overlay if needed, syncs it with its endpoint table, and runs `work` on it.
    pub fn with_overlay<T>(
        &self,
        network: &NetworkId,
        work: impl FnOnce(&mut Overlay) -> Result<T, NetworkError>,
    ) -> Result<T, NetworkError> {
        let slot = self.slots.get_or_insert(network);
        // Lock the overlay before reading the endpoint table. A concurrent table update then waits
        // for the lock, and is applied to the overlay created here instead of being missed.
        let mut slot = slot.lock();
        self.tables.require(network)?;
        let overlay = match slot.take() {
            Some(overlay) => overlay,
            None => Overlay::open_or_create(&self.dir.network(network)).map_err(failed_to(
                format!("create the namespace of network {network}"),
            ))?,
        };
        let overlay = slot.insert(overlay);
        self.sync(overlay, network)?;
        work(overlay)
    }

    /// Syncs a network's overlay with its latest endpoint table, if the overlay exists.
    pub fn update(&self, network: &NetworkId) -> Result<(), NetworkError> {
        match self.slots.get_or_insert(network).lock().as_mut() {
            Some(overlay) => self.sync(overlay, network),
            None => Ok(()),
        }
    }

    /// Detaches a sandbox from an overlay, and removes the overlay with its last sandbox.
    pub fn detach(&self, owner: &Owner, network: &NetworkId) -> Result<(), NetworkError> {
        let slot = self.slots.get_or_insert(network);
        let mut slot = slot.lock();
        let Some(mut overlay) = slot.take() else {
            return Ok(());
        };
        let detached = overlay.detach(owner).map_err(failed_to(format!(
            "detach {} from network {network}",
            owner.describe()
        )));
        if overlay.is_unused() {
            detached.and(
                overlay
                    .destroy()
                    .and(self.meshes.leave(network))
                    .map_err(failed_to(format!("remove network {network}"))),
            )
        } else {
            *slot = Some(overlay);
            detached
        }
    }

    /// Finds the host interface with the data-path address, and moves all overlays to it if it has
    /// changed. Returns that address if no interface has it, and `None` otherwise.
    pub fn follow_underlay(&self) -> Result<Option<IpAddr>, NetworkError> {
        match self.data_path.detect()? {
            Detection::Unconfigured => return Ok(None),
            Detection::Missing(addr) => return Ok(Some(addr)),
            Detection::Unchanged if !self.underlay_pending.load(Ordering::Relaxed) => {
                return Ok(None);
            }
            Detection::Unchanged | Detection::Changed => {}
        }
        let mut result = Ok(());
        for (network, slot) in self.slots.all() {
            if let Some(overlay) = slot.lock().as_mut() {
                result = result.and(self.sync(overlay, &network));
                self.tables.mark_stale(network);
            }
        }
        self.underlay_pending
            .store(result.is_err(), Ordering::Relaxed);
        result.map(|()| None)
    }

    /// See [`Meshes::repair_admission`].
    pub fn repair_admission(&self) -> Result<bool, NetworkError> {
        self.meshes.repair_admission()
    }

    /// Compares each overlay's kernel state with its endpoints and repairs differences. Calls
    /// `report` with descriptions of what other programs had changed.
    pub fn audit(&self, mut report: impl FnMut(&NetworkView, Result<Vec<String>, NetworkError>)) {
        for (network, slot) in self.slots.all() {
            if let (Some(overlay), Some(view)) =
                (slot.lock().as_mut(), self.tables.assigned(&network))
            {
                let step = format!("read the kernel state of network {}", view.network.name());
                let changes = overlay.read_back().map_err(failed_to(step));
                report(
                    &view,
                    changes.and_then(|changes| self.sync(overlay, &network).map(|()| changes)),
                );
            }
        }
    }

    /// Makes each overlay report its next packet to or from another node to the meshes. Skips
    /// overlays that another thread has locked.
    pub fn watch_traffic(&self) {
        for (network, slot) in self.slots.all() {
            let (meshes, id) = (Arc::clone(&self.meshes), network.clone());
            if let Some(mut slot) = slot.try_lock()
                && let Some(overlay) = slot.as_mut()
                && let Err(error) = overlay.watch_traffic(move || meshes.record_traffic(&id))
            {
                tracing::debug!(%network, %error, "cannot detect traffic; assuming that there is some");
                self.meshes.record_traffic(&network);
            }
        }
    }

    /// Calls `visit` with each overlay's namespace. Skips overlays that another thread has locked.
    pub fn for_each_idle(&self, mut visit: impl FnMut(&Netns)) {
        for (_, slot) in self.slots.all() {
            if let Some(slot) = slot.try_lock()
                && let Some(overlay) = slot.as_ref()
            {
                visit(overlay.netns());
            }
        }
    }

    /// After a restart, takes over the overlays in `wanted` and their attached sandboxes. If
    /// `complete` is true, all sandboxes are known, so bridge ports of any others are removed.
    pub fn adopt(
        &self,
        mut wanted: BTreeMap<NetworkId, Users>,
        complete: bool,
    ) -> Result<(), NetworkError> {
        if complete {
            // Also visit the overlays taken over earlier for standalone containers: they may still
            // have bridge ports of removed tasks.
            for (network, _) in self.slots.all() {
                wanted.entry(network).or_default();
            }
        }
        let mut result = Ok(());
        for (network, users) in wanted {
            result = result.and(self.adopt_one(&network, users, complete));
        }
        result
    }

    fn adopt_one(
        &self,
        network: &NetworkId,
        users: Users,
        complete: bool,
    ) -> Result<(), NetworkError> {
        let slot = self.slots.get_or_insert(network);
        let mut slot = slot.lock();
        if slot.is_none() {
            *slot = Overlay::open(&self.dir.network(network))
                .map_err(failed_to(format!("open network {network}")))?;
            if slot.is_some() {
                self.meshes.adopt(network.clone());
            }
        }
        let Some(overlay) = slot.as_mut() else {
            return Ok(());
        };
        overlay.adopt_users(users);
        if complete {
            overlay.remove_orphans().map_err(failed_to(format!(
                "remove orphaned interfaces from network {network}"
            )))?;
        }
        Ok(())
    }

    /// Syncs an existing overlay with its latest endpoint table.
    fn sync(&self, overlay: &mut Overlay, network: &NetworkId) -> Result<(), NetworkError> {
        // Use the table as the managers sent it. `Tables::view` marks tasks as not ready until
        // their node completes a WireGuard handshake, but those nodes must be probed too.
        let view = self.tables.assigned(network);
        let (Some(view), Some(underlay)) = (view, self.data_path.underlay()) else {
            return Ok(());
        };
        let config = OverlayConfig::parse(&view, underlay)?;
        overlay
            .send_through(config.set, view.network.has_standby_path())
            .map_err(failed_to(format!(
                "switch the VXLAN devices of network {network}"
            )))?;
        // A fault of the standby path holds up the change of the setting, but no task.
        let standby = self.sync_standby(overlay, &view, underlay);
        overlay.standby_error = standby.err().map(|error| error.to_string());
        // Run every step, even if an earlier one fails.
        let made = self.sync_devices(overlay, &view, &config, underlay);
        let programs = overlay
            .attach_programs(view.network.policy().is_some())
            .map_err(failed_to(format!(
                "enable anti-spoofing on network {network} (requires the cls_bpf kernel module)"
            )));
        let wanted = Forwarding::plan(
            view.endpoints.values().map(AsRef::as_ref),
            underlay.of(&view.network).addr,
        );
        let forwarded = overlay.forward(&if config.ipv6 {
            wanted
        } else {
            wanted.of_ipv4()
        });
        made.and(programs).and(forwarded.map_err(failed_to(format!(
            "write the forwarding entries of network {network}"
        ))))?;
        overlay.applied = view.network.encryption;
        Ok(())
    }

    /// Sets up a network's standby path and its probes, or ends the probes if it has no such path.
    fn sync_standby(
        &self,
        overlay: &mut Overlay,
        view: &NetworkView,
        underlay: Underlay,
    ) -> Result<(), NetworkError> {
        let name = view.network.name();
        let Some(standby) = view.standby() else {
            return self.meshes.leave_standby(view).map_err(|error| {
                failed_to(format!("remove the former path of network {name}"))(error)
            });
        };
        let standby = self.data_path.through_nat(standby);
        let config = OverlayConfig::parse(&standby, underlay)?;
        let made = self.meshes.join_standby(&standby, underlay, |outside| {
            overlay.ensure_devices(outside, &config, underlay.of(&standby.network))
        });
        made.map_err(failed_to(format!(
            "set up the second path of network {name}"
        )))
    }

    /// Publishes the encryption stage and the state of the standby paths, once all overlays are in
    /// the same stage.
    pub fn report_encryption(&self) {
        let mut views = self.tables.all();
        views.retain(|view| view.network.follows_cluster_encryption());
        let relays = self.tables.assigned(&RELAY_TABLE.into());
        let first = views.first().or(relays.as_ref());
        let applied = first.and_then(|view| view.network.encryption);
        let tests_relays = applied.is_some_and(|it| it.stage() == EncryptionStage::Accepting);
        if applied.is_none_or(|applied| applied.step == 0)
            || (tests_relays && relays.is_some_and(|it| it.network.encryption != applied))
            || views.iter().any(|view| view.network.encryption != applied)
        {
            return;
        }
        let mut errors = Vec::new();
        for (network, slot) in self.slots.all() {
            let is_exempt = self
                .tables
                .assigned(&network)
                .is_some_and(|view| !view.network.follows_cluster_encryption());
            if !is_exempt && let Some(overlay) = slot.lock().as_ref() {
                if overlay.applied != applied {
                    return;
                }
                errors.extend(overlay.standby_error.clone());
            }
        }
        let switching = views.iter().filter(|view| view.network.has_standby_path());
        let mut unreached = Vec::new();
        if tests_relays {
            unreached = self.meshes.unreached_relays();
            errors.extend(self.meshes.tunnel_error());
        }
        unreached.extend(switching.flat_map(|view| self.meshes.unreached_on_standby(view)));
        let report = Some(EncryptionReport {
            applied,
            unreached: unreached.into_iter().collect(),
            error: errors.into_iter().min().unwrap_or_default(),
        });
        if *self.encryption.borrow() != report {
            self.encryption.send_replace(report);
        }
    }

    /// Syncs a network's VXLAN devices and, if it is encrypted, the WireGuard tunnel under them.
    fn sync_devices(
        &self,
        overlay: &mut Overlay,
        view: &NetworkView,
        config: &OverlayConfig,
        underlay: Underlay,
    ) -> Result<(), NetworkError> {
        let made = self.meshes.join(view, underlay, |outside| {
            overlay.ensure_devices(outside, config, underlay.of(&view.network))
        })?;
        made.map_err(|error| match error.kind() {
            // A permanent error: retrying would not help.
            io::ErrorKind::AlreadyExists => {
                NetworkError::Invalid(format!("network {}: {error}", config.id))
            }
            _ => failed_to(format!("create the VXLAN devices of network {}", config.id))(error),
        })
    }
}
