//! The backups that managers take on the cluster's schedule: of its state, its volumes, and the
//! pushed images that are in use.

mod audit;
mod directory;
mod images;
pub mod remote;
mod retention;
mod schedule;
mod state;
mod timing;
mod volumes;

use std::sync::Arc;

use swarm_proto::v1::{BackupAudit, BackupSchedule};
use swarm_store::State;
use tokio::sync::watch;

pub use self::schedule::Context;
use self::schedule::Schedule;

/// What is currently wrong with this manager's scheduled backups.
#[derive(Default)]
pub struct Reports {
    /// The failures of the state, the volumes and the images. A text is empty if there is none.
    errors: [watch::Sender<String>; 3],
    audit: watch::Sender<Option<BackupAudit>>,
}

impl Reports {
    /// Returns the errors of the last backups, or an empty string if they succeeded.
    #[must_use]
    pub fn error(&self) -> String {
        let errors = self.errors.iter().map(|one| one.borrow().clone());
        Vec::from_iter(errors.filter(|one| !one.is_empty())).join("; ")
    }

    /// Returns the result of the last look at the location.
    #[must_use]
    pub fn audit(&self) -> Option<BackupAudit> {
        self.audit.borrow().clone()
    }
}

fn schedule_of(state: &State) -> Option<&BackupSchedule> {
    state.cluster()?.backup_schedule.as_ref()
}

/// Takes this manager's share of the backups. Runs until the future is dropped.
pub async fn run(context: Context, reports: Arc<Reports>) {
    let store = context.consensus.store();
    let mut replaces_another = false;
    loop {
        let mut state = store.state();
        let settings = schedule_of(&state).cloned();
        let changed = async {
            while schedule_of(&state) == settings.as_ref() {
                state = store.wait_for(state.index() + 1).await;
            }
        };
        let follow = async {
            if let Some(settings) = &settings {
                follow(&context, settings, replaces_another, &reports).await;
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = changed => {}
            () = follow => {}
        }
        replaces_another |= settings.is_some();
        reports.audit.send_replace(None);
        for one in &reports.errors {
            one.send_replace(String::new());
        }
    }
}

async fn follow(
    context: &Context,
    settings: &BackupSchedule,
    replaces_another: bool,
    Reports { errors, audit }: &Reports,
) {
    match Schedule::open(context, settings).await {
        Ok(schedule) => {
            tokio::join!(
                state::follow(&schedule, replaces_another, &errors[0]),
                volumes::follow(&schedule, &errors[1]),
                images::follow(&schedule, &errors[2]),
                audit::follow(&schedule, audit),
            );
        }
        Err(error) => drop(errors[0].send_replace(format!("{}: {error:#}", settings.dir))),
    }
}
