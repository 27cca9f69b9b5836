//! `swarm volume owners` and `swarm volume assign`

use serde_json::{Map, Value, json};

use crate::engine::{ApiRequest, Engine};
use crate::failure::Result;
use crate::output;
use crate::output::list::table;

/// Set which deployers (users with the "deploy" role) may mount a volume on this node
#[derive(clap::Args, Clone, Debug)]
#[command(group = clap::ArgGroup::new("to").required(true))]
pub struct Assign {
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

/// Replaces each volume's owners: the access scopes of the users who may mount it.
pub async fn assign(flags: Assign, engine: &Engine) -> Result {
    let labels = |owner: &String| -> Result<Map<String, Value>> {
        let label = |text: &str| match text.split_once('=') {
            Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.into())),
            _ => Err(format!("invalid owner {owner:?}: give labels, as in team=shop").into()),
        };
        owner.split(',').map(label).collect()
    };
    let owners: Vec<_> = match (flags.admins, flags.deployers) {
        (true, _) => Vec::new(),
        (_, true) => vec![Map::new()],
        _ => flags.owner.iter().map(labels).collect::<Result<_>>()?,
    };
    let body = json!({ "Owners": owners });
    let assign = async |name: &str| {
        let call = ApiRequest::post(&["volumes", name, "owners"]);
        engine.call_json(call, &body).await
    };
    crate::container::each(&flags.volumes, assign).await
}

/// Prints a row for each owner of each volume.
pub async fn list(engine: &Engine) -> Result {
    let volumes = engine.call(ApiRequest::get(&["volume-owners"])).await?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut rows = vec![
        ["VOLUME NAME", "ACCESS", "OWNER"]
            .map(str::to_owned)
            .to_vec(),
    ];
    for volume in volumes.as_array().into_iter().flatten() {
        let owners = volume["Owners"].as_array().filter(|all| !all.is_empty());
        for owner in owners.map_or(&[Value::Null][..], Vec::as_slice) {
            let labels = owner.as_object().into_iter().flatten();
            let labels: Vec<String> = labels
                .map(|(key, value)| format!("{key}={}", text(value)))
                .collect();
            rows.push(vec![
                text(&volume["Name"]),
                text(&volume["Access"]),
                labels.join(","),
            ]);
        }
    }
    output::print(&table(rows))
}
