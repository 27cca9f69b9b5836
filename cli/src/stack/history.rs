//! `swarm stack history`

use std::time::Duration;

use swarm_proto::v1::{GetStackHistoryRequest, StackDeployment, StackHistory};

use super::{nothing_in, services_of};
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;
use crate::output::fit::{Cut, Step};
use crate::output::human::{ago, now, show_duration};
use crate::output::list::{self, Columns, Format, Row};

/// Maximum number of changed objects, and of images, listed per deployment.
const NAMED_MAX: usize = 4;

/// List the deployments of a stack, with their outcomes
#[derive(clap::Args, Debug)]
pub struct History {
    #[command(flatten)]
    format: Format,
    /// Stack name
    stack: String,
}

const COLUMNS: Columns = &[
    ("Deployment", "DEPLOYMENT"),
    ("When", "WHEN"),
    ("Author", "AUTHOR"),
    ("Outcome", "OUTCOME"),
    ("Duration", "DURATION"),
    ("Images", "IMAGES"),
    ("Changed", "CHANGED"),
    ("Note", "NOTE"),
];
const NARROWING: &[Step] = &[
    Step::Below("Note"),
    Step::Below("Changed"),
    Step::Below("Images"),
    Step::Below("Author"),
    // For a pipe. In two rounds, so that no column is cut to its minimum while another is long.
    Step::Shorten("Changed", 16, Cut::End),
    Step::Shorten("Note", 24, Cut::End),
    Step::Shorten("Images", 20, Cut::Start),
    Step::Shorten("Changed", 7, Cut::End),
    Step::Shorten("Note", 14, Cut::End),
    Step::Shorten("Images", 8, Cut::Start),
];

/// Fetches the stack's deployments.
pub async fn get(daemon: &Daemon, stack: &str) -> Result<StackHistory> {
    let request = GetStackHistoryRequest {
        name: stack.to_owned(),
        ..GetStackHistoryRequest::default()
    };
    Ok(daemon
        .control()
        .get_stack_history(request)
        .await?
        .into_inner())
}

/// Prints the deployments, newest first.
pub async fn run(flags: History, daemon: &Daemon) -> Result {
    let deployments = get(daemon, &flags.stack).await?.deployments;
    // A stack that Docker's client has deployed has services, but no history.
    if deployments.is_empty() && services_of(daemon, &flags.stack).await?.is_empty() {
        output::warn(&nothing_in(&flags.stack));
    }
    let rows: Vec<Row> = deployments
        .iter()
        .rev()
        .map(|one| row(one, &deployments))
        .collect();
    list::show_fitted(&flags.format, COLUMNS, NARROWING, &rows)
}

/// Joins the first few names, and counts the others.
fn abridged(names: &[String]) -> String {
    let mut named: Vec<String> = names.iter().take(NAMED_MAX).cloned().collect();
    if let Some(more) = names.len().checked_sub(NAMED_MAX + 1) {
        named.push(format!("{} more", more + 1));
    }
    named.join(", ")
}

/// Shortens the digest of an image. It tells apart the builds that have the same tag.
fn with_short_digest(image: &str) -> String {
    match image.split_once("@sha256:") {
        Some((name, digest)) => format!("{name}@{}", output::short(digest)),
        None => image.to_owned(),
    }
}

fn row(one: &StackDeployment, all: &[StackDeployment]) -> Row {
    let tags: Vec<String> = one.images.iter().map(|it| with_short_digest(it)).collect();
    let duration = one
        .duration
        .map(|it| show_duration(Duration::from_secs(it.seconds.unsigned_abs())));
    let undone = all.iter().find(|other| other.undoes == one.number);
    let (note, text) = match (one.undoes, undone.map(|by| by.number)) {
        (0, None) => (String::new(), String::new()),
        (0, Some(by)) => (format!("taken back by {by}"), format!("reverted by {by}")),
        (undoes, _) => (format!("takes back {undoes}"), format!("reverts {undoes}")),
    };
    let parts = [text.as_str(), &one.message]
        .into_iter()
        .filter(|part| !part.is_empty());
    let text = Vec::from_iter(parts).join("; ");
    Row::new([
        ("Deployment", one.number.to_string()),
        ("When", ago(one.at.as_ref(), now())),
        ("Changed", abridged(&one.objects)),
        ("Author", one.author.clone()),
        ("Outcome", one.outcome().word().to_owned()),
        ("Duration", duration.unwrap_or_default()),
        ("Images", one.images.join(", ")),
        ("Message", one.message.clone()),
        ("Note", note),
    ])
    .displayed_as("Images", abridged(&tags))
    .displayed_as("Note", text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_builds_with_one_tag_differ_in_the_table() {
        let image = format!("web:latest@sha256:{}", "1a".repeat(32));
        assert_eq!(with_short_digest(&image), "web:latest@1a1a1a1a1a1a");
    }

    #[test]
    fn the_note_keeps_its_released_values_in_formatted_output() {
        let all = [(1, 0), (2, 1)].map(|(number, undoes)| StackDeployment {
            number,
            undoes,
            message: format!("cause {number}"),
            ..StackDeployment::default()
        });
        let rows: Vec<Row> = all.iter().map(|one| row(one, &all)).collect();
        let formatted = list::rendered("{{.Note}}", COLUMNS, &rows);
        assert_eq!(formatted, "taken back by 2\ntakes back 1\n");
        let table = list::rendered("table", COLUMNS, &rows);
        assert!(
            table.contains("reverted by 2; cause 1") && table.contains("reverts 1"),
            "{table}"
        );
    }
}
