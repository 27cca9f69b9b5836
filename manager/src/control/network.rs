//! Requests for cluster networks and the services and tasks attached to them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use ipnet::IpNet;
use swarm_proto::actions::{create, remove, update};
use swarm_proto::id::random_id;
use swarm_proto::names::task_name;
use swarm_proto::network::{Driver, option, without_prefix};
use swarm_proto::v1::{
    CreateNetworkRequest, GetNetworkRequest, IpamPool, ListNetworksRequest, ListNetworksResponse,
    Network, NetworkDetail, NetworkPeer, NetworkService, NetworkSpec, NetworkTask, Node,
    ObjectKind, RemoveNetworkRequest, RemoveNetworkResponse, Service, SubnetState, Task,
    Transaction, UpdateNetworkRequest,
};
use swarm_store::State;
use tonic::Status;

use super::filter::{NameMatch, any_of, check, passes};
use super::page::Page;
use super::{Control, bounded, error, found, ignored, validate, written};

impl Control {
    pub(super) async fn get_network(
        &self,
        request: GetNetworkRequest,
    ) -> Result<NetworkDetail, Status> {
        let state = self.state().await?;
        let id = network_id(&state, &request.r#ref)?;
        let network = Some(found(state.network(&id), "network", &id)?);
        if !request.verbose {
            return Ok(NetworkDetail {
                network,
                ..NetworkDetail::default()
            });
        }
        let mut tasks_of: BTreeMap<&str, Vec<&Arc<Task>>> = BTreeMap::new();
        for task in state.tasks_on_network(&id) {
            tasks_of.entry(&task.service_id).or_default().push(task);
        }
        let mut users: BTreeMap<&str, &Arc<Service>> = state
            .services_on_network(&id)
            .map(|service| (service.id.as_str(), service))
            .collect();
        // Include services that were detached from the network but still have tasks on it.
        for service_id in tasks_of.keys() {
            if let Some(service) = state.service(service_id) {
                users.insert(&service.id, service);
            }
        }
        let mut services: Vec<NetworkService> = users
            .into_values()
            .map(|service| {
                let tasks = tasks_of.remove(service.id.as_str()).unwrap_or_default();
                on_network(&state, &id, service, &tasks)
            })
            .collect();
        services.sort_by(|a, b| a.name.cmp(&b.name));
        bounded(NetworkDetail {
            network,
            services,
            peers: peers(&state, &id),
        })
    }

    pub(super) async fn list_networks(
        &self,
        request: ListNetworksRequest,
    ) -> Result<ListNetworksResponse, Status> {
        check(
            request.filters.as_ref(),
            &[("driver", request.drivers.len())],
        )?;
        let page = Page::of(request.page_size, &request.page_token)?;
        let state = self.state().await?;
        let found = state.networks_after(page.after());
        // A network's users may be hidden from the caller.
        let whole = self.consensus.store().state();
        let found = found.filter(|network| {
            listed(network, &request)
                && (!request.unused || is_removable(&whole, &network.id, (self.clock)()))
        });
        let (mut networks, next_page_token) = page
            .take(found.map(|network| Network::clone(network)), |network| {
                &network.id
            })?;
        networks.sort_by(|a, b| (a.name(), &a.id).cmp(&(b.name(), &b.id)));
        let used = networks.iter().map(|network| {
            let (used, all) = state.address_usage(&network.id);
            (
                network.id.clone(),
                (used * 100).checked_div(all).unwrap_or(100) as u32,
            )
        });
        bounded(ListNetworksResponse {
            used_percent: used.collect(),
            networks,
            next_page_token,
        })
    }

    pub(super) async fn create_network(
        &self,
        request: CreateNetworkRequest,
    ) -> Result<Network, Status> {
        let spec = request
            .spec
            .ok_or_else(|| Status::invalid_argument("the network's spec is missing"))?;
        ignored::check_network(&spec).map_err(error::invalid)?;
        let new = creation(&self.consensus.store().state(), spec)?;
        let id = new.id.clone();
        let state = self.write(vec![create(new)]).await?;
        written(state.network(&id), "network", &id)
    }

    pub(super) async fn update_network(
        &self,
        request: UpdateNetworkRequest,
    ) -> Result<Network, Status> {
        let state = self.state().await?;
        let id = network_id(&state, &request.r#ref)?;
        state.check_no_node_is_too_old()?;
        let rotates_keys = request.rotate_keys;
        let new = changed(
            found(state.network(&id), "network", &id)?,
            request,
            state.index(),
        )?;
        if rotates_keys {
            self.check_nodes_reachable(&state).await?;
        }
        let state = self.write(vec![update(new)]).await?;
        written(state.network(&id), "network", &id)
    }

    /// Fails unless every node responds. One that does not would miss its peers' new WireGuard keys,
    /// and so lose those peers. The stored state of a node changes only after a grace period.
    async fn check_nodes_reachable(&self, state: &State) -> Result<(), Status> {
        let probes = state.nodes().map(|node| async move {
            let responds = (self.probe)(node.id.as_str().into()).await;
            (!responds).then(|| node.hostname())
        });
        let mut unreachable: Vec<&str> = join_all(probes).await.into_iter().flatten().collect();
        if unreachable.is_empty() {
            return Ok(());
        }
        unreachable.sort_unstable();
        Err(Status::failed_precondition(format!(
            "cannot rotate the keys: no response from {}, and a node that misses the new keys loses its \
             peers: try again once all nodes are connected, or remove those that are gone with `swarm node rm`",
            unreachable.join(", ")
        )))
    }

    pub(super) async fn remove_network(
        &self,
        request: RemoveNetworkRequest,
    ) -> Result<RemoveNetworkResponse, Status> {
        let state = self.state().await?;
        let id = network_id(&state, &request.r#ref)?;
        let latest = self.consensus.store().state();
        super::held::check_removal(&latest, ObjectKind::Network, &id, (self.clock)())?;
        self.write(vec![remove(ObjectKind::Network, &id, 0)])
            .await?;
        Ok(RemoveNetworkResponse { id })
    }
}

/// Whether a request to remove the network would succeed.
fn is_removable(state: &State, id: &str, now: Duration) -> bool {
    let removal = Transaction {
        actions: vec![remove(ObjectKind::Network, id, 0)],
        ..Transaction::default()
    };
    state.apply(state.index() + 1, &removal).is_ok()
        && super::held::check_removal(state, ObjectKind::Network, id, now).is_ok()
}

/// Validates the spec and builds a new network.
pub(super) fn creation(state: &State, mut spec: NetworkSpec) -> Result<Network, Status> {
    if let Some(rules) = spec.driver_opts.remove(option::ALLOW) {
        let rules = rules
            .split(',')
            .map(str::trim)
            .filter(|rule| !rule.is_empty());
        let policy = spec.policy.get_or_insert_default();
        policy.allow.extend(rules.map(str::to_owned));
    }
    let mtu = validate::network_spec(&spec).map_err(error::invalid)?;
    if spec.driver.is_empty() {
        "overlay".clone_into(&mut spec.driver);
    }
    if let Some(policy) = &mut spec.policy {
        policy.allow = policy.rules().map(|rule| rule.to_string()).collect();
    }
    if let (Driver::Macvlan, Some(ipam)) = (spec.kind(), &mut spec.ipam) {
        for pool in &mut ipam.configs {
            reserve_node_addresses(state, pool);
        }
    }
    Ok(Network {
        id: random_id(),
        spec: Some(spec),
        mtu,
        ..Network::default()
    })
}

/// Name prefix of the IPAM auxiliary addresses that reserve the nodes' own IP addresses.
pub(super) const OF_NODE: &str = "node:";

/// Reserves the nodes' own addresses in a macvlan pool, so that no container gets one.
fn reserve_node_addresses(state: &State, pool: &mut IpamPool) {
    let Ok(subnet) = pool.subnet.parse::<IpNet>() else {
        return;
    };
    for node in state.nodes() {
        let seen_at = node.status.iter().map(|status| &status.addr);
        let data_path = node.description.iter().map(|own| &own.data_path_addr);
        for addr in seen_at.chain(data_path) {
            if addr
                .parse()
                .is_ok_and(|addr: IpAddr| subnet.contains(&addr))
            {
                let name = format!("{OF_NODE}{addr}");
                pool.auxiliary_addresses.insert(name, addr.clone());
            }
        }
    }
}

/// Applies the update request to the network. `index`, the current Raft index, becomes the key
/// generation if the request rotates the keys.
fn changed(
    mut network: Network,
    request: UpdateNetworkRequest,
    index: u64,
) -> Result<Network, Status> {
    let name = network.name().to_owned();
    let refused = |why: &str| Err(Status::failed_precondition(format!("network {name} {why}")));
    let is_encrypted = network.is_encrypted();
    let spec = network.spec.get_or_insert_default();
    if request.allow_all {
        spec.policy = None;
    }
    for text in &request.allow_rm {
        let rule = validate::rule(text).map_err(error::invalid)?.to_string();
        match spec
            .policy
            .as_mut()
            .filter(|policy| policy.allow.contains(&rule))
        {
            Some(policy) => policy.allow.retain(|other| *other != rule),
            None => {
                return refused(&format!(
                    "has no rule {rule}: `swarm network inspect {name}` lists its rules"
                ));
            }
        }
    }
    for text in &request.allow_add {
        let rule = validate::rule(text).map_err(error::invalid)?;
        spec.policy
            .get_or_insert_default()
            .allow
            .push(rule.to_string());
    }
    if let Some(policy) = &mut spec.policy {
        policy.allow.sort();
        policy.allow.dedup();
    }
    validate::network_spec(spec).map_err(error::invalid)?;
    if request.rotate_keys {
        if !is_encrypted {
            return refused("is not encrypted, so it has no keys to rotate");
        }
        network.key_generation = index;
    }
    for pool in request.subnets_add {
        if spec.ingress {
            return refused(
                "is the ingress network and cannot grow: remove it and create a larger one with --ingress",
            );
        } else if pool != IpamPool::default() {
            validate::pools(spec, std::slice::from_ref(&pool)).map_err(error::invalid)?;
        } else if spec.no_ipv4 || spec.kind() == Driver::Macvlan {
            return refused("cannot take a subnet from the cluster's pool: specify the subnet");
        }
        network.subnets.push(SubnetState {
            pool: Some(pool),
            vni: 0,
        });
    }
    Ok(network)
}

pub(super) fn network_id(state: &State, reference: &str) -> Result<String, Status> {
    state
        .resolve(ObjectKind::Network, reference)
        .map_err(error::resolve)
}

fn listed(network: &Network, request: &ListNetworksRequest) -> bool {
    // Do not list a network that is being removed. Users can still inspect it by ID to see its
    // remaining tasks.
    if network.removing {
        return false;
    }
    let spec = network.spec.as_ref();
    passes(
        request.filters.as_ref(),
        NameMatch::Substring,
        &network.id,
        network.name(),
        Some(network.labels()),
    ) && any_of(&request.drivers, |driver| {
        spec.is_some_and(|spec| spec.driver == *driver)
    })
}

fn on_network(
    state: &State,
    network_id: &str,
    of: &Service,
    tasks: &[&Arc<Task>],
) -> NetworkService {
    let endpoint = of.endpoint.as_ref();
    let vip = of
        .virtual_ips()
        .iter()
        .find(|vip| vip.network_id == network_id)
        .map_or("", |vip| without_prefix(&vip.addr));
    let mut tasks: Vec<(u64, NetworkTask)> = tasks
        .iter()
        .map(|task| {
            let addr = task
                .networks
                .iter()
                .find(|attachment| attachment.network_id == network_id)
                .and_then(|attachment| attachment.addresses.first());
            let shown = NetworkTask {
                task_id: task.id.clone(),
                name: task_name(task),
                addr: addr.map_or("", |addr| without_prefix(addr)).to_owned(),
                node_id: task.node_id.clone(),
                vtep: state
                    .node(&task.node_id)
                    .map_or("", |node| vtep(node))
                    .to_owned(),
            };
            (task.slot, shown)
        })
        .collect();
    tasks.sort_by(|(a_slot, a), (b_slot, b)| (a_slot, &a.name).cmp(&(b_slot, &b.name)));
    NetworkService {
        service_id: of.id.clone(),
        name: of.name().to_owned(),
        vip: vip.to_owned(),
        ports: endpoint.map_or_else(Vec::new, |endpoint| endpoint.ports.clone()),
        tasks: tasks.into_iter().map(|(_, task)| task).collect(),
    }
}

/// Returns the nodes that have a task on the network.
fn peers(state: &State, network_id: &str) -> Vec<NetworkPeer> {
    let nodes: BTreeMap<&str, &Arc<Node>> = state
        .tasks_on_network(network_id)
        .filter_map(|task| state.node(&task.node_id))
        .map(|node| (node.id.as_str(), node))
        .collect();
    let mut peers: Vec<NetworkPeer> = nodes
        .into_values()
        .map(|node| NetworkPeer {
            node_id: node.id.clone(),
            hostname: node
                .description
                .as_ref()
                .map_or_else(String::new, |description| description.hostname.clone()),
            addr: vtep(node).to_owned(),
        })
        .collect();
    peers.sort_by(|a, b| (&a.hostname, &a.node_id).cmp(&(&b.hostname, &b.node_id)));
    peers
}

fn vtep(node: &Node) -> &str {
    node.description
        .as_ref()
        .map_or("", |description| description.data_path_addr.as_str())
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{Annotations, Filters, IpamOptions, IpamPool, NetworkSpec};
    use swarm_store::Consensus as _;
    use swarm_store::testing::{self, create};
    use tonic::Code;

    use super::super::testing::Fixture;
    use super::*;
    use swarm_proto::network::option::MTU;

    fn spec(name: &str, subnets: &[&str]) -> NetworkSpec {
        NetworkSpec {
            annotations: Some(Annotations {
                name: name.to_owned(),
                ..Default::default()
            }),
            ipam: Some(IpamOptions {
                configs: subnets
                    .iter()
                    .map(|subnet| IpamPool {
                        subnet: (*subnet).to_owned(),
                        ..Default::default()
                    })
                    .collect(),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    async fn make(fixture: &Fixture, spec: NetworkSpec) -> Result<Network, Status> {
        fixture
            .control
            .create_network(CreateNetworkRequest { spec: Some(spec) })
            .await
    }

    async fn refused(fixture: &Fixture, spec: NetworkSpec, code: Code, message: &str) {
        let before = fixture.objects();
        let status = make(fixture, spec).await.unwrap_err();
        assert_eq!((status.code(), status.message()), (code, message));
        assert_eq!(
            fixture.objects(),
            before,
            "a rejected request changed the state"
        );
    }

    #[tokio::test]
    async fn a_network_gets_its_driver_and_mtu() {
        let fixture = Fixture::new();
        let mut wanted = spec("net", &["10.50.1.0/24"]);
        wanted.driver_opts.insert(MTU.to_owned(), "1400".to_owned());
        let network = make(&fixture, wanted).await.unwrap();
        assert_eq!(network.mtu, 1400);
        assert_eq!(network.spec.as_ref().unwrap().driver, "overlay");
        assert_eq!(
            network.subnets[0].pool.as_ref().unwrap().subnet,
            "10.50.1.0/24"
        );
    }

    #[tokio::test]
    async fn an_invalid_network_is_rejected_with_the_reason_and_not_created() {
        let fixture = Fixture::new();
        let taken = make(&fixture, spec("taken", &["10.50.0.0/24"]))
            .await
            .unwrap();
        let cidr = "invalid subnet foo: invalid CIDR block notation";
        refused(&fixture, spec("n", &["foo"]), Code::InvalidArgument, cidr).await;
        let bits = "invalid subnet 10.50.1.5/24: it should be 10.50.1.0/24";
        refused(
            &fixture,
            spec("n", &["10.50.1.5/24"]),
            Code::InvalidArgument,
            bits,
        )
        .await;
        let two = "multiple overlapping subnet configuration is not supported";
        let both = spec("n", &["10.60.0.0/16", "10.60.1.0/24"]);
        refused(&fixture, both, Code::InvalidArgument, two).await;
        let name = "network with name taken already exists";
        refused(&fixture, spec("taken", &[]), Code::AlreadyExists, name).await;

        let before = fixture.objects();
        let overlap = make(&fixture, spec("n", &["10.50.0.128/25"]))
            .await
            .unwrap_err();
        assert_eq!(overlap.code(), Code::FailedPrecondition);
        assert!(
            overlap.message().contains("taken") || overlap.message().contains(&taken.id),
            "{}",
            overlap.message()
        );
        assert_eq!(fixture.objects(), before);
    }

    #[tokio::test]
    async fn a_network_in_use_is_not_removed_and_its_user_is_named() {
        let fixture = Fixture::new();
        let network = make(&fixture, spec("net", &[])).await.unwrap();
        fixture.write([create(testing::service("s1", "web", &[&network.id]))]);
        let remove = || {
            fixture.control.remove_network(RemoveNetworkRequest {
                r#ref: "net".to_owned(),
            })
        };
        let before = fixture.objects();
        let refused = remove().await.unwrap_err();
        assert_eq!(refused.code(), Code::FailedPrecondition);
        assert_eq!(refused.message(), "network net is in use by service web");
        assert_eq!(fixture.objects(), before);
        fixture.write([testing::remove(ObjectKind::Service, "s1")]);
        assert_eq!(remove().await.unwrap().id, network.id);
        let missing = remove().await.unwrap_err();
        assert_eq!(
            (missing.code(), missing.message()),
            (Code::NotFound, "network net not found")
        );
    }

    #[tokio::test]
    async fn the_detail_names_services_tasks_and_peers() {
        let fixture = Fixture::new();
        let network = make(&fixture, spec("net", &["10.50.1.0/24"]))
            .await
            .unwrap();
        fixture.write([
            create(testing::node("w1", "10.9.0.2")),
            create(testing::service("s1", "web", &[&network.id])),
        ]);
        let task = Task {
            node_id: "w1".to_owned(),
            service_annotations: Some(
                Annotations {
                    name: "web".to_owned(),
                    ..Default::default()
                }
                .into(),
            ),
            ..testing::task("t1", "s1", &[&network.id])
        };
        fixture.write([create(task)]);
        let detail = fixture
            .control
            .get_network(GetNetworkRequest {
                r#ref: "net".to_owned(),
                verbose: true,
            })
            .await
            .unwrap();
        let service = &detail.services[0];
        assert_eq!(service.name, "web");
        assert!(service.vip.starts_with("10.50.1.") && !service.vip.contains('/'));
        let task = &service.tasks[0];
        assert_eq!(
            (task.name.as_str(), task.vtep.as_str()),
            ("web.1.t1", "10.9.0.2")
        );
        assert!(task.addr.starts_with("10.50.1.") && !task.addr.contains('/'));
        assert_eq!(detail.peers.len(), 1);
        assert_eq!(
            (
                detail.peers[0].hostname.as_str(),
                detail.peers[0].addr.as_str()
            ),
            ("w1", "10.9.0.2")
        );
    }

    #[tokio::test]
    async fn lists_are_sorted_by_name_and_names_match_anywhere() {
        let fixture = Fixture::new();
        for name in ["b-net", "a-net", "other"] {
            make(&fixture, spec(name, &[])).await.unwrap();
        }
        let list = async |request| -> Vec<String> {
            let networks = fixture
                .control
                .list_networks(request)
                .await
                .unwrap()
                .networks;
            networks.iter().map(|n| n.name().to_owned()).collect()
        };
        assert_eq!(
            list(ListNetworksRequest::default()).await,
            ["a-net", "b-net", "other"]
        );
        let named = ListNetworksRequest {
            filters: Some(Filters {
                names: vec!["-net".to_owned()],
                ..Default::default()
            }),
            ..Default::default()
        };
        assert_eq!(list(named).await, ["a-net", "b-net"]);
        assert_eq!(fixture.consensus.store().state().networks().count(), 3);
    }
}
