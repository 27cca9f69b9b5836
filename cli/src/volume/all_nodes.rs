//! `swarm volume ls` and `swarm volume inspect` with `--all-nodes` or `--node`.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use prost_types::Timestamp;
use serde_json::Value;
use swarm_proto::v1::{
    ClusterVolume, DataCopy, ListServicesRequest, ListVolumesRequest, VolumeBinding, VolumeDetails,
    VolumeScope,
};
use swarm_proto::volume_state::VolumeState;
use tonic::Code;

use super::inventory::{self, Inventory, refers_to_node, slot_list};
use super::json;
use crate::daemon::Daemon;
use crate::engine::Target;
use crate::failure::{Failure, Result};
use crate::filter::ParsedFilters;
use crate::node_choice::{HINT_TIMEOUT, Nodes};
use crate::output::fit::Step;
use crate::output::list::{self, Columns, Format, Row};
use crate::output::{self, human};

const COLUMNS: Columns = &[
    ("Name", "NAME"),
    ("Node", "NODE"),
    ("Scope", "SCOPE"),
    ("Driver", "DRIVER"),
    ("Size", "SIZE"),
    ("State", "STATE"),
    ("UsedBy", "USED BY"),
    ("LastUsed", "LAST USED"),
];
const NARROWING: &[Step] = &[
    Step::Hide("Driver"),
    Step::Hide("Scope"),
    Step::Below("LastUsed"),
    Step::Below("UsedBy"),
    Step::Below("State"),
];

const FILTERS: &[&str] = &[
    "dangling", "driver", "id", "label", "name", "node", "scope", "service", "state",
];

/// The authoritative, a superseded or a standby copy of a volume.
struct VolumeCopy<'a> {
    /// The record that lists the copy, or else one that describes it.
    volume: Cow<'a, ClusterVolume>,
    /// Present if no record lists the copy.
    unlisted: Option<&'a DataCopy>,
    node_id: &'a str,
    hostname: &'a str,
    size: Option<u64>,
    state: VolumeState,
    /// When its data was last written.
    time: Option<Timestamp>,
}

impl VolumeCopy<'_> {
    fn is_on(&self, node: &str) -> bool {
        refers_to_node(node, self.node_id, self.hostname)
    }

    /// Returns the slots that return to this copy.
    fn bindings(&self) -> &[VolumeBinding] {
        match self.state {
            VolumeState::Superseded | VolumeState::Standby => &[],
            _ => &self.volume.bindings,
        }
    }
}

/// Returns all copies, sorted by name and node.
fn copies(inventory: &Inventory) -> Vec<VolumeCopy<'_>> {
    let mut all = Vec::new();
    for volume in &inventory.volumes {
        all.push(VolumeCopy {
            volume: Cow::Borrowed(volume),
            unlisted: None,
            time: volume.details.as_ref().and_then(|it| it.last_used_at),
            node_id: &volume.node_id,
            hostname: &volume.hostname,
            size: volume
                .details
                .as_ref()
                .and_then(|details| details.size_bytes),
            state: inventory.state(volume),
        });
        all.extend(volume.superseded.iter().map(|old| VolumeCopy {
            volume: Cow::Borrowed(volume),
            unlisted: None,
            time: old.last_used_at,
            node_id: &old.node_id,
            hostname: &old.hostname,
            size: old.size_bytes,
            state: VolumeState::Superseded,
        }));
        all.extend(volume.standby_copies.iter().map(|copy| VolumeCopy {
            volume: Cow::Borrowed(volume),
            unlisted: None,
            time: copy.time,
            node_id: &copy.node_id,
            hostname: &copy.hostname,
            size: Some(copy.size_bytes),
            state: VolumeState::Standby,
        }));
    }
    all.extend(inventory.unlisted.iter().map(|it| unlisted(inventory, it)));
    all.sort_by(|a, b| (a.volume.name(), a.hostname).cmp(&(b.volume.name(), b.hostname)));
    all
}

