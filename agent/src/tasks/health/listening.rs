//! Guesses when a task without a health check begins to accept connections, even without a predecessor.
//!
//! The guess only delays the verdict on other services of its stack ([`swarm_proto::rollout::excuse`]).

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_engine::probe::Prober;
use swarm_network::Dataplane;
use swarm_proto::backoff::Backoff;
use swarm_proto::defaults::STACK_LABEL;
use swarm_proto::task_model::Phase;
use swarm_proto::v1::{Listening, Task};
use swarm_runtime::Runtime;
use tokio::time::{Instant, sleep};

use super::ports::{self, tcp};

/// The time that a task gets to open a port, if it is known to be a server.
const SERVER_PATIENCE: Duration = Duration::from_secs(600);
/// The same for any other task. If it never listens, its clients' failures count this much later.
const PATIENCE: Duration = Duration::from_secs(120);
/// The time without a new port after which no further one is expected. RabbitMQ opens its clients'
/// port last.
const SETTLED: Duration = Duration::from_secs(15);
/// The kernel has no event for a new listener.
const POLL: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(2));

/// Returns what to report of a task that has just started.
pub(super) async fn begin(prober: Prober<'_>, task: &Task) -> Listening {
    let is_in_stack = task
        .service_annotations
        .iter()
        .any(|it| it.labels.contains_key(STACK_LABEL));
    let may_have_clients =
        is_in_stack && task.run == 0 && !task.is_one_off() && !task.networks.is_empty();
    if !may_have_clients && !is_stand_in(task) {
        return Listening::Unknown;
    }
    // Workers often run the image of their web server with another command.
    let is_default = task.container().is_some_and(|it| {
        it.command.is_empty() && it.args.first().is_none_or(|first| first.starts_with('-'))
    });
    if is_default && !exposed(prober.runtime, task).await.is_empty() {
        Listening::Expected
    } else {
        Listening::NotYet
    }
}

/// Waits until the task has opened its ports, or its time is over.
pub(crate) async fn wait(
    runtime: &dyn Runtime,
    dataplane: &dyn Dataplane,
    task: &Task,
    so_far: Listening,
) -> Listening {
    // A stand-in takes over only once a published port is open, however long that takes.
    let published =
        Some(task.published_tcp_ports()).filter(|it| is_stand_in(task) && !it.is_empty());
    let expected = match &published {
        Some(ports) => ports.clone(),
        None => exposed(runtime, task).await,
    };
    let patience = match so_far {
        Listening::Expected => SERVER_PATIENCE,
        _ => PATIENCE,
    };
    let mut end = published.is_none().then(|| Instant::now() + patience);
    let (limit, mut seen, mut poll) = (end.map(|end| end + SETTLED), BTreeSet::new(), POLL);
    loop {
        let mut open = match dataplane.listening_ports(&task.into()).await {
            Ok(ports) => tcp(ports),
            // The task uses the host's network. Giving up at once would pass for a health check.
            Err(_) if is_stand_in(task) => BTreeSet::new(),
            Err(_) => break,
        };
        open.retain(|port| published.iter().all(|it| it.contains(port)));
        if !open.is_subset(&seen) {
            seen.extend(open);
            end = limit.into_iter().chain([Instant::now() + SETTLED]).min();
        }
        let is_over = end.is_some_and(|end| Instant::now() >= end);
        if is_over || (!expected.is_empty() && expected.is_subset(&seen)) {
            break;
        }
        sleep(poll.next_delay()).await;
    }
    match so_far {
        _ if seen.is_empty() => Listening::Unknown,
        Listening::Expected => Listening::AsExpected,
        _ => Listening::Accepts,
    }
}

fn is_stand_in(task: &Task) -> bool {
    task.phase() == Phase::StandIn
}

async fn exposed(runtime: &dyn Runtime, task: &Task) -> BTreeSet<u16> {
    tcp(ports::exposed(runtime, task).await)
}
