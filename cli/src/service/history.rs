//! `swarm service history`

use serde_json::{Value, json};
use swarm_docker_api::swarm::service_spec::ServiceSpec;
use swarm_proto::difference::{Difference, REPLACES_TASKS, topics};
use swarm_proto::settings::{Change, NetworkNames};
use swarm_proto::v1::{self, GetServiceRequest, ServiceHistory};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output::difference::{FieldChange, differences};
use crate::output::fit::Step;
use crate::output::human;
use crate::output::list::{self, Columns, Format, Row};
use crate::tasks::{capitalize, shown_image};

/// Maximum number of changes listed with their values per version.
const NAMED_MAX: usize = 4;

/// List the versions of a service that `swarm service rollback --to` can restore
#[derive(clap::Args, Debug)]
pub struct History {
    #[command(flatten)]
    format: Format,
    /// Service name or ID
    service: String,
}

const COLUMNS: Columns = &[
    ("Version", "VERSION"),
    ("Since", "SINCE"),
    ("Image", "IMAGE"),
    ("Changes", "CHANGES"),
];
const NARROWING: &[Step] = &[Step::Below("Changes"), Step::Below("Image")];

/// Prints the versions, newest first.
pub async fn run(flags: History, daemon: &Daemon) -> Result {
    let request = GetServiceRequest {
        r#ref: flags.service,
    };
    let history = daemon.control().get_service_history(request).await?;
    let networks = daemon.networks(Default::default()).await?;
    list::show_fitted(
        &flags.format,
        COLUMNS,
        NARROWING,
        &rows(history.get_ref(), &networks),
    )
}

/// Returns the spec of each version. In place of its registry credentials, which the managers never
/// return, it has the number of the version that set them.
fn specs(history: &ServiceHistory) -> Vec<v1::ServiceSpec> {
    let specs = history.revisions.iter().enumerate().map(|(at, revision)| {
        let mut spec = revision.spec.as_deref().cloned().unwrap_or_default();
        if let Some(number) = history.credentials_of.get(at)
            && let Some(container) = &mut spec.task.get_or_insert_default().container
        {
            container.pull_auth.get_or_insert_default().username = number.to_string();
        }
        spec
    });
    specs.collect()
}

fn rows(history: &ServiceHistory, names: &dyn NetworkNames) -> Vec<Row> {
    let specs = specs(history);
    let as_json = |at: usize| {
        let mut spec = json!(ServiceSpec::extended(&specs[at]));
        // Ignore the mode: it holds the replica count, and scaling does not create a new version.
        spec["Mode"] = Value::Null;
        spec
    };
    let row = |(at, revision): (usize, &v1::ServiceRevision)| {
        let since = |earlier: usize| Difference::of_revisions(&specs[earlier], &specs[at], names);
        let before = at.saturating_sub(1);
        let difference = since(before);
        let same = (0..at).rfind(|earlier| since(*earlier).changes.is_empty());
        let (mut field, mut cell) = match same.map(|same| history.revisions[same].number) {
            Some(same) => (
                format!("as version {same}"),
                format!("same as version {same}"),
            ),
            None => (
                named(&as_json(before), &as_json(at)),
                summary(&difference.changes),
            ),
        };
        // The JSON lacks some settings.
        if field.is_empty() {
            field.clone_from(&cell);
        }
        if difference.replaces_tasks {
            cell += &format!(" ({REPLACES_TASKS})");
        }
        let image = specs[at]
            .container()
            .map_or("", |container| &container.image);
        let settings = difference.changes.iter().map(Change::to_string);
        Row::new([
            ("Version", revision.number.to_string()),
            ("Since", human::ago(revision.since.as_ref(), human::now())),
            ("Image", shown_image(image, false)),
            ("Changes", field),
        ])
        .with("Settings", settings.collect())
        .with("ReplacesTasks", difference.replaces_tasks.into())
        .displayed_as("Changes", cell)
    };
    history
        .revisions
        .iter()
        .enumerate()
        .rev()
        .map(row)
        .collect()
}

