//! Plans the test connections of `swarm net check` and combines the results from both ends. Pure.

use std::collections::{BTreeMap, BTreeSet};

use swarm_manager::orchestrator::view::is_lost;
use swarm_proto::network::{Driver, without_prefix};
use swarm_proto::v1::{
    CheckNetworksRequest, CheckNetworksResponse, CheckNodeResponse, CheckedPath, Denial, Hop,
    HopKind, HopState, Network, ObjectKind, Task, TaskState, Trial,
};
use swarm_store::State;
use tonic::Status;

use crate::{display, why};

/// Maximum number of task pairs in one check.
const PAIRS_MAX: usize = 64;

/// A test connection from one task to another.
struct Pair<'a> {
    from: &'a Task,
    to: &'a Task,
    network: &'a Network,
    /// Whether the network's policy allows the connection; `None` if no policy applies.
    policy: Option<Hop>,
    /// Index of this connection in the list of test connections sent to the source node.
    trial: usize,
}

/// The nodes and connections to check.
#[derive(Default)]
pub struct Plan<'a> {
    /// The test connections that each node must attempt, by node ID.
    pub nodes: BTreeMap<String, Vec<Trial>>,
    /// The task pairs to test. Empty if the request names no tasks and checks all nodes instead.
    pairs: Vec<Pair<'a>>,
    untried: usize,
}

/// Each node's response or error, by node ID.
pub type NodeResults = BTreeMap<String, Result<CheckNodeResponse, String>>;

/// Returns whether a hop (one step of a network check) should be reported. Hops to nodes that are
/// down are omitted, because they are expected to fail.
pub fn matters(state: &State, hop: &Hop) -> bool {
    hop.peer_id.is_empty() || state.node(&hop.peer_id).is_some_and(|node| !is_lost(node))
}

fn service_name(task: &Task) -> &str {
    task.service_annotations
        .as_ref()
        .map_or("", |named| &named.name)
}

/// Returns the running tasks that match a service or task name.
fn running_tasks<'a>(state: &'a State, name: &str) -> Result<Vec<&'a Task>, Status> {
    let mut tasks: Vec<&Task> = match why::resolve(state, ObjectKind::Unspecified, name) {
        Ok((ObjectKind::Service, id)) => state.tasks_of_service(&id).map(AsRef::as_ref).collect(),
        Ok((ObjectKind::Task, id)) => state.task(&id).into_iter().map(AsRef::as_ref).collect(),
        _ => {
            return Err(Status::not_found(format!(
                "no service or task is named {name:?}"
            )));
        }
    };
    tasks.retain(|task| {
        task.state() == TaskState::Running
            && task.desired_state() == TaskState::Running
            && !task.phase().is_stranded()
    });
    tasks.sort_by_key(|task| task.slot);
    if tasks.is_empty() {
        Err(Status::failed_precondition(format!(
            "no task of {name} is running: see `swarm why {name}`"
        )))
    } else {
        Ok(tasks)
    }
}

/// Returns the first network on which `from` can reach `to`, in the order that DNS searches them.
fn shared_network<'a>(state: &'a State, from: &Task, to: &Task) -> Option<&'a Network> {
    let attachments = from.networks.iter().filter(|attachment| {
        !attachment.ingress
            && to
                .networks
                .iter()
                .any(|other| other.network_id == attachment.network_id)
    });
    let mut networks = attachments
        .filter_map(|attachment| state.network(&attachment.network_id))
        .map(AsRef::as_ref);
    networks.find(|network| network.kind() != Driver::Bridge || from.node_id == to.node_id)
}

fn policy(network: &Network, from: &str, to: &str, port: u16) -> Option<Hop> {
    let rules = network
        .policy()?
        .rules()
        .filter(|rule| rule.is_from(from) && rule.is_to(to) && (port == 0 || rule.opens(port)));
    let rules: Vec<String> = rules.map(|rule| rule.to_string()).collect();
    let (name, wanted) = (
        network.name(),
        if port == 0 {
            format!("{from}->{to}")
        } else {
            format!("{from}->{to}:{port}")
        },
    );
    Some(if rules.is_empty() {
        HopKind::Policy.broken(
            format!("no rule of network {name} allows {wanted}"),
            format!("run `swarm network update --allow '{wanted}' {name}`"),
        )
    } else {
        HopKind::Policy.healthy(format!("allowed by {}", rules.join(", ")))
    })
}

