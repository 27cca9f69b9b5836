//! `swarm service runs`

use std::time::{Duration, UNIX_EPOCH};

use prost_types::Timestamp;
use swarm_proto::task_state::is_terminal;
use swarm_proto::v1::{JobRun, JobSchedule, ListTasksRequest, RunState, Task};

use super::host;
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output::fit::Step;
use crate::output::human::{ago, now, rfc3339, show_duration, since_epoch};
use crate::output::list::{self, Columns, Format, Row};

/// List the runs of a job, newest first
#[derive(clap::Args, Debug)]
pub struct Runs {
    #[command(flatten)]
    format: Format,
    /// Name or ID of the job's service
    service: String,
}

const COLUMNS: Columns = &[
    ("Run", "RUN"),
    ("Began", "BEGAN"),
    ("Took", "TOOK"),
    ("State", "STATE"),
    ("Completed", "COMPLETED"),
    ("Cause", "CAUSE"),
    ("Error", "ERROR"),
];
const NARROWING: &[Step] = &[Step::Below("Error")];

/// Prints the next scheduled run, then the current and past runs.
pub async fn run(flags: Runs, daemon: &Daemon) -> Result {
    let service = super::get(daemon, &flags.service).await?;
    let spec = service.spec.clone().unwrap_or_default();
    if !spec.is_job() {
        return Err(format!(
            "service {} is not a job: `swarm service ps {0}` shows its tasks",
            flags.service
        )
        .into());
    }
    let schedule = spec.schedule.as_ref().map(host::show);
    let request = ListTasksRequest {
        services: vec![service.id.clone()],
        ..ListTasksRequest::default()
    };
    let tasks = daemon.tasks(request).await?;
    let next = spec.schedule.as_ref().map(next_run);
    let runs = service.runs.iter().rev();
    let runs = runs.map(|run| row(run, schedule.as_deref().unwrap_or_default(), &tasks));
    let rows: Vec<Row> = next.into_iter().chain(runs).collect();
    list::show_fitted(&flags.format, COLUMNS, NARROWING, &rows)
}

/// Returns the name of a run state.
pub(super) fn state(state: RunState) -> &'static str {
    match state {
        RunState::Running => "running",
        RunState::Complete => "complete",
        RunState::Failed => "failed",
        RunState::Replaced => "replaced",
        RunState::Skipped => "skipped",
    }
}

/// Builds the table row for the next run of a schedule.
fn next_run(schedule: &JobSchedule) -> Row {
    let row = Row::new([
        ("Run", "-".to_owned()),
        ("Began", host::next(schedule, now())),
        ("Took", String::new()),
        ("State", "due".to_owned()),
        ("Completed", "0".to_owned()),
        ("Cause", String::new()),
        ("Error", String::new()),
    ]);
    let due = host::next_at(schedule, now()).map(|at| Timestamp::from(UNIX_EPOCH + at));
    let row = with_times(row, [due, None, None]);
    with_cause(row, Some(&host::show(schedule)))
}

/// Sets the `Cause` field. `schedule` is `None` for a run that a user started.
fn with_cause(row: Row, schedule: Option<&str>) -> Row {
    let (value, text) = match schedule {
        Some(schedule) => (
            format!("due by {schedule}"),
            format!("scheduled by {schedule}"),
        ),
        None => ("asked for".to_owned(), "manual".to_owned()),
    };
    row.with("Cause", value.into()).displayed_as("Cause", text)
}

/// Builds the table row for one run of a job. `tasks` holds the job's tasks that still exist.
fn row(run: &JobRun, schedule: &str, tasks: &[Task]) -> Row {
    let (start, end) = (run.started_at.as_ref(), run.ended_at.as_ref());
    let took = start.map(|start| {
        let end = end.map_or_else(now, since_epoch);
        let took = end.saturating_sub(since_epoch(start));
        show_duration(Duration::from_secs(took.as_secs()))
    });
    let began = start.or(run.due_at.as_ref());
    // Show the error of the last failed task, unless the run completed in the end.
    let failed = tasks
        .iter()
        .filter(|task| task.run == run.number && run.number > 0);
    let failed =
        failed.filter(|task| run.state() != RunState::Complete && is_terminal(task.state()));
    let last = failed.max_by_key(|task| {
        let created = task.meta.as_ref().and_then(|meta| meta.created_at);
        created.map(|at| (at.seconds, at.nanos))
    });
    let error = last.and_then(|task| task.status.as_ref());
    let error = error.map_or_else(String::new, |status| status.err.clone());
    let row = Row::new([
        (
            "Run",
            match run.number {
                0 => "-".to_owned(),
                number => number.to_string(),
            },
        ),
        ("Began", ago(began, now())),
        ("Took", took.unwrap_or_default()),
        ("State", state(run.state()).to_owned()),
        ("Completed", run.completed.to_string()),
        ("Cause", String::new()),
        ("Error", error),
    ]);
    let row = with_times(row, [run.due_at, run.started_at, run.ended_at]);
    with_cause(row, run.due_at.map(|_| schedule))
}

/// Adds the fields with absolute times, each of which is empty if the run has no such time.
fn with_times(row: Row, times: [Option<Timestamp>; 3]) -> Row {
    let fields = ["DueAt", "StartedAt", "EndedAt"].into_iter().zip(times);
    fields.fold(row, |row, (name, at)| {
        row.with(
            name,
            at.map(|at| rfc3339(Some(&at))).unwrap_or_default().into(),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cause_keeps_its_released_values_in_formatted_output() {
        let schedule = JobSchedule {
            cron: "0 3 * * *".to_owned(),
            ..JobSchedule::default()
        };
        let due = JobRun {
            due_at: Some(Timestamp::default()),
            ..JobRun::default()
        };
        let run = |run: &JobRun| row(run, &schedule.cron, &[]);
        let rows = [next_run(&schedule), run(&due), run(&JobRun::default())];
        assert_eq!(
            list::rendered("{{.State}}: {{.Cause}}", COLUMNS, &rows),
            "due: due by 0 3 * * *\nrunning: due by 0 3 * * *\nrunning: asked for\n"
        );
        let json = list::rendered("json", COLUMNS, &rows);
        assert!(json.contains(r#""Cause":"asked for""#), "{json}");
        let times = list::rendered("{{.DueAt}}|{{.EndedAt}}", COLUMNS, &rows);
        assert!(times.ends_with("Z|\n1970-01-01T00:00:00Z|\n|\n"), "{times}");
        let table = list::rendered("table", COLUMNS, &rows);
        assert!(
            table.contains("scheduled by 0 3") && table.contains("manual"),
            "{table}"
        );
    }
}
