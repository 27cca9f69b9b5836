//! Chooses the node for a container that is created through the cluster-wide API. Pure.
//!
//! Filters nodes by the container's requirements (such as volumes and ports), then by mandatory
//! constraints and affinities, then by preferred ones. Picks the remaining node with the fewest
//! containers. If none remains, the error says why each node was excluded.

use std::collections::BTreeMap;

use swarm_docker_api::engine::container::ContainerSummary;
use swarm_docker_api::engine::image::ImageSummary;
use swarm_docker_api::engine::system::Info;
use swarm_docker_api::lossless::Lossless;
use swarm_proto::architecture::canonical_arch;

use super::members::Member;
use super::rules::{Rule, RuleKind};
use crate::response::ApiError;

/// A container's requirements for its node.
#[derive(Clone, Debug, Default)]
pub struct Requirements {
    /// The container's name, which must be free on the node.
    pub name: String,
    /// The user's constraints and affinities.
    pub rules: Vec<Rule>,
    /// Nodes that the container must run on, as (node ID, reason such as "container web").
    pub pins: Vec<(String, String)>,
    /// Named volumes. If one already exists, the container must run on the node that has it.
    pub volumes: Vec<String>,
    /// Node-local networks.
    pub networks: Vec<String>,
    /// Host ports, such as (8080, "tcp").
    pub ports: Vec<(u64, String)>,
    /// An image that cannot be pulled, and so must already be on the node.
    pub image: Option<String>,
}

/// A node and the objects that it reported.
#[derive(Clone, Debug)]
pub struct Candidate<'a> {
    /// The node.
    pub member: &'a Member,
    /// Whether the node responded.
    pub responded: bool,
    /// The node's container list.
    pub containers: Vec<Lossless<ContainerSummary>>,
    /// Number of containers being created on the node that are not listed yet.
    pub pending: usize,
    /// The node's image list.
    pub images: Vec<ImageSummary>,
    /// Names of the node's volumes.
    pub volumes: Vec<String>,
    /// Names and IDs of the node's local networks.
    pub networks: Vec<String>,
    /// The node's `docker info`, if a rule needs it.
    pub info: Option<Info>,
    /// Whether the node has the container's image.
    pub has_image: bool,
}

impl<'a> Candidate<'a> {
    /// Creates a candidate for a node that has not responded.
    #[must_use]
    pub fn unknown(member: &'a Member) -> Self {
        Self {
            member,
            responded: false,
            containers: Vec::new(),
            pending: 0,
            images: Vec::new(),
            volumes: Vec::new(),
            networks: Vec::new(),
            info: None,
            has_image: false,
        }
    }
}

/// Chooses the best candidate.
///
/// # Errors
/// Fails with the reason for each node if none is suitable, or if a volume name is ambiguous.
pub fn choose<'a, 'b>(
    needs: &Requirements,
    candidates: &'b [Candidate<'a>],
) -> Result<&'b Candidate<'a>, ApiError> {
    for volume in &needs.volumes {
        let holders = candidates.iter().filter(|one| one.volumes.contains(volume));
        let named: Vec<_> = holders
            .map(|one| format!("{}/{volume}", one.member.name))
            .collect();
        let is_pinned = |name: &String| needs.pins.iter().any(|(_, what)| what.ends_with(name));
        // Fail if several nodes have a volume of this name and nothing selects one of those nodes.
        if named.len() > 1
            && !named.iter().any(is_pinned)
            && needs.rules.iter().all(|rule| rule.soft)
        {
            return Err(ApiError::conflict(format!(
                "volume {volume} is ambiguous: specify one of {}",
                named.join(", ")
            )));
        }
    }
    let mut excluded: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    let mut left = Vec::new();
    for candidate in candidates {
        match obstacle(needs, candidate, candidates) {
            None => left.push(candidate),
            Some(why) => excluded
                .entry(why)
                .or_default()
                .push(&candidate.member.name),
        }
    }
    for rule in needs.rules.iter().filter(|rule| rule.soft) {
        if left.iter().any(|candidate| meets(candidate, rule)) {
            left.retain(|candidate| meets(candidate, rule));
        }
    }
    let load = |candidate: &Candidate<'_>| candidate.containers.len() + candidate.pending;
    let best = left
        .into_iter()
        .min_by_key(|candidate| (load(candidate), !candidate.has_image));
    best.ok_or_else(|| {
        let reasons = excluded.iter();
        let reasons = reasons.map(|(why, nodes)| format!("{}: {why}", nodes.join(", ")));
        let reasons = reasons.collect::<Vec<_>>().join("; ");
        ApiError::conflict(format!("no suitable node ({reasons})"))
    })
}

