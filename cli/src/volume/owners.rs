//! `swarm volume owners` and `swarm volume assign`

use std::collections::BTreeMap;

use serde_json::json;
use swarm_docker_api::engine::volume::{VolumeAssignment, VolumeOwners};

use super::all_nodes::with_location;
use crate::engine::{ApiRequest, Target};
use crate::failure::Result;
use crate::node_choice::{self, OneNode};
use crate::output::list::{each, table};
use crate::output::{self, JsonFlag};

/// Set which deployers (users with the "deploy" role) may mount a volume on this node
#[derive(clap::Args, Clone, Debug)]
#[command(group = clap::ArgGroup::new("to").required(true))]
pub struct Assign {
    #[command(flatten)]
    node: OneNode,
    /// Allow deployers whose --limit matches these labels, and deployers without a --limit; repeat
    /// for several teams
    #[arg(long, group = "to", value_name = "KEY=VALUE[,KEY=VALUE]")]
    owner: Vec<String>,
    /// Allow only deployers without a --limit
    #[arg(long, group = "to")]
    deployers: bool,
    /// Allow only admins, and no deployers
    #[arg(long, group = "to")]
    admins: bool,
    /// Volume names
    #[arg(required = true, value_name = "VOLUME")]
    volumes: Vec<String>,
}

/// List which deployers may mount each volume on this node
#[derive(clap::Args, Clone, Debug)]
pub struct Owners {
    #[command(flatten)]
    node: OneNode,
    #[command(flatten)]
    json: JsonFlag,
}

/// Replaces each volume's owners. An owner is a set of labels that selects which users with the
/// "deploy" role may mount the volume.
pub async fn assign(flags: Assign, target: &Target) -> Result {
    let labels = |owner: &String| -> Result<BTreeMap<String, String>> {
        let label = |text: &str| match text.split_once('=') {
            Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
            _ => Err(
                format!("invalid owner {owner:?}: expected key=value labels, e.g. team=shop")
                    .into(),
            ),
        };
        let fields = swarm_flag_values::csv_fields(owner)?;
        fields.iter().map(|field| label(field)).collect()
    };
    let owners: Vec<_> = match (flags.admins, flags.deployers) {
        (true, _) => Vec::new(),
        (_, true) => vec![BTreeMap::new()],
        _ => flags.owner.iter().map(labels).collect::<Result<_>>()?,
    };
    let body = VolumeAssignment { owners };
    let engine = flags.node.engine(target).await?;
    let assign = async |name: &str| {
        let call = ApiRequest::post(&["volumes", name, "owners"]);
        match engine.call_json(call, &body).await {
            Err(failure) => Err(with_location(failure, name, target).await),
            assigned => assigned,
        }
    };
    each(&flags.volumes, assign).await
}

/// Prints a row for each owner of each volume.
pub async fn list(flags: &Owners, target: &Target) -> Result {
    let engine = flags.node.engine(target).await?;
    let volumes: Vec<VolumeOwners> = engine.fetch(ApiRequest::get(&["volume-owners"])).await?;
    if !flags.node.is_given() {
        let remedy = "`swarm volume owners --node NODE` shows another";
        if let Some(notice) = node_choice::one_node_notice(remedy, target).await {
            output::warn(&notice);
        }
    }
    if flags.json.is_set() {
        return output::lines(volumes.iter().map(|volume| json!(volume).to_string()));
    }
    let mut rows = vec![
        ["VOLUME NAME", "ACCESS", "OWNER"]
            .map(str::to_owned)
            .to_vec(),
    ];
    for mut volume in volumes {
        if volume.owners.is_empty() {
            volume.owners.push(BTreeMap::new());
        }
        for owner in &volume.owners {
            let labels = owner.iter().map(|(key, value)| format!("{key}={value}"));
            let labels = labels.collect::<Vec<_>>().join(",");
            rows.push(vec![volume.name.clone(), volume.access.clone(), labels]);
        }
    }
    output::print(&table(rows))
}
