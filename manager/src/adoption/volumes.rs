//! Binds the slots that have no started task to their volumes, so that none of them starts empty.
//!
//! A node's first report binds the slots of its started tasks. For the others, the evidence is the
//! claims that nodes store with their volumes, and the tasks of lost nodes. A volume on a lost node
//! gets a `presumed` record, which yields to the real one.

use std::collections::{BTreeMap, BTreeSet};

use swarm_proto::data_choice::{self, Evidence, Verdict};
use swarm_proto::template::Input;
use swarm_proto::v1::object::Object as Kind;
use swarm_proto::v1::{
    ClaimedSlot, ClusterVolume, Mount, Node, NodeDescription, Service, SlotClaim, Task, TaskState,
    VolumeBinding, VolumeDetails, VolumeScope,
};
use swarm_proto::volume_record::{is_built_in, volume_id};
use swarm_store::State;

use super::{Adoption, Source, Tables};
use crate::scheduler::volume_affinity::next_task;
use crate::volumes::copy::ReportedCopy;
use crate::volumes::directories;
use crate::volumes::spares::Spare;

/// The highest slot number below which gaps count as lost slots.
const GAPS_MAX: u64 = 1000;

/// One volume of one slot.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Need {
    volume: String,
    service: String,
    slot: u64,
    /// The ID of the node of a global slot.
    node_id: Option<String>,
}

impl Need {
    fn new(volume: &str, service: &str, slot: u64, node_id: &str) -> Self {
        Self {
            volume: volume.to_owned(),
            service: service.to_owned(),
            slot,
            node_id: (slot == 0).then(|| node_id.to_owned()),
        }
    }

    fn shown_slot(&self) -> String {
        match self.slot {
            0 => self.service.clone(),
            slot => format!("{}.{slot}", self.service),
        }
    }
}

/// The volumes that may belong to slots, and what shows that.
#[derive(Default)]
struct Candidates {
    records: BTreeMap<String, ClusterVolume>,
    evidence: BTreeMap<Need, Vec<Evidence>>,
    /// By volume ID.
    claims: BTreeMap<String, SlotClaim>,
    /// By the ID of a lost volume, a host that has a copy of it.
    spare_hosts: BTreeMap<String, String>,
}

/// Returns the task's mounts of volumes that outlive it, and that only their node has.
fn local_mounts(task: &Task) -> impl Iterator<Item = &Mount> {
    task.named_volumes().filter(|mount| {
        let plain = is_built_in(&mount.volume_driver).then_some(VolumeScope::Local);
        mount.volume_scope().or(plain) == Some(VolumeScope::Local) && !mount.depends_on(Input::Task)
    })
}

/// Returns the number of replicas of the service of `task`, of which these slots are known. A gap
/// counts if its slot may have data.
pub(super) fn replicas(task: &Task, slots: &BTreeSet<u64>) -> u64 {
    let last = slots.last().copied().filter(|last| *last <= GAPS_MAX);
    let with_gaps = last.filter(|_| local_mounts(task).next().is_some());
    with_gaps.unwrap_or(0).max(slots.len() as u64)
}

fn absent_node(id: &str, hostname: &str) -> Node {
    Node {
        id: id.to_owned(),
        description: Some(NodeDescription {
            hostname: hostname.to_owned(),
            ..NodeDescription::default()
        }),
        ..Node::default()
    }
}

