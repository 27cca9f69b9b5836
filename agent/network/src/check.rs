//! Network diagnostics of this node, run in the background and for `swarm net check`.
//!
//! Probes measure the paths to other nodes ([`super::mesh`]). The [`audit`] compares kernel state
//! with the endpoint tables. A [`trial`] tests one connection between two tasks. Each check reports
//! a [`swarm_proto::v1::Hop`], the state of one step on a packet's path.

mod audit;
pub(super) mod findings;
mod trial;

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use swarm_proto::v1::{CheckNodeResponse, Denial, HopKind, Trial};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::inner::Inner;
use super::{NetworkError, failed_to, policy};
use crate::timing::{AUDIT_INTERVAL, PROBE_INTERVAL};

/// The pause after an audit, as a multiple of the CPU time that the audit took.
const AUDIT_REST: u32 = 100;
/// Maximum number of test connections in one request.
const TRIALS_MAX: usize = 64;
/// Maximum probe rounds of an on-demand check: enough to detect a broken path or find its MTU.
const ROUNDS_MAX: usize = 5;

/// Runs the checks until cancelled.
pub(super) async fn run(inner: Arc<Inner>, cancel: CancellationToken) {
    let inner = &inner;
    tokio::join!(
        repeat(inner, &cancel, || async {
            inner.await_handshakes().await.map(|()| PROBE_INTERVAL)
        }),
        repeat(inner, &cancel, || async {
            probe(inner, false).await.map(|_| PROBE_INTERVAL)
        }),
        repeat(inner, &cancel, || async {
            audit(inner)
                .await
                .map(|cost| AUDIT_INTERVAL.max(cost * AUDIT_REST))
        }),
    );
}

/// Runs `step` repeatedly, waiting between runs for the interval that `step` returns. Cancellation
/// never interrupts a running step.
async fn repeat<F: Future<Output = Result<Duration, NetworkError>>>(
    inner: &Inner,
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
        let is_idle = inner.views.lock().is_empty() && inner.sandboxes.lock().is_empty();
        if is_idle {
            *inner.findings.lock() = Default::default();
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

/// Runs one probe round. Returns true if some path needs more rounds for a result.
async fn probe(inner: &Arc<Inner>, probe_now: bool) -> Result<bool, NetworkError> {
    let _guard = inner.probing.lock().await;
    let Some(underlay) = *inner.underlay.lock() else {
        return Ok(false);
    };
    let failed = || failed_to("probe the other nodes");
    let rounds = inner
        .blocking(move |inner| {
            inner
                .meshes
                .lock()
                .begin_round(underlay, probe_now)
                .map_err(failed())
        })
        .await?;
    let rounds = try_join_all(
        rounds
            .into_iter()
            .map(|round| inner.blocking(move |_| round.run().map_err(failed()))),
    )
    .await?;
    let undecided = inner.blocking(move |inner| {
        let mut meshes = inner.meshes.lock();
        rounds.into_iter().for_each(|round| meshes.end_round(round));
        inner.findings.lock().set_paths(meshes.hops(underlay));
        let mut reach = inner.reach.lock();
        for (network, mtu) in meshes.mtus(underlay) {
            if reach.mtus.insert(network.clone(), mtu) != Some(mtu) {
                reach.stale.insert(network);
            }
        }
        Ok(meshes.is_undecided())
    });
    let undecided = undecided.await?;
    // Ignore errors: the loop that runs `Inner::await_handshakes` retries and logs them.
    let _ = inner.apply_stale().await;
    Ok(undecided)
}

/// Runs one audit and returns the CPU time it took.
async fn audit(inner: &Arc<Inner>) -> Result<Duration, NetworkError> {
    let audited = inner.blocking(|inner| {
        let spent = || {
            rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime)
                .try_into()
                .unwrap_or(Duration::ZERO)
        };
        let begin = spent();
        Ok((audit::all(inner), spent().saturating_sub(begin)))
    });
    let (mut found, cost) = audited.await?;
    let log = format!(
        "if it happens again: see {}, and find out what stalls or kills that process",
        inner.config.run_dir.join("names.log").display()
    );
    let is_unresponsive = !inner.dns.is_responsive().await;
    if is_unresponsive {
        found.push(HopKind::Name.broken(
            "the DNS server (`swarmd names`) does not respond",
            "wait a few seconds: swarmd restarts it",
        ));
    }
    let mut findings = inner.findings.lock();
    if findings.dns_is_unresponsive() && !is_unresponsive {
        found.push(HopKind::Name.repaired(
            "the DNS server (`swarmd names`) was unresponsive for a few seconds",
            log,
        ));
    }
    findings.set_audited(found);
    Ok(cost)
}

/// See [`super::Dataplane::check`].
pub(super) async fn now(
    inner: &Arc<Inner>,
    trials: Vec<Trial>,
) -> Result<CheckNodeResponse, NetworkError> {
    if trials.len() > TRIALS_MAX {
        return Err(NetworkError::Invalid(format!(
            "a check can test at most {TRIALS_MAX} connections"
        )));
    }
    let probed = async {
        for round in 0..ROUNDS_MAX {
            if !probe(inner, round == 0).await? {
                break;
            }
        }
        Ok(())
    };
    tokio::try_join!(audit(inner), probed)?;
    let hops = inner.findings.lock().all();
    let trials = trials
        .into_iter()
        .map(|wanted| inner.blocking(move |inner| Ok(trial::run(inner, &wanted))));
    Ok(CheckNodeResponse {
        hops,
        trials: try_join_all(trials).await?,
        denials: inner.blocking(denials).await?,
    })
}

/// Implements [`super::Dataplane::denials`]. The result is sorted by descending count.
pub(super) fn denials(inner: &Inner) -> Result<Vec<Denial>, NetworkError> {
    /// Limits the report, because a port scan causes thousands of denials.
    const REPORTED_MAX: usize = 256;
    let mut all = Vec::new();
    for slot in inner.all_sandboxes() {
        let Some(live) = &*slot.lock() else { continue };
        for (network, _) in &live.plan.attachments {
            let Some(view) = inner
                .view(network)
                .filter(|view| view.network.policy().is_some())
            else {
                continue;
            };
            for own in live.plan.addrs(network) {
                all.extend(
                    policy::denials(&live.netns.nft, &view, own.addr())
                        .map_err(failed_to("read the network policy's denial counters"))?,
                );
            }
        }
    }
    let mut all = Denial::sum(all);
    all.truncate(REPORTED_MAX);
    Ok(all)
}
