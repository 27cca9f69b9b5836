//! `swarm stack history`

use swarm_proto::v1::{GetStackHistoryRequest, StackDeployment};

use super::{nothing_in, services_of};
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;
use crate::output::human::{ago, now};
use crate::output::list::{self, Columns, Format, Row};

/// Maximum number of changed objects listed per deployment.
const NAMED_MAX: usize = 4;

/// List the deployments of a stack that `swarm stack undo` can revert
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
    ("Changed", "CHANGED"),
    ("Note", "NOTE"),
];

/// Prints the deployments, newest first.
pub async fn run(flags: History, daemon: &Daemon) -> Result {
    let request = GetStackHistoryRequest {
        name: flags.stack.clone(),
    };
    let history = daemon.control().get_stack_history(request).await?;
    let deployments = history.into_inner().deployments;
    // A stack that Docker's client has deployed has services, but no history.
    if deployments.is_empty() && services_of(daemon, &flags.stack).await?.is_empty() {
        output::warn(&nothing_in(&flags.stack));
    }
    let rows: Vec<Row> = (deployments.iter().rev())
        .map(|one| row(one, &deployments))
        .collect();
    list::show(&flags.format, COLUMNS, &rows)
}

fn row(one: &StackDeployment, all: &[StackDeployment]) -> Row {
    let named = one.objects.iter().take(NAMED_MAX).cloned();
    let mut changed: Vec<String> = named.collect();
    if let Some(more) = one.objects.len().checked_sub(NAMED_MAX + 1) {
        changed.push(format!("{} more", more + 1));
    }
    let undone = all.iter().find(|other| other.undoes == one.number);
    let (note, text) = match (one.undoes, undone.map(|by| by.number)) {
        (0, None) => (String::new(), String::new()),
        (0, Some(by)) => (format!("taken back by {by}"), format!("reverted by {by}")),
        (undoes, _) => (format!("takes back {undoes}"), format!("reverts {undoes}")),
    };
    Row::new([
        ("Deployment", one.number.to_string()),
        ("When", ago(one.at.as_ref(), now())),
        ("Changed", changed.join(", ")),
        ("Note", note),
    ])
    .displayed_as("Note", text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_note_keeps_its_released_values_in_formatted_output() {
        let all = [(1, 0), (2, 1)].map(|(number, undoes)| StackDeployment {
            number,
            undoes,
            ..StackDeployment::default()
        });
        let rows: Vec<Row> = all.iter().map(|one| row(one, &all)).collect();
        let formatted = list::rendered("{{.Note}}", COLUMNS, &rows);
        assert_eq!(formatted, "taken back by 2\ntakes back 1\n");
        let table = list::rendered("table", COLUMNS, &rows);
        assert!(
            table.contains("reverted by 2") && table.contains("reverts 1"),
            "{table}"
        );
    }
}
