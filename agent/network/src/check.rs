//! Network diagnostics of this node, run in the background and for `swarm net check`.
//!
//! Pings measure the paths to other nodes ([`crate::mesh`]). The [`audit`] compares kernel state
//! with the endpoint lists that the managers sent. A [`trial`] tests one connection between two
//! tasks. Each check reports a [`swarm_proto::v1::Hop`], the state of one step on a packet's path.

mod audit;
mod findings;
mod trial;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use swarm_proto::v1::{CheckNodeResponse, Denial, Hop, HopKind, Trial};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use self::findings::Findings;
use crate::dns::client::DnsClient;
use crate::error::{NetworkError, failed_to};
use crate::mesh::Meshes;
use crate::overlay::Overlays;
use crate::reconcile::Updater;
use crate::sandbox::{Sandboxes, policy};
use crate::sync::blocking;
use crate::tables::Tables;
use crate::timing::{AUDIT_INTERVAL, PROBE_INTERVAL, SIGNAL_PAUSE};
use crate::underlay::DataPath;

/// After each audit of the kernel state, pause for this multiple of the CPU time that it took.
const AUDIT_REST: u32 = 100;

/// Maximum number of test connections in one request.
const TRIALS_MAX: usize = 64;

/// Maximum probe rounds of an on-demand check: enough to detect a broken path or find its MTU.
const ROUNDS_MAX: usize = 5;

/// Time after which an on-demand check starts no further round. The manager waits 20 s in all.
const ROUNDS_TIME: Duration = Duration::from_secs(6);

/// Maximum number of policy-denied connections to report, because a port scan causes thousands.
const DENIALS_MAX: usize = 256;

/// The data plane components that the checks inspect.
#[derive(Debug)]
pub struct Subjects {
    pub meshes: Arc<Meshes>,
    pub overlays: Arc<Overlays>,
    pub sandboxes: Arc<Sandboxes>,
    pub dns: Arc<DnsClient>,
}

/// Runs the checks and keeps their latest results.
#[derive(Debug)]
pub struct Checker {
    /// Held while other nodes are pinged, so that only one round of probes runs at a time.
    probing: tokio::sync::Mutex<()>,
    findings: Mutex<Findings>,
    /// The path of the DNS server's log file, shown in the advice for DNS faults.
    dns_log: PathBuf,
    tables: Arc<Tables>,
    data_path: Arc<DataPath>,
    updater: Arc<Updater>,
    subjects: Subjects,
}

impl Checker {
    pub fn new(
        run_dir: &Path,
        tables: Arc<Tables>,
        data_path: Arc<DataPath>,
        updater: Arc<Updater>,
        subjects: Subjects,
    ) -> Self {
        Self {
            probing: tokio::sync::Mutex::default(),
            findings: Mutex::default(),
            dns_log: run_dir.join("names.log"),
            tables,
            data_path,
            updater,
            subjects,
        }
    }

    /// Returns the current and the recently repaired faults.
    pub fn faults(&self) -> Vec<Hop> {
        self.findings.lock().faults()
    }

    /// Forgets all results.
    pub fn clear(&self) {
        *self.findings.lock() = Findings::default();
    }

    /// Runs the checks, and routes around the failures that they find, until cancelled.
    pub async fn run(self: Arc<Self>, cancel: CancellationToken) {
        tokio::join!(
            cancel.run_until_cancelled(self.subjects.meshes.monitor()),
            self.follow_signals(&cancel),
            self.updater.follow_failures(&cancel),
            cancel.run_until_cancelled(self.updater.follow_returns()),
            cancel.run_until_cancelled(self.updater.repeat_prompts()),
            cancel.run_until_cancelled(self.updater.follow_hung_tasks()),
            self.repeat(&cancel, || async {
                self.updater.await_handshakes().await?;
                Ok(PROBE_INTERVAL)
            }),
            self.repeat(&cancel, || async {
                self.probe(false).await?;
                Ok(PROBE_INTERVAL)
            }),
            self.repeat(&cancel, || async {
                let cost = self.audit().await?;
                Ok(AUDIT_INTERVAL.max(cost * AUDIT_REST))
            }),
        );
    }

    /// Syncs the tunnels as soon as a peer is lost or a relay's message arrives, until cancelled.
    async fn follow_signals(&self, cancel: &CancellationToken) {
        let meshes = &self.subjects.meshes;
        while cancel
            .run_until_cancelled(meshes.signalled())
            .await
            .is_some()
        {
            // Ignore the error: the periodic call retries and logs it.
            let _ = self.updater.await_handshakes().await;
            sleep(SIGNAL_PAUSE).await;
        }
    }

    /// See [`Dataplane::check`](crate::Dataplane::check).
    pub async fn check(
        self: &Arc<Self>,
        trials: Vec<Trial>,
    ) -> Result<CheckNodeResponse, NetworkError> {
        if trials.len() > TRIALS_MAX {
            return Err(NetworkError::Invalid(format!(
                "a network check can test at most {TRIALS_MAX} connections"
            )));
        }
        let probed = async {
            let begin = Instant::now();
            for round in 0..ROUNDS_MAX {
                if !self.probe(round == 0).await? || begin.elapsed() >= ROUNDS_TIME {
                    break;
                }
            }
            Ok(())
        };
        tokio::try_join!(self.audit(), probed)?;
        let hops = self.findings.lock().all();
        let trials = trials.into_iter().map(|wanted| {
            blocking(self, move |this| {
                Ok(trial::run(&this.tables, &this.subjects.sandboxes, &wanted))
            })
        });
        Ok(CheckNodeResponse {
            hops,
            trials: try_join_all(trials).await?,
            denials: self.denials().await?,
        })
    }

