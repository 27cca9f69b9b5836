//! Implements the product's network and disk traits: the simulated network, and disk faults.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use parking_lot::Mutex;
use swarm_disk::memory::FaultInjector;
use swarm_identity::net::{Acceptor, BoxStream, Net};

use crate::net::{SimListener, SimStream};
use crate::rng::Rng;
use crate::units::MICRO;
use crate::world;

/// The simulated network, as an implementation of [`Net`].
#[derive(Clone, Copy, Debug)]
pub struct SimNet;

impl SimNet {
    /// Returns the network as a shared trait object.
    pub fn shared() -> Arc<dyn Net> {
        Arc::new(Self)
    }
}

fn parse(addr: &str) -> io::Result<SocketAddr> {
    addr.parse()
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, format!("not ip:port: {addr}")))
}

#[async_trait::async_trait]
impl Net for SimNet {
    async fn connect(&self, target: &str) -> io::Result<BoxStream> {
        Ok(Box::new(SimStream::connect(parse(target)?).await?))
    }

    async fn listen(&self, addr: &str) -> io::Result<Box<dyn Acceptor>> {
        Ok(Box::new(SimListener::listen(parse(addr)?)?))
    }
}

#[async_trait::async_trait]
impl Acceptor for SimListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(Self::local_addr(self))
    }

    async fn accept(&self) -> io::Result<(BoxStream, SocketAddr)> {
        let (stream, peer) = Self::accept(self).await;
        Ok((Box::new(stream), peer))
    }
}

/// The faults currently injected into a host's disk.
#[derive(Debug)]
pub struct DiskFaults {
    rng: Mutex<Rng>,
    /// Mean time of a sync, nanoseconds.
    sync_mean: AtomicU64,
    /// Simulated time in nanoseconds until which no sync completes.
    stalled_until: AtomicU64,
    /// Whether syncs and writes fail with `ENOSPC`.
    failing: AtomicBool,
}

/// Mean duration of a sync on a healthy disk, in nanoseconds.
const SYNC: u64 = 150 * MICRO;

impl DiskFaults {
    /// Creates the state of a healthy disk.
    pub fn new(rng: Rng) -> Arc<Self> {
        Arc::new(Self {
            rng: Mutex::new(rng),
            sync_mean: AtomicU64::new(SYNC),
            stalled_until: AtomicU64::new(0),
            failing: AtomicBool::new(false),
        })
    }

    /// Sets the mean duration of a sync. `None` restores that of a healthy disk.
    pub fn set_slow(&self, mean: Option<u64>) {
        self.sync_mean.store(mean.unwrap_or(SYNC), Relaxed);
    }

    /// Blocks all syncs until the given time.
    pub fn stall(&self, until: u64) {
        self.stalled_until.fetch_max(until, Relaxed);
    }

    /// Sets whether syncs and writes fail.
    pub fn set_failing(&self, failing: bool) {
        self.failing.store(failing, Relaxed);
    }

    fn check(&self) -> io::Result<()> {
        if self.failing.load(Relaxed) {
            return Err(io::Error::from_raw_os_error(libc::ENOSPC));
        }
        Ok(())
    }
}

#[async_trait::async_trait]
impl FaultInjector for DiskFaults {
    async fn sync(&self, _: &Path) -> io::Result<()> {
        let mean = self.sync_mean.load(Relaxed);
        let takes = mean / 2 + self.rng.lock().around(mean / 2);
        world::sleep(takes).await;
        let stalled = self.stalled_until.load(Relaxed);
        let now = world::now();
        if stalled > now {
            world::sleep(stalled - now).await;
        }
        self.check()
    }

    fn write(&self, _: &Path) -> io::Result<()> {
        self.check()
    }
}
