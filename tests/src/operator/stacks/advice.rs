//! Finds, checks and follows the commands that the product prints as advice.

use std::collections::BTreeSet;

use anyhow::Result;

use super::application::Storage;
use super::violation::{Rule, Violation};
use super::world::{World, query};
use crate::operator::site::CONSOLE;

/// Returns the commands that `text` quotes.
pub(super) fn commands(text: &str) -> impl Iterator<Item = &str> {
    text.lines()
        .flat_map(|line| line.split('`').skip(1).step_by(2))
        .filter(|it| it.starts_with("swarm "))
}

/// Checks that the CLI knows the subcommands and flags of the commands in `text` that are not `seen`.
pub(super) fn check(text: &str, seen: &mut BTreeSet<String>) -> Vec<Violation> {
    let is_plain = |it: &&str| {
        it.chars()
            .all(|it| it.is_ascii_alphanumeric() || " -_./=:".contains(it))
    };
    let new = commands(text)
        .filter(is_plain)
        .filter(|it| seen.insert((*it).to_owned()));
    let errors = new.filter_map(|it| {
        Some(format!(
            "{it}: {}",
            query(CONSOLE, &format!("{it} --help")).err()?
        ))
    });
    // A placeholder or an omitted value is no error.
    errors
        .filter(|it| !it.contains("value"))
        .map(|it| Rule::Advice.broken(it))
        .collect()
}

/// Gives up the bind mounts of lost disks, with the commands in `text`.
pub(super) fn forget_binds(world: &World, text: &str) {
    let lines = text.lines().filter(|it| it.contains("bound directory"));
    for command in BTreeSet::from_iter(
        lines
            .flat_map(commands)
            .filter(|it| it.starts_with("swarm volume forget")),
    ) {
        if world.run(&format!("{command} --force")).is_ok() {
            let binds = world
                .wanted()
                .stores
                .into_iter()
                .filter(|it| it.storage == Storage::Bind);
            world
                .facts
                .lock()
                .discarded
                .extend(binds.map(|it| (format!("{}.1", it.id), 0)));
        }
    }
}

/// Makes the choices for which `swarm status` says that a slot waits, or runs without its data.
pub(super) fn choose_copies(world: &World) -> Result<()> {
    for finding in world.findings()? {
        if (finding["Code"] == "empty-volume-copy" && finding["Severity"] != "note")
            || (finding["Code"] == "diverged" && finding["Severity"] == "error")
        {
            let mut advised = commands(finding["Advice"].as_str().unwrap_or_default());
            advised
                .find(|it| it.starts_with("swarm volume adopt"))
                .map_or(Ok(()), |it| world.run(it))?;
        }
    }
    Ok(())
}

/// Moves volumes that one task mounts to one node, with the commands in `text`.
pub(super) fn reunite(world: &World, text: &str) {
    let Some(line) = text.lines().find(|it| it.contains("on different nodes")) else {
        return;
    };
    // The next deployment shows whether it has worked.
    for part in line.split("; then ") {
        let is_named = |host: &&&str| part.contains(&format!(" on {host}, and run"));
        let host = world.hosts().iter().find(is_named).unwrap_or(&CONSOLE);
        let _ = commands(part).next().map(|it| world.sh(host, it));
    }
}

/// Takes back the source of a move whose end a restore has lost, with the commands in `text`.
pub(super) fn revive(world: &World, text: &str) {
    let mut advised = commands(text).skip_while(|it| !it.starts_with("swarm volume revive"));
    if let (Some(revive), Some(adopt)) = (advised.next(), advised.next())
        && let Some(host) = adopt.rsplit(' ').next()
    {
        // The next deployment shows whether it has worked.
        let _ = world.sh(host, revive).and_then(|_| world.run(adopt));
    }
}
