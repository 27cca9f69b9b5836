//! Which connections `swarm net check` tries, and what the answers of both ends say together. Pure.

use std::collections::{BTreeMap, BTreeSet};

use swarm_manager::orchestrator::view::is_lost;
use swarm_proto::network::{Driver, without_prefix};
use swarm_proto::v1::{
    CheckNetworksRequest, CheckNetworksResponse, CheckNodeResponse, CheckedPath, Denial, Hop,
    HopKind, HopState, Network, NetworkSpec, ObjectKind, Task, TaskState, Trial,
};
use swarm_store::State;
use tonic::Status;

use crate::{why, words};

/// Pairs of tasks in one check.
const PAIRS_MAX: usize = 64;

/// One task calls another.
struct Pair<'a> {
    from: &'a Task,
    to: &'a Task,
    network: &'a Network,
    /// What the network's policy says, if it has one.
    policy: Option<Hop>,
    /// Place of its trial among those of the caller's node.
    trial: usize,
}

/// What is to be checked.
#[derive(Default)]
pub struct Plan<'a> {
    /// The nodes to ask, and what each is to try.
    pub nodes: BTreeMap<String, Vec<Trial>>,
    /// None: whole nodes are checked.
    pairs: Vec<Pair<'a>>,
    untried: usize,
}

/// What each node has answered, or why it has not.
pub type Answers = BTreeMap<String, Result<CheckNodeResponse, String>>;

/// Whether a hop is worth telling: that a node which is down does not answer is no news.
pub fn matters(state: &State, hop: &Hop) -> bool {
    hop.peer_id.is_empty() || state.node(&hop.peer_id).is_some_and(|node| !is_lost(node))
}

fn service_name(task: &Task) -> &str {
    task.service_annotations
        .as_ref()
        .map_or("", |named| &named.name)
}

/// The tasks of this name that serve.
fn serving<'a>(state: &'a State, name: &str) -> Result<Vec<&'a Task>, Status> {
    let mut tasks: Vec<&Task> = match why::resolve(state, ObjectKind::Unspecified, name) {
        Ok((ObjectKind::Service, id)) => state.tasks_of_service(&id).map(AsRef::as_ref).collect(),
        Ok((ObjectKind::Task, id)) => state.task(&id).into_iter().map(AsRef::as_ref).collect(),
        _ => {
            return Err(Status::not_found(format!(
                "no service or task is called {name:?}"
            )));
        }
    };
    tasks.retain(|task| {
        task.state() == TaskState::Running && task.desired_state() == TaskState::Running
    });
    tasks.sort_by_key(|task| task.slot);
    match tasks.is_empty() {
        true => Err(Status::failed_precondition(format!(
            "no task of {name} runs: `swarm why {name}` says why"
        ))),
        false => Ok(tasks),
    }
}

/// The first network of the caller on which it finds the other, as the name server goes.
fn shared<'a>(state: &'a State, from: &Task, to: &Task) -> Option<&'a Network> {
    let places = from.networks.iter().filter(|place| {
        !place.ingress
            && to
                .networks
                .iter()
                .any(|other| other.network_id == place.network_id)
    });
    let mut networks = places
        .filter_map(|place| state.network(&place.network_id))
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
    Some(match rules.is_empty() {
        false => HopKind::Policy.well(format!("allowed by {}", rules.join(", "))),
        true => HopKind::Policy.broken(
            format!("no rule of network {name} allows {wanted}"),
            format!("`swarm network update --allow '{wanted}' {name}`"),
        ),
    })
}

