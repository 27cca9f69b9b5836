//! `swarm service history`

use serde_json::{Value, json};
use swarm_docker_api::swarm::service_spec::ServiceSpec;
use swarm_proto::v1::{GetServiceRequest, ServiceRevision};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output::difference::{Difference, differences};
use crate::output::human;
use crate::output::list::{self, Columns, Format, Row};
use crate::tasks::shown_image;

/// Maximum number of changes listed per version.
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

/// Prints the versions, newest first.
pub async fn run(flags: History, daemon: &Daemon) -> Result {
    let request = GetServiceRequest {
        r#ref: flags.service,
    };
    let history = daemon.control().get_service_history(request).await?;
    list::show(
        &flags.format,
        COLUMNS,
        &rows(&history.into_inner().revisions),
    )
}

fn rows(revisions: &[ServiceRevision]) -> Vec<Row> {
    let shown = |revision: &ServiceRevision| {
        let mut spec = json!(ServiceSpec::extended(
            &revision.spec.clone().unwrap_or_default()
        ));
        // Ignore the mode: it holds the replica count, and scaling does not create a new version.
        spec["Mode"] = Value::Null;
        spec
    };
    let specs: Vec<Value> = revisions.iter().map(shown).collect();
    let mut rows = Vec::new();
    for (at, revision) in revisions.iter().enumerate() {
        let spec = revision.spec.as_deref();
        let container = spec.and_then(|spec| spec.task.as_ref()?.container.as_ref());
        let image = container.map_or("", |container| &container.image);
        let same = specs[..at]
            .iter()
            .rposition(|earlier| *earlier == specs[at])
            .map(|same| revisions[same].number);
        let changes = match (same, at.checked_sub(1)) {
            (Some(same), _) => format!("as version {same}"),
            (None, Some(before)) => named(&specs[before], &specs[at]),
            (None, None) => String::new(),
        };
        let row = Row::new([
            ("Version", revision.number.to_string()),
            ("Since", human::ago(revision.since.as_ref(), human::now())),
            ("Image", shown_image(image, false)),
            ("Changes", changes),
        ]);
        rows.push(match same {
            Some(same) => row.displayed_as("Changes", format!("same as version {same}")),
            None => row,
        });
    }
    rows.reverse();
    rows
}

/// Summarises the first few differences between two specs.
fn named(old: &Value, new: &Value) -> String {
    let mut found: Vec<String> = differences(old, new)
        .iter()
        .map(Difference::summary)
        .collect();
    let more = found.len() > NAMED_MAX;
    found.truncate(NAMED_MAX);
    let named = found.join(", ");
    if more { named + ", …" } else { named }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{ContainerSpec, ServiceSpec, TaskSpec};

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
            unconverged: false,
        };
        let rows = rows(&[
            revision(3, "web:1"),
            revision(4, "web:2"),
            revision(5, "web:1"),
        ]);
        let formatted = list::rendered("{{.Changes}}", COLUMNS, &rows);
        assert!(formatted.starts_with("as version 3\n"), "{formatted}");
        let shown = list::rendered("table", COLUMNS, &rows);
        assert!(shown.contains("same as version 3"), "{shown}");
        assert!(shown.contains("Image web:1 → web:2"), "{shown}");
    }
}
