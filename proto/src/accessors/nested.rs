//! Fields inside optional messages, each with the one meaning of its absence.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::defaults::STOP_GRACE;
use crate::v1::{
    ContainerSpec, Node, NodeAvailability, NodeRole, NodeState, Placement, PortConfig,
    PortProtocol, Reason, Service, ServiceSpec, Task, TaskSpec, VirtualIp, service_mode,
};

impl Node {
    /// The node's state; `Unknown` if it has no status.
    pub fn state(&self) -> NodeState {
        self.status
            .as_ref()
            .map_or(NodeState::Unknown, |status| status.state())
    }

    /// Whether the node's state is `Ready`.
    pub fn is_ready(&self) -> bool {
        self.state() == NodeState::Ready
    }

    /// The node's availability; `Active` by default.
    pub fn availability(&self) -> NodeAvailability {
        self.spec
            .as_ref()
            .map_or(NodeAvailability::Active, |spec| spec.availability())
    }

    /// The role that the node should have; `Worker` by default.
    pub fn desired_role(&self) -> NodeRole {
        self.spec
            .as_ref()
            .map_or(NodeRole::Worker, |spec| spec.desired_role())
    }
}

impl ServiceSpec {
    /// The container of the service's tasks.
    pub fn container(&self) -> Option<&ContainerSpec> {
        self.task.as_ref()?.container.as_ref()
    }

    /// The published ports, as requested.
    pub fn ports(&self) -> &[PortConfig] {
        self.endpoint.as_ref().map_or(&[], |it| &it.ports)
    }

    /// The service's mode; replicated by default.
    pub fn mode(&self) -> service_mode::Mode {
        let given = self.mode.and_then(|mode| mode.mode);
        given.unwrap_or(service_mode::Mode::Replicated(Default::default()))
    }
}

impl Service {
    /// The service's mode; replicated by default.
    pub fn mode(&self) -> service_mode::Mode {
        let given = self.spec.as_ref().map(ServiceSpec::mode);
        given.unwrap_or(service_mode::Mode::Replicated(Default::default()))
    }

    /// Whether the service runs its tasks to completion.
    pub fn is_job(&self) -> bool {
        self.spec.as_ref().is_some_and(ServiceSpec::is_job)
    }

    /// The placement rules in the current spec.
    pub fn placement(&self) -> Option<&Placement> {
        self.task_spec()?.placement.as_ref()
    }

    /// The current spec of the service's tasks.
    pub fn task_spec(&self) -> Option<&TaskSpec> {
        self.spec.as_ref()?.task.as_deref()
    }

    /// The allocated virtual IPs.
    pub fn virtual_ips(&self) -> &[VirtualIp] {
        self.endpoint.as_ref().map_or(&[], |it| &it.virtual_ips)
    }

    /// The container in the current spec.
    pub fn container(&self) -> Option<&ContainerSpec> {
        self.spec.as_ref()?.container()
    }
}

impl Task {
    /// Why the task is waiting or has failed.
    pub fn reason(&self) -> Option<&Reason> {
        self.status.as_ref()?.reason.as_ref()
    }

    /// The task's container; `None` for a network attachment.
    pub fn container(&self) -> Option<&ContainerSpec> {
        self.spec.as_ref()?.container.as_ref()
    }

    /// Whether the container uses its host's network.
    #[must_use]
    pub fn in_host_network(&self) -> bool {
        let spec = self.spec.as_ref();
        spec.is_some_and(|spec| spec.network_mode() == crate::host::HOST_NETWORK)
    }

    /// Whether the container has only a loopback interface.
    #[must_use]
    pub fn has_no_network(&self) -> bool {
        self.spec.as_ref().is_some_and(|spec| spec.has_no_network())
    }

    /// The container's TCP ports that are published, in either mode.
    pub fn published_tcp_ports(&self) -> BTreeSet<u16> {
        self.endpoint
            .iter()
            .flat_map(|endpoint| &endpoint.ports)
            .filter(|port| port.protocol() == PortProtocol::Tcp && !self.in_host_network())
            .filter_map(|port| port.target_port.try_into().ok())
            .collect()
    }
}

impl ContainerSpec {
    /// The time between the stop signal and SIGKILL.
    pub fn stop_grace(&self) -> Duration {
        let given = self.stop_grace_period.and_then(|it| it.try_into().ok());
        given.unwrap_or(STOP_GRACE)
    }
}

macro_rules! labelled {
    ($($Kind:ident),*) => {$(
        impl crate::v1::$Kind {
            /// The labels in the object's spec.
            pub fn labels(&self) -> &BTreeMap<String, String> {
                static NONE: BTreeMap<String, String> = BTreeMap::new();
                let annotations = self.spec.as_ref().and_then(|spec| spec.annotations.as_ref());
                annotations.map_or(&NONE, |annotations| &annotations.labels)
            }
        }
    )*};
}

labelled!(Config, Network, Node, Secret, Service);