impl<'a> Plan<'a> {
    /// For a request.
    ///
    /// # Errors
    /// What it names is not there, does not run, or shares no network.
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
            .map_err(|_| Status::invalid_argument("ports are 1 to 65535"))?;
        let (callers, called) = (serving(state, &request.from)?, serving(state, &request.to)?);
        // Every task has its turn before any has its second.
        let count = callers.len() * called.len();
        let longer = callers.len().max(called.len());
        let pairs = (0..count).map(|at| match callers.len() == longer {
            true => (
                callers[at % longer],
                called[(at % longer + at / longer) % called.len()],
            ),
            false => (
                callers[(at % longer + at / longer) % callers.len()],
                called[at % longer],
            ),
        });
        let mut pairs = pairs.filter_map(|(from, to)| Some((from, to, shared(state, from, to)?)));
        for (from, to, network) in pairs.by_ref().take(PAIRS_MAX) {
            plan.add(state, from, to, network, port);
        }
        plan.untried = pairs.size_hint().1.unwrap_or(0);
        if plan.pairs.is_empty() {
            let (from, to) = (service_name(callers[0]), service_name(called[0]));
            return Err(Status::failed_precondition(format!(
                "{from} and {to} share no network: `swarm service update --network-add NETWORK {from}` with an overlay that {to} is on"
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
        let places = to
            .networks
            .iter()
            .filter(|place| place.network_id == network.id);
        let addrs: Vec<String> = places
            .flat_map(|place| &place.addresses)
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

    /// Puts the answers together.
    pub fn conclude(&self, state: &State, answers: &Answers) -> CheckNetworksResponse {
        let mut paths: Vec<CheckedPath> = self
            .pairs
            .iter()
            .map(|pair| pair.conclude(state, answers))
            .collect();
        if self.pairs.is_empty() {
            paths.extend(self.nodes.keys().map(|node| CheckedPath {
                title: format!("node {}", words::host(state, node)),
                hops: [told(state, answers, node, None), problems(state, node)].concat(),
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
        let denials = answers
            .values()
            .flatten()
            .flat_map(|answer| &answer.denials);
        let denials =
            denials.filter(|denial| called.is_empty() || called.contains(denial.to.as_str()));
        CheckNetworksResponse {
            paths,
            denials: Denial::sum(denials.cloned()),
            untried: self.untried as u64,
        }
    }
}

/// What stands in the way on a node's host, such as another program's firewall.
fn problems(state: &State, node: &str) -> Vec<Hop> {
    let host = words::host(state, node);
    let known = state.node(node).and_then(|node| node.description.as_ref());
    let all = known.into_iter().flat_map(|known| &known.problems);
    all.map(|problem| Hop {
        node: host.to_owned(),
        ..HopKind::Route.broken(problem, format!("`swarm why node {host}`"))
    })
    .collect()
}

/// What a node says of itself, and of one of its trials.
fn told(state: &State, answers: &Answers, node: &str, trial: Option<usize>) -> Vec<Hop> {
    let host = words::host(state, node);
    let hops = match &answers[node] {
        Ok(answer) => {
            let tried = trial
                .and_then(|at| answer.trials.get(at))
                .into_iter()
                .flat_map(|path| &path.hops);
            answer
                .hops
                .iter()
                .chain(tried)
                .filter(|hop| matters(state, hop))
                .cloned()
                .collect()
        }
        Err(reason) => vec![HopKind::Table.broken(
            format!("the node cannot be asked: {reason}"),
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
    fn conclude(&self, state: &State, answers: &Answers) -> CheckedPath {
        let Self {
            from, to, network, ..
        } = self;
        let mut hops = told(state, answers, &from.node_id, Some(self.trial));
        let crosses = from.node_id != to.node_id;
        if crosses {
            // The called side needs no names.
            hops.extend(
                told(state, answers, &to.node_id, None)
                    .into_iter()
                    .filter(|hop| hop.kind() != HopKind::Name),
            );
        }
        hops.retain(|hop| {
            hop.is_on(&network.id)
                && ["", &from.id, &to.id].contains(&hop.task_id.as_str())
                && ["", &from.node_id, &to.node_id].contains(&hop.peer_id.as_str())
        });
        // Nodes tell of these only when they are not well.
        if hops.iter().all(|hop| hop.kind() != HopKind::Table) {
            let is_plain = crosses && !network.is(NetworkSpec::is_encrypted);
            let is_sound = hops.iter().all(|hop| {
                !matches!(
                    hop.kind(),
                    HopKind::Link | HopKind::Address | HopKind::Route | HopKind::Forwarding
                )
            });
            hops.extend(is_sound.then(|| {
                HopKind::Forwarding.well(
                    "links, addresses, routes and entries are as the table says, at both ends",
                )
            }));
            hops.extend(is_plain.then(|| HopKind::Encryption.well("none")));
        }
        hops.extend(self.policy.clone());
        let end = |task: &Task| {
            let name = if task.slot == 0 {
                service_name(task).to_owned()
            } else {
                words::task(state, task)
            };
            format!("{name} on {}", words::host(state, &task.node_id))
        };
        CheckedPath {
            title: format!("{} → {}, network {}", end(from), end(to), network.name()),
            hops,
        }
    }
}
