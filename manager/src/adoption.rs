//! Rebuilds the cluster state from the agents' inventories after all managers and backups are lost.
//!
//! Performs no I/O. An agent's inventory has complete copies of its own tasks and the endpoint
//! tables of their networks. No agent is trusted more than another: submitted objects must pass the
//! API's validation, and where agents disagree, the majority's version is used. An agent could lie
//! about how recent its data is (its state revision), so revisions only break ties. A report lists
//! privileged services and disagreements, and names the nodes involved.

mod assets;
mod routes;
mod services;
mod volumes;
mod vote;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use swarm_identity::RootDigest;
use swarm_identity::identity::trust::may_be_later_epoch;
use swarm_proto::names::is_attachment;
use swarm_proto::v1::object::Object as Kind;
use swarm_proto::v1::{
    Cluster, EndpointEntry, FileSpec, HeldNetwork, Holdings, Network, Node, NodeRole, Object,
    ObjectKind, Task,
};
use swarm_store::State;

use self::vote::{Variant, dispute, tally};
use crate::ca::new_tokens;
use crate::control::validate;
use crate::scheduler::constraint::same;

/// The recovered state, with a report for the operator to review.
#[derive(Debug, Default)]
pub struct Adoption {
    /// The initial state of the recovered cluster.
    pub state: State,
    /// Objects that are known to have existed but could not be recovered, one line each.
    pub lost: BTreeSet<String>,
    /// Names of workers that appear in endpoint tables but have not submitted an inventory.
    pub missing: BTreeSet<String>,
    /// Services with access to their host, and the nodes that submitted them, one line each.
    pub privileged: BTreeSet<String>,
    /// Conflicts between nodes, and the version that was chosen, one line each.
    pub disagreements: BTreeSet<String>,
    /// The labels that each node reports for itself, one line per node.
    pub labels: BTreeSet<String>,
    /// Slots that wait for a volume, one line each.
    pub without_data: BTreeSet<String>,
}

/// Services and nodes that the operator excludes from the recovery.
#[derive(Debug, Default)]
pub struct Exclusions {
    /// Names or IDs of services.
    pub services: Vec<String>,
    /// Hostnames or IDs of nodes.
    pub nodes: Vec<String>,
}

/// One node's inventory.
struct Source<'a> {
    /// The node's name in reports: its hostname, plus its ID if the hostname is ambiguous.
    name: String,
    /// The node object that the new manager created when the node joined the recovery.
    admitted: &'a Node,
    /// The node as its agent describes it.
    claimed: &'a Node,
    held: &'a Holdings,
}

/// The endpoint table that was chosen for each network, by network ID.
type Tables<'a> = BTreeMap<&'a str, &'a HeldNetwork>;

/// Builds the cluster state from the nodes' inventories.
///
/// `gathering` is the new manager's state during the recovery. It contains the cluster object and
/// one node for each inventory in `holdings`.
///
/// # Errors
/// Fails if an exclusion matches no service or node.
pub fn adopt(
    gathering: &State,
    mut holdings: Vec<Holdings>,
    excluded: &Exclusions,
) -> Result<Adoption, String> {
    holdings.sort_by_key(|held| Reverse(held.revision));
    let mut sources: Vec<Source<'_>> = holdings
        .iter()
        .filter_map(|held| Source::new(gathering, held))
        .collect();
    for name in &excluded.services {
        let mut tasks = holdings.iter().flat_map(|held| &held.tasks);
        if !tasks.any(|task| is_of_service(task, name)) {
            return Err(format!(
                "cannot exclude service {name:?}: no node has submitted it"
            ));
        }
    }
    let mut ignored = BTreeSet::new();
    for name in &excluded.nodes {
        let is_named = |node: &Node| node.id == *name || node.hostname() == name;
        let matched: Vec<_> = sources
            .extract_if(.., |source| is_named(source.admitted))
            .collect();
        if matched.is_empty() {
            return Err(format!(
                "cannot exclude node {name:?}: it has not submitted its inventory"
            ));
        }
        ignored.extend(
            matched
                .into_iter()
                .map(|source| source.admitted.id.as_str()),
        );
    }

    let newest = sources.first().map_or(0, |source| source.held.revision);
    let mut made = Adoption {
        state: State::default().at_index(newest.max(gathering.index())),
        ..Adoption::default()
    };
    if let [first, second, ..] = &sources[..]
        && may_be_later_epoch(second.held.revision, first.held.revision)
    {
        made.disagreements.insert(format!(
            "{} reports a far newer state revision than any other node, so its data is used when a vote is tied",
            first.name
        ));
    }
    let networks = made.choose_networks(&sources);
    let tables: Tables<'_> = networks
        .iter()
        .map(|variant| (variant.items[0].0.id.as_str(), variant.items[0].1))
        .collect();
    made.cluster(gathering, &sources);
    made.nodes(gathering, &sources, &tables);
    for variant in &networks {
        let network = variant.items[0].0;
        if !network.removing {
            let mut adopted = network.clone();
            if let Some(cluster) = made.state.cluster() {
                adopted.inherit_encryption(cluster);
            }
            made.take(network.name(), &variant.holders(), Kind::Network(adopted));
        }
    }
    made.files(&sources, ObjectKind::Secret);
    made.files(&sources, ObjectKind::Config);
    made.services(&sources, &tables, &excluded.services);
    made.certificates(&sources);
    made.images(&sources);
    made.volumes(&sources, &tables);
    made.note_absent(&sources, &tables, ignored);
    Ok(made)
}

