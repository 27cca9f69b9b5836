//! The one definition of a task that serves, for replacements, dependencies and waiting commands.

use std::collections::BTreeSet;
use std::time::Duration;

use super::phase::Phase;
use super::wanted::is_live;
use crate::replace::same_container;
use crate::time::since_epoch;
use crate::v1::{PortProtocol, Ports, PredecessorPorts, Readiness, Task, TaskSpec, TaskState};

/// The longest wait for the predecessor's ports, to which a start period adds. Programs may choose
/// other ports.
pub const PORT_WAIT_MAX: Duration = Duration::from_secs(120);

/// Whether the task serves: it is live, and has passed its health check or listens on its ports.
/// On a down node, that is the last thing known.
#[must_use]
pub fn is_serving(task: &Task) -> bool {
    is_live(task)
        && task.state() == TaskState::Running
        && task.status.as_ref().is_some_and(|status| status.healthy)
        && task.readiness() != Readiness::AwaitsPorts
}

impl Task {
    /// Returns the evidence that the task serves once it runs. Never `Unspecified`: without a report
    /// at feature level 15, it is inferred from the spec and from what older nodes report.
    #[must_use]
    pub fn readiness(&self) -> Readiness {
        let status = self.status.as_ref();
        let check = self.container().and_then(|it| it.healthcheck.as_ref());
        let test = check.and_then(|it| it.test.first());
        match status.map_or(Readiness::Unspecified, |it| it.readiness()) {
            Readiness::Unspecified if test.is_some_and(|it| it != "NONE") => Readiness::Checked,
            Readiness::Unspecified
                if self.phase() == Phase::StandIn
                    && status.is_some_and(|it| it.listening().is_awaited())
                    && !self.published_tcp_ports().is_empty() =>
            {
                Readiness::AwaitsPorts
            }
            Readiness::Unspecified => Readiness::Unchecked,
            reported => reported,
        }
    }

    /// Returns the Unix time at which the task began to serve; `None` if it never did.
    #[must_use]
    pub fn serving_since(&self) -> Option<Duration> {
        if self.readiness() == Readiness::AwaitsPorts {
            return None;
        }
        let since = self.ports_awaited_until.or(self.running_since)?;
        Some(since_epoch(&since))
    }

    /// Returns the Unix time from which another serving task may be stopped for this one; `None`
    /// unless it serves. Without a health check, it must have survived the `monitor` period.
    #[must_use]
    pub fn proven_at(&self, monitor: Duration) -> Option<Duration> {
        if !is_serving(self) {
            return None;
        }
        let since = self.serving_since().unwrap_or_default();
        if self.readiness() == Readiness::Checked {
            Some(since)
        } else {
            Some(since.saturating_add(monitor))
        }
    }

    /// Describes what a running task waits for, if it does not listen on its predecessor's ports yet.
    #[must_use]
    pub fn port_wait(&self) -> Option<&'static str> {
        let waits =
            self.state() == TaskState::Running && self.readiness() == Readiness::AwaitsPorts;
        waits.then_some("waiting to listen where its predecessor did")
    }

    /// Returns the container's ports that are published, in either mode.
    pub fn published_ports(&self) -> impl Iterator<Item = Port> {
        let ports = self.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
        ports.filter_map(|port| Some((port.protocol(), port.target_port.try_into().ok()?)))
    }

    /// Returns the ports that the next task of this one's slot waits for, if that task has `spec`.
    #[must_use]
    pub fn ports_for_successor(&self, spec: &TaskSpec) -> Option<PredecessorPorts> {
        let status = self.status.as_ref()?;
        let mut next = if let Some(open) = &status.open_ports {
            PredecessorPorts {
                ports: Some(open.clone()),
                spec_changed: false,
            }
        } else if status.readiness() == Readiness::Unspecified && self.running_since.is_some() {
            // An older node records no ports.
            PredecessorPorts {
                ports: Some(self.published_ports().collect()),
                spec_changed: false,
            }
        } else {
            // The task has not got as far as its own predecessor.
            self.predecessor_ports.clone()?
        };
        next.spec_changed |= !self.spec.as_deref().is_some_and(|own| {
            let mut own = own.clone();
            own.force_update = spec.force_update;
            same_container(&own, spec)
        });
        let has_ports = next.ports.iter().flat_map(Ports::iter).next().is_some();
        has_ports.then_some(next)
    }
}

/// A port of a container.
pub type Port = (PortProtocol, u16);

impl FromIterator<Port> for Ports {
    fn from_iter<I: IntoIterator<Item = Port>>(ports: I) -> Self {
        let mut listed = Self::default();
        for (protocol, number) in BTreeSet::from_iter(ports) {
            match protocol {
                PortProtocol::Tcp => listed.tcp.push(number.into()),
                PortProtocol::Udp => listed.udp.push(number.into()),
                PortProtocol::Sctp => {}
            }
        }
        listed
    }
}

impl Ports {
    /// Returns the valid ports.
    pub fn iter(&self) -> impl Iterator<Item = Port> {
        let tcp = self.tcp.iter().map(|number| (PortProtocol::Tcp, *number));
        let udp = self.udp.iter().map(|number| (PortProtocol::Udp, *number));
        tcp.chain(udp)
            .filter_map(|(protocol, number)| Some((protocol, number.try_into().ok()?)))
    }
}