/// Describes a copy that no record lists, under the name that its node has for it.
fn unlisted<'a>(inventory: &Inventory, copy: &'a DataCopy) -> VolumeCopy<'a> {
    let (name, state) = if copy.name.is_empty() {
        (&copy.volume_name, VolumeState::Standby)
    } else {
        (&copy.name, VolumeState::Superseded)
    };
    let origin = inventory.volumes.iter().find(|it| it.id == copy.volume_id);
    let labels = origin.and_then(|it| Some(it.details.as_ref()?.labels.clone()));
    let record = ClusterVolume {
        id: copy.id.clone(),
        node_id: copy.node_id.clone(),
        hostname: copy.hostname.clone(),
        generation: copy.generation,
        details: Some(VolumeDetails {
            name: name.clone(),
            driver: "local".to_owned(),
            labels: labels.unwrap_or_default(),
            created_at: copy.created_at,
            last_used_at: copy.time,
            size_bytes: copy.size_bytes,
            ..VolumeDetails::default()
        }),
        ..ClusterVolume::default()
    };
    VolumeCopy {
        volume: Cow::Owned(record),
        unlisted: Some(copy),
        node_id: &copy.node_id,
        hostname: &copy.hostname,
        size: copy.size_bytes,
        state,
        time: copy.time,
    }
}

/// Returns the copies on `node`, or all copies if `node` is empty. The node may be a former member.
fn copies_on<'a>(inventory: &'a Inventory, node: &str) -> Result<Vec<VolumeCopy<'a>>> {
    let mut found = copies(inventory);
    if node.is_empty() {
        return Ok(found);
    }
    found.retain(|copy| copy.is_on(node));
    let mut members = inventory.nodes.values();
    if found.is_empty() && !members.any(|one| refers_to_node(node, &one.id, one.hostname())) {
        Err(Failure::Missing(format!(
            "Error response from daemon: node {node} not found"
        )))
    } else {
        Ok(found)
    }
}

fn parse_filters(given: &[String]) -> Result<ParsedFilters> {
    let filters = ParsedFilters::parse(given, FILTERS)?;
    let check = |key, words: &[&str]| {
        let choices: Vec<(&str, ())> = words.iter().map(|word| (*word, ())).collect();
        filters.choices(key, &choices)
    };
    check("dangling", &["true", "1", "false", "0"])?;
    check("scope", &VolumeScope::ALL.map(VolumeScope::word))?;
    check("state", &VolumeState::ALL.map(VolumeState::word))?;
    Ok(filters)
}

/// Whether the copy has all the given labels, and one of the values of every other filter.
fn matches(copy: &VolumeCopy<'_>, filters: &ParsedFilters) -> bool {
    let unknown = VolumeDetails::default();
    let details = copy.volume.details.as_ref().unwrap_or(&unknown);
    let dangles = match copy.state {
        VolumeState::Superseded => true,
        VolumeState::Standby => false,
        _ => !details.in_use,
    };
    filters.any("dangling", |value| matches!(value, "true" | "1") == dangles)
        && filters.any("driver", |driver| details.driver == driver)
        && filters.any("id", |prefix| copy.volume.id.starts_with(prefix))
        && filters.any("name", |part| {
            details.name.contains(part)
                || copy
                    .unlisted
                    .is_some_and(|it| it.volume_name.contains(part))
        })
        && filters.any("node", |node| copy.is_on(node))
        && filters.any("scope", |scope| copy.volume.scope().word() == scope)
        && filters.any("service", |service| {
            copy.bindings()
                .iter()
                .any(|binding| binding.service_name == service)
        })
        && filters.any("state", |state| copy.state.word() == state)
        && filters.labels(&details.labels)
}

