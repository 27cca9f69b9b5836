//! Follows where a task without a health check listens.
//!
//! The task serves once it listens where its predecessor did, and its own ports are what its
//! successor waits for. [`Watch`] is pure; [`watch`] feeds it.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_engine::probe::Prober;
use swarm_proto::task_model::{PORT_WAIT_MAX, Port};
use swarm_proto::v1::{PortProtocol, Ports, Readiness, Task, TaskStatus};
use swarm_runtime::Runtime;
use tokio::time::{Instant, sleep};

use crate::tasks::machine::Event;

/// The time after which a task that has opened other ports instead is no longer waited for.
const SETTLED: Duration = Duration::from_secs(15);
/// The first port that the kernel assigns to a socket which asks for none.
const EPHEMERAL: u16 = 32768;
/// Maximum number of ports reported.
const PORTS_MAX: usize = 32;
/// The kernel has no event for a new listener, so the ports are listed at intervals that grow with
/// the task's age: from the first of these, to the second while something waits, and then to the third.
const POLL_MIN: Duration = Duration::from_millis(50);
pub(super) const POLL_WAITING_MAX: Duration = Duration::from_millis(500);
const POLL_MAX: Duration = Duration::from_secs(30);

/// Returns the time until the ports are listed again, at most `max`.
pub(super) fn poll_interval(age: Duration, max: Duration) -> Duration {
    (age / 4).clamp(POLL_MIN, max)
}

/// Returns the numbers of the TCP ports.
pub(super) fn tcp(ports: impl IntoIterator<Item = Port>) -> BTreeSet<u16> {
    let ports = ports.into_iter();
    ports
        .filter_map(|(protocol, number)| (protocol == PortProtocol::Tcp).then_some(number))
        .collect()
}

/// Returns the ports that the task's image declares with `EXPOSE`.
pub(super) async fn exposed(runtime: &dyn Runtime, task: &Task) -> Vec<Port> {
    let image = task.container().map_or("", |it| &it.image);
    runtime.image_ports(image).await.unwrap_or_default()
}

/// What is known of one task's ports.
#[derive(Debug)]
pub(super) struct Watch {
    /// The published and the exposed ports.
    declared: BTreeSet<Port>,
    /// All ports of the predecessor.
    former: BTreeSet<Port>,
    /// Those that the task waits for; empty once the wait is over.
    awaited: BTreeSet<Port>,
    limit: Duration,
    /// The ports that were open last, and the task's age when they changed.
    open: BTreeSet<Port>,
    changed_at: Duration,
}

impl Watch {
    /// Begins to follow a task whose image exposes `exposed`.
    fn new(task: &Task, exposed: Vec<Port>) -> Self {
        let declared: BTreeSet<Port> = task.published_ports().chain(exposed).collect();
        let predecessor = task.predecessor_ports.clone().unwrap_or_default();
        let former: BTreeSet<Port> = predecessor.ports.iter().flat_map(Ports::iter).collect();
        let counts = |port: &Port| !predecessor.spec_changed || declared.contains(port);
        let check = task.container().and_then(|it| it.healthcheck.as_ref());
        let start_period = check.and_then(|it| it.start_period?.try_into().ok());
        Self {
            awaited: former.iter().copied().filter(counts).collect(),
            declared,
            former,
            limit: PORT_WAIT_MAX.saturating_add(start_period.unwrap_or_default()),
            open: BTreeSet::new(),
            changed_at: Duration::ZERO,
        }
    }

    /// Like [`Self::new`], with the ports of the task's image.
    pub(super) async fn of(runtime: &dyn Runtime, task: &Task) -> Self {
        Self::new(task, exposed(runtime, task).await)
    }

    pub(super) fn readiness(&self) -> Readiness {
        if self.awaited.is_empty() {
            Readiness::Unchecked
        } else {
            Readiness::AwaitsPorts
        }
    }

    /// Takes the ports that are `open` at the task's `age`. Returns them if they are worth a report.
    fn observe(&mut self, mut open: BTreeSet<Port>, age: Duration) -> Option<Ports> {
        // A UDP client's socket looks like a server's.
        open.retain(|port| {
            port.0 == PortProtocol::Tcp || port.1 < EPHEMERAL || self.declared.contains(port)
        });
        let was_waiting = !self.awaited.is_empty();
        // A program closes its ports as it exits, and its successor should still wait for them.
        let has_changed = open != self.open && !open.is_empty();
        if has_changed {
            (self.open, self.changed_at) = (open, age);
        }
        if was_waiting && !self.is_wait_over(age) {
            return None;
        }
        self.awaited.clear();
        let declared = self.open.intersection(&self.declared);
        let all = declared.chain(self.open.difference(&self.declared));
        (was_waiting || has_changed).then(|| all.copied().take(PORTS_MAX).collect())
    }

    /// Returns the time until the ports are listed again. The first port is reported soon, since a
    /// successor would not wait for it if the node went down before that.
    fn pause(&self, age: Duration) -> Duration {
        let is_starting = self.open.is_empty() && age < self.limit;
        if is_starting || !self.awaited.is_empty() {
            poll_interval(age, POLL_WAITING_MAX)
        } else {
            poll_interval(age, POLL_MAX)
        }
    }

