//! The backups that managers take on the cluster's schedule: of its state, its volumes, and the
//! pushed images that are in use.

mod images;
pub mod remote;
mod retention;
mod schedule;
mod state;
mod timing;
mod volumes;

use swarm_proto::v1::BackupSchedule;
use swarm_store::State;
use tokio::sync::watch;

pub use self::schedule::Context;
use self::schedule::Schedule;

/// The current failures of the backups of the state, the volumes and the images. A text is empty if
/// there is none.
pub type Errors = [watch::Sender<String>; 3];

fn schedule_of(state: &State) -> Option<&BackupSchedule> {
    state.cluster()?.backup_schedule.as_ref()
}

/// Takes this manager's share of the backups. Runs until the future is dropped.
pub async fn run(context: Context, errors: Errors) {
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
                follow(&context, settings, replaces_another, &errors).await;
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = changed => {}
            () = follow => {}
        }
        replaces_another |= settings.is_some();
        for one in &errors {
            one.send_replace(String::new());
        }
    }
}

async fn follow(
    context: &Context,
    settings: &BackupSchedule,
    replaces_another: bool,
    errors: &Errors,
) {
    match Schedule::open(context, settings).await {
        Ok(schedule) => {
            tokio::join!(
                state::follow(&schedule, replaces_another, &errors[0]),
                volumes::follow(&schedule, &errors[1]),
                images::follow(&schedule, &errors[2]),
            );
        }
        Err(error) => drop(errors[0].send_replace(format!("{}: {error:#}", settings.dir))),
    }
}
