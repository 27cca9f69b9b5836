//! The step that stops a task's container.

use swarm_proto::v1::Task;
use swarm_runtime::Runtime;
use swarm_runtime::timing::KILL_TIMEOUT;
use tokio::time::{Instant, timeout};

use crate::tasks::machine::Event;
use crate::tasks::spec::stop_grace;

/// The exit code of a process that SIGKILL has ended.
const KILLED: i32 = 137;

pub(super) async fn stop(runtime: &dyn Runtime, task: &Task) -> Event {
    let (grace, began) = (stop_grace(task), Instant::now());
    match timeout(grace + KILL_TIMEOUT, runtime.stop(&task.into(), grace)).await {
        // A user who allows no time has asked for the kill.
        Ok(Ok(exit)) if exit.code == KILLED && !grace.is_zero() && began.elapsed() >= grace => {
            let has_init = task.container().is_some_and(|spec| spec.init);
            Event::Killed {
                exit,
                grace,
                has_init,
            }
        }
        Ok(Ok(exit)) => Event::Stopped(exit),
        Ok(Err(error)) => Event::StopStuck(error.to_string()),
        Err(_) => Event::StopStuck(format!(
            "the process is still running {} s after SIGKILL",
            KILL_TIMEOUT.as_secs()
        )),
    }
}