/// Describes the first few changes, and names the topics of the others.
fn summary(changes: &[Change]) -> String {
    let (first, others) = changes.split_at(changes.len().min(NAMED_MAX));
    let others = topics(others).into_iter().map(str::to_owned);
    capitalize(&Vec::from_iter(first.iter().map(Change::brief).chain(others)).join(", "))
}

/// Summarises the first few differences between the JSON of two specs, for scripts.
fn named(old: &Value, new: &Value) -> String {
    let mut found: Vec<String> = differences(old, new)
        .iter()
        .map(FieldChange::summary)
        .collect();
    let more = found.len() > NAMED_MAX;
    found.truncate(NAMED_MAX);
    let named = found.join(", ");
    if more { named + ", …" } else { named }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{ContainerSpec, ServiceRevision, ServiceSpec, TaskSpec};
    use swarm_store::testing::field_changes;

    use super::*;

    #[test]
    fn changed_fields_are_listed() {
        let old = json!({"Task": {"Image": "web:1", "Env": ["A=1", "B=2"], "Delay": 5_000_000_000_u64, "Tty": true}});
        let new = json!({"Task": {"Image": "web:2", "Env": ["A=2", "B=2"], "Delay": 6_000_000_000_u64, "Args": ["x"], "Tty": true}});
        let shown = named(&old, &new);
        let mut changes: Vec<&str> = shown.split(", ").collect();
        changes.sort_unstable();
        let wanted = [
            "Args +x",
            "Delay 5s → 6s",
            "Env -A=1 +A=2",
            "Image web:1 → web:2",
        ];
        assert_eq!(changes, wanted);
    }

    #[test]
    fn the_history_names_every_field() {
        // Scaling creates no version.
        for case in field_changes()
            .iter()
            .filter(|case| !case.field.starts_with("mode."))
        {
            let revisions = [(1, &case.old), (2, &case.new)].map(|(number, spec)| {
                let mut spec = spec.clone();
                spec.task
                    .get_or_insert_default()
                    .container
                    .get_or_insert_default()
                    .pull_auth = None;
                ServiceRevision {
                    number,
                    spec: Some(spec.into()),
                    ..ServiceRevision::default()
                }
            });
            let history = ServiceHistory {
                revisions: revisions.into(),
                credentials_of: vec![1, 1 + u64::from(case.field.contains("pull_auth"))],
            };
            let rows = rows(&history, &Vec::new());
            let shown = |format| list::rendered(format, COLUMNS, &rows[..1]);
            case.assert_named(&shown("table"));
            case.assert_named(&shown("{{.Settings}}"));
            assert_eq!(
                shown("table").contains(REPLACES_TASKS),
                case.difference().replaces_tasks
            );
            let changes = shown("{{.Changes}}");
            assert!(
                !["", "as version 1"].contains(&changes.trim()),
                "{}",
                case.field
            );
        }
    }

    #[test]
    fn a_rollback_names_the_restored_version() {
        let revision = |number, image: &str| ServiceRevision {
            number,
            spec: Some(
                ServiceSpec {
                    task: Some(
                        TaskSpec {
                            container: Some(ContainerSpec {
                                image: image.to_owned(),
                                ..ContainerSpec::default()
                            }),
                            ..TaskSpec::default()
                        }
                        .into(),
                    ),
                    ..ServiceSpec::default()
                }
                .into(),
            ),
            since: None,
            ..ServiceRevision::default()
        };
        let revisions = vec![
            revision(3, "web:1"),
            revision(4, "web:2"),
            revision(5, "web:1"),
        ];
        let history = ServiceHistory {
            revisions,
            ..ServiceHistory::default()
        };
        let rows = rows(&history, &Vec::new());
        let formatted = list::rendered("{{.Changes}}", COLUMNS, &rows);
        assert!(formatted.starts_with("as version 3\n"), "{formatted}");
        let shown = list::rendered("table", COLUMNS, &rows);
        assert!(shown.contains("same as version 3"), "{shown}");
        assert!(shown.contains("Image web:1 → web:2"), "{shown}");
    }
}
