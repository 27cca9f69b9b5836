//! `swarm diff`

use std::time::Duration;

use serde_json::{Value, json};
use swarm_proto::difference::{Difference, REPLACES_TASKS};
use swarm_proto::settings::{self, NetworkNames};
use swarm_proto::v1::{GetChangesRequest, Object, ObjectChange, ObjectKind, object};
use tokio::time::timeout;

use super::events::is_json;
use super::period;
use super::show::as_json;
use crate::container::changes;
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output::difference::{FieldChange, differences};
use crate::output::human::now;
use crate::output::{self, Text};
use crate::tasks::capitalize;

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
    /// Format output: 'json'
    #[arg(long)]
    format: Option<String>,
    /// Name or ID of a container on this node
    #[arg(required_unless_present = "from")]
    container: Option<String>,
}

/// How long to wait for the names of networks.
const NETWORKS_TIMEOUT: Duration = Duration::from_secs(2);
/// Bookkeeping fields, measurements and copies of the spec, which are not compared.
const IGNORED_FIELDS: [&str; 11] = [
    "Version",
    "UpdatedAt",
    "CreatedAt",
    "PreviousSpec",
    "Endpoint",
    "JobStatus",
    "ServiceStatus",
    "Size",
    "InUse",
    "LastUsedAt",
    "Progress",
];
/// Nested fields that are not compared, as a JSON pointer to their object and their name.
const IGNORED_DETAILS: [(&str, &str); 5] = [
    ("/Description", "TLSInfo"),
    ("/Description", "TakenPorts"),
    ("/UpdateStatus", "StartedAt"),
    ("/UpdateStatus", "CompletedAt"),
    ("/UpdateStatus", "Message"),
];

/// Prints each object that was created, removed or changed, with its changed fields.
pub async fn run(flags: Diff, daemon: &Daemon) -> Result {
    let (is_json, now) = (is_json(flags.format.as_deref())?, now());
    if let Some(container) = &flags.container {
        return changes(container, is_json, &daemon.engine()).await;
    }
    let from = period::start("from", flags.from.as_deref().unwrap_or_default(), now)?;
    let to = flags.to.as_deref();
    let to = to
        .map(|text| period::end("to", text, Some(&from), now))
        .transpose()?;
    let kinds = swarm_flag_values::each(&flags.kinds, super::kind)?;
    let request = GetChangesRequest {
        from: Some(from),
        to,
        kinds: kinds.into_iter().map(Into::into).collect(),
    };
    let mut stream = daemon.insight().get_changes(request).await?.into_inner();
    // The journal needs no leader, but the list does. Without it, networks are shown by ID.
    let networks = timeout(NETWORKS_TIMEOUT, daemon.networks(Default::default())).await;
    let networks = networks.ok().and_then(Result::ok).unwrap_or_default();
    let mut is_empty = true;
    while let Some(message) = stream.message().await? {
        for change in message
            .changes
            .iter()
            .filter_map(|one| Change::of(one, &networks))
        {
            is_empty = false;
            if is_json {
                output::line(&change.as_json().to_string())?
            } else {
                output::print(&change.text())?
            }
        }
    }
    let what = if is_empty { "No changes" } else { "Changes" };
    let to = to.as_ref().map_or_else(|| "now".to_owned(), period::local);
    output::warn(&format!(
        "{what} between {} and {to}.",
        period::local(&from)
    ));
    Ok(())
}

fn name(object: &Object) -> String {
    match &object.object {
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
        Some(object::Object::VolumeRestore(restore)) => restore.names(),
        Some(object::Object::Certificate(certificate)) => certificate.host.clone(),
        Some(object::Object::ClusterImage(image)) => image.short_name().to_owned(),
        _ => String::new(),
    }
}

/// The change of one object.
struct Change<'a> {
    object: &'a Object,
    /// "create", "remove" or "update".
    action: &'static str,
    /// The changed fields of the object's JSON, except those of a service's spec.
    fields: Vec<FieldChange>,
    /// The changes of a service's spec.
    spec: Difference,
    /// Those of them that the JSON has, for scripts.
    spec_fields: Vec<FieldChange>,
}

impl<'a> Change<'a> {
    /// Returns `None` if only ignored fields have changed.
    fn of(change: &'a ObjectChange, names: &dyn NetworkNames) -> Option<Self> {
        let bare = |object, action| Self {
            object,
            action,
            fields: Vec::new(),
            spec: Difference::default(),
            spec_fields: Vec::new(),
        };
        let (old, new) = match (&change.before, &change.after) {
            (None, new) => return Some(bare(new.as_ref()?, "create")),
            (Some(old), None) => return Some(bare(old, "remove")),
            (Some(old), Some(new)) => (old, new),
        };
        let mut update = bare(new, "update");
        let [mut before, mut after] = [old, new].map(compared);
        if let (Some(object::Object::Service(old)), Some(object::Object::Service(new))) =
            (&old.object, &new.object)
        {
            update.spec = Difference::between(old.spec.as_ref()?, new.spec.as_ref()?, names);
            update.spec_fields = differences(&before["Spec"].take(), &after["Spec"].take());
        }
        update.fields = differences(&before, &after);
        // A secret's data is never returned, so any update of it may have changed that.
        (!update.is_empty() || new.kind() == ObjectKind::Secret).then_some(update)
    }

