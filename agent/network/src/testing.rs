//! Fixtures for the unit tests of planning functions.

use std::sync::Arc;

use swarm_proto::v1::{EndpointEntry, IpamPool, Network, NetworkSpec, SubnetState};
use swarm_sys::owner::Owner;

use crate::model::{NetworkView, SandboxAttachment, SandboxSpec};
use crate::underlay::Underlay;

/// Returns an underlay with the MTU of Ethernet.
pub fn underlay() -> Underlay {
    Underlay {
        addr: [192, 0, 2, 1].into(),
        port: 4789,
        link: 2,
        mtu: 1500,
        mesh: [240, 0, 0, 1].into(),
    }
}

/// Returns a network with the subnet 10.0.1.0/24 and these (task ID, address, VTEP) endpoints.
pub fn view(id: &str, spec: NetworkSpec, endpoints: &[(&str, &str, &str)]) -> NetworkView {
    let subnet = SubnetState {
        pool: Some(IpamPool {
            subnet: "10.0.1.0/24".to_owned(),
            ..IpamPool::default()
        }),
        vni: 4096,
    };
    let mut view = NetworkView {
        network: Network {
            id: id.to_owned(),
            spec: Some(spec),
            subnets: vec![subnet],
            ..Network::default()
        },
        ..NetworkView::default()
    };
    for &(task, addr, vtep) in endpoints {
        let row = EndpointEntry {
            task_id: task.to_owned(),
            addr: addr.to_owned(),
            vtep: vtep.to_owned(),
            ready: true,
            ..EndpointEntry::default()
        };
        view.endpoints.insert(task.into(), Arc::new(row));
    }
    view
}

/// Returns the spec of a sandbox with these (network ID, address) attachments.
pub fn sandbox(owner: Owner, attachments: &[(&str, &str)]) -> SandboxSpec {
    let attachments = attachments.iter();
    SandboxSpec {
        owner,
        name: "web".to_owned(),
        attachments: attachments
            .map(|&(id, addr)| SandboxAttachment::new(id.into(), addr))
            .collect(),
        ingress: None,
        host_ports: Vec::new(),
        nameservers: Vec::new(),
        search: Vec::new(),
        isolated: false,
    }
}
