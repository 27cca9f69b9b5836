//! The repair loop, which reverts other programs' changes to the host's networking.
//!
//! It wakes on each kernel notification and compares the actual state with the desired state.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use swarm_proto::backoff::Backoff;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::error::{NetworkError, failed_to, keep_first_error};
use crate::gateway::Gateway;
use crate::host::Host;
use crate::host::netns::Netns;
use crate::host::watcher::HostWatcher;
use crate::ingress::Ingress;
use crate::overlay::Overlays;
use crate::sandbox::Sandboxes;
use crate::timing::{CHANGES_DEBOUNCE, CHANGES_PAUSE_MAX, RECONCILE_INTERVAL, REPAIR_RETRY_MAX};
use crate::underlay::no_data_path;

/// The result of a repair pass that completed without an error.
#[derive(Debug)]
pub struct Outcome {
    /// Descriptions of the problems that only an operator can fix.
    problems: Vec<String>,
    /// Whether a sandbox was skipped because the managers have not sent its networks yet.
    deferred: bool,
}

/// Restores the kernel objects of each data plane component in the host's namespace.
#[derive(Debug)]
pub struct Repairer {
    wakeup: Notify,
    host: Arc<Mutex<Host>>,
    overlays: Arc<Overlays>,
    gateway: Arc<Gateway>,
    ingress: Arc<Ingress>,
    sandboxes: Arc<Sandboxes>,
}

impl Repairer {
    pub fn new(
        host: Arc<Mutex<Host>>,
        overlays: Arc<Overlays>,
        gateway: Arc<Gateway>,
        ingress: Arc<Ingress>,
        sandboxes: Arc<Sandboxes>,
    ) -> Self {
        Self {
            wakeup: Notify::new(),
            host,
            overlays,
            gateway,
            ingress,
            sandboxes,
        }
    }

    /// Requests a repair pass after a change of the desired state.
    pub fn wake(&self) {
        self.wakeup.notify_one();
    }

    /// Repairs host networking after each kernel notification, until cancelled.
    pub async fn run(
        self: Arc<Self>,
        watcher: HostWatcher,
        problems: watch::Sender<Vec<String>>,
        cancel: CancellationToken,
    ) {
        let mut pause = CHANGES_DEBOUNCE;
        let mut failed = false;
        loop {
            let next = async {
                let limit = if failed { pause } else { RECONCILE_INTERVAL };
                let changed = async {
                    tokio::select! {
                        changed = watcher.changed() => changed,
                        () = self.wakeup.notified() => Ok(()),
                    }
                };
                match tokio::time::timeout(limit, changed).await {
                    Ok(Err(error)) => {
                        tracing::error!(%error, "cannot receive the host's netlink notifications");
                        tokio::time::sleep(RECONCILE_INTERVAL).await;
                    }
                    _ => tokio::time::sleep(pause).await,
                }
            };
            tokio::select! {
                () = cancel.cancelled() => return,
                () = next => {}
            }
            let (this, begin) = (Arc::clone(&self), Instant::now());
            let report = tokio::task::spawn_blocking(move || this.repair()).await;
            let found = match report {
                Ok(Ok(Outcome { problems, deferred })) => {
                    failed = deferred;
                    problems
                }
                Ok(Err(error)) => {
                    failed = true;
                    vec![format!("cannot repair this host's network: {error}")]
                }
                Err(error) => vec![format!(
                    "the repair of this host's network was aborted: {error}"
                )],
            };
            pause = next_pause(pause, begin.elapsed(), failed);
            problems.send_if_modified(|known| {
                let changed = *known != found;
                for problem in found.iter().filter(|problem| !known.contains(problem)) {
                    tracing::warn!("{problem}");
                }
                *known = found;
                changed
            });
        }
    }

    /// Restores host networking that other programs removed or changed.
    pub fn repair(&self) -> Result<Outcome, NetworkError> {
        let mut report = {
            let host = self.host.lock();
            let mut report = self
                .gateway
                .repair(&host, self.ingress.network().is_some())?;
            self.ingress.repair_ports(&host, &mut report)?;
            report.problems.extend(self.gateway.follow_ports(&host));
            report
        };
        // Run the remaining steps even if one fails.
        let deferred = self.sandboxes.reattach(&mut report);
        let mut result = self.restore_namespace_files(&mut report.restored);
        match self.overlays.follow_underlay() {
            Ok(missing) => report.problems.extend(missing.map(no_data_path)),
            Err(error) => result = result.and(Err(error)),
        }
        match self.overlays.repair_admission() {
            Ok(true) => report.restored.push("the filter of VXLAN".to_owned()),
            Ok(false) => {}
            Err(error) => result = result.and(Err(error)),
        }
        match self.ingress.repair_interface() {
            Ok(true) => report.restored.push("the ingress interface".to_owned()),
            Ok(false) => {}
            Err(error) => result = result.and(Err(error)),
        }
        if !report.restored.is_empty() {
            report.restored.sort();
            report.restored.dedup();
            let what = report.restored.join(", ");
            tracing::warn!("another program has changed this host's network; restored: {what}");
        }
        let (deferred, problems) = (deferred?, report.problems);
        result.map(|()| Outcome { problems, deferred })
    }

    /// Mounts the namespaces of sandboxes and overlays again if their files were removed.
    fn restore_namespace_files(&self, restored: &mut Vec<String>) -> Result<(), NetworkError> {
        let mut result = Ok(());
        let mut restore = |netns: &Netns| {
            let path = netns.path().display();
            let mounted = netns.restore_mount().map_err(failed_to(format!(
                "restore the namespace bind mount at {path}"
            )));
            let noted =
                mounted.map(|was_missing| restored.extend(was_missing.then(|| path.to_string())));
            keep_first_error(&mut result, noted);
        };
        self.sandboxes.for_each_idle(|live| restore(&live.netns));
        self.overlays.for_each_idle(restore);
        result
    }
}

/// Returns the pause before the next repair pass. `took` is the duration of the last pass. The
/// pause limits the loop to a fifth of one CPU, and grows exponentially after failures.
fn next_pause(last: Duration, took: Duration, failed: bool) -> Duration {
    if failed {
        Backoff::new(last, REPAIR_RETRY_MAX).delay_after(2)
    } else {
        (took * 4).clamp(CHANGES_DEBOUNCE, CHANGES_PAUSE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_doubles_after_a_failure_and_resets_after_a_success() {
        let quick = Duration::from_millis(1);
        assert_eq!(
            next_pause(CHANGES_DEBOUNCE, quick, true),
            CHANGES_DEBOUNCE * 2
        );
        assert_eq!(next_pause(REPAIR_RETRY_MAX, quick, true), REPAIR_RETRY_MAX);
        assert_eq!(next_pause(REPAIR_RETRY_MAX, quick, false), CHANGES_DEBOUNCE);
        assert_eq!(
            next_pause(quick, REPAIR_RETRY_MAX, false),
            CHANGES_PAUSE_MAX
        );
    }
}
