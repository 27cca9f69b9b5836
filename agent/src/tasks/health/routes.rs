//! The readiness of a routed task: the ports of its routes accept connections.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use swarm_network::{Dataplane, Families};
use swarm_proto::defaults::LISTEN_TIMEOUT;
use swarm_proto::v1::{HealthConfig, Task};
use swarm_runtime::health::{INTERVAL, RETRIES};
use swarm_sys::owner::Owner;
use tokio::time::{Instant, sleep, timeout};

use crate::tasks::machine::Event;
use crate::timing::{LISTEN_BACKOFF, LISTEN_CONNECT_TIMEOUT, LISTEN_REPORT_DELAY};

/// Waits until each routed port has accepted a connection, or the task's time for that is over.
/// `assigned` returns the latest form of the task, whose routes can change while it waits.
pub(super) async fn wait_until_listening(
    dataplane: &dyn Dataplane,
    assigned: impl Fn() -> Arc<Task> + Send,
    notify: impl Fn(Event) + Send,
) -> Event {
    let task = assigned();
    let owner = Owner::from(&*task);
    let limit = time_limit(task.container().and_then(|it| it.healthcheck.as_ref()));
    let (begin, mut backoff) = (Instant::now(), LISTEN_BACKOFF);
    let (mut open, mut reported) = (BTreeSet::new(), None);
    loop {
        let ports = routed_ports(&assigned());
        let Some(port) = ports.difference(&open).next().copied() else {
            return Event::Healthy;
        };
        // The proxy reaches tasks over IPv4.
        let connect = dataplane.connect(&owner, port, Families::Ipv4);
        let why = match timeout(LISTEN_CONNECT_TIMEOUT, connect).await {
            Ok(Ok(_)) => {
                open.insert(port);
                continue;
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no response".to_owned(),
        };
        if begin.elapsed() >= limit {
            return Event::NeverListened(format!(
                "task: routed port {port} accepted no connection within {limit:?}: {why}; listen on 0.0.0.0:{port}, correct the route, or raise --health-start-period"
            ));
        }
        if begin.elapsed() >= LISTEN_REPORT_DELAY && reported.replace(port) != Some(port) {
            notify(Event::WaitingForPort(port, limit));
        }
        sleep(backoff.next_delay()).await;
    }
}

/// Returns the ports that the task must listen on. A job's task is judged only by its exit status.
pub(super) fn routed_ports(task: &Task) -> BTreeSet<u16> {
    let is_routed = task.run == 0 && task.networks.iter().any(|network| network.ingress);
    task.endpoint
        .iter()
        .filter(|_| is_routed)
        .flat_map(|endpoint| &endpoint.routes)
        .filter_map(|route| u16::try_from(route.task_port()?).ok())
        .collect()
}

/// Returns the time that a task has to begin listening. As for a check, a start period only adds
/// to it.
fn time_limit(config: Option<&HealthConfig>) -> Duration {
    let Some(config) = config else {
        return LISTEN_TIMEOUT;
    };
    let [start_period, interval] = [config.start_period, config.interval]
        .map(|period| Duration::try_from(period?).ok().filter(|it| !it.is_zero()));
    let retries = (config.retries > 0).then_some(config.retries);
    let failing = match (interval, retries) {
        (None, None) => LISTEN_TIMEOUT,
        _ => interval
            .unwrap_or(INTERVAL)
            .saturating_mul(retries.unwrap_or(RETRIES)),
    };
    start_period.unwrap_or_default().saturating_add(failing)
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use swarm_network::fake::FakeDataplane;
    use swarm_proto::v1::{NetworkAttachment, Route};

    use super::*;

    const CLOSED: u16 = 81;

    fn routed(ports: &[u16]) -> Task {
        let mut task = Task::default();
        task.networks.push(NetworkAttachment {
            ingress: true,
            ..NetworkAttachment::default()
        });
        let route = |port: &u16| Route {
            port: (*port).into(),
            ..Route::at("a.example")
        };
        task.endpoint.get_or_insert_default().routes = ports.iter().map(route).collect();
        task
    }

    /// Waits for `first`, which becomes `then` once it reports a wait. Returns all events.
    async fn events(first: Task, then: Task) -> Vec<Event> {
        let dataplane = FakeDataplane::default();
        dataplane.change(|state| state.closed_ports = [CLOSED].into());
        let (tasks, events) = ([first, then].map(Arc::new), Mutex::new(Vec::new()));
        let assigned = || tasks[events.lock().len()].clone();
        let notify = |event: Event| events.lock().push(event);
        let last = wait_until_listening(&dataplane, assigned, notify).await;
        [events.into_inner(), vec![last]].concat()
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_that_listens_or_need_not_is_ready_at_once() {
        let begin = Instant::now();
        let job = Task {
            run: 1,
            ..routed(&[CLOSED])
        };
        for task in [routed(&[80, 82]), routed(&[]), job] {
            assert_eq!(events(task.clone(), task).await, [Event::Healthy]);
        }
        assert_eq!(begin.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn one_closed_port_fails_the_task_at_the_limit() {
        let (begin, task) = (Instant::now(), routed(&[80, CLOSED]));
        let events = events(task.clone(), task).await;
        assert!(matches!(
            events[..],
            [Event::WaitingForPort(CLOSED, _), Event::NeverListened(_)]
        ));
        assert_eq!(begin.elapsed().as_secs(), LISTEN_TIMEOUT.as_secs());
    }

    #[test]
    fn only_an_interval_or_retries_shorten_the_limit() {
        let period = |seconds: u64| Duration::from_secs(seconds).try_into().ok();
        for (start, interval, retries, limit) in
            [(0, 0, 0, 300), (5, 0, 0, 305), (5, 2, 0, 11), (0, 0, 1, 30)]
        {
            let config = HealthConfig {
                start_period: period(start),
                interval: period(interval),
                retries,
                ..HealthConfig::default()
            };
            assert_eq!(time_limit(Some(&config)).as_secs(), limit);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn correcting_the_route_ends_the_wait() {
        let events = events(routed(&[CLOSED]), routed(&[80])).await;
        assert_eq!(
            events,
            [
                Event::WaitingForPort(CLOSED, LISTEN_TIMEOUT),
                Event::Healthy
            ]
        );
    }
}
