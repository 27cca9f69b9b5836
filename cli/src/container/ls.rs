//! `swarm ps`

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::json;
use swarm_docker_api::engine::container::ContainerSummary;
use swarm_docker_api::engine::port::{ANY_ADDRESS, Port};

use crate::engine::{ApiRequest, Engine};
use crate::failure::Result;
use crate::node_choice::{Listed, Nodes, with_node};
use crate::output::fit::{self, Cut, Step};
use crate::output::list::{self, Columns, Format, Row};
use crate::output::{human, shown_id};
use crate::tasks::shown_image;

/// Number of characters of a command shown in a table.
const COMMAND_SHOWN: usize = 20;

const WITH_SIZE: Columns = &[
    ("ID", "CONTAINER ID"),
    ("Image", "IMAGE"),
    ("Command", "COMMAND"),
    ("RunningFor", "CREATED"),
    ("Status", "STATUS"),
    ("Ports", "PORTS"),
    ("Names", "NAMES"),
    ("Size", "SIZE"),
];
const COLUMNS: Columns = WITH_SIZE.split_at(WITH_SIZE.len() - 1).0;

const NARROWING: &[Step] = &[
    Step::Hide("Command"),
    Step::Hide("RunningFor"),
    Step::Shorten("Image", 20, Cut::Registry),
    Step::Below("Ports"),
    Step::Below("Size"),
    Step::Below("Image"),
    Step::Hide("ID"),
];

/// List containers on this node, including those of tasks
#[derive(clap::Args, Clone, Debug)]
pub struct Ps {
    #[command(flatten)]
    nodes: Nodes,
    /// Show all containers (default shows just running)
    #[arg(short, long)]
    all: bool,
    /// Filter output based on conditions provided
    #[arg(short, long)]
    filter: Vec<String>,
    /// Show n last created containers (includes all states)
    #[arg(short = 'n', long, default_value_t = -1)]
    last: i64,
    /// Show the latest created container (includes all states)
    #[arg(short, long)]
    latest: bool,
    /// Don't truncate output
    #[arg(long)]
    no_trunc: bool,
    /// Display total file sizes
    #[arg(short, long)]
    size: bool,
    #[command(flatten)]
    format: Format,
}

/// Encodes `--filter` values as the Docker API's `filters` parameter.
pub fn filters(given: &[String]) -> Result<Option<String>> {
    let mut all: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for text in given {
        let (key, value) = text.split_once('=').ok_or_else(|| {
            format!("invalid argument {text:?}: bad format of filter (expected name=value)")
        })?;
        all.entry(key.trim()).or_default().push(value.trim());
    }
    Ok((!all.is_empty()).then(|| json!(all).to_string()))
}

impl Ps {
    /// Prints the list of containers.
    pub async fn run(self, engine: &Engine) -> Result {
        let limit = if self.latest { 1 } else { self.last };
        let limit = (limit > 0).then(|| limit.to_string());
        let call = ApiRequest::get(&["containers", "json"])
            .flag("all", self.all)
            .flag("size", self.size)
            .some("limit", limit.as_deref())
            .some("filters", filters(&self.filter)?.as_deref());
        let found = self.nodes.list(&call, engine.target()).await?;
        let row = |one: Listed<_>| with_node(self.row(one.object), one.hostname.as_deref());
        let rows: Vec<Row> = found.into_iter().map(row).collect();
        let columns = if self.size { WITH_SIZE } else { COLUMNS };
        let steps = fit::unless(self.no_trunc, NARROWING);
        list::show_fitted(&self.format, &self.nodes.columns(columns), steps, &rows)?;
        if !self.format.quiet {
            self.nodes.note_partial_view("ps", engine.target()).await;
        }
        Ok(())
    }

    fn row(&self, one: ContainerSummary) -> Row {
        let id = shown_id(&one.id, self.no_trunc);
        let command = if one.command.chars().count() > COMMAND_SHOWN && !self.no_trunc {
            one.command
                .chars()
                .take(COMMAND_SHOWN - 1)
                .chain(['…'])
                .collect()
        } else {
            one.command.clone()
        };
        let created = prost_types::Timestamp {
            seconds: one.created,
            nanos: 0,
        };
        let since = human::now().saturating_sub(Duration::from_secs(
            one.created.try_into().unwrap_or_default(),
        ));
        let names = one.bare_names().next().unwrap_or_default().to_owned();
        let networks = one.network_settings.networks.iter().map(|(name, _)| name);
        let mounts = one.mounts.iter();
        let mounts = mounts.map(|mount| mount.name.as_deref().unwrap_or(&mount.source));
        let size = one.size_rw.map_or_else(String::new, |own| {
            let whole = one.size_root_fs.unwrap_or_default();
            format!(
                "{} (virtual {})",
                human::show_bytes(own),
                human::show_bytes(whole)
            )
        });
        let image = shown_image(&one.image, self.no_trunc);
        Row::new([
            ("ID", id.to_owned()),
            ("Image", one.image),
            ("Command", json!(command).to_string()),
            ("CreatedAt", human::rfc3339(Some(&created))),
            ("RunningFor", format!("{} ago", human::duration(since))),
            ("Status", one.status),
            ("State", one.state),
            ("Ports", ports(&one.ports)),
            ("Names", names),
            ("Networks", networks.collect::<Vec<_>>().join(",")),
            ("Mounts", mounts.collect::<Vec<_>>().join(",")),
            ("Size", size),
        ])
        .displayed_as("Image", image)
        .with_labels(one.labels)
    }
}

/// Formats the PORTS column, e.g. "0.0.0.0:8080->80/tcp, 443/tcp".
fn ports(ports: &[Port]) -> String {
    let shown = ports.iter().map(|port| {
        let private = format!("{}/{}", port.private_port, port.r#type);
        match (port.public_port, port.ip.as_deref().unwrap_or(ANY_ADDRESS)) {
            (Some(public), ip) if ip.contains(':') => format!("[{ip}]:{public}->{private}"),
            (Some(public), ip) => format!("{ip}:{public}->{private}"),
            (None, _) => private,
        }
    });
    shown.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_shown_with_their_mappings() {
        let all = json!([
            {"IP": "0.0.0.0", "PrivatePort": 80, "PublicPort": 8080, "Type": "tcp"},
            {"IP": "::", "PrivatePort": 80, "PublicPort": 8080, "Type": "tcp"},
            {"PrivatePort": 53, "Type": "udp"},
        ]);
        let all: Vec<Port> = serde_json::from_value(all).unwrap();
        assert_eq!(
            ports(&all),
            "0.0.0.0:8080->80/tcp, [::]:8080->80/tcp, 53/udp"
        );
    }

    #[test]
    fn filters_are_grouped_by_key() {
        let given = ["name=a", "name=b", "label=k=v"].map(str::to_owned);
        let text = filters(&given).unwrap().unwrap();
        assert_eq!(text, r#"{"label":["k=v"],"name":["a","b"]}"#);
        assert!(filters(&["bad".to_owned()]).is_err());
        assert_eq!(filters(&[]).unwrap(), None);
    }
}
