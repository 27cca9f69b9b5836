//! Runs the manager while the node's certificate has that role.

use std::pin::pin;
use std::sync::Arc;

use anyhow::Result;
use swarm_proto::backoff::Backoff;
use swarm_proto::v1::NodeRole;
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;

use crate::manager::{ManagerContext, RunningManager, StartMode};
use crate::router::{PREPARING, WORKER};
use crate::timing::{START_RETRY, START_RETRY_MAX};

/// Starts or stops the manager when the certificate's role changes. Rejoins if the Raft group
/// expels the manager while the certificate stays the same.
pub(super) async fn follow_role(
    context: ManagerContext,
    manager: Arc<Mutex<Option<RunningManager>>>,
    managers: watch::Receiver<Vec<String>>,
    cancel: CancellationToken,
) {
    let mut changed = context.identity.changed();
    let mut retry = Backoff::new(START_RETRY, START_RETRY_MAX);
    loop {
        changed.borrow_and_update();
        let remotes = managers.borrow().clone();
        let failed = match_role(&context, &manager, remotes, &cancel).await.err();
        let mut expelled = manager.lock().await.as_ref().map(RunningManager::expelled);
        let expelled = async {
            // An error means that the manager stopped without being expelled.
            let is_expelled = match &mut expelled {
                Some(expelled) => expelled.wait_for(Option::is_some).await.is_ok(),
                None => false,
            };
            if !is_expelled {
                std::future::pending::<()>().await;
            }
        };
        let again = async {
            match &failed {
                Some(error) => {
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "cannot start the manager; retrying"
                    );
                    tokio::time::sleep(retry.next_delay()).await;
                }
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = cancel.cancelled() => return,
            () = again => {}
            () = expelled => retry.reset(),
            result = changed.changed() => {
                retry.reset();
                if result.is_err() {
                    return;
                }
            }
        }
    }
}

async fn match_role(
    context: &ManagerContext,
    manager: &Mutex<Option<RunningManager>>,
    remotes: Vec<String>,
    stop: &CancellationToken,
) -> Result<()> {
    let mut manager = manager.lock().await;
    let expelled = |manager: &mut RunningManager| manager.expelled().borrow().is_some();
    if let Some(former) = manager.take_if(expelled) {
        former.stop(context).await;
        // The log cannot be reused, because the group never readmits a removed Raft ID.
        context.retire_log().await?;
    }
    match (context.identity.role(), manager.is_some()) {
        (NodeRole::Manager, false) => {
            context.slot.close(PREPARING);
            let _held = context.slot.hold_requests().await;
            context.raft_dir.keep_orphan().await?;
            context.rotate_data_key()?;
            let start_mode = StartMode::resume(&context.raft_dir, remotes);
            *manager = Some(start_unless_demoted(context, start_mode, stop).await?);
            tracing::info!("this node is now a manager");
        }
        (NodeRole::Worker, running) => {
            if running && let Some(running) = manager.take() {
                running.stop(context).await;
                tracing::info!("this node is now a worker");
            }
            context.slot.close(WORKER);
            // The node has left the Raft group. If promoted again, it joins as a new member.
            context.retire_log().await?;
            context.rotate_data_key()?;
            // Autolock applies only to managers.
            context.key_store.seal_with(None)?;
        }
        (NodeRole::Manager, true) => {}
    }
    Ok(())
}

/// Starts the manager. No leader contacts a demoted node, so its join would only time out.
async fn start_unless_demoted(
    context: &ManagerContext,
    start_mode: StartMode,
    stop: &CancellationToken,
) -> Result<RunningManager> {
    let (stop, mut changed) = (stop.child_token(), context.identity.changed());
    let mut starting = pin!(RunningManager::start(context, start_mode, &stop));
    while context.identity.role() == NodeRole::Manager {
        tokio::select! {
            started = &mut starting => return started,
            Ok(()) = changed.changed() => {}
        }
    }
    stop.cancel();
    starting.await
}
