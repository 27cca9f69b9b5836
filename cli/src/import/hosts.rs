//! Matches Docker's nodes with ours. Pure.

use swarm_docker_api::import::{Container, Image, Volume};
use swarm_proto::v1::{DockerEngine, Node, NodeAvailability, NodeState};

use super::docker::Place;
use super::model;
use super::options::Import;

/// A node of the Docker Swarm.
#[derive(Clone, Debug, Default)]
pub struct Host {
    pub docker: model::Node,
    /// Our node on the same host; empty if none matches.
    pub node: Node,
    pub place: Place,
    /// Why the host's Docker Engine cannot be read, with the remedy. The lists are empty then.
    pub unavailable: Option<String>,
    pub volumes: Vec<Volume>,
    pub images: Vec<Image>,
    /// The running containers.
    pub containers: Vec<Container>,
    /// The other containers, newest first.
    pub stopped: Vec<Container>,
    /// The ID of the host's Docker Engine, and its directory, such as /var/lib/docker.
    pub engine_id: String,
    pub root_dir: String,
    /// Docker uses containerd's image store, in which built images have digests too.
    pub has_containerd_store: bool,
}

impl Host {
    pub fn is_matched(&self) -> bool {
        !self.node.id.is_empty()
    }

    /// Whether our node on the host is ready and active.
    pub fn takes_tasks_here(&self) -> bool {
        self.node
            .status
            .iter()
            .any(|it| it.state() == NodeState::Ready)
            && self
                .node
                .spec
                .iter()
                .any(|it| it.availability() == NodeAvailability::Active)
    }

    pub fn volume(&self, name: &str) -> Option<&Volume> {
        self.volumes.iter().find(|volume| volume.name == name)
    }

    /// Whether `reference` is the hostname or ID of either node.
    pub fn is_called(&self, reference: &str) -> bool {
        [&self.docker.id, self.docker.hostname()].contains(&reference)
            || is_called(&self.node, reference)
    }
}

fn is_called(node: &Node, reference: &str) -> bool {
    [&node.id, node.hostname()].contains(&reference)
}

fn has_address(node: &Node, address: &str) -> bool {
    let seen = node.status.iter().map(|status| &status.addr);
    let mut known = seen.chain(node.description.iter().map(|it| &it.data_path_addr));
    !address.is_empty() && known.any(|known| known == address)
}

/// Matches the nodes by `--map`, then by hostname, then by address. `own_id` is this node's ID.
pub fn pair(
    mut theirs: Vec<model::Node>,
    ours: &[Node],
    own_id: &str,
    flags: &Import,
) -> Result<Vec<Host>, String> {
    // A host that joins Docker Swarm again leaves a node of the same name behind, which is down.
    theirs.sort_by_key(|node| (!node.is_ready(), node.hostname().to_owned()));
    let host = |docker: model::Node| Host {
        docker: docker.unpaused(),
        ..Host::default()
    };
    let mut hosts: Vec<Host> = theirs.into_iter().map(host).collect();
    let mut free: Vec<&Node> = ours.iter().collect();
    for (from, to) in &flags.map {
        let host = hosts
            .iter_mut()
            .find(|host| !host.is_matched() && host.is_called(from));
        let host = host.ok_or(format!(
            "--map: Docker has no node {from}, or it is mapped twice"
        ))?;
        let index = free.iter().position(|node| is_called(node, to));
        let index = index.ok_or(format!(
            "--map: there is no node {to}, or it is mapped twice"
        ))?;
        host.node = free.remove(index).clone();
    }
    let rules: [fn(&model::Node, &Node) -> bool; 2] = [
        |docker, node| docker.hostname().eq_ignore_ascii_case(node.hostname()),
        |docker, node| has_address(node, &docker.status.addr),
    ];
    for rule in rules {
        for host in hosts.iter_mut().filter(|host| !host.is_matched()) {
            if let Some(index) = free.iter().position(|node| rule(&host.docker, node)) {
                host.node = free.remove(index).clone();
            }
        }
    }
    let is_known = |name: &str| hosts.iter().any(|host| host.is_called(name));
    if let Some((name, _)) = flags.node_socket.iter().find(|(name, _)| !is_known(name)) {
        return Err(format!(
            "--node-socket: the Docker Swarm has no node {name}"
        ));
    }
    for host in &mut hosts {
        locate(host, own_id, flags);
    }
    Ok(hosts)
}

fn locate(host: &mut Host, own_id: &str, flags: &Import) {
    let name = host.docker.hostname();
    if !host.docker.is_ready() {
        host.unavailable = Some(format!(
            "Docker node {name} is down: start it, or remove it with `docker node rm {}`",
            host.docker.id
        ));
    } else if !host.is_matched() {
        host.unavailable = Some(format!(
            "Docker node {name} matches no node here: run `swarm join` on it, or use --map {name}=NODE"
        ));
    }
    let socket = flags
        .node_socket
        .iter()
        .rfind(|(node, _)| host.is_called(node));
    let socket = socket.map_or(&flags.from, |(_, socket)| socket).clone();
    let node_id = Some(host.node.id.clone()).filter(|id| id != own_id);
    host.place = Place {
        node_id: host.node.id.clone(),
        hostname: host.node.hostname().to_owned(),
        engine: DockerEngine {
            node_id: node_id.unwrap_or_default(),
            socket,
        },
    };
}
