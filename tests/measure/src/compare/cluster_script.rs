//! Runs CLI scripts against a Docker Swarm or `swarm` cluster and records the output.
//!
//! The scripts are in `tests/cases/talks`. Each line is an argument list for both `docker` and
//! `swarm`, or a directive: `await SERVICE N` waits until N tasks run and no update is in progress,
//! and `await JOB completed` waits until all tasks have completed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use regex::Regex;
use serde::Deserialize;
use swarm_lab::{REGISTRY, wait_until};

use super::driver::Client;
use super::facts::Facts;

/// Timeout for an `await` directive.
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

/// A named sequence of commands.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Script {
    /// Name, used like the name of a case.
    pub name: String,
    /// Commands with shell quoting. `IMAGE` expands to an image that every node can pull, and
    /// `FILES` to the directory that holds `files`.
    pub lines: Vec<String>,
    /// Contents of the files that the commands use, by file name.
    #[serde(default)]
    pub files: BTreeMap<String, String>,
}

/// Reads all scripts in a directory, in file name order.
///
/// # Errors
/// Fails if a file cannot be read or parsed.
pub fn read(dir: &Path) -> Result<Vec<Script>> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct File {
        talk: Vec<Script>,
    }
    let entries = std::fs::read_dir(dir).with_context(|| dir.display().to_string())?;
    let paths: Result<BTreeSet<_>, _> = entries.map(|entry| Ok(entry?.path())).collect();
    let mut scripts = Vec::new();
    for path in paths.map_err(|error: std::io::Error| error)? {
        let text = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        let file: File = toml::from_str(&text).with_context(|| path.display().to_string())?;
        scripts.extend(file.talk);
    }
    Ok(scripts)
}

/// Runs a script and returns the outputs by line. `names` are the cluster's host names.
///
/// # Errors
/// Fails if the client cannot be started or an `await` times out.
pub fn run(script: &Script, client: &Client, names: &[String]) -> Result<Facts> {
    let mut facts = Facts::new();
    let dir = tempfile::tempdir()?;
    let files = dir.path().to_string_lossy();
    let image = format!("{REGISTRY}/busybox");
    for (name, text) in &script.files {
        std::fs::write(dir.path().join(name), text.replace("IMAGE", &image))?;
    }
    for (number, line) in script.lines.iter().enumerate() {
        let words = shlex::split(&line.replace("IMAGE", &image).replace("FILES", &files))
            .with_context(|| format!("an open quote: {line}"))?;
        if let [verb, service, count] = words.as_slice()
            && verb == "await"
        {
            settle(client, service, count).with_context(|| line.clone())?;
            continue;
        }
        let output = execute(client()?, &words)?;
        let key = format!("{:02} {line}", number + 1);
        let text = |bytes: &[u8]| {
            comparable(
                &String::from_utf8_lossy(bytes).replace(&*files, "FILES"),
                names,
            )
        };
        facts.insert(
            format!("{key} / status"),
            format!("{:?}", output.status.code()),
        );
        facts.insert(format!("{key} / stdout"), text(&output.stdout)?);
        facts.insert(format!("{key} / stderr"), text(&output.stderr)?);
    }
    Ok(facts)
}

fn execute(mut client: Command, words: &[String]) -> Result<std::process::Output> {
    Ok(client.args(words).stdin(Stdio::null()).output()?)
}

fn settle(client: &Client, service: &str, count: &str) -> Result<()> {
    let query = |words: &[&str]| -> Result<String> {
        let words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
        let output = execute(client()?, &words)?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{stderr}");
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    wait_until(WAIT_TIMEOUT, "the service is as it should be", || {
        let filter = format!("name={service}");
        let replicas = query(&[
            "service",
            "ls",
            "--filter",
            &filter,
            "--format",
            "{{.Replicas}}",
        ])?;
        let state = "{{if .UpdateStatus}}{{.UpdateStatus.State}}{{end}}";
        let update = query(&["service", "inspect", "--format", state, service])?;
        let there = match count {
            // "0/2 (3/3 completed)"
            "completed" => replicas
                .split_once('(')
                .and_then(|(_, tasks)| tasks.strip_suffix(" completed)")?.split_once('/'))
                .is_some_and(|(done, all)| done == all && done != "0"),
            count => replicas == format!("{count}/{count}"),
        };
        let settled = there && !["updating", "rollback_started"].contains(&update.as_str());
        Ok(settled.then_some(()))
    })
}

/// Masks IDs, times and host names, and joins the text into one line.
fn comparable(text: &str, names: &[String]) -> Result<String> {
    let mut text = text.to_owned();
    for (number, name) in names.iter().enumerate() {
        text = Regex::new(&format!(r"\b{name}\b"))?
            .replace_all(&text, format!("host{}", number + 1))
            .into_owned();
    }
    for (pattern, instead) in [
        (r"\b[0-9a-z]{25}\b", "(id)"),
        (r"(?m)^[0-9a-z]{12}\b", "(id)"),
        (
            r"(?i)\b(About )?(an?|\d+) (seconds?|minutes?) ago|\bLess than a second ago",
            "(ago)",
        ),
        (r"\d{4}-\d\d-\d\d[T ][0-9:.]+( \+0000 UTC|Z)", "(time)"),
        (r" {2,}", "  "),
        // Prefix added by the client's gRPC library.
        (r"rpc error: code = \w+ desc = ", ""),
        (r"\s+\n", "\n"),
    ] {
        text = Regex::new(pattern)?
            .replace_all(&text, instead)
            .into_owned();
    }
    Ok(text.trim_end().replace('\n', " ⏎ "))
}
