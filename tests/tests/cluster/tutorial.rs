//! Runs the commands of docs/tutorial.md in order on three hosts, and the quickstart.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use swarm_tests::cluster::Cluster;

pub(crate) const TUTORIAL: &str = include_str!("../../../docs/tutorial.md");

/// The prompt of the commands that need SSH; `ssh.rs` runs them.
pub(crate) const LAPTOP: &str = "laptop";

/// The tutorial's placeholder for the address of h1.
pub(crate) const MANAGER_ADDRESS: &str = "192.0.2.1";

/// The tutorial's placeholder for the worker join token.
const JOIN_TOKEN: &str = "TOKEN";

/// Returns the host and command of each line in the `console` blocks of `page`.
///
/// Fails on a line without a prompt, so that a mistyped prompt cannot skip a command.
pub(crate) fn commands(page: &str) -> Result<Vec<(&str, &str)>> {
    let mut commands = Vec::new();
    let mut in_console = false;
    for line in page.lines() {
        if let Some(language) = line.strip_prefix("```") {
            in_console = language == "console";
        } else if in_console {
            let command = line.split_once("$ ");
            commands.push(command.with_context(|| format!("no prompt in {line:?}"))?);
        }
    }
    Ok(commands)
}

#[test]
fn every_command_of_the_tutorial_succeeds() -> Result<()> {
    let commands = commands(TUTORIAL)?;
    ensure!(!commands.is_empty(), "the tutorial has no console block");
    let cluster = Cluster::unformed(3)?;
    for (host, command) in commands.into_iter().filter(|(host, _)| *host != LAPTOP) {
        let mut script = command.replace(MANAGER_ADDRESS, cluster.addr("h1")?);
        if script.contains(JOIN_TOKEN) {
            let token = cluster.host_sh("h1", "swarm join-token -q worker")?;
            script = script.replace(JOIN_TOKEN, token.trim());
        }
        // Commands wait for convergence without a time limit of their own.
        let script = shlex::try_join(["timeout", "60", "sh", "-c", script.as_str()])?;
        cluster
            .host_sh(host, &script)
            .with_context(|| format!("docs/tutorial.md: {host}$ {command}"))?;
    }
    Ok(())
}

#[test]
fn the_quickstart_walks_through_with_programs_that_are_already_built() -> Result<()> {
    let output = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/quickstart"))
        .arg("--down")
        .env("SWARM_BIN_DIR", swarm_lab::bin_dir()?)
        .env(
            swarm_lab::NAME_VARIABLE,
            format!("quickstart{}", std::process::id()),
        )
        .output()?;
    let [out, errors] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
    ensure!(
        output.status.success() && out.contains("Welcome to nginx!"),
        "{out}{errors}"
    );
    ensure!(!errors.contains("building"), "{errors}");
    Ok(())
}
