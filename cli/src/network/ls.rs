//! `swarm network ls`

use std::collections::BTreeMap;

use swarm_proto::all_pages;
use swarm_proto::paging::PAGE_SIZE;
use swarm_proto::v1::{ListNetworksRequest, LocalNetwork, Network};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::filter::ParsedFilters;
use crate::output::list::{self, Columns, Format, Row};
use crate::output::{human, shown_id};

/// List networks
#[derive(clap::Args, Debug)]
pub struct Ls {
    #[command(flatten)]
    format: Format,
    /// Provide filter values (e.g. "driver=overlay")
    #[arg(short, long)]
    filter: Vec<String>,
    /// Do not truncate the output
    #[arg(long)]
    no_trunc: bool,
}

const COLUMNS: Columns = &[
    ("ID", "NETWORK ID"),
    ("Name", "NAME"),
    ("Driver", "DRIVER"),
    ("Scope", "SCOPE"),
    ("Used", "USED"),
];

/// One listed network, either swarm-scoped or local.
struct Line {
    id: String,
    name: String,
    driver: String,
    scope: String,
    created: String,
    internal: bool,
    encrypted: bool,
    v4: bool,
    v6: bool,
    labels: BTreeMap<String, String>,
    /// Percentage of the network's IP addresses that are in use; known only on managers.
    used: Option<u32>,
}

impl From<&Network> for Line {
    fn from(network: &Network) -> Self {
        let spec = network.spec.clone().unwrap_or_default();
        let annotations = spec.annotations.unwrap_or_default();
        Self {
            id: network.id.clone(),
            name: annotations.name,
            driver: spec.driver,
            scope: "swarm".to_owned(),
            created: human::rfc3339(network.meta.and_then(|meta| meta.created_at).as_ref()),
            internal: spec.internal,
            encrypted: network.is_encrypted(),
            v4: !spec.no_ipv4,
            v6: spec.ipv6,
            used: None,
            labels: annotations.labels,
        }
    }
}

impl From<&LocalNetwork> for Line {
    fn from(local: &LocalNetwork) -> Self {
        if let Some(network) = &local.network {
            return Self::from(network);
        }
        Self {
            id: local.id.clone(),
            name: local.name.clone(),
            driver: local.driver.clone(),
            scope: local.scope.clone(),
            created: String::new(),
            internal: local.internal,
            encrypted: false,
            v4: true,
            used: None,
            v6: local.subnets.iter().any(|subnet| subnet.contains(':')),
            labels: BTreeMap::new(),
        }
    }
}

/// Prints the node's local networks and the swarm networks. A manager lists all swarm networks; a
/// worker lists only those that exist on it.
pub async fn run(flags: Ls, daemon: &Daemon) -> Result {
    let known = ["driver", "id", "label", "name", "scope", "type", "dangling"];
    let given = ParsedFilters::parse(&flags.filter, &known)?;
    let dangling = given.choices(
        "dangling",
        &[("true", true), ("1", true), ("false", false), ("0", false)],
    )?;
    let kinds = given.choices("type", &[("custom", true), ("builtin", false)])?;

    let local = super::local(daemon).await?;
    let mut lines: Vec<Line> = if daemon.is_worker().await? {
        local.iter().map(Line::from).collect()
    } else {
        let own = local.iter().filter(|local| local.scope == "local");
        swarm_networks(daemon)
            .await?
            .into_iter()
            .chain(own.map(Line::from))
            .collect()
    };
    lines.retain(|line| {
        matches(line, &given) && (kinds.is_empty() || kinds.contains(&(line.scope == "swarm")))
    });
    if let Some(wanted) = dangling.first() {
        let mut kept = Vec::new();
        for line in lines {
            if line.scope == "swarm" && unused(daemon, &line.id).await? == *wanted {
                kept.push(line);
            }
        }
        lines = kept;
    }
    lines.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
    let has_usage = lines.iter().any(|line| line.used.is_some());
    let rows: Vec<_> = lines
        .into_iter()
        .map(|line| row(line, flags.no_trunc))
        .collect();
    list::show(
        &flags.format,
        if has_usage {
            COLUMNS
        } else {
            &COLUMNS[..COLUMNS.len() - 1]
        },
        &rows,
    )
}

async fn swarm_networks(daemon: &Daemon) -> Result<Vec<Line>> {
    let request = ListNetworksRequest {
        page_size: PAGE_SIZE,
        ..ListNetworksRequest::default()
    };
    let mut lines = Vec::new();
    for page in all_pages!(daemon.control(), list_networks, request).await? {
        lines.extend(page.networks.iter().map(|network| Line {
            used: page.used_percent.get(&network.id).copied(),
            ..network.into()
        }));
    }
    Ok(lines)
}

fn matches(line: &Line, given: &ParsedFilters) -> bool {
    given.any("id", |value| line.id.starts_with(value))
        && given.any("name", |value| line.name.contains(value))
        && given.any("driver", |value| line.driver == value)
        && given.any("scope", |value| line.scope == value)
        && given.labels(&line.labels)
}

async fn unused(daemon: &Daemon, id: &str) -> Result<bool> {
    let detail = daemon.network(id, true).await?;
    Ok(detail.services.is_empty() && detail.peers.is_empty())
}

fn row(line: Line, no_trunc: bool) -> Row {
    let id = shown_id(&line.id, no_trunc);
    Row::new([
        ("CreatedAt", line.created.clone()),
        ("Driver", line.driver.clone()),
        ("Encrypted", line.encrypted.to_string()),
        ("ID", id.to_owned()),
        ("IPv4", line.v4.to_string()),
        ("IPv6", line.v6.to_string()),
        ("Internal", line.internal.to_string()),
        ("Name", line.name.clone()),
        ("Scope", line.scope.clone()),
        (
            "Used",
            line.used
                .map_or_else(String::new, |used| format!("{used}%")),
        ),
    ])
    .with_labels(line.labels)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_match_by_part_of_the_name_and_all_labels() {
        let line = Line {
            v4: true,
            used: None,
            id: "abc123".to_owned(),
            name: "my-net".to_owned(),
            driver: "overlay".to_owned(),
            scope: "swarm".to_owned(),
            created: String::new(),
            internal: false,
            encrypted: false,
            v6: false,
            labels: BTreeMap::from([("k".to_owned(), "v".to_owned())]),
        };
        let ok = |filters: &[&str]| {
            let filters: Vec<_> = filters.iter().map(|&filter| filter.to_owned()).collect();
            matches(
                &line,
                &ParsedFilters::parse(&filters, &["id", "name", "driver", "scope", "label"])
                    .unwrap(),
            )
        };
        assert!(ok(&[]));
        assert!(ok(&["name=net", "label=k", "label=k=v", "id=abc"]));
        assert!(ok(&["driver=bridge", "driver=overlay"]));
        assert!(!ok(&["label=k=w"]));
        assert!(!ok(&["scope=local"]));
        assert!(!ok(&["id=bc1"]));
    }
}
