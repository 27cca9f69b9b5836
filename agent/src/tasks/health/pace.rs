//! Decides when a starting task's health check runs next.
//!
//! A command can disturb a program that is still starting, so it runs only every few seconds until the
//! task listens. From then on it runs at once, and is repeated quickly.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_engine::probe::Prober;
use swarm_proto::v1::Task;
use swarm_runtime::health::HealthCheck;
use tokio::time::{Instant, sleep, timeout};

use super::ports::{POLL_WAITING_MAX, exposed, poll_interval, tcp};
use super::routes::routed_ports;

/// The least time between two checks of a task that listens.
const RETRY_MIN: Duration = Duration::from_millis(200);

/// The pace of one task's checks until the first success.
pub(super) struct Pace<'a> {
    prober: Prober<'a>,
    start_interval: Duration,
    began: Instant,
    state: State,
}

enum State {
    /// Checks run at the start interval.
    Fixed,
    /// The task has yet to listen on all of these ports, or on any if there are none.
    Awaiting(BTreeSet<u16>),
    ListeningSince(Instant),
}

impl<'a> Pace<'a> {
    pub(super) async fn new(prober: Prober<'a>, task: &Task, check: &HealthCheck) -> Self {
        let state = if check.follows_ports {
            let mut ports = routed_ports(task);
            ports.extend(task.published_tcp_ports());
            if ports.is_empty() {
                ports = tcp(exposed(prober.runtime, task).await);
            }
            State::Awaiting(ports)
        } else {
            State::Fixed
        };
        Self {
            prober,
            start_interval: check.start_interval,
            began: Instant::now(),
            state,
        }
    }

    /// Waits until the next check is due.
    pub(super) async fn wait(&mut self) {
        match &self.state {
            State::Fixed => sleep(self.start_interval).await,
            State::Awaiting(ports) => {
                if timeout(self.start_interval, self.listens_on(ports))
                    .await
                    .is_ok()
                {
                    self.state = State::ListeningSince(Instant::now());
                }
            }
            State::ListeningSince(since) => {
                sleep(
                    (since.elapsed() / 4)
                        .max(RETRY_MIN)
                        .min(self.start_interval),
                )
                .await;
            }
        }
    }

    async fn listens_on(&self, ports: &BTreeSet<u16>) {
        let Prober {
            dataplane, owner, ..
        } = self.prober;
        while let Ok(open) = dataplane.listening_ports(owner).await.map(tcp) {
            if !open.is_empty() && ports.is_subset(&open) {
                return;
            }
            sleep(poll_interval(self.began.elapsed(), POLL_WAITING_MAX)).await;
        }
        // The task uses the host's network.
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use swarm_network::fake::FakeDataplane;
    use swarm_proto::v1::{HealthConfig, PortConfig, PortProtocol};
    use swarm_runtime::fake::FakeRuntime;
    use swarm_runtime::health::health_check;
    use swarm_sys::owner::Owner;

    use super::*;

    /// Returns the times of a command's first three checks, in tenths of a second. The task opens
    /// another port at once, and its published one after `listens_after`.
    async fn checks(start_interval: Option<Duration>, listens_after: Duration) -> Vec<u128> {
        let config = HealthConfig {
            test: vec!["CMD".to_owned(), "true".to_owned()],
            start_interval: start_interval.and_then(|it| it.try_into().ok()),
            ..HealthConfig::default()
        };
        let mut task = Task::default();
        task.endpoint.get_or_insert_default().ports = vec![PortConfig {
            target_port: 80,
            ..PortConfig::default()
        }];
        let (runtime, dataplane) = (FakeRuntime::default(), FakeDataplane::default());
        let prober = Prober {
            runtime: &runtime,
            dataplane: &dataplane,
            owner: &Owner::from(&task),
        };
        let listen = |port| {
            dataplane.change(|it| it.listening_ports = Some([(PortProtocol::Tcp, port)].into()));
        };
        listen(4369);
        let began = Instant::now();
        let program = async {
            sleep(listens_after).await;
            listen(80);
        };
        let checker = async {
            let check = health_check(Some(&config), None).unwrap();
            let (mut pace, mut times) = (Pace::new(prober, &task, &check).await, Vec::new());
            for _ in 0..3 {
                pace.wait().await;
                times.push(began.elapsed().as_millis() / 100);
            }
            times
        };
        tokio::join!(program, checker).1
    }

    #[tokio::test(start_paused = true)]
    async fn a_command_runs_as_soon_as_the_task_listens_unless_a_start_interval_is_set() {
        let (soon, late) = (Duration::from_millis(90), Duration::from_secs(60));
        assert_eq!(checks(None, soon).await, [1, 3, 5]);
        assert_eq!(checks(None, late).await, [50, 100, 150]);
        assert_eq!(
            checks(Some(Duration::from_secs(3)), soon).await,
            [30, 60, 90]
        );
    }
}
