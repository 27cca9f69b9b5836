//! Measures reachability and path MTU to other nodes by pinging them.
//!
//! The pings are sent in a "mesh": a network namespace in which each node has a
//! [mesh address](swarm_proto::network::mesh_addr). The encrypted mesh also carries the traffic of
//! encrypted networks ([`super::tunnel`]). The plain mesh, for unencrypted networks, has a VXLAN
//! device that carries only pings, which take the same path as container traffic but involve no
//! container. A mesh exists only while a network needs it.
//!
//! Rounds of pings measure each [`path`] every few seconds. A [`monitor`] per mesh decides which
//! nodes are unreachable, and exchanges the [`failures`] of endpoints with the other nodes. It
//! also tells a node when the path to it [`returns`].

mod admission;
mod designated;
mod failures;
mod monitor;
mod path;
mod peers;
mod relay_table;
mod report;
mod round;
mod signals;
mod state;

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use swarm_proto::network::{RELAY_TABLE, tunnel_port};
use swarm_proto::v1::Hop;
use swarm_proto::{NetworkId, NodeId};
use tokio::sync::watch;

use self::monitor::Monitors;
use self::round::Round;
use self::state::MeshState;
use crate::config::DataplaneConfig;
use crate::error::{NetworkError, failed_to};
use crate::host::Host;
use crate::host::route::Route;
use crate::model::NetworkView;
use crate::tables::Tables;
use crate::underlay::Underlay;

/// The current results of the probes to other nodes.
#[derive(Debug)]
pub struct ProbeResults {
    /// The state of the path to each other node.
    pub hops: Vec<Hop>,
    /// Whether a path's reachability or MTU is still unknown, so that more probes are needed.
    pub undecided: bool,
}

/// Monitors the paths to other nodes, and records the results in [`Tables`].
#[derive(Debug)]
pub struct Meshes {
    state: Mutex<MeshState>,
    monitors: Monitors,
    /// The last result of [`MeshState::needs_relay`].
    needs_relay: watch::Sender<bool>,
    tables: Arc<Tables>,
}

impl Meshes {
    /// Opens the probe and WireGuard namespaces in `dir`, which must be accessible only to root.
    pub fn open(
        dir: &Path,
        host: Host,
        config: &DataplaneConfig,
        tables: Arc<Tables>,
    ) -> Result<Self, NetworkError> {
        let monitors = Monitors::new(&tables);
        let state = MeshState::open(dir, host, config, &monitors)
            .map_err(failed_to(format!("open {}", dir.display())))?;
        Ok(Self {
            needs_relay: watch::Sender::new(state.has_detour_device()),
            state: Mutex::new(state),
            monitors,
            tables,
        })
    }

    /// Detects unreachable nodes and exchanges failed endpoints with the others. Never returns.
    pub async fn monitor(&self) {
        tokio::join!(self.monitors.plain.run(), self.monitors.encrypted.run());
    }

    /// Waits until this node or another one has found that the path between them works again.
    pub async fn path_returned(&self) {
        self.monitors.path_returned.notified().await;
    }

    /// Records that `network` carries traffic, so the nodes with its backends are probed often.
    pub fn record_traffic(&self, network: &NetworkId) {
        let Some(view) = self.tables.assigned(network) else {
            return;
        };
        let monitor = if view.is_encrypted() {
            &self.monitors.encrypted
        } else {
            &self.monitors.plain
        };
        let backends = view.endpoints.values().filter(|row| row.ready);
        monitor.record_traffic(&backends.map(|row| row.node_id.as_str()).collect());
    }

    /// Returns the VXLAN port that a previous process used for unencrypted networks.
    pub fn vxlan_port(&self) -> Option<u16> {
        self.state.lock().vxlan_port()
    }

    /// Subscribes to the node's latest public WireGuard key.
    pub fn tunnel_key(&self) -> watch::Receiver<Bytes> {
        self.state.lock().tunnel.keys.announced()
    }

    /// Subscribes to whether this node lacks a direct WireGuard path to one of its peers.
    pub fn needs_relay(&self) -> watch::Receiver<bool> {
        self.needs_relay.subscribe()
    }

    /// Restores the rules that accept VXLAN only from members. Returns true if another program had
    /// changed them.
    pub fn repair_admission(&self) -> Result<bool, NetworkError> {
        let repaired = self.state.lock().repair_admission();
        repaired.map_err(failed_to("restrict VXLAN to the cluster's nodes"))
    }

    /// Replaces the node's WireGuard keys, and deletes the stored ones.
    pub fn reset_keys(&self) {
        self.state.lock().tunnel.keys.forget();
    }

    /// Stores the WireGuard keys as those of `node`. Replaces them if another node owns them.
    pub fn assign_keys(&self, node: &NodeId) {
        self.state.lock().tunnel.keys.assign(node);
    }

    /// Registers a network's peers. Then calls `create_devices` with an rtnetlink socket in the
    /// namespace that must send the network's VXLAN packets.
    pub fn join<T>(
        &self,
        view: &NetworkView,
        underlay: Underlay,
        create_devices: impl FnOnce(&Route) -> T,
    ) -> Result<T, NetworkError> {
        let mut state = self.state.lock();
        state
            .admit(view, underlay)
            .map_err(failed_to("restrict VXLAN to the cluster's nodes"))?;
        let outside = state.join(view, underlay).map_err(failed_to(format!(
            "set up WireGuard on UDP port {}",
            tunnel_port(underlay.port)
        )))?;
        let created = create_devices(outside);
        self.report_handshakes(&state);
        Ok(created)
    }