/// Returns the names of the services that are bound to one of the copies but no longer exist.
async fn removed_services<'a>(
    daemon: &Daemon,
    copies: &'a [VolumeCopy<'_>],
) -> Result<BTreeSet<&'a str>> {
    let bindings = copies.iter().flat_map(VolumeCopy::bindings);
    let mut removed: BTreeSet<&str> = bindings
        .map(|binding| binding.service_name.as_str())
        .collect();
    if !removed.is_empty() {
        for service in daemon.services(ListServicesRequest::default()).await? {
            removed.remove(service.name());
        }
    }
    Ok(removed)
}

/// Lists the first few slots, and marks those of the `removed` services.
fn used_by(bindings: &[VolumeBinding], removed: &BTreeSet<&str>) -> String {
    slot_list(bindings, |binding| {
        if removed.contains(binding.service_name.as_str()) {
            format!("{} (removed)", binding.slot_name())
        } else {
            binding.slot_name()
        }
    })
}

fn row(
    copy: &VolumeCopy<'_>,
    inventory: &Inventory,
    removed: &BTreeSet<&str>,
    now: Duration,
) -> Row {
    let details = copy.volume.details.clone().unwrap_or_default();
    let last_used = match (copy.state, &copy.time) {
        (VolumeState::Superseded | VolumeState::Standby, None) => String::new(),
        (VolumeState::InUse | VolumeState::Moving, _) if details.in_use => "now".to_owned(),
        (_, Some(at)) => human::ago(Some(at), now),
        (_, None) => "never".to_owned(),
    };
    let slots: Vec<String> = copy
        .bindings()
        .iter()
        .map(VolumeBinding::slot_name)
        .collect();
    let state = match copy.state {
        VolumeState::Superseded | VolumeState::Standby => copy.state.word().to_owned(),
        _ => inventory.state_text(&copy.volume),
    };
    let size = copy.size.map(human::show_bytes);
    Row::new([
        ("ID", copy.volume.id.clone()),
        ("Name", details.name),
        ("Node", copy.hostname.to_owned()),
        ("NodeID", copy.node_id.to_owned()),
        ("Scope", copy.volume.scope().word().to_owned()),
        ("Driver", details.driver),
        ("Size", size.unwrap_or_else(|| "N/A".to_owned())),
        ("State", state),
        ("UsedBy", slots.join(",")),
        ("LastUsed", last_used),
    ])
    .displayed_as("UsedBy", used_by(copy.bindings(), removed))
    .with_labels(details.labels)
}

/// Prints a row for each copy of each volume.
pub async fn ls(nodes: Nodes, filters: &[String], format: &Format, daemon: &Daemon) -> Result {
    let filters = parse_filters(filters)?;
    let node = inventory::node_reference(daemon, nodes.node).await?;
    // Fetch all volumes even for one node: its superseded copies are in the records of other nodes.
    let inventory = Inventory::fetch(daemon, ListVolumesRequest::default()).await?;
    let mut copies = copies_on(&inventory, &node)?;
    copies.retain(|copy| matches(copy, &filters));
    if format.quiet {
        return output::lines(copies.iter().map(|copy| copy.volume.name()));
    }
    let removed = removed_services(daemon, &copies).await?;
    let now = human::now();
    let rows: Vec<Row> = copies
        .iter()
        .map(|copy| row(copy, &inventory, &removed, now))
        .collect();
    list::show_fitted(format, COLUMNS, NARROWING, &rows)
}

/// Prints the record of each volume that has one of these names or IDs.
pub async fn inspect(
    nodes: Nodes,
    references: &[String],
    format: Option<&str>,
    daemon: &Daemon,
) -> Result {
    let node = inventory::node_reference(daemon, nodes.node).await?;
    let (mut found, mut missing) = (Vec::new(), Vec::new());
    for reference in references {
        let inventory = match Inventory::fetch(daemon, inventory::named(reference)).await {
            Err(failure) if failure.has_code(Code::NotFound) => Inventory::default(),
            inventory => inventory?,
        };
        // An empty reference would match every volume.
        let mut copies = copies(&inventory);
        copies.retain(|copy| !reference.is_empty() && (node.is_empty() || copy.is_on(&node)));
        if copies.is_empty() {
            let place = match node.as_str() {
                "" => "in the cluster".to_owned(),
                node => format!("on node {node}"),
            };
            missing.push(Failure::Missing(format!(
                "Error response from daemon: get {reference}: no such volume {place}"
            )));
        }
        found.extend(inspected(&inventory, copies));
    }
    list::inspected(format, &found, &missing)
}

