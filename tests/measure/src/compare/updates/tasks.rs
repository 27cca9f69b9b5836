//! Finds a service's running tasks by their processes, so that no engine's own report is trusted.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::Result;
use swarm_tests::cluster::busybox;

/// The program of a task. On SIGTERM it changes its command line, and exits a second later.
const SCRIPT: &str = "trap 'exec /bin/sleep 1' TERM; /bin/sleep 9999 & wait";

/// A task that has started and has not been told to stop.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Task {
    id: String,
    pub(super) node: String,
    pub(super) version: u32,
}

/// Returns the last arguments of `service create`, with shell quoting.
pub(super) fn arguments(service: &str) -> String {
    let variables = "--env TASK={{.Task.ID}} --env NODE={{.Node.Hostname}}";
    format!(
        r#"--name {service} {variables} {} sh -c "{SCRIPT}" {service}"#,
        busybox()
    )
}

/// Lists the tasks of a service that was created with [`arguments`].
pub(super) fn running(service: &str) -> Result<BTreeSet<Task>> {
    let command = format!("sh\0-c\0{SCRIPT}\0{service}\0");
    let processes = fs::read_dir("/proc")?.flatten().map(|entry| entry.path());
    Ok(processes
        .filter(|dir| fs::read_to_string(dir.join("cmdline")).is_ok_and(|line| line == command))
        .filter_map(|dir| task_of(&dir))
        .collect())
}

fn task_of(process: &Path) -> Option<Task> {
    let environment = fs::read_to_string(process.join("environ")).ok()?;
    let value = |prefix: &str| {
        environment
            .split('\0')
            .find_map(|entry| entry.strip_prefix(prefix))
    };
    Some(Task {
        id: value("TASK=")?.to_owned(),
        node: value("NODE=")?.to_owned(),
        version: value("VERSION=")?.parse().ok()?,
    })
}
