//! `swarm ps`

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::engine::{ApiRequest, Engine};
use crate::failure::Result;
use crate::output::human;
use crate::output::list::{self, Columns, Format, Row};
use crate::output::short;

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

/// List containers on this node, including those of tasks
#[derive(clap::Args, Clone, Debug)]
pub struct Ps {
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
        let found = engine.call(call).await?;
        let rows: Vec<Row> = found
            .as_array()
            .into_iter()
            .flatten()
            .map(|one| self.row(one))
            .collect();
        let columns = if self.size { WITH_SIZE } else { COLUMNS };
        list::show(&self.format, columns, &rows)
    }

    fn row(&self, one: &Value) -> Row {
        let text = |key: &str| one[key].as_str().unwrap_or_default().to_owned();
        let cut = |text: &str, length: usize| match text.chars().count() > length && !self.no_trunc
        {
            true => format!("{}…", text.chars().take(length - 1).collect::<String>()),
            false => text.to_owned(),
        };
        let id = text("Id");
        let names = one["Names"].as_array().into_iter().flatten();
        let names: Vec<&str> = names
            .filter_map(|name| Some(name.as_str()?.trim_start_matches('/')))
            .collect();
        let labels = one["Labels"].as_object().into_iter().flatten();
        let labels =
            labels.map(|(key, value)| (key.clone(), value.as_str().unwrap_or_default().to_owned()));
        let created = std::time::Duration::from_secs(one["Created"].as_u64().unwrap_or_default());
        let networks = one["NetworkSettings"]["Networks"].as_object();
        let networks: Vec<&str> = networks
            .into_iter()
            .flatten()
            .map(|(name, _)| name.as_str())
            .collect();
        let mounts = one["Mounts"].as_array().into_iter().flatten();
        let mounts: Vec<&str> = mounts
            .filter_map(|mount| mount["Name"].as_str().or_else(|| mount["Source"].as_str()))
            .collect();
        let size = one["SizeRw"].as_i64().map_or_else(String::new, |own| {
            let whole = one["SizeRootFs"].as_i64().unwrap_or_default();
            format!(
                "{} (virtual {})",
                human::show_decimal(own),
                human::show_decimal(whole)
            )
        });
        let since = human::now().saturating_sub(created);
        Row::new([
            (
                "ID",
                if self.no_trunc {
                    id
                } else {
                    short(&id).to_owned()
                },
            ),
            ("Image", text("Image")),
            (
                "Command",
                Value::from(cut(&text("Command"), COMMAND_SHOWN)).to_string(),
            ),
            (
                "CreatedAt",
                human::rfc3339(Some(&prost_types::Timestamp {
                    seconds: one["Created"].as_i64().unwrap_or_default(),
                    nanos: 0,
                })),
            ),
            ("RunningFor", format!("{} ago", human::duration(since))),
            ("Status", text("Status")),
            ("State", text("State")),
            ("Ports", ports(&one["Ports"])),
            ("Names", names.join(",")),
            ("Networks", networks.join(",")),
            ("Mounts", mounts.join(",")),
            ("Size", size),
        ])
        .with_labels(labels.collect())
    }
}

/// Formats the PORTS column, e.g. "0.0.0.0:8080->80/tcp, 443/tcp".
fn ports(ports: &Value) -> String {
    let shown = ports.as_array().into_iter().flatten().map(|port| {
        let (private, kind) = (&port["PrivatePort"], port["Type"].as_str().unwrap_or("tcp"));
        match (port["PublicPort"].as_u64(), port["IP"].as_str()) {
            (Some(public), Some(ip)) if ip.contains(':') => {
                format!("[{ip}]:{public}->{private}/{kind}")
            }
            (Some(public), ip) => format!("{}:{public}->{private}/{kind}", ip.unwrap_or("0.0.0.0")),
            (None, _) => format!("{private}/{kind}"),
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