/// Converts the records that list the copies, and then the copies that none lists.
fn inspected(inventory: &Inventory, mut copies: Vec<VolumeCopy<'_>>) -> Vec<Value> {
    let mut seen = BTreeSet::new();
    copies.retain(|copy| seen.insert(copy.volume.id.clone()));
    copies.sort_by_key(|copy| copy.unlisted.is_some());
    let convert = |copy: &VolumeCopy<'_>| {
        let mut record = json::volume(&copy.volume);
        if let Some(it) = copy.unlisted {
            record["State"] = copy.state.word().into();
            record["CopyOf"] = serde_json::json!({"Name": it.volume_name, "ID": it.volume_id});
        } else {
            record["State"] = inventory.state_text(&copy.volume).into();
        }
        record
    };
    copies.iter().map(convert).collect()
}

/// If `failure` says that this node has no volume `name`, appends the nodes that have one. Only a
/// manager knows them.
pub async fn with_location(failure: Failure, name: &str, target: &Target) -> Failure {
    if !failure.is_missing() || name.is_empty() {
        return failure;
    }
    let lookup = async {
        let daemon = Daemon::connect(target).await?;
        inventory::volumes(&daemon, inventory::named(name)).await
    };
    let volumes = hint(lookup).await;
    let hosts: BTreeSet<&str> = volumes
        .iter()
        .filter(|volume| volume.name() == name && !volume.missing)
        .map(|volume| volume.hostname.as_str())
        .collect();
    match failure {
        Failure::Engine {
            status,
            message,
            cause,
        } if !hosts.is_empty() => Failure::Engine {
            status,
            cause,
            message: format!(
                "{message} (the cluster has it on {}: select the node with --node, or see `swarm volume inspect --all-nodes {name}`)",
                Vec::from_iter(hosts).join(", ")
            ),
        },
        failure => failure,
    }
}

/// Returns a note such as "standby on h3 from 5 seconds ago" for each volume of this node that has
/// a standby, by name. Only a manager knows them.
pub async fn standby_notes(target: &Target) -> BTreeMap<String, String> {
    let lookup = async {
        let daemon = Daemon::connect(target).await?;
        inventory::volumes(&daemon, inventory::on_node(&daemon.info().await?.node_id)).await
    };
    let notes = hint(lookup).await.into_iter().filter_map(|volume| {
        let copy = volume.valid_standbys().max_by_key(|it| it.serial)?;
        let age = human::ago(copy.time.as_ref(), human::now());
        let note = format!("standby on {} from {age}", copy.hostname);
        Some((volume.name().to_owned(), note))
    });
    notes.collect()
}

