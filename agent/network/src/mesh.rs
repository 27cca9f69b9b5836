//! Probes the paths to other nodes, with one mesh for unencrypted networks and one for encrypted.
//!
//! A mesh is a namespace in which each node has a [mesh address](swarm_proto::network::mesh_addr)
//! and replies to pings. The encrypted mesh also carries the traffic of encrypted networks
//! ([`super::tunnel`]). The plain mesh has a VXLAN device that carries only probes, which take the
//! same path as container traffic but involve no container. A mesh exists only while a network
//! needs it.

mod path;
mod peers;
mod report;
mod state;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use swarm_proto::NetworkId;
use swarm_proto::network::tunnel_port;
use swarm_proto::v1::Hop;
use tokio::sync::watch;

use self::state::{MeshState, Round};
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
    /// Whether some path needs more rounds for a result.
    pub undecided: bool,
}

/// The paths to other nodes. Reports handshakes and path MTUs to [`Tables`].
#[derive(Debug)]
pub struct Meshes {
    state: Mutex<MeshState>,
    tables: Arc<Tables>,
}

impl Meshes {
    /// Adopts the meshes in `dir`, which must be accessible only to root. `exe` is the executable
    /// of the WireGuard helper.
    pub fn open(
        dir: &Path,
        host: Host,
        exe: PathBuf,
        tables: Arc<Tables>,
    ) -> Result<Self, NetworkError> {
        let state = MeshState::open(dir, host, exe)
            .map_err(failed_to(format!("open {}", dir.display())))?;
        Ok(Self {
            state: Mutex::new(state),
            tables,
        })
    }

    /// Returns the VXLAN port that a previous process used for unencrypted networks.
    pub fn vxlan_port(&self) -> Option<u16> {
        self.state.lock().vxlan_port()
    }

    /// Subscribes to the node's latest public WireGuard key.
    pub fn tunnel_key(&self) -> watch::Receiver<Bytes> {
        self.state.lock().tunnel.keys.announced()
    }

    /// Replaces the node's WireGuard keys, when the node leaves the swarm.
    pub fn reset_keys(&self) -> Result<(), NetworkError> {
        self.state
            .lock()
            .tunnel
            .keys
            .forget()
            .map_err(failed_to("generate a new WireGuard key"))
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
        let outside = state.join(view, underlay).map_err(failed_to(format!(
            "set up WireGuard on UDP port {}",
            tunnel_port(underlay.port)
        )))?;
        let created = create_devices(outside);
        self.report_handshakes(&state);
        Ok(created)
    }

    /// Unregisters a network that was removed from this node.
    pub fn leave(&self, network: &NetworkId) -> io::Result<()> {
        self.state.lock().leave(network)
    }

    /// Registers a network of a previous process. No peer is removed until it joins or leaves.
    pub fn adopt(&self, network: NetworkId) {
        self.state.lock().adopted.insert(network);
    }

    /// Records that all networks of a previous process are registered.
    pub fn finish_adoption(&self) {
        self.state.lock().reconciled = true;
    }

    /// Removes a mesh that no network needs.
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
        let synced = underlay.is_some_and(|underlay| state.sync_tunnel(underlay).is_ok());
        self.report_handshakes(&state);
        synced && state.awaits_handshake()
    }

    /// Plans one probe round per mesh. With `probe_now`, probes every node even if it is not due.
    pub fn begin_rounds(&self, underlay: Underlay, probe_now: bool) -> io::Result<Vec<Round>> {
        self.state.lock().begin_round(underlay, probe_now)
    }

    /// Records the replies of rounds that have run.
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
    }
}