impl<'a> Plan<'a> {
    /// Plans the checks for a request.
    ///
    /// # Errors
    /// Fails if a named service or task does not exist or is not running, or if the two share no
    /// network.
    pub fn new(state: &'a State, request: &CheckNetworksRequest) -> Result<Self, Status> {
        let mut plan = Self::default();
        if request.from.is_empty() && request.to.is_empty() {
            plan.nodes = state
                .nodes()
                .filter(|node| !is_lost(node))
                .map(|node| (node.id.clone(), Vec::new()))
                .collect();
            return Ok(plan);
        }
        let port = u16::try_from(request.port)
            .map_err(|_| Status::invalid_argument("the port must be between 1 and 65535"))?;
        let (callers, called) = (
            running_tasks(state, &request.from)?,
            running_tasks(state, &request.to)?,
        );
        // Order the pairs so that every task is tested once before any is tested twice.
        let count = callers.len() * called.len();
        let longer = callers.len().max(called.len());
        let pairs = (0..count).map(|at| {
            if callers.len() == longer {
                (
                    callers[at % longer],
                    called[(at % longer + at / longer) % called.len()],
                )
            } else {
                (
                    callers[(at % longer + at / longer) % callers.len()],
                    called[at % longer],
                )
            }
        });
        let mut pairs =
            pairs.filter_map(|(from, to)| Some((from, to, shared_network(state, from, to)?)));
        for (from, to, network) in pairs.by_ref().take(PAIRS_MAX) {
            plan.add(state, from, to, network, port);
        }
        plan.untried = pairs.size_hint().1.unwrap_or(0);
        if plan.pairs.is_empty() {
            let (from, to) = (service_name(callers[0]), service_name(called[0]));
            return Err(Status::failed_precondition(format!(
                "{from} and {to} share no network: run `swarm service update --network-add NETWORK {from}` with an overlay network that {to} is attached to"
            )));
        }
        Ok(plan)
    }

    fn add(
        &mut self,
        state: &State,
        from: &'a Task,
        to: &'a Task,
        network: &'a Network,
        port: u16,
    ) {
        let bare = |addr: &String| without_prefix(addr).to_owned();
        let attachments = to
            .networks
            .iter()
            .filter(|attachment| attachment.network_id == network.id);
        let addrs: Vec<String> = attachments
            .flat_map(|attachment| &attachment.addresses)
            .map(bare)
            .collect();
        let endpoint = state
            .service(&to.service_id)
            .and_then(|service| service.endpoint.as_ref());
        let vips = endpoint
            .into_iter()
            .flat_map(|endpoint| &endpoint.virtual_ips)
            .filter(|vip| vip.network_id == network.id);
        let vips: Vec<String> = vips.map(|vip| bare(&vip.addr)).collect();
        let policy = policy(network, service_name(from), service_name(to), port)
            .filter(|_| from.id != to.id);
        self.nodes.entry(to.node_id.clone()).or_default();
        let trials = self.nodes.entry(from.node_id.clone()).or_default();
        trials.push(Trial {
            network_id: network.id.clone(),
            from_task_id: from.id.clone(),
            to_task_id: to.id.clone(),
            name: service_name(to).to_owned(),
            answers: if vips.is_empty() { addrs.clone() } else { vips },
            addrs,
            port: port.into(),
            denied: policy
                .as_ref()
                .is_some_and(|hop| hop.state() == HopState::Broken),
        });
        self.pairs.push(Pair {
            from,
            to,
            network,
            policy,
            trial: trials.len() - 1,
        });
    }