    /// Like [`Self::join`], for the result of [`NetworkView::standby`]. Call it before `join`.
    pub fn join_standby(
        &self,
        standby: &NetworkView,
        underlay: Underlay,
        create_devices: impl FnOnce(&Route) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut state = self.state.lock();
        let adopted = state.adopted.get(standby.network.id.as_str()).cloned();
        state.admit(standby, underlay)?;
        let created = state.join(standby, underlay).and_then(create_devices);
        // The peers on the sending path are not registered yet, and must not be removed meanwhile.
        state.adopted.extend(adopted);
        created
    }

    /// Unregisters a network from the mesh that it does not send through.
    pub fn leave_standby(&self, view: &NetworkView) -> io::Result<()> {
        self.state.lock().leave_standby(view)
    }

    /// Returns the IDs of the nodes that do not answer on a network's standby path, each with
    /// whether that path counts as broken.
    pub fn unreached_on_standby(&self, view: &NetworkView) -> Vec<(String, bool)> {
        self.state.lock().unreached_on_standby(view)
    }

    /// Like [`Self::unreached_on_standby`], for the designated relays. Returns none if one of them
    /// has answered.
    pub fn unreached_relays(&self) -> Vec<(String, bool)> {
        self.state.lock().unreached_relays()
    }

    /// Returns the error of the last attempt to set up the WireGuard tunnel.
    pub fn tunnel_error(&self) -> Option<String> {
        self.state.lock().tunnel_error()
    }

    /// Stores the relay table, and syncs the WireGuard device with it.
    pub fn set_relays(&self, table: NetworkView, underlay: Option<Underlay>) {
        self.tables.insert(Arc::new(table));
        self.poll_handshakes(underlay);
    }

    /// Forgets the relay table.
    pub fn remove_relays(&self) -> Result<(), NetworkError> {
        self.tables.remove(&RELAY_TABLE.into());
        let mut state = self.state.lock();
        let removed = state.remove_relays();
        self.report_handshakes(&state);
        removed.map_err(failed_to("remove the WireGuard namespace"))
    }

    /// Waits until a message or a lost peer calls for [`Self::poll_handshakes`].
    pub async fn signalled(&self) {
        self.monitors.encrypted.inbox.urgent.notified().await;
    }

    /// Unregisters a network that was removed from this node.
    pub fn leave(&self, network: &NetworkId) -> io::Result<()> {
        let mut state = self.state.lock();
        let left = state.leave(network);
        self.report_handshakes(&state);
        left
    }

    /// Records that `network` existed before `swarmd` restarted. No peer node is removed until
    /// [`Self::join`] or [`Self::leave`] has been called for that network.
    pub fn adopt(&self, network: NetworkId) {
        self.state.lock().adopted.insert(network);
    }

    /// Records that [`Self::adopt`] has been called for every network from before the restart.
    pub fn finish_adoption(&self) {
        let mut state = self.state.lock();
        state.reconciled = true;
        state.relay_table.start_deadline();
    }

    /// Removes the probe and WireGuard namespaces if no network needs them.
    pub fn remove_unused(&self) -> Result<(), NetworkError> {
        self.state
            .lock()
            .tidy()
            .map_err(failed_to("remove unused WireGuard and probe namespaces"))
    }

    /// Syncs the WireGuard device with the known peers. Returns true while a first handshake with
    /// a peer is in progress.
    pub fn poll_handshakes(&self, underlay: Option<Underlay>) -> bool {
        let mut state = self.state.lock();
        // Ignore errors here: the probe results report them.
        let synced = underlay.is_some_and(|underlay| {
            if let Some(table) = self.tables.assigned(&RELAY_TABLE.into()) {
                state.set_relays(&table, underlay);
            }
            state.sync_tunnel(underlay).is_ok()
        });
        self.report_handshakes(&state);
        synced && state.awaits_handshake()
    }

    /// Prepares the next pings over VXLAN and over WireGuard. If `probe_now` is true, includes the
    /// nodes whose next ping is not due yet.
    pub fn begin_rounds(&self, underlay: Underlay, probe_now: bool) -> io::Result<Vec<Round>> {
        self.state.lock().begin_round(underlay, probe_now)
    }

    /// Records the ping replies in `rounds`, and returns the state of the paths to other nodes.
    pub fn end_rounds(&self, rounds: Vec<Round>, underlay: Underlay) -> ProbeResults {
        let mut state = self.state.lock();
        rounds.into_iter().for_each(|round| state.end_round(round));
        self.tables.set_path_mtus(state.mtus(underlay));
        ProbeResults {
            hops: state.hops(underlay),
            undecided: state.is_undecided(),
        }
    }

    fn report_handshakes(&self, state: &MeshState) {
        self.tables
            .set_without_handshake(state.without_handshake(), state.encrypted_networks());
        if let Some(needs_relay) = state.needs_relay()
            && needs_relay != *self.needs_relay.borrow()
        {
            self.needs_relay.send_replace(needs_relay);
        }
    }
}