impl<'a> Source<'a> {
    fn new(gathering: &'a State, held: &'a Holdings) -> Option<Self> {
        let claimed = held.info.as_ref()?.node.as_ref()?;
        let admitted: &Node = gathering.node(&claimed.id)?;
        let hostname = admitted.hostname();
        let namesakes = gathering
            .nodes()
            .filter(|node| same(node.hostname(), hostname));
        Some(Self {
            name: match namesakes.count() {
                1 => hostname.to_owned(),
                _ => format!("{hostname} ({})", admitted.id),
            },
            admitted,
            claimed,
            held,
        })
    }

    fn rows(&self) -> impl Iterator<Item = &'a EndpointEntry> + use<'a> {
        self.held.networks.iter().flat_map(|table| &table.endpoints)
    }

    /// Returns the ID, spec and full object of each of the node's secrets or configs.
    fn files(&self, kind: ObjectKind) -> Vec<(&'a str, Option<&'a FileSpec>, Kind)> {
        match kind {
            ObjectKind::Secret => self
                .held
                .secrets
                .iter()
                .map(|file| {
                    (
                        file.id.as_str(),
                        file.spec.as_ref(),
                        Kind::Secret(file.clone()),
                    )
                })
                .collect(),
            _ => self
                .held
                .configs
                .iter()
                .map(|file| {
                    (
                        file.id.as_str(),
                        file.spec.as_ref(),
                        Kind::Config(file.clone()),
                    )
                })
                .collect(),
        }
    }
}

fn is_of_service(task: &Task, name: &str) -> bool {
    let annotations = task.service_annotations.as_ref();
    !is_attachment(task)
        && (task.service_id == name || annotations.is_some_and(|named| named.name == name))
}

impl Adoption {
    /// Adds a submitted object to the state, and returns whether it was accepted. `holders` names
    /// the nodes that submitted it.
    fn take(&mut self, name: &str, holders: &str, object: Kind) -> bool {
        let object = Object {
            object: Some(object),
        };
        let kind = object.kind().word();
        let Err(why) = self.state.adopt(object, name) else {
            return true;
        };
        self.disagreements.insert(format!(
            "{kind} {name} from {holders} is not adopted: {why}"
        ));
        false
    }

    /// Returns whether the object passed validation, and reports it as lost otherwise.
    fn is_valid<T>(
        &mut self,
        subject: &str,
        holders: &str,
        checked: Result<T, validate::Invalid>,
    ) -> bool {
        if let Err(why) = &checked {
            self.lost
                .insert(format!("{subject} from {holders} is invalid: {why}"));
        }
        checked.is_ok()
    }

