//! The repair loop, which reverts other programs' changes to the host's networking.
//!
//! It wakes on each kernel notification and runs [`Inner::repair`], which compares the actual state
//! with the desired state.

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::gateway::repair::open_firewall;
use super::host::family::Family;
use super::host::netns;
use super::host::watcher::HostWatcher;
use super::ingress::LINK as INGRESS;
use super::inner::{Inner, no_data_path};
use super::{BRIDGE, NetworkError, failed_to};
use crate::timing::{CHANGES_DEBOUNCE, CHANGES_PAUSE_MAX, RECONCILE_INTERVAL, REPAIR_RETRY_MAX};

impl Inner {
    /// Restores host networking that other programs removed or changed. Returns the problems that
    /// need an operator, and whether any sandbox still waits for its networks' endpoint tables.
    pub(super) fn repair(&self) -> Result<(Vec<String>, bool), NetworkError> {
        let mut report = {
            let host = self.host.lock();
            let has_ingress = self.ingress.lock().network().is_some();
            let mut report = self
                .gateway
                .lock()
                .repair(&host, has_ingress.then_some(INGRESS))?;
            if self.ipv6.lock().is_on() {
                self.sync_ipv6(&host, &self.gateway.lock())?;
                let links: Vec<String> = [BRIDGE]
                    .into_iter()
                    .chain(has_ingress.then_some(INGRESS))
                    .map(str::to_owned)
                    .collect();
                let mut more = open_firewall(&host, Family::V6, &links, &mut report.restored)?;
                more.retain(|problem| !report.problems.contains(problem));
                report.problems.extend(more);
            }
            let mut ingress = self.ingress.lock();
            if ingress.repair(&host)? {
                report
                    .restored
                    .push("the rules of published ports".to_owned());
            }
            report.problems.extend(ingress.problems());
            report
        };
        let (mut result, mut deferred) = (Ok(()), false);
        for slot in self.all_sandboxes() {
            // Skip a locked sandbox: the holder of the lock is rebuilding or removing it.
            let Some(mut slot) = slot.try_lock() else {
                continue;
            };
            let Some(live) = slot.as_mut() else { continue };
            let owner = live.plan.spec.owner.clone();
            let lacks = self.lacks_gateway(live);
            deferred |= lacks.is_none();
            if report.cut_off.contains(&owner) || lacks == Some(true) {
                result = result.and(self.attach_bridges(live));
                report
                    .restored
                    .push(format!("the link of {} to its bridge", owner.describe()));
            }
            result = result.and(restore_namespace_file(&live.netns, &mut report.restored));
        }
        for (_, slot) in self.all_networks() {
            if let Some(slot) = slot.try_lock()
                && let Some(overlay) = slot.as_ref()
            {
                result = result.and(restore_namespace_file(
                    overlay.netns(),
                    &mut report.restored,
                ));
            }
        }
        match self.find_underlay() {
            Ok(None) => {}
            Ok(Some(addr)) => report.problems.push(no_data_path(addr)),
            Err(error) => result = result.and(Err(error)),
        }
        match self.repair_ingress() {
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
        result.map(|()| (report.problems, deferred))
    }
}

fn restore_namespace_file(
    netns: &netns::Netns,
    restored: &mut Vec<String>,
) -> Result<(), NetworkError> {
    let path = netns.path().display();
    if netns
        .restore_mount()
        .map_err(failed_to(format!("bind a namespace to {path} again")))?
    {
        restored.push(path.to_string());
    }
    Ok(())
}

/// Repairs host networking after each kernel notification, until cancelled.
pub async fn repair_loop(
    inner: Arc<Inner>,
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
                    () = inner.wake_repair.notified() => Ok(()),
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
        let (inner, begin) = (Arc::clone(&inner), Instant::now());
        let report = tokio::task::spawn_blocking(move || inner.repair()).await;
        let found = match report {
            Ok(Ok((found, deferred))) => {
                failed = deferred;
                found
            }
            Ok(Err(error)) => {
                failed = true;
                vec![format!("cannot repair this host's network: {error}")]
            }
            Err(error) => vec![format!(
                "the repair of this host's network was aborted: {error}"
            )],
        };
        // Use at most a fifth of one CPU, and back off exponentially after failures.
        pause = match failed {
            true => (pause * 2).min(REPAIR_RETRY_MAX),
            false => (begin.elapsed() * 4).clamp(CHANGES_DEBOUNCE, CHANGES_PAUSE_MAX),
        };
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