    fn is_empty(&self) -> bool {
        self.fields.is_empty() && self.spec == Difference::default()
    }

    /// Formats "+" for a created object, "-" for a removed one, or else the changed fields.
    fn text(&self) -> Text {
        let title = match self.object.kind() {
            ObjectKind::Cluster => "the cluster".to_owned(),
            kind => format!("{} {}", kind.word(), name(self.object)),
        };
        let title = match self.action {
            "create" => format!("+ {title}"),
            "remove" => format!("- {title}"),
            _ if self.is_empty() => format!("  {title}: updated; its data is not shown"),
            _ if self.spec.replaces_tasks => format!("  {title}: {REPLACES_TASKS}"),
            _ => format!("  {title}"),
        };
        let settings = self.spec.changes.iter();
        let lines = settings
            .map(|change| capitalize(&change.to_string()))
            .chain(self.fields.iter().map(FieldChange::line))
            .map(|line| format!("    {line}"));
        std::iter::once(title).chain(lines).collect()
    }

    fn as_json(&self) -> Value {
        let setting =
            |one: &settings::Change| json!({"Field": one.label, "Old": one.old, "New": one.new});
        let settings = Vec::from_iter(self.spec.changes.iter().map(setting));
        // The JSON lacks some settings.
        let missing = settings.iter().filter(|_| self.spec_fields.is_empty());
        let fields = self.spec_fields.iter().chain(&self.fields);
        let fields = fields.map(|one| json!({"Field": one.field, "Old": one.old, "New": one.new}));
        json!({
            "Type": self.object.kind().word(),
            "ID": self.object.id(),
            "Name": name(self.object),
            "Action": self.action,
            "Changes": missing.cloned().chain(fields).collect::<Value>(),
            "Settings": settings,
            "ReplacesTasks": self.spec.replaces_tasks,
        })
    }
}

/// Returns the JSON of an object without the fields that are not compared.
fn compared(object: &Object) -> Value {
    let mut json = as_json(object);
    let ignored = IGNORED_FIELDS.map(|name| ("", name));
    for (parent, name) in ignored.into_iter().chain(IGNORED_DETAILS) {
        if let Some(Value::Object(fields)) = json.pointer_mut(parent) {
            fields.retain(|field, _| field != name);
        }
    }
    json
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::service_mode::Mode;
    use swarm_proto::v1::{ReplicatedJob, Service, ServiceMode};

    use super::*;

    #[test]
    fn another_run_of_a_job_is_no_change() {
        let mut job = Service::default();
        job.spec.get_or_insert_default().mode = Some(ServiceMode {
            mode: Some(Mode::ReplicatedJob(ReplicatedJob::default())),
        });
        let [before, after] = [(); 2].map(|()| {
            job.begin_run(None, None);
            Some(Object::from(job.clone()))
        });
        assert!(Change::of(&ObjectChange { before, after }, &Vec::new()).is_none());
    }

    #[test]
    fn a_diff_names_every_field() {
        for case in swarm_store::testing::field_changes() {
            let [before, after] = [&case.old, &case.new].map(|spec| {
                Some(Object::from(Service {
                    spec: Some(spec.clone()),
                    ..Service::default()
                }))
            });
            let objects = ObjectChange { before, after };
            let change = Change::of(&objects, &Vec::new()).expect(&case.field);
            let (text, json) = (format!("{:?}", change.text()), change.as_json());
            case.assert_named(&text);
            case.assert_named(&json["Settings"].to_string());
            assert_eq!(
                text.contains(REPLACES_TASKS),
                case.difference().replaces_tasks
            );
            assert_ne!(json["Changes"], json!([]), "{}", case.field);
            match case.field.as_str() {
                "mode.replicated.replicas" => assert_eq!(
                    json["Changes"],
                    json!([{"Field": "Replicas", "Old": 1, "New": 2}])
                ),
                "task.container.pull_policy" => {
                    assert_eq!(json["Changes"][0]["Field"], "PullPolicy")
                }
                "task.container.healthcheck.test" => assert_eq!(
                    change.spec.changes[0].to_string(),
                    r#"health check ["a"] → ["b"]"#
                ),
                _ => {}
            }
        }
    }
}