    fn is_wait_over(&self, age: Duration) -> bool {
        let missing: Vec<&Port> = self.awaited.difference(&self.open).collect();
        let has_others = self.open.difference(&self.former).count() >= missing.len();
        let are_by_chance = missing
            .iter()
            .all(|port| port.1 >= EPHEMERAL && !self.declared.contains(port));
        age >= self.limit || (has_others && (are_by_chance || age >= self.changed_at + SETTLED))
    }
}

/// Reports the changes of a running task's ports, beginning at its `reported` status. Returns if they
/// cannot be listed, as on the host's network.
pub(super) async fn watch(
    prober: Prober<'_>,
    task: &Task,
    reported: &TaskStatus,
    notify: impl Fn(Event) + Send,
) {
    let mut watch = Watch::of(prober.runtime, task).await;
    if reported.readiness() != Readiness::AwaitsPorts {
        watch.awaited.clear();
        watch.open = reported.open_ports.iter().flat_map(Ports::iter).collect();
    } else if watch.awaited.is_empty() {
        // The ports have been unpublished since.
        notify(Event::OpenPorts(Ports::default()));
    }
    let began = Instant::now();
    loop {
        let is_waiting = !watch.awaited.is_empty();
        let Ok(open) = prober.dataplane.listening_ports(prober.owner).await else {
            if is_waiting {
                notify(Event::OpenPorts(Ports::default()));
            }
            return;
        };
        if let Some(ports) = watch.observe(open, began.elapsed()) {
            notify(Event::OpenPorts(ports));
        }
        sleep(watch.pause(began.elapsed())).await;
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::PortProtocol::{Tcp, Udp};
    use swarm_proto::v1::PredecessorPorts;

    use super::*;

    fn after(former: &[Port], spec_changed: bool, exposed: &[Port]) -> Watch {
        let task = Task {
            predecessor_ports: Some(PredecessorPorts {
                ports: Some(former.iter().copied().collect()),
                spec_changed,
            }),
            ..Task::default()
        };
        Watch::new(&task, exposed.to_vec())
    }

    /// Returns the second at which the task serves, if it opens each port at the second beside it.
    fn serves_at(mut watch: Watch, opens: &[(Port, u64)]) -> Option<u64> {
        (0..600).find(|second| {
            let open = opens.iter().filter(|(_, at)| at <= second);
            let open = open.map(|(port, _)| *port).collect();
            let was_waiting = watch.readiness() == Readiness::AwaitsPorts;
            let report = watch.observe(open, Duration::from_secs(*second));
            let serves = watch.readiness() == Readiness::Unchecked;
            assert!(!was_waiting || report.is_some() == serves);
            serves
        })
    }

    #[test]
    fn a_task_serves_once_it_listens_on_all_ports_of_its_predecessor() {
        let watch = after(&[(Tcp, 80), (Udp, 53)], false, &[]);
        let opens = [((Tcp, 80), 1), ((Udp, 40_000), 2), ((Udp, 53), 45)];
        assert_eq!(serves_at(watch, &opens), Some(45));
        assert_eq!(serves_at(after(&[], false, &[(Tcp, 80)]), &[]), Some(0));
    }

    #[test]
    fn after_a_change_of_the_spec_only_declared_ports_count() {
        let watch = after(&[(Tcp, 80), (Tcp, 9000)], true, &[(Tcp, 80), (Tcp, 443)]);
        assert_eq!(serves_at(watch, &[((Tcp, 80), 7)]), Some(7));
    }

    #[test]
    fn the_wait_ends_if_the_program_chooses_other_ports_or_none() {
        let waiting_for = |port| after(&[(Tcp, 80), (Tcp, port)], false, &[]);
        let opens = |port| [((Tcp, 80), 1), ((Tcp, port), 3)];
        assert_eq!(serves_at(waiting_for(41_000), &opens(42_000)), Some(3));
        assert_eq!(serves_at(waiting_for(7001), &opens(7002)), Some(18));
        assert_eq!(serves_at(waiting_for(7001), &opens(80)), Some(120));
    }

    #[test]
    fn the_ports_are_listed_often_until_a_slow_starter_listens() {
        let (mut watch, age) = (after(&[], false, &[]), Duration::from_secs(40));
        assert_eq!(watch.pause(age), POLL_WAITING_MAX);
        assert_eq!(watch.pause(PORT_WAIT_MAX), POLL_MAX);
        watch.observe(BTreeSet::from([(Tcp, 80)]), age);
        assert_eq!(watch.pause(age), age / 4);
    }

    #[test]
    fn only_changes_are_reported_and_closing_the_last_port_is_none() {
        let mut watch = after(&[], false, &[(Udp, 51_820)]);
        let mut observe = |open: &[Port]| {
            let report = watch.observe(open.iter().copied().collect(), Duration::ZERO);
            report.map(|ports| (ports.tcp, ports.udp))
        };
        assert_eq!(observe(&[(Udp, 40_000)]), None);
        let open = [(Tcp, 50_051), (Udp, 51_820)];
        assert_eq!(observe(&open), Some((vec![50_051], vec![51_820])));
        assert_eq!((observe(&open), observe(&[])), (None, None));
        let many: Vec<Port> = (1..100).map(|it| (Tcp, it)).chain(open).collect();
        let (tcp, udp) = observe(&many).unwrap();
        assert_eq!((tcp.len(), udp), (PORTS_MAX - 1, vec![51_820]));
    }
}
