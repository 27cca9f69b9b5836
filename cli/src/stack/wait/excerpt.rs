//! The last log lines of the task that has failed a deployment.

use std::time::Duration;

use crate::engine::{ApiRequest, Engine};
use crate::failure::Result;
use crate::logs::Log;
use crate::output;
use crate::output::screen::Screen;

/// Number of lines shown.
const LINES: usize = 20;
/// Maximum length of a line, in characters.
const LINE_MAX: usize = 1000;
/// Maximum time to fetch the lines: the task's node may be unreachable.
const FETCH_MAX: Duration = Duration::from_secs(8);

pub(super) struct Excerpts {
    engine: Engine,
    /// The task whose lines were requested last.
    requested: String,
    /// The task whose lines were received last, and those lines.
    kept: Option<(String, Vec<String>)>,
    is_shown: bool,
}

impl Excerpts {
    pub(super) fn new(engine: Engine) -> Self {
        Self {
            engine,
            requested: String::new(),
            kept: None,
            is_shown: false,
        }
    }

    /// Fetches the task's lines ahead of time, because a rollback may remove its service.
    pub(super) async fn keep(&mut self, task_id: &str) {
        if self.is_shown || self.requested == task_id {
            return;
        }
        task_id.clone_into(&mut self.requested);
        if let Ok(Ok(lines)) = tokio::time::timeout(FETCH_MAX, fetch(&self.engine, task_id)).await {
            self.kept = Some((task_id.to_owned(), lines));
        }
    }

    /// Prints, once, the task's lines or, if they are gone, those of the task that failed before it.
    pub(super) async fn show(&mut self, task_id: &str, screen: &mut Screen) {
        if task_id.is_empty() {
            return;
        }
        self.keep(task_id).await;
        // The next call tries again: a log is unavailable while its node removes the task.
        self.requested.clear();
        if let Some((id, lines)) = self.kept.take().filter(|(_, lines)| !lines.is_empty()) {
            self.is_shown = true;
            screen.warn(&format!("Last log lines of task {}:", output::short(&id)));
            for line in lines {
                screen.warn(&format!("    {line}"));
            }
        }
    }
}

async fn fetch(engine: &Engine, task_id: &str) -> Result<Vec<String>> {
    let task = engine.call(ApiRequest::get(&["tasks", task_id])).await?;
    let tty = task["Spec"]["ContainerSpec"]["TTY"] == true;
    let tail = LINES.to_string();
    let call = ApiRequest::get(&["tasks", task_id, "logs"])
        .with("stdout", "1")
        .with("stderr", "1")
        .with("tail", tail.as_str());
    let mut log = Log::open(engine, call, false, tty).await?;
    let mut lines = Vec::new();
    while lines.len() < LINES
        && let Some(entry) = log.next_entry().await?
    {
        let text = String::from_utf8_lossy(&entry.data);
        lines.push(text.trim_end().chars().take(LINE_MAX).collect());
    }
    Ok(lines)
}
