//! Reports this node's standbys to the managers, and ends the copies that they no longer need.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_engine::{ContainerError, Ending};
use swarm_proto::v1::{
    AssignedStandby, HeldStandby, StandbyCopy, StandbyReport, StoredStandby, TransferEndpoint,
};
use tokio::sync::watch;
use tokio::time::sleep;

use super::super::attempt::Node;
use super::super::managers::Assigned;
use super::super::port::Listener;
use super::store::StandbyStore;
use crate::manager_link::Session;
use crate::timing::LINK_BACKOFF;

/// A report, and the assignments that it answers. Only a change of either needs another.
#[derive(Default, PartialEq)]
struct News {
    report: StandbyReport,
    standbys: Vec<AssignedStandby>,
    listed: Vec<String>,
}

/// Why the managers do not have the node's report, or it has not been acted on.
#[derive(Debug, thiserror::Error)]
enum ReportError {
    #[error(transparent)]
    Store(#[from] ContainerError),
    #[error("{}", .0.message())]
    Manager(#[from] tonic::Status),
}

struct Reporter<'a> {
    node: &'a Node,
    store: &'a dyn StandbyStore,
    /// Open while the node receives any standby.
    listener: Option<Arc<Listener>>,
    sent: News,
}

pub(super) async fn run(
    node: &Node,
    store: &dyn StandbyStore,
    mut latest: watch::Receiver<Option<Arc<Assigned>>>,
    mut problems: watch::Receiver<BTreeMap<String, String>>,
) -> ! {
    let mut reporter = Reporter {
        node,
        store,
        listener: None,
        sent: News::default(),
    };
    let mut changes = node.copies.changes();
    loop {
        let manager = node.managers.session().await;
        // A new manager may have a restored state.
        reporter.sent = News::default();
        let reporting = async {
            let mut backoff = LINK_BACKOFF;
            loop {
                changes.mark_unchanged();
                let assigned = latest.borrow_and_update().clone();
                let failed = problems.borrow_and_update().clone();
                let reported = match assigned {
                    Some(assigned) => reporter.report(&assigned, failed, &manager).await,
                    None => Ok(()),
                };
                let retry = reported.err().map(|error| {
                    tracing::info!(
                        error = error.to_string(),
                        "cannot report the node's standbys; retrying"
                    );
                    backoff.next_delay()
                });
                if retry.is_none() {
                    backoff.reset();
                }
                tokio::select! {
                    Ok(()) = latest.changed() => {}
                    Ok(()) = problems.changed() => {}
                    Ok(()) = changes.changed() => {}
                    () = sleep(retry.unwrap_or_default()), if retry.is_some() => {}
                    else => return std::future::pending::<()>().await,
                }
            }
        };
        node.managers.during(Some(&manager), reporting).await;
    }
}

impl Reporter<'_> {
    async fn report(
        &mut self,
        assigned: &Assigned,
        problems: BTreeMap<String, String>,
        manager: &Session,
    ) -> Result<(), ReportError> {
        let (all, own) = (&assigned.assignments, self.node.identity.node_id());
        let incoming = all.standbys.iter().filter(|it| it.target == *own);
        let receiving = BTreeSet::from_iter(incoming.flat_map(|it| &it.volumes).map(|it| &it.id));
        let copies = self.store.standbys()?;
        let mut incomplete = self.store.standby_ids();
        incomplete.retain(|id| !copies.contains_key(id));
        let news = News {
            report: StandbyReport {
                copies: copies.into_values().map(held).collect(),
                endpoint: self.endpoint(!receiving.is_empty(), manager).await,
                problems,
            },
            standbys: all.standbys.clone(),
            listed: all.standby_ids.clone(),
        };
        let mut ended = BTreeMap::from_iter(incomplete.into_iter().map(|id| (id, Ending::Delete)));
        if news != self.sent {
            let response = self.node.managers.report_standbys(&news.report).await?;
            ended.extend(response.obsolete.into_iter().map(|id| (id, Ending::Delete)));
            ended.extend(
                response
                    .unknown
                    .into_iter()
                    .map(|id| (id, Ending::Supersede)),
            );
        }
        // A copy that is newer than its volume is never obsolete, and no round replaces it.
        let diverged = self
            .store
            .standbys()?
            .into_iter()
            .filter(|it| it.1.diverged);
        ended.extend(diverged.map(|(id, _)| (id, Ending::Supersede)));
        let present = self.store.standby_ids();
        ended.retain(|id, _| present.contains(id) && !receiving.contains(id));
        for (id, ending) in ended {
            self.store.end(&id, ending).await?;
        }
        self.sent = news;
        Ok(())
    }

    async fn endpoint(&mut self, receives: bool, manager: &Session) -> Option<TransferEndpoint> {
        if !receives {
            self.listener = None;
            return None;
        }
        let opened = self.node.port.open().await.inspect_err(|error| {
            tracing::warn!(%error, "cannot open the volume port; the data goes through a manager");
        });
        self.listener = opened.ok();
        Some(TransferEndpoint {
            direct: Vec::from_iter(self.listener.iter().map(|open| open.addr.to_string())),
            manager: manager.advertised.clone(),
        })
    }
}

fn held(stored: StoredStandby) -> HeldStandby {
    let volume = stored.volume.unwrap_or_default();
    HeldStandby {
        identity: volume.identity,
        copy: Some(StandbyCopy {
            serial: volume.serial,
            time: stored.time,
            size_bytes: stored.size_bytes,
            ..StandbyCopy::default()
        }),
    }
}