/// Returns the volumes that `lookup` finds in time, or none.
async fn hint(lookup: impl Future<Output = Result<Vec<ClusterVolume>>>) -> Vec<ClusterVolume> {
    let volumes = tokio::time::timeout(HINT_TIMEOUT, lookup).await;
    volumes.ok().and_then(Result::ok).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::SupersededCopy;

    use super::*;
    use crate::volume::inventory::tests::{inventory, volume};

    fn listed(node: &str, filters: &[&str]) -> Result<String> {
        let mut moved = volume("data", "h2");
        moved.superseded.push(SupersededCopy {
            node_id: "id-h1".to_owned(),
            hostname: "h1".to_owned(),
            size_bytes: Some(2_000_000),
            ..SupersededCopy::default()
        });
        let all = inventory(vec![volume("logs", "h9"), moved]);
        let filters: Vec<String> = filters.iter().map(|&text| text.to_owned()).collect();
        let filters = parse_filters(&filters)?;
        let copies = copies_on(&all, node)?;
        let copies = copies.iter().filter(|copy| matches(copy, &filters));
        let rows: Vec<Row> = copies
            .map(|copy| row(copy, &all, &BTreeSet::new(), Duration::ZERO))
            .collect();
        let format = "{{.Name}} {{.Node}} {{.Size}} {{.State}} [{{.UsedBy}}]";
        Ok(list::rendered(format, COLUMNS, &rows))
    }

    const SUPERSEDED: &str = "data h1 2MB superseded []\n";
    const CURRENT: &str = "data h2 N/A in use [db.1]\n";
    const REMOVED: &str = "logs h9 N/A node removed [db.1]\n";

    #[test]
    fn a_superseded_copy_is_a_row_of_its_own_node() {
        let all = [SUPERSEDED, CURRENT, REMOVED].concat();
        assert_eq!(listed("", &[]).unwrap(), all);
        assert_eq!(listed("h1", &[]).unwrap(), SUPERSEDED);
    }

    #[test]
    fn each_copy_is_listed_with_its_own_name_and_time() {
        let at = |seconds| {
            Some(Timestamp {
                seconds,
                ..Timestamp::default()
            })
        };
        let mut moved = volume("data", "h2");
        moved.superseded.push(SupersededCopy {
            hostname: "h1".to_owned(),
            last_used_at: at(0),
            ..SupersededCopy::default()
        });
        let mut all = inventory(vec![moved]);
        let copies = [("data.superseded-1", "h1"), ("", "h0")].map(|(name, host)| DataCopy {
            id: format!("copy-{host}"),
            name: name.to_owned(),
            volume_name: "data".to_owned(),
            hostname: host.to_owned(),
            time: at(300),
            size_bytes: Some(2_000_000),
            ..DataCopy::default()
        });
        all.unlisted = copies.into();
        let filters = parse_filters(&["name=data".to_owned()]).unwrap();
        let mut copies = copies_on(&all, "").unwrap();
        copies.retain(|it| matches(it, &filters));
        let row = |it| row(it, &all, &BTreeSet::new(), Duration::from_secs(600));
        let format = "{{.Name}} {{.Node}} {{.Size}} {{.State}} {{.LastUsed}}";
        assert_eq!(
            list::rendered(format, COLUMNS, &Vec::from_iter(copies.iter().map(row))),
            "data h0 2MB standby 5 minutes ago\n\
             data h1 N/A superseded 10 minutes ago\n\
             data h2 N/A in use now\n\
             data.superseded-1 h1 2MB superseded 5 minutes ago\n"
        );
        let records = inspected(&all, copies);
        let states = Vec::from_iter(records.iter().map(|it| &it["State"]));
        assert_eq!(states, ["in use", "standby", "superseded"]);
        assert_eq!(records[2]["CopyOf"]["Name"], "data");
    }

    #[test]
    fn the_node_may_be_empty_or_removed_but_not_unknown() {
        assert_eq!(listed("h3", &[]).unwrap(), "");
        assert_eq!(listed("h9", &[]).unwrap(), REMOVED);
        assert!(listed("h8", &[]).is_err());
    }

    #[test]
    fn the_slots_of_removed_services_are_marked() {
        let bindings = [("db", 1), ("logs", 0), ("web", 2)].map(|(name, slot)| VolumeBinding {
            service_name: name.to_owned(),
            slot,
            ..VolumeBinding::default()
        });
        let shown = used_by(&bindings, &["db", "logs"].into());
        assert_eq!(shown, "db.1 (removed), logs (removed), web.2");
    }

    #[test]
    fn filters_select_copies() {
        assert_eq!(listed("", &["dangling=true"]).unwrap(), SUPERSEDED);
        assert_eq!(listed("", &["name=at", "service=db"]).unwrap(), CURRENT);
        assert_eq!(listed("", &["state=node removed"]).unwrap(), REMOVED);
        assert_eq!(listed("", &["label=a"]).unwrap(), "");
        assert!(listed("", &["scope=global"]).is_err());
    }
}
