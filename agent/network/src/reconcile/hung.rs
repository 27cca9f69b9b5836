//! Finds the replaced tasks that hang on a host whose kernel still answers.
//!
//! The managers have lost such a host, but the probes between nodes pass, with or without WireGuard.
//! That is also what a host looks like on which only `swarmd` has died, and whose tasks still serve
//! their connections. So the node asks each replaced task to which it has a connection.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;

use futures::future::{join_all, select_all};
use swarm_proto::TaskId;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::host::liveness::{Probe, Tap};
use crate::host::nft::Nft;
use crate::host::{marks, netns};
use crate::ingress::Ingress;
use crate::sandbox::Sandboxes;
use crate::tables::{Suspect, Tables};
use crate::timing::{HUNG_CHECK_PAUSE, HUNG_TIMEOUT};

/// The most ports of one task that are probed.
const PORTS_MAX: usize = 4;

/// The sockets that test one task.
#[derive(Default)]
struct Trial {
    /// One for each namespace that has a connection to the task.
    taps: Vec<Tap>,
    probes: Vec<Probe>,
    probed: BTreeSet<SocketAddr>,
}

/// Tests the suspects whenever there are some, and records those that hang. Never returns.
pub async fn follow(tables: &Tables, ingress: &Arc<Ingress>, sandboxes: &Arc<Sandboxes>) {
    loop {
        let suspects = tables.suspects().await;
        let (ingress, sandboxes) = (Arc::clone(ingress), Arc::clone(sandboxes));
        let trials = spawn_blocking(move || prepare(&suspects, &ingress, &sandboxes)).await;
        let judge = async |(task, trial): (TaskId, Trial)| {
            if trial.finds_task_hung().await {
                tracing::info!(%task, "a replaced task does not respond; resetting its connections");
                tables.add_hung(task);
            }
        };
        join_all(trials.unwrap_or_default().into_iter().map(judge)).await;
        sleep(HUNG_CHECK_PAUSE).await;
    }
}

/// Returns a trial for each suspect to which this node has a connection.
fn prepare(suspects: &[Suspect], ingress: &Ingress, sandboxes: &Sandboxes) -> Vec<(TaskId, Trial)> {
    let mut trials = BTreeMap::<TaskId, Trial>::new();
    let networks = BTreeSet::from_iter(suspects.iter().map(|it| &it.network));
    for network in networks {
        let (namespaces, mark) = if ingress.network().as_ref() == Some(network) {
            (Vec::from_iter(ingress.netns()), marks::INGRESS.value)
        } else {
            (sandboxes.namespaces_on(network), 0)
        };
        for netns in namespaces {
            let mut add = || {
                let servers = netns::run_in(Some(netns.as_fd()), Nft::open)?.servers()?;
                for suspect in suspects.iter().filter(|it| it.network == *network) {
                    let own = servers.iter().filter(|it| it.ip() == suspect.addr);
                    let own = Vec::from_iter(own.copied());
                    if !own.is_empty() {
                        let trial = trials.entry(suspect.task.clone()).or_default();
                        trial.add(&netns, suspect.addr, &own, mark)?;
                    }
                }
                io::Result::Ok(())
            };
            if let Err(error) = add() {
                // A missing tap could hide a sign of life, so no verdict is given.
                tracing::debug!(%error, "cannot test the replaced tasks; retrying");
                return Vec::new();
            }
        }
    }
    trials.into_iter().collect()
}

impl Trial {
    /// Adds a namespace that has connections to these `servers` of the task.
    fn add(
        &mut self,
        netns: &OwnedFd,
        task: IpAddr,
        servers: &[SocketAddr],
        mark: u32,
    ) -> io::Result<()> {
        self.taps.push(Tap::open(netns.as_fd(), task)?);
        for &server in servers {
            if self.probed.len() < PORTS_MAX && self.probed.insert(server) {
                self.probes.push(Probe::open(netns.as_fd(), server, mark)?);
            }
        }
        Ok(())
    }

    async fn finds_task_hung(self) -> bool {
        let Self { taps, probes, .. } = self;
        // A probe fails if it is refused or cannot be sent, and neither shows a hang.
        let failure = select_all(probes.into_iter().map(|probe| Box::pin(probe.run())));
        let is_unanswered = timeout(HUNG_TIMEOUT, failure).await.is_err();
        let is_silent = spawn_blocking(move || !taps.iter().any(Tap::has_heard));
        is_silent.await.unwrap_or(false) && is_unanswered
    }
}