    /// Chooses one of the submitted versions of each network, and lists the submitted copies of its
    /// endpoint table, newest first. Networks that more nodes submitted come first.
    fn choose_networks<'a>(
        &mut self,
        sources: &'a [Source<'a>],
    ) -> Vec<Variant<'a, (&'a Network, &'a HeldNetwork)>> {
        let mut claims: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for source in sources {
            for table in &source.held.networks {
                if let Some(network) = &table.network {
                    let claim = (source.name.as_str(), (network, table));
                    claims.entry(&network.id).or_default().push(claim);
                }
            }
        }
        let mut chosen = Vec::new();
        for claims in claims.into_values() {
            let mut variants = tally(claims, |(a, _), (b, _)| {
                (&a.spec, &a.subnets, a.removing) == (&b.spec, &b.subnets, b.removing)
            });
            variants.retain(|variant| {
                let network = variant.items[0].0;
                let checked = validate::network_spec(&network.spec.clone().unwrap_or_default());
                self.is_valid(
                    &format!("network {}", network.name()),
                    &variant.holders(),
                    checked,
                )
            });
            if let Some(first) = variants.first() {
                let subject = format!("network {}", first.items[0].0.name());
                self.disagreements
                    .extend(dispute(&subject, &variants, |_| "the version".to_owned()));
            }
            chosen.extend(variants.into_iter().next());
        }
        chosen.sort_by_key(|variant| Reverse(variant.nodes.len()));
        chosen
    }

    fn cluster(&mut self, gathering: &State, sources: &[Source<'_>]) {
        let Some(mut cluster) = gathering.cluster().map(|cluster| Cluster::clone(cluster)) else {
            return;
        };
        let ports = sources
            .iter()
            .filter_map(|source| {
                Some((
                    source.name.as_str(),
                    source.held.info.as_ref()?.data_path_port,
                ))
            })
            .filter(|(_, port)| u16::try_from(*port).is_ok());
        let ports = tally(ports, PartialEq::eq);
        self.disagreements
            .extend(dispute("data path port", &ports, ToString::to_string));
        if let Some(chosen) = ports.first() {
            cluster.data_path_port = chosen.items[0];
        }
        let settings = sources.iter().filter_map(|source| {
            let info = source.held.info.as_ref()?;
            Some((
                source.name.as_str(),
                (info.encrypt_overlays, info.encryption),
            ))
        });
        let mut settings = tally(settings, |a, b| a.0 == b.0);
        // A decided setting never becomes absent, so nodes without one are older or out of date.
        settings.sort_by_key(|variant| variant.items[0].0.is_none());
        self.disagreements.extend(dispute(
            "encryption of all overlays",
            &settings,
            |setting| setting.0.unwrap_or_default().to_string(),
        ));
        if let Some(chosen) = settings.first() {
            let (setting, encryption) = chosen.items[0];
            cluster.spec.get_or_insert_default().encrypt_overlays = setting;
            cluster.encryption = encryption;
        }
        if let Some(proxies) = self.trusted_proxies(sources) {
            cluster.spec.get_or_insert_default().trusted_proxies = Some(proxies);
        }
        // The default CA must not learn the host names of a cluster that used a private one.
        cluster.acme_unconfirmed = true;
        // Replace the join tokens. During the recovery, a token also let its holder submit
        // services, so those tokens must not stay valid.
        if let Some(root) = &mut cluster.root_ca {
            root.join_tokens = RootDigest::of_pem(&root.cert_pem)
                .ok()
                .map(|digest| new_tokens(&digest));
        }
        self.take("", "this manager", Kind::Cluster(cluster));
    }

    fn nodes(&mut self, gathering: &State, sources: &[Source<'_>], tables: &Tables<'_>) {
        // The hostname of each node according to the other nodes' tables.
        let mut called: BTreeMap<&str, BTreeSet<(&str, &str)>> = BTreeMap::new();
        for source in sources {
            for row in source
                .rows()
                .filter(|row| row.node_id != source.admitted.id)
            {
                if let Some(peer) = &row.peer {
                    let claim = (source.name.as_str(), peer.hostname.as_str());
                    called.entry(&row.node_id).or_default().insert(claim);
                }
            }
        }
        for source in sources {
            let mut node = source.claimed.clone();
            // The hostname that the node itself reports is counted last, so it loses a tie.
            let own =
                [source.claimed, source.admitted].map(|own| (source.name.as_str(), own.hostname()));
            let others = called
                .remove(source.admitted.id.as_str())
                .unwrap_or_default();
            let hostnames = tally(others.into_iter().chain(own), PartialEq::eq);
            let subject = format!("hostname of node {}", node.id);
            self.disagreements
                .extend(dispute(&subject, &hostnames, ToString::to_string));
            let hostname = hostnames[0].items[0];
            hostname.clone_into(&mut node.description.get_or_insert_default().hostname);
            let manager = gathering
                .nodes()
                .filter(|known| known.manager_status.is_some());
            let namesake = self
                .state
                .nodes()
                .chain(manager)
                .find(|other| other.id != node.id && same(other.hostname(), hostname));
            if let Some(other) = namesake {
                self.disagreements.insert(format!(
                    "nodes {} and {} both have the hostname {hostname}",
                    other.id, node.id
                ));
            }

            let mut spec = node.spec.take().unwrap_or_default();
            spec.excused_until = None;
            let checked = validate::node_spec(&spec);
            node.spec = if self.is_valid("the node spec", &source.name, checked) {
                Some(spec)
            } else {
                source.admitted.spec.clone()
            };
            let annotations = node.spec.iter().flat_map(|spec| &spec.annotations);
            let labels: Vec<String> = annotations
                .flat_map(|annotations| &annotations.labels)
                .map(|(key, value)| format!("{key}={value}"))
                .collect();
            if !labels.is_empty() {
                self.labels
                    .insert(format!("{} claims {}", source.name, labels.join(", ")));
            }
            // Drop the node's ingress address if the newest endpoint table does not list it: the
            // address may have been reallocated.
            node.ingress.take_if(|place| {
                let mut rows = tables
                    .get(place.network_id.as_str())
                    .into_iter()
                    .flat_map(|table| &table.endpoints);
                !rows.any(|row| row.task_id == node.id && place.addresses.contains(&row.addr))
            });
            node.status = None;
            self.take(
                hostname,
                &source.name,
                Kind::Node(Node {
                    role: NodeRole::Worker.into(),
                    role_since: 0,
                    // The records are lost. The node's next report rebuilds them from its tasks.
                    volumes_recorded: false,
                    manager_status: source.admitted.manager_status.clone(),
                    ..node
                }),
            );
        }
    }

    fn files(&mut self, sources: &[Source<'_>], kind: ObjectKind) {
        let mut claims: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for source in sources {
            for (id, spec, file) in source.files(kind) {
                let spec = spec.cloned().unwrap_or_default();
                let name = spec.annotations.clone().unwrap_or_default().name;
                let subject = format!("{} {name}", kind.word());
                if self.is_valid(&subject, &source.name, validate::file(kind, &spec)) {
                    let claim = (source.name.as_str(), (name, spec.data, file));
                    claims.entry(id).or_default().push(claim);
                }
            }
        }
        let mut files: Vec<_> = claims
            .into_values()
            .map(|claims| tally(claims, |a, b| (&a.0, &a.1) == (&b.0, &b.1)))
            .collect();
        files.sort_by_key(|variants| Reverse(variants[0].nodes.len()));
        for variants in files {
            let (name, _, file) = &variants[0].items[0];
            let subject = format!("{} {name}", kind.word());
            self.disagreements
                .extend(dispute(&subject, &variants, |_| "the data".to_owned()));
            self.take(name, &variants[0].holders(), file.clone());
        }
    }

    /// Reports services and nodes that appear in endpoint tables but that no agent submitted.
    fn note_absent<'a>(
        &mut self,
        sources: &[Source<'a>],
        tables: &Tables<'_>,
        mut not_awaited: BTreeSet<&'a str>,
    ) {
        let managers = sources
            .iter()
            .flat_map(|source| &source.held.info)
            .flat_map(|info| &info.managers);
        not_awaited.extend(managers.map(|manager| manager.node_id.as_str()));
        for table in tables.values() {
            for row in table
                .services
                .iter()
                .filter(|row| self.state.service(&row.service_id).is_none())
            {
                self.lost
                    .insert(format!("service {}: only its name is known", row.name));
            }
            for row in table
                .endpoints
                .iter()
                .filter(|row| !row.draining && self.state.node(&row.node_id).is_none())
            {
                let host = row.peer.as_ref().map_or(&row.vtep, |peer| &peer.hostname);
                if !not_awaited.contains(row.node_id.as_str()) {
                    self.missing.insert(host.clone());
                }
                if let Some(service) = self.state.service(&row.service_id) {
                    self.lost.insert(format!(
                        "task {}.{}: it was on {host}",
                        service.name(),
                        row.slot
                    ));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