    /// Combines the nodes' responses into the result of the check.
    pub fn conclude(&self, state: &State, results: &NodeResults) -> CheckNetworksResponse {
        let mut paths: Vec<CheckedPath> = self
            .pairs
            .iter()
            .map(|pair| pair.conclude(state, results))
            .collect();
        if self.pairs.is_empty() {
            paths.extend(self.nodes.keys().map(|node| {
                CheckedPath {
                    title: format!("node {}", state.hostname_of(node)),
                    hops: [
                        reported_hops(state, results, node, None),
                        problems(state, node),
                    ]
                    .concat(),
                }
            }));
        }
        paths.sort_by(|a, b| a.title.cmp(&b.title));
        paths
            .iter_mut()
            .for_each(|path| path.hops.sort_by_key(|hop| hop.kind));
        let called: BTreeSet<&str> = self
            .pairs
            .iter()
            .map(|pair| service_name(pair.to))
            .collect();
        let denials = results
            .values()
            .flatten()
            .flat_map(|response| &response.denials);
        let denials =
            denials.filter(|denial| called.is_empty() || called.contains(denial.to.as_str()));
        CheckNetworksResponse {
            paths,
            denials: Denial::sum(denials.cloned()),
            untried: self.untried as u64,
        }
    }
}

/// Converts a node's host problems, such as another program's firewall, to failed check steps.
fn problems(state: &State, node: &str) -> Vec<Hop> {
    let host = state.hostname_of(node);
    let known = state.node(node).and_then(|node| node.description.as_ref());
    let all = known.into_iter().flat_map(|known| &known.problems);
    all.map(|problem| Hop {
        node: host.to_owned(),
        ..HopKind::Route.broken(problem, format!("`swarm why node {host}`"))
    })
    .collect()
}

/// Returns the results of a node's own network checks, plus those of its test connection with index
/// `trial`, if given.
fn reported_hops(
    state: &State,
    results: &NodeResults,
    node: &str,
    trial: Option<usize>,
) -> Vec<Hop> {
    let host = state.hostname_of(node);
    let hops = match &results[node] {
        Ok(response) => {
            let tried = trial
                .and_then(|at| response.trials.get(at))
                .into_iter()
                .flat_map(|path| &path.hops);
            response
                .hops
                .iter()
                .chain(tried)
                .filter(|hop| matters(state, hop))
                .cloned()
                .collect()
        }
        Err(reason) => vec![HopKind::Table.broken(
            format!("cannot query the node: {reason}"),
            format!("`swarm why node {host}`"),
        )],
    };
    hops.into_iter()
        .map(|hop| Hop {
            node: host.to_owned(),
            ..hop
        })
        .collect()
}

impl Pair<'_> {
    fn conclude(&self, state: &State, results: &NodeResults) -> CheckedPath {
        let Self {
            from, to, network, ..
        } = self;
        let mut hops = reported_hops(state, results, &from.node_id, Some(self.trial));
        let crosses = from.node_id != to.node_id;
        if crosses {
            // Add the destination node's results, except for DNS: only the source resolves names.
            hops.extend(
                reported_hops(state, results, &to.node_id, None)
                    .into_iter()
                    .filter(|hop| hop.kind() != HopKind::Name),
            );
        }
        hops.retain(|hop| {
            hop.is_on(&network.id)
                && ["", &from.id, &to.id].contains(&hop.task_id.as_str())
                && ["", &from.node_id, &to.node_id].contains(&hop.peer_id.as_str())
        });
        // Nodes report the forwarding and encryption checks below only when they fail, so add the
        // passing results here.
        if hops.iter().all(|hop| hop.kind() != HopKind::Table) {
            let is_plain = crosses && !network.is_encrypted();
            let is_sound = hops.iter().all(|hop| {
                !matches!(
                    hop.kind(),
                    HopKind::Link | HopKind::Address | HopKind::Route | HopKind::Forwarding
                )
            });
            hops.extend(is_sound.then(|| {
                HopKind::Forwarding.healthy(
                    "links, addresses, routes and forwarding entries match the endpoint table at both ends",
                )
            }));
            hops.extend(is_plain.then(|| HopKind::Encryption.healthy("none")));
        }
        hops.extend(self.policy.clone());
        let end = |task: &Task| {
            let name = if task.slot == 0 {
                service_name(task).to_owned()
            } else {
                display::task(state, task)
            };
            format!("{name} on {}", state.hostname_of(&task.node_id))
        };
        CheckedPath {
            title: format!("{} → {}, network {}", end(from), end(to), network.name()),
            hops,
        }
    }
}
