//! A simulated machine: the state that outlives its process.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_disk::Disk as _;
use swarm_disk::memory::MemoryDisk;
use swarm_network::fake::FakeDataplane;
use swarm_proto::defaults::API_PORT;
use swarm_runtime::fake::FakeRuntime;
use swarm_sys::fuse::Fuse;

use crate::images::store::ImageDisk;
use crate::net::ip_of;
use crate::rng::Rng;
use crate::seams::DiskFaults;
use crate::units::HostId;
use crate::volumes::ledger;
use crate::volumes::store::SimVolumes;

/// The state of a machine that outlives its process.
pub struct Machine {
    /// The machine's host ID.
    pub host: HostId,
    /// The disk for all synced data.
    pub disk: MemoryDisk,
    /// The faults currently injected into the disk.
    pub disk_faults: Arc<DiskFaults>,
    /// Its containers.
    pub runtime: Arc<FakeRuntime>,
    /// Its images.
    pub images: Arc<Mutex<ImageDisk>>,
    /// Its networks.
    pub dataplane: Arc<FakeDataplane>,
    /// Its volumes.
    pub volumes: Arc<SimVolumes>,
    /// The seed of the simulation.
    pub seed: u64,
}

/// Returns the host:port of a machine's API.
pub fn addr_of(host: HostId) -> String {
    SocketAddr::new(ip_of(host), API_PORT).to_string()
}

impl Machine {
    /// Creates a machine with an empty disk.
    pub fn new(seed: u64, host: HostId) -> Arc<Self> {
        let disk_faults = DiskFaults::new(Rng::new(seed, &format!("disk {host}")));
        let fuse = Arc::new(Fuse::default());
        let runtime = FakeRuntime::new(Arc::clone(&fuse));
        let volumes = SimVolumes::new(host, Arc::clone(&disk_faults), Arc::clone(&runtime));
        ledger::register(Arc::clone(&volumes));
        let machine = Arc::new(Self {
            host,
            disk: MemoryDisk::new(disk_faults.clone()),
            disk_faults,
            runtime,
            volumes,
            images: Arc::default(),
            dataplane: FakeDataplane::new(fuse),
            seed,
        });
        std::fs::create_dir_all(machine.dir()).expect("a directory in memory can be made");
        machine
    }

    /// Applies a power cut: loses unsynced data, containers and networks.
    pub fn lose_power(&self, rng: &mut Rng) {
        self.disk
            .crash(&mut |most| rng.between(0, most as u64) as usize);
        self.volumes.lose_power(rng);
        self.runtime.change(|state| state.containers.clear());
        self.dataplane.change(|state| {
            state.sandboxes.clear();
            state.networks.clear();
            state.certificates = Default::default();
        });
    }

    /// Erases all state, as if a new machine had taken the same address.
    pub fn wipe(&self) {
        self.disk.wipe();
        self.images.lock().wipe(self.host);
        let volumes = std::mem::take(&mut *self.volumes.contents());
        for copy in volumes.copies.values().chain(volumes.staged.values()) {
            ledger::destroyed(self.host, &copy.volume);
        }
        ledger::replaced(self.host);
        let _ = std::fs::remove_dir_all(self.dir());
        std::fs::create_dir_all(self.dir()).expect("a directory in memory can be made");
        self.runtime.change(|state| *state = Default::default());
        self.dataplane.change(|state| *state = Default::default());
    }

    /// Deletes the Raft directory, but keeps the certificate and the agent's store.
    pub fn lose_log(&self) -> io::Result<()> {
        self.disk.remove_dir(&self.dir().join("raft"))
    }

    /// Returns the data directory. The certificate and settings in it are real files.
    pub fn dir(&self) -> PathBuf {
        PathBuf::from(format!("h{}", self.host))
    }
}