    /// Returns the connections that network policies have denied, sorted by descending count.
    pub async fn denials(self: &Arc<Self>) -> Result<Vec<Denial>, NetworkError> {
        blocking(self, Self::read_denials).await
    }

    fn read_denials(&self) -> Result<Vec<Denial>, NetworkError> {
        let mut all = Vec::new();
        let read = self.subjects.sandboxes.try_for_each(|live| {
            for network in live.plan.networks() {
                let view = self.tables.view(network);
                let Some(view) = view.filter(|view| view.network.policy().is_some()) else {
                    continue;
                };
                for own in live.plan.addrs(network) {
                    all.extend(policy::denials(&live.netns.nft, &view, own.addr())?);
                }
            }
            std::io::Result::Ok(())
        });
        read.map_err(failed_to("read the network policy's denial counters"))?;
        let mut all = Denial::sum(all);
        all.truncate(DENIALS_MAX);
        Ok(all)
    }

    /// Runs `step` repeatedly, waiting between runs for the interval that `step` returns.
    /// Cancellation never interrupts a running step.
    async fn repeat<F: Future<Output = Result<Duration, NetworkError>>>(
        &self,
        cancel: &CancellationToken,
        step: impl Fn() -> F,
    ) {
        let mut next = Instant::now() + PROBE_INTERVAL;
        while cancel
            .run_until_cancelled(sleep_until(next))
            .await
            .is_some()
        {
            next = Instant::now();
            let is_idle = self.tables.is_empty() && self.subjects.sandboxes.is_empty();
            if is_idle {
                self.clear();
            }
            let pause = if is_idle {
                Ok(PROBE_INTERVAL)
            } else {
                step().await
            };
            next += pause
                .inspect_err(|error| tracing::warn!(%error, "network check failed"))
                .unwrap_or(AUDIT_INTERVAL);
        }
    }

    /// Pings the other nodes once. Returns true if a path's reachability or MTU is still unknown.
    async fn probe(self: &Arc<Self>, probe_now: bool) -> Result<bool, NetworkError> {
        let _guard = self.probing.lock().await;
        let Some(underlay) = self.data_path.underlay() else {
            return Ok(false);
        };
        let meshes = &self.subjects.meshes;
        let failed = || failed_to("probe the other nodes");
        let begin = move |this: &Self| {
            let Subjects {
                overlays, meshes, ..
            } = &this.subjects;
            overlays.watch_traffic();
            meshes.begin_rounds(underlay, probe_now).map_err(failed())
        };
        let rounds = blocking(self, begin).await?.into_iter();
        let running = rounds.map(|round| async move {
            if round.is_empty() {
                Ok(round)
            } else {
                blocking(meshes, move |_| round.run().map_err(failed())).await
            }
        });
        let rounds = try_join_all(running).await?;
        let results = blocking(
            meshes,
            move |meshes| Ok(meshes.end_rounds(rounds, underlay)),
        )
        .await?;
        self.findings.lock().set_paths(results.hops);
        // Ignore the error: the loop that calls `Updater::await_handshakes` retries and logs it.
        let _ = self.updater.apply_stale().await;
        blocking(&self.subjects.overlays, |overlays| {
            overlays.report_encryption();
            Ok(())
        })
        .await?;
        Ok(results.undecided)
    }

    /// Checks the kernel state and the DNS server once. Returns the kernel check's CPU time.
    async fn audit(self: &Arc<Self>) -> Result<Duration, NetworkError> {
        let audited = blocking(self, |this| {
            let begin = thread_cpu_time();
            let mut found = audit::overlays(&this.subjects.overlays);
            found.extend(audit::sandboxes(
                &this.subjects.sandboxes,
                &this.tables,
                &this.data_path,
            ));
            Ok((found, thread_cpu_time().saturating_sub(begin)))
        });
        let (mut found, cost) = audited.await?;
        let log = format!(
            "if it happens again, check {} to find out what stalls or kills the DNS server",
            self.dns_log.display()
        );
        let is_unresponsive = !self.subjects.dns.is_responsive().await;
        if is_unresponsive {
            found.push(HopKind::Name.broken(
                "the DNS server (`swarmd names`) does not respond",
                "wait a few seconds: swarmd restarts it",
            ));
        }
        let mut findings = self.findings.lock();
        if findings.dns_is_unresponsive() && !is_unresponsive {
            found.push(HopKind::Name.repaired(
                "the DNS server (`swarmd names`) was unresponsive for a few seconds",
                log,
            ));
        }
        findings.set_audited(found);
        Ok(cost)
    }
}

fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime)
        .try_into()
        .unwrap_or(Duration::ZERO)
}
