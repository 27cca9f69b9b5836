//! The loop that keeps this host's network as it should be.
//!
//! It wakes when the kernel tells of a change, and has [`Inner::mend`] compare what is there with what is wanted.

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::host::family::Family;
use super::host::netns;
use super::host::watcher::HostWatcher;
use super::ingress::LINK as INGRESS;
use super::inner::{Inner, no_data_path};
use super::upkeep::clear_the_way;
use super::{BRIDGE, NetworkError, failed_to};
use crate::timing::{CHANGES_PAUSE_MAX, CHANGES_SETTLE, LOOK_INTERVAL, MEND_RETRY_MAX};

impl Inner {
    /// Puts back what others have removed or changed on this host. Returns what only people can change, and
    /// whether a sandbox had to be left for later, because the tables of its networks are yet to come.
    pub(super) fn mend(&self) -> Result<(Vec<String>, bool), NetworkError> {
        let mut mended = {
            let host = self.host.lock();
            let placed = self.place.lock().network().is_some();
            let mut mended = self.gateway.lock().mend(&host, placed.then_some(INGRESS))?;
            if self.ipv6.lock().is_on() {
                self.sync_ipv6(&host, &self.gateway.lock())?;
                let links: Vec<String> = [BRIDGE]
                    .into_iter()
                    .chain(placed.then_some(INGRESS))
                    .map(str::to_owned)
                    .collect();
                let mut more = clear_the_way(&host, Family::V6, &links, &mut mended.restored)?;
                more.retain(|problem| !mended.problems.contains(problem));
                mended.problems.extend(more);
            }
            let mut place = self.place.lock();
            if place.mend(&host)? {
                mended
                    .restored
                    .push("the rules of published ports".to_owned());
            }
            mended.problems.extend(place.problems());
            mended
        };
        let (mut result, mut later) = (Ok(()), false);
        for slot in self.all_sandboxes() {
            // Somebody who works on it now sees to it as well.
            let Some(mut slot) = slot.try_lock() else {
                continue;
            };
            let Some(live) = slot.as_mut() else { continue };
            let owner = live.plan.spec.owner.clone();
            let lacks = self.lacks_gateway(live);
            later |= lacks.is_none();
            if mended.cut_off.contains(&owner) || lacks == Some(true) {
                result = result.and(self.attach_bridges(live));
                mended
                    .restored
                    .push(format!("the link of {} to its bridge", owner.in_words()));
            }
            result = result.and(keep_file(&live.netns, &mut mended.restored));
        }
        for (_, slot) in self.all_networks() {
            if let Some(slot) = slot.try_lock()
                && let Some(overlay) = slot.as_ref()
            {
                result = result.and(keep_file(overlay.netns(), &mut mended.restored));
            }
        }
        match self.find_underlay() {
            Ok(None) => {}
            Ok(Some(addr)) => mended.problems.push(no_data_path(addr)),
            Err(error) => result = result.and(Err(error)),
        }
        match self.mend_place() {
            Ok(true) => mended
                .restored
                .push("the link to published tasks".to_owned()),
            Ok(false) => {}
            Err(error) => result = result.and(Err(error)),
        }
        if !mended.restored.is_empty() {
            mended.restored.sort();
            mended.restored.dedup();
            let what = mended.restored.join(", ");
            tracing::warn!("another program has changed this host's network; put back: {what}");
        }
        result.map(|()| (mended.problems, later))
    }
}

fn keep_file(netns: &netns::Netns, restored: &mut Vec<String>) -> Result<(), NetworkError> {
    let path = netns.path().display();
    if netns
        .keep()
        .map_err(failed_to(format!("bind a namespace to {path} again")))?
    {
        restored.push(path.to_string());
    }
    Ok(())
}

/// Has the host's network mended whenever the kernel tells of a change, until cancelled.
pub async fn keep(
    inner: Arc<Inner>,
    watcher: HostWatcher,
    problems: watch::Sender<Vec<String>>,
    cancel: CancellationToken,
) {
    let mut pause = CHANGES_SETTLE;
    let mut failed = false;
    loop {
        let next = async {
            let limit = if failed { pause } else { LOOK_INTERVAL };
            let changed = async {
                tokio::select! {
                    changed = watcher.changed() => changed,
                    () = inner.look.notified() => Ok(()),
                }
            };
            match tokio::time::timeout(limit, changed).await {
                Ok(Err(error)) => {
                    tracing::error!(%error, "the kernel tells of no more changes of this host");
                    tokio::time::sleep(LOOK_INTERVAL).await;
                }
                _ => tokio::time::sleep(pause).await,
            }
        };
        tokio::select! {
            () = cancel.cancelled() => return,
            () = next => {}
        }
        let (inner, begin) = (Arc::clone(&inner), Instant::now());
        let mended = tokio::task::spawn_blocking(move || inner.mend()).await;
        let found = match mended {
            Ok(Ok((found, later))) => {
                failed = later;
                found
            }
            Ok(Err(error)) => {
                failed = true;
                vec![format!("this host's network cannot be mended: {error}")]
            }
            Err(error) => vec![format!("the keeper of this host's network: {error}")],
        };
        // A fifth of one processor's time at most; less where it fails.
        pause = match failed {
            true => (pause * 2).min(MEND_RETRY_MAX),
            false => (begin.elapsed() * 4).clamp(CHANGES_SETTLE, CHANGES_PAUSE_MAX),
        };
        problems.send_if_modified(|known| {
            let news = *known != found;
            for problem in found.iter().filter(|problem| !known.contains(problem)) {
                tracing::warn!("{problem}");
            }
            *known = found;
            news
        });
    }
}