/// Returns why a node cannot run the container, or `None` if it can.
fn obstacle(
    needs: &Requirements,
    candidate: &Candidate<'_>,
    all: &[Candidate<'_>],
) -> Option<String> {
    if let Some(unavailable_reason) = candidate.member.unavailable_reason() {
        return Some(unavailable_reason.to_owned());
    }
    if !candidate.responded {
        return Some("no response".to_owned());
    }
    let other = needs
        .pins
        .iter()
        .find(|(node, _)| *node != candidate.member.node.id);
    if let Some((node, what)) = other {
        let at = all.iter().find(|other| other.member.node.id == *node);
        let at = at.map_or(node.as_str(), |other| &other.member.name);
        return Some(format!("{what} is on node {at}"));
    }
    for volume in &needs.volumes {
        let mut holders = all.iter().filter(|other| other.volumes.contains(volume));
        if let Some(holder) = holders.next()
            && !candidate.volumes.contains(volume)
        {
            let at = &holder.member.name;
            return Some(format!("volume {volume} is on node {at}"));
        }
    }
    if let Some(network) = needs
        .networks
        .iter()
        .find(|name| !candidate.networks.contains(name))
    {
        return Some(format!("network {network} not found"));
    }
    if let Some(image) = needs.image.as_ref().filter(|_| !candidate.has_image) {
        return Some(format!("image {image} is missing and cannot be pulled"));
    }
    if let Some(rule) = needs
        .rules
        .iter()
        .find(|rule| !rule.soft && !meets(candidate, rule))
    {
        return Some(format!("{rule} is not met"));
    }
    if candidate
        .containers
        .iter()
        .any(|line| line.bare_names().any(|name| name == needs.name))
    {
        return Some(format!("container name {} is in use", needs.name));
    }
    let taken = needs.ports.iter().find(|port| has_port(candidate, port));
    taken.map(|(port, protocol)| format!("port {port}/{protocol} is in use"))
}

fn has_port(candidate: &Candidate<'_>, (port, protocol): &(u64, String)) -> bool {
    let containers = candidate.containers.iter();
    let mut published = containers.flat_map(|line| &line.ports);
    let by_container = published
        .any(|taken| taken.public_port.map(u64::from) == Some(*port) && taken.r#type == *protocol);
    let described = candidate.member.node.description.iter();
    let mut programs = described.flat_map(|described| &described.taken_ports);
    by_container
        || programs
            .any(|taken| u64::from(taken.port) == *port && taken.protocol().word() == protocol)
}

fn meets(candidate: &Candidate<'_>, rule: &Rule) -> bool {
    let values = match rule.kind {
        RuleKind::Constraint => of_node(candidate, &rule.key),
        RuleKind::Affinity => of_containers(candidate, &rule.key),
    };
    rule.is_met(values.iter().map(String::as_str))
}

/// Looks up a label, ignoring the case of its key.
fn label<'a>(labels: impl IntoIterator<Item = (&'a String, &'a String)>, key: &str) -> Vec<String> {
    let found = labels
        .into_iter()
        .find(|(known, _)| known.eq_ignore_ascii_case(key));
    found.map(|(_, value)| value.clone()).into_iter().collect()
}

/// Returns the node's values for a constraint key.
fn of_node(candidate: &Candidate<'_>, key: &str) -> Vec<String> {
    let member = candidate.member;
    let node = &member.node;
    let described = node.description.clone().unwrap_or_default();
    let platform = described.platform.unwrap_or_default();
    if let Some(key) = key.strip_prefix("node.labels.") {
        return label(node.labels(), key);
    }
    if let Some(key) = key.strip_prefix("engine.labels.") {
        return label(&described.engine_labels, key);
    }
    match key {
        "node" => vec![node.id.clone(), member.name.clone()],
        "node.id" => vec![node.id.clone()],
        "node.hostname" | "node.name" => vec![described.hostname],
        "node.ip" => vec![member.ip().to_owned()],
        "node.role" => vec![node.role().word().to_owned()],
        "node.platform.os" => vec![platform.os],
        "node.platform.arch" => vec![
            canonical_arch(&platform.architecture).to_owned(),
            platform.architecture,
        ],
        _ => match label(node.labels().iter().chain(&described.engine_labels), key) {
            none if none.is_empty() => {
                let field = in_info(key).zip(candidate.info.as_ref());
                Vec::from_iter(field.map(|(field, info)| field(info).to_owned()))
            }
            found => found,
        },
    }
}

/// Returns the getter of the `docker info` field that a built-in constraint key of classic Swarm
/// refers to, or `None` for any other key.
#[must_use]
pub fn in_info(key: &str) -> Option<fn(&Info) -> &str> {
    match key {
        "storagedriver" => Some(|info| &info.driver),
        "kernelversion" => Some(|info| &info.kernel_version),
        "operatingsystem" => Some(|info| &info.operating_system),
        _ => None,
    }
}

/// Returns the node's values for an affinity key.
fn of_containers(candidate: &Candidate<'_>, key: &str) -> Vec<String> {
    let containers = candidate.containers.iter();
    match key {
        "container" => {
            let of_one = containers.flat_map(|line| {
                let id = line.id.clone();
                let short = id.get(..12).unwrap_or_default().to_owned();
                let named = line.bare_names().flat_map(|name| {
                    let here = format!("{}/{name}", candidate.member.name);
                    [name.to_owned(), here]
                });
                named.chain([id, short]).collect::<Vec<_>>()
            });
            of_one.collect()
        }
        "image" => {
            let of_one = candidate.images.iter().flat_map(|image| {
                let tags = image.repo_tags.iter().cloned();
                let with_names = tags.flat_map(|tag| {
                    let name = tag.rsplit_once(':').map(|(name, _)| name.to_owned());
                    std::iter::once(tag).chain(name)
                });
                let id = image.id.clone();
                let digits = id.trim_start_matches("sha256:").to_owned();
                with_names.chain([id, digits]).collect::<Vec<_>>()
            });
            of_one.collect()
        }
        key => {
            let labels = containers.flat_map(|line| &line.labels);
            let found = labels.filter(|(known, _)| known.eq_ignore_ascii_case(key));
            found.map(|(_, value)| value.clone()).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use swarm_proto::v1::{Annotations, Node, NodeAvailability, NodeSpec};

    use super::super::members::Members;
    use super::super::members::tests::node;
    use super::*;
    use crate::request::read;

    fn members() -> Members {
        let zone = |node: Node, zone: &str| Node {
            spec: Some(NodeSpec {
                annotations: Some(Annotations {
                    labels: BTreeMap::from([("zone".to_owned(), zone.to_owned())]),
                    ..Annotations::default()
                }),
                ..NodeSpec::default()
            }),
            ..node
        };
        Members::new(vec![
            zone(node("n1", "h1"), "a"),
            zone(node("n2", "h2"), "a"),
            zone(node("n3", "h3"), "b"),
        ])
    }

    fn candidates(members: &Members) -> Vec<Candidate<'_>> {
        let all = members.iter().map(|member| Candidate {
            responded: true,
            ..Candidate::unknown(member)
        });
        all.collect()
    }

    fn rules(texts: &[&str]) -> Requirements {
        let rule = |text: &&str| match text.strip_prefix("affinity:") {
            Some(text) => Rule::parse(RuleKind::Affinity, text).unwrap(),
            None => Rule::parse(RuleKind::Constraint, text).unwrap(),
        };
        Requirements {
            rules: texts.iter().map(rule).collect(),
            ..Requirements::default()
        }
    }

    fn chosen(needs: &Requirements, all: &[Candidate<'_>]) -> String {
        match choose(needs, all) {
            Ok(chosen) => chosen.member.name.clone(),
            Err(error) => error.message,
        }
    }

    #[test]
    fn the_node_with_the_fewest_containers_wins_and_the_image_breaks_ties() {
        let members = members();
        let mut all = candidates(&members);
        assert_eq!(chosen(&Requirements::default(), &all), "h1");
        all[2].has_image = true;
        assert_eq!(chosen(&Requirements::default(), &all), "h3");
        all[2].containers = read(json!([{"Id": "x"}])).unwrap();
        all[0].pending = 1;
        assert_eq!(chosen(&Requirements::default(), &all), "h2");
    }

    #[test]
    fn an_architecture_matches_under_both_of_its_names() {
        let nodes = [("n1", "h1", "aarch64"), ("n2", "h2", "x86_64")];
        let nodes = nodes.map(|(id, name, architecture)| {
            let mut node = node(id, name);
            let platform = &mut node.description.get_or_insert_default().platform;
            platform.get_or_insert_default().architecture = architecture.to_owned();
            node
        });
        let members = Members::new(nodes.to_vec());
        for rule in ["==amd64", "==x86_64", "!=arm64", "!=aarch64"] {
            let rule = rules(&[&format!("node.platform.arch{rule}")]);
            assert_eq!(chosen(&rule, &candidates(&members)), "h2");
        }
    }

    #[test]
    fn constraints_match_the_node_and_its_labels() {
        let members = members();
        let mut all = candidates(&members);
        all[1].info = read(json!({"KernelVersion": "6.12"})).unwrap();
        for (texts, expected) in [
            (&["node==h2"][..], "h2"),
            (&["node==n3"], "h3"),
            (&["zone!=a"], "h3"),
            (&["node.labels.zone==b"], "h3"),
            (&["node.role==worker", "node!=/h[13]/"], "h2"),
            (&["kernelversion==6.*"], "h2"),
            (&["zone==~c", "node==~h3"], "h3"),
            (
                &["zone==c"],
                "no suitable node (h1, h2, h3: constraint:zone==c is not met)",
            ),
        ] {
            assert_eq!(chosen(&rules(texts), &all), expected, "{texts:?}");
        }
    }

    #[test]
    fn affinities_match_containers_and_images() {
        let members = members();
        let mut all = candidates(&members);
        let id = "ab".repeat(32);
        all[1].containers =
            read(json!([{"Id": id, "Names": ["/web"], "Labels": {"tier": "front"}}])).unwrap();
        all[2].images = read(json!([{"Id": "sha256:12", "RepoTags": ["nginx:1.27"]}])).unwrap();
        for (text, expected) in [
            ("affinity:container==web", "h2"),
            ("affinity:container==h2/web", "h2"),
            ("affinity:container==abababababab", "h2"),
            ("affinity:container!=we*", "h1"),
            ("affinity:tier==front", "h2"),
            ("affinity:image==nginx", "h3"),
            ("affinity:image==nginx:1.27", "h3"),
            ("affinity:image==~redis", "h1"),
        ] {
            assert_eq!(chosen(&rules(&[text]), &all), expected, "{text}");
        }
    }

    #[test]
    fn volumes_networks_names_and_ports_restrict_placement() {
        let members = members();
        let mut all = candidates(&members);
        all[1].volumes = vec!["data".to_owned()];
        all[2].networks = vec!["mine".to_owned()];
        all[0].containers = read(json!([{
            "Names": ["/web"], "Ports": [{"PublicPort": 80, "Type": "tcp"}],
        }]))
        .unwrap();
        let data = Requirements {
            volumes: vec!["data".to_owned(), "new".to_owned()],
            ..Requirements::default()
        };
        assert_eq!(chosen(&data, &all), "h2");
        all[2].volumes = vec!["data".to_owned()];
        assert_eq!(
            chosen(&data, &all),
            "volume data is ambiguous: specify one of h2/data, h3/data"
        );
        all[2].volumes.clear();
        let mine = Requirements {
            networks: vec!["mine".to_owned()],
            ..data.clone()
        };
        assert_eq!(
            chosen(&mine, &all),
            "no suitable node (h2: network mine not found; h1, h3: volume data is on node h2)"
        );
        let tied = Requirements {
            pins: vec![("n3".to_owned(), "--volumes-from db".to_owned())],
            ..Requirements::default()
        };
        assert_eq!(chosen(&tied, &all), "h3");
        all.truncate(1);
        let web = Requirements {
            name: "web".to_owned(),
            ..Requirements::default()
        };
        let port = Requirements {
            ports: vec![(80, "tcp".to_owned())],
            ..Requirements::default()
        };
        assert!(chosen(&web, &all).contains("h1: container name web is in use"));
        assert!(chosen(&port, &all).contains("h1: port 80/tcp is in use"));
    }

    #[test]
    fn unavailable_nodes_are_reported_with_the_reason() {
        let mut nodes = vec![node("n1", "h1"), node("n2", "h2"), node("n3", "h3")];
        nodes[0].status = None;
        nodes[1].spec = Some(NodeSpec {
            availability: NodeAvailability::Drain.into(),
            ..NodeSpec::default()
        });
        let members = Members::new(nodes);
        let mut all = candidates(&members);
        assert_eq!(chosen(&Requirements::default(), &all), "h3");
        all[2].responded = false;
        assert_eq!(
            chosen(&Requirements::default(), &all),
            "no suitable node (h1: down; h2: drained; h3: no response)"
        );
    }
}
