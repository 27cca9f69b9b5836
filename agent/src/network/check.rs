//! Checks of this node's networks: all the time in the background, and when somebody asks.
//!
//! Probes say how the other nodes are reached ([`super::mesh`]). The [`audit`] compares the kernel with the tables. A
//! [`trial`] follows one connection. What they find is a [`Hop`] each.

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

/// An audit is followed by a pause of so many times the processor time that it took.
const AUDIT_REST: u32 = 100;
/// Of one request.
const TRIALS_MAX: usize = 64;
/// Rounds of probes for somebody who waits: enough to find a path broken, or its MTU.
const ROUNDS_MAX: usize = 5;

/// Runs the checks until cancelled.
pub(super) async fn run(inner: Arc<Inner>, cancel: CancellationToken) {
    let inner = &inner;
    tokio::join!(
        repeat(inner, &cancel, || async {
            inner.settle().await.map(|()| PROBE_INTERVAL)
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

/// `step` says when it is to begin again. It is never left in the middle.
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
            .inspect_err(|error| tracing::warn!(%error, "a check of the networks"))
            .unwrap_or(AUDIT_INTERVAL);
    }
}

/// One round. True if more are needed to say how some path is.
async fn probe(inner: &Arc<Inner>, hurry: bool) -> Result<bool, NetworkError> {
    let _turn = inner.probing.lock().await;
    let Some(underlay) = *inner.underlay.lock() else {
        return Ok(false);
    };
    let failed = || failed_to("probe the other nodes");
    let rounds = inner
        .blocking(move |inner| {
            inner
                .meshes
                .lock()
                .begin_round(underlay, hurry)
                .map_err(failed())
        })
        .await?;
    let rounds = try_join_all(
        rounds
            .into_iter()
            .map(|round| inner.blocking(move |_| round.run().map_err(failed()))),
    )
    .await?;
    let in_doubt = inner.blocking(move |inner| {
        let mut meshes = inner.meshes.lock();
        rounds.into_iter().for_each(|round| meshes.end_round(round));
        inner.findings.lock().set_paths(meshes.hops(underlay));
        let mut reach = inner.reach.lock();
        for (network, mtu) in meshes.mtus(underlay) {
            if reach.mtus.insert(network.clone(), mtu) != Some(mtu) {
                reach.stale.insert(network);
            }
        }
        Ok(meshes.is_in_doubt())
    });
    let in_doubt = in_doubt.await?;
    // The other loop tries again, and tells of it.
    let _ = inner.apply_stale().await;
    Ok(in_doubt)
}

/// Returns the processor time that it took.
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
        "if it happens again: see {}, and look for what stops that process",
        inner.config.run_dir.join("names.log").display()
    );
    let is_silent = !inner.names.answers().await;
    if is_silent {
        found.push(HopKind::Name.broken(
            "the name server (`swarmd names`) does not answer",
            "wait some seconds: swarmd starts another one",
        ));
    }
    let mut findings = inner.findings.lock();
    if findings.name_server_is_silent() && !is_silent {
        found.push(HopKind::Name.mended(
            "the name server (`swarmd names`) did not answer for some seconds",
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
            "more than {TRIALS_MAX} connections to try"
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

/// See [`super::Dataplane::denials`]. The most frequent first.
pub(super) fn denials(inner: &Inner) -> Result<Vec<Denial>, NetworkError> {
    /// A scan of ports makes thousands.
    const TOLD_MAX: usize = 256;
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
                        .map_err(failed_to("read what a policy has refused"))?,
                );
            }
        }
    }
    let mut all = Denial::sum(all);
    all.truncate(TOLD_MAX);
    Ok(all)
}
