//! `swarm diff`

use serde_json::Value;
use swarm_proto::v1::{GetChangesRequest, Object, ObjectChange, ObjectKind, object};

use super::show::as_json;
use crate::container::changes;
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output::difference::differences;
use crate::output::human::{now, parse_time};
use crate::output::{self, Text};

/// Inspect changes to a container's filesystem or, with --from, to the objects of the swarm
#[derive(clap::Args, Debug)]
pub struct Diff {
    /// Show changes to the swarm since a timestamp (e.g. "03:10", "2026-01-02T13:23:37Z") or
    /// relative (e.g. "42m")
    #[arg(long, conflicts_with = "container")]
    from: Option<String>,
    /// Show changes until a timestamp (default now)
    #[arg(long, requires = "from")]
    to: Option<String>,
    /// Only show objects of this type (default all except tasks)
    #[arg(long = "type", requires = "from")]
    kinds: Vec<String>,
    /// Name or ID of a container on this node
    #[arg(required_unless_present = "from")]
    container: Option<String>,
}

/// Bookkeeping fields and measurements that are excluded from the comparison.
const IGNORED_FIELDS: [&str; 8] = [
    "Version",
    "UpdatedAt",
    "CreatedAt",
    "PreviousSpec",
    "Size",
    "InUse",
    "LastUsedAt",
    "Progress",
];

/// Prints each object that was created, removed or changed, with its changed fields.
pub async fn run(flags: Diff, daemon: &Daemon) -> Result {
    if let Some(container) = &flags.container {
        return changes(container, &daemon.engine()).await;
    }
    let from = flags.from.as_deref().unwrap_or_default();
    let time = |flag: &str, text: &str| {
        parse_time(text, now()).map_err(|error| format!("invalid value for {flag:?}: {error}"))
    };
    let kinds: std::result::Result<Vec<_>, _> =
        flags.kinds.iter().map(|word| super::kind(word)).collect();
    let request = GetChangesRequest {
        from: Some(time("from", from)?),
        to: flags.to.as_deref().map(|to| time("to", to)).transpose()?,
        kinds: kinds?.into_iter().map(Into::into).collect(),
    };
    let mut stream = daemon.insight().get_changes(request).await?.into_inner();
    while let Some(message) = stream.message().await? {
        for change in &message.changes {
            output::print(&text(change))?;
        }
    }
    Ok(())
}

/// Returns an object's kind and name, e.g. "service web".
fn title(object: &Object) -> String {
    let name = match &object.object {
        Some(object::Object::Service(service)) => service.name().to_owned(),
        Some(object::Object::Network(network)) => network.name().to_owned(),
        Some(object::Object::Secret(secret)) => secret.name().to_owned(),
        Some(object::Object::Config(config)) => config.name().to_owned(),
        Some(object::Object::Node(node)) => {
            let known = node.description.as_ref();
            known.map_or_else(|| node.id.clone(), |known| known.hostname.clone())
        }
        Some(object::Object::Task(task)) => swarm_proto::names::task_short_name(task),
        Some(object::Object::ClusterContainer(container)) => container.name.clone(),
        Some(object::Object::ClusterVolume(volume)) => {
            format!("{} on {}", volume.name(), volume.hostname)
        }
        Some(object::Object::VolumeMove(moving)) => moving.names(),
        _ => String::new(),
    };
    match object.kind() {
        ObjectKind::Cluster => "the cluster".to_owned(),
        kind => format!("{} {name}", super::word(kind)),
    }
}

/// Formats a change: "+" for a created object, "-" for a removed one, or else the changed fields.
fn text(change: &ObjectChange) -> Text {
    let (before, after) = match (&change.before, &change.after) {
        (None, None) => return Text::new(),
        (None, Some(new)) => return Text::from_iter([format!("+ {}", title(new))]),
        (Some(old), None) => return Text::from_iter([format!("- {}", title(old))]),
        (Some(before), Some(after)) => (before, after),
    };
    let shown = |object: &Object| {
        let mut shown = as_json(object);
        if let Value::Object(fields) = &mut shown {
            fields.retain(|name, _| !IGNORED_FIELDS.contains(&name.as_str()));
        }
        shown
    };
    let mut found = Vec::new();
    differences(&shown(before), &shown(after), "", &mut found);
    if found.is_empty() {
        return Text::new();
    }
    let lines = found.iter().map(|line| format!("    {line}"));
    std::iter::once(format!("  {}", title(after)))
        .chain(lines)
        .collect()
}