impl Candidates {
    /// Adds the claims of the nodes' copies. Of the copies of one volume, the latest counts.
    fn add_claims(&mut self, state: &State, sources: &[Source<'_>]) {
        let mut copies: BTreeMap<String, (ClusterVolume, SlotClaim)> = BTreeMap::new();
        for source in sources {
            let held = source.held.volumes.iter();
            let stored = held.filter_map(|it| directories::stored(state, source.admitted, it));
            copies.extend(stored.map(|it| (it.0.id.clone(), it)));
            let current = source.held.volumes.iter().filter(|copy| !copy.superseded);
            for copy in current.filter_map(|copy| ReportedCopy::new(copy.clone()).ok()) {
                let (record, claim) = copy.into_first_record(source.admitted);
                let known = copies.get(&record.id);
                if record.scope() == VolumeScope::Local
                    && known.is_none_or(|(known, _)| known.generation < record.generation)
                {
                    copies.insert(record.id.clone(), (record, claim.unwrap_or_default()));
                }
            }
        }
        for (id, (record, claim)) in copies {
            let need = |it: &ClaimedSlot| {
                Need::new(record.name(), &it.service_name, it.slot, &record.node_id)
            };
            for need in BTreeSet::from_iter(claim.slots.iter().map(need)) {
                self.evidence.entry(need).or_default().push(Evidence {
                    volume_id: id.clone(),
                    source: data_choice::Source::Available,
                    ancestry: record.ancestry(),
                    has_slot: true,
                    as_of: claim.as_of.clone(),
                    ..Evidence::default()
                });
            }
            self.claims.insert(id.clone(), claim);
            self.records.insert(id, record);
        }
    }

    /// Adds the claims of the standbys and superseded copies whose volumes no node has.
    fn add_spares(&mut self, sources: &[Source<'_>]) {
        let mut spares = Vec::new();
        for source in sources {
            let superseded = source
                .held
                .volumes
                .iter()
                .filter(|it| it.superseded)
                .cloned();
            let standbys = source
                .held
                .standbys
                .iter()
                .cloned()
                .filter_map(Spare::standby);
            let all = standbys.chain(superseded.filter_map(Spare::superseded));
            spares.extend(all.map(|spare| (spare, source.admitted.hostname())));
        }
        // Of the copies of one volume, the latest claim counts.
        let index = |spare: &Spare| spare.claim()?.as_of.as_ref().map(|at| (at.epoch, at.index));
        spares.sort_by_key(|(spare, _)| std::cmp::Reverse(index(spare)));
        for (spare, host) in spares {
            let (Some(claim), record) = (spare.claim(), spare.lost_volume()) else {
                continue;
            };
            let mut known = self.records.values();
            if known.any(|it| it.id == record.id || it.ancestry().includes(&record.id, 0)) {
                continue;
            }
            for slot in claim.slots.iter().filter(|it| it.slot != 0) {
                let need = Need::new(record.name(), &slot.service_name, slot.slot, "");
                self.evidence.entry(need).or_default().push(Evidence {
                    volume_id: record.id.clone(),
                    ancestry: record.ancestry(),
                    has_slot: true,
                    as_of: claim.as_of.clone(),
                    ..Evidence::default()
                });
            }
            self.spare_hosts.insert(record.id.clone(), host.to_owned());
            self.claims.insert(record.id.clone(), claim.clone());
            self.records.insert(record.id.clone(), record);
        }
    }

    /// Presumes that a slot has its volumes on the lost `node`. Without `is_certain`, does so only for
    /// those that no other node claims.
    fn presume(&mut self, service: &Service, slot: u64, node: &Node, is_certain: bool) {
        let task = next_task(service, slot);
        for name in local_mounts(&task).filter_map(|mount| task.volume_name_on(mount, node)) {
            let need = Need::new(&name, service.name(), slot, &node.id);
            let id = volume_id(&format!("presumed {} {name}", node.id));
            let known = self.evidence.entry(need).or_default();
            // A copy has shown the volume's identity, and this is where the volume was.
            let copied = known
                .iter()
                .find(|it| self.spare_hosts.contains_key(&it.volume_id));
            if let Some(record) = copied.and_then(|it| self.records.get_mut(&it.volume_id)) {
                if is_certain {
                    (record.node_id, record.hostname) =
                        (node.id.clone(), node.hostname().to_owned());
                }
                continue;
            }
            if known.iter().any(|it| it.volume_id == id || !is_certain) {
                continue;
            }
            known.push(Evidence {
                volume_id: id.clone(),
                has_slot: true,
                ..Evidence::default()
            });
            let record = ClusterVolume {
                id: id.clone(),
                details: Some(VolumeDetails {
                    name,
                    scope: VolumeScope::Local.into(),
                    driver: "local".to_owned(),
                    ..VolumeDetails::default()
                }),
                node_id: node.id.clone(),
                hostname: node.hostname().to_owned(),
                presumed: true,
                ..ClusterVolume::default()
            };
            self.records.insert(id, record);
        }
    }

    /// Adds the slots of the adopted services that have no task: those in the endpoint tables, and
    /// the gaps, whose nodes are unknown.
    fn add_lost_slots(&mut self, state: &State, tables: &Tables<'_>) {
        let rows = tables.values().flat_map(|table| &table.endpoints);
        let lost = rows.filter(|row| !row.draining && state.node(&row.node_id).is_none());
        let mut lost = Vec::from_iter(lost);
        lost.sort_by_key(|row| row.peer.is_none());
        for service in state.services() {
            let tasks = state.tasks_of_service(&service.id);
            let mut seen = BTreeSet::from_iter(tasks.map(|task| task.slot));
            let mut nodes = BTreeSet::new();
            for row in lost.iter().filter(|row| row.service_id == service.id) {
                let is_new = match row.slot {
                    0 => nodes.insert(&row.node_id),
                    slot => seen.insert(slot),
                };
                if is_new {
                    let host = row.peer.as_ref().map_or(&row.vtep, |peer| &peer.hostname);
                    self.presume(service, row.slot, &absent_node(&row.node_id, host), true);
                }
            }
            let last = seen.last().copied().filter(|last| *last <= GAPS_MAX);
            for slot in (1..last.unwrap_or(0)).filter(|slot| !seen.contains(slot)) {
                let host = format!("unknown-{slot}");
                self.presume(service, slot, &absent_node(&volume_id(&host), &host), false);
            }
        }
    }

    /// Drops what is known about the volumes of started tasks, which are the newest.
    fn drop_started(&mut self, state: &State) {
        let started = [TaskState::Starting, TaskState::Running];
        for task in state.tasks().filter(|it| started.contains(&it.state())) {
            let Some(node) = state.node(&task.node_id) else {
                continue;
            };
            for name in task
                .recorded_mounts()
                .filter_map(|it| task.volume_name_on(it, node))
            {
                let need = Need::new(&name, task.service_name(), task.slot, &node.id);
                self.evidence.remove(&need);
            }
        }
    }
}

/// Adds the record of a directory that tasks use. Their slots leave the records that claims have given them.
fn add_directory(records: &mut BTreeMap<String, ClusterVolume>, mut used: ClusterVolume) {
    let path = used.name().to_owned();
    for claimed in records.values_mut().filter(|it| it.name() == path) {
        let is_same = claimed.node_id == used.node_id;
        let is_idle = |it: &VolumeBinding| {
            used.binding(&it.claimed()).is_none() || (it.slot == 0 && !is_same)
        };
        claimed.bindings.retain(is_idle);
        if is_same {
            used.bindings.append(&mut claimed.bindings);
            used.former_slots.append(&mut claimed.former_slots);
            claimed.slot_hostnames.append(&mut used.slot_hostnames);
            used.slot_hostnames = std::mem::take(&mut claimed.slot_hostnames);
        }
    }
    records.insert(used.id.clone(), used);
}

impl Adoption {
    pub(super) fn volumes(&mut self, sources: &[Source<'_>], tables: &Tables<'_>) {
        let mut found = Candidates::default();
        found.add_claims(&self.state, sources);
        found.add_spares(sources);
        found.add_lost_slots(&self.state, tables);
        found.drop_started(&self.state);
        let mut records = found.records;
        for (need, evidence) in &found.evidence {
            self.bind(need, evidence, &mut records, &found.spare_hosts);
        }
        let meta = self.state.cluster().and_then(|cluster| cluster.meta);
        // A task may stop before the leader has seen its directory.
        let tasks = self.state.tasks().map(|it| &**it);
        for used in directories::unrecorded(&self.state, tasks) {
            add_directory(&mut records, used);
        }
        for (id, mut record) in records {
            if let Some(claim) = found.claims.get(&id) {
                record.restore_kept_paths(claim);
            }
            if !(record.bindings.is_empty() && record.former_slots.is_empty()) {
                let holder = record.hostname.clone();
                let record = ClusterVolume { meta, ..record };
                self.take(&id, &holder, Kind::ClusterVolume(record));
            }
        }
    }

    /// Binds a slot to the record with its newest data, and reports it if it must wait.
    fn bind(
        &mut self,
        need: &Need,
        evidence: &[Evidence],
        records: &mut BTreeMap<String, ClusterVolume>,
        spare_hosts: &BTreeMap<String, String>,
    ) {
        let verdict = data_choice::decide(evidence);
        let mut choices = match &verdict {
            Verdict::Unused => return,
            Verdict::Use(at) | Verdict::Lost(at) => vec![*at],
            Verdict::Diverged(choices) => choices.clone(),
        };
        // Copies come first: a presumed record would yield its binding to any claim.
        choices.sort_unstable();
        let slot = ClaimedSlot {
            service_name: need.service.clone(),
            slot: need.slot,
        };
        let service = self.state.service_by_name(&need.service);
        let mut hosts = Vec::new();
        for at in choices {
            let Some(record) = records.get_mut(&evidence[at].volume_id) else {
                continue;
            };
            if hosts.is_empty() {
                record.bindings.push(VolumeBinding {
                    service_id: service.map(|it| it.id.clone()).unwrap_or_default(),
                    disputed: matches!(verdict, Verdict::Diverged(_)),
                    ..slot.clone().into()
                })
            } else {
                record.former_slots.push(slot.clone())
            }
            hosts.push(record.hostname.clone());
        }
        let (slot, name, hosts) = (need.shown_slot(), &need.volume, hosts.join(" and "));
        if let Verdict::Lost(at) = verdict
            && let Some(there) = spare_hosts.get(&evidence[at].volume_id)
        {
            let line = format!(
                "volume {name} of {slot} was on {hosts}; {there} has a copy, which `swarm node restore {hosts}` gives to the slot"
            );
            // No task waits for it until its service is deployed again.
            if service.is_some() {
                self.without_data.insert(line);
            } else {
                self.lost.insert(line);
            }
            return;
        }
        self.without_data.extend(match verdict {
            Verdict::Lost(_) => Some(format!("{slot}: volume {name} was on {hosts}")),
            Verdict::Diverged(_) => Some(format!(
                "{slot}: volume {name} has diverged copies on {hosts}"
            )),
            Verdict::Use(_) | Verdict::Unused => None,
        });
    }
}
