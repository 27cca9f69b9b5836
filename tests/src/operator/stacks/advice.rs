//! Finds, checks and follows the commands that the product prints as advice.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use serde_json::Value;
use swarm_lab::wait_until;

use super::images::DATA;
use super::store::Backing;
use super::violation::{Rule, Violation};
use super::world::{World, query};
use crate::cluster::WAIT_TIMEOUT;
use crate::operator::site::CONSOLE;

/// Marks a remedy that costs no record which a slot serves.
const KEEPS_DATA: &str = "keep the data in use";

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

/// Follows one of the remedies for an error, a warning or an unused copy that the last step has left. That must
/// end the finding.
pub(super) fn follow(world: &World, rng: &mut StdRng) -> Result<()> {
    let findings = world.facts.lock().findings.clone();
    let serious = findings
        .iter()
        .filter(|it| it["Severity"] != "note" || it["Code"] == "diverged");
    let all = serious.flat_map(|finding| remedies(advice_of(finding)).map(move |it| (finding, it)));
    let Some(&(finding, remedy)) = Vec::from_iter(all).choose(rng) else {
        return Ok(());
    };
    run_remedy(world, &message_of(finding), remedy)?;
    let is_same = |it: &Value| {
        it["Affected"] == finding["Affected"] && ageless_text(it) == ageless_text(finding)
    };
    wait_until(WAIT_TIMEOUT / 2, "the advice has ended its finding", || {
        ensure!(!world.findings()?.iter().any(is_same), "{finding}");
        Ok(Some(()))
    })
}

/// Returns a finding's text without the parts such as "from 5 seconds ago".
fn ageless_text(finding: &Value) -> String {
    let parts = finding["Text"].as_str().unwrap_or_default().split(" from ");
    parts
        .map(|it| it.split_once(" ago").map_or(it, |it| it.1))
        .collect()
}

fn message_of(finding: &Value) -> String {
    format!("{}: {}", finding["Text"], advice_of(finding))
}

fn advice_of(finding: &Value) -> &str {
    finding["Advice"].as_str().unwrap_or_default()
}

/// Returns the alternatives in `advice` whose commands change something, and have no placeholder.
fn remedies(advice: &str) -> impl Iterator<Item = &str> {
    let ends = advice.match_indices([';', '.']).map(|it| it.0);
    let goes_on = |rest: &str| {
        let after_command = rest.strip_prefix("; `").and_then(|it| it.split_once('`'));
        rest.starts_with("; then ") || after_command.is_some_and(|it| it.1.starts_with(" then "))
    };
    let ends = ends.filter(move |at| advice[at + 1..].starts_with(' ') && !goes_on(&advice[*at..]));
    let parts = ends.chain([advice.len()]).scan(0, |start, end| {
        Some(&advice[std::mem::replace(start, end)..end])
    });
    let is_change = |command: &str| {
        !command
            .split(' ')
            .any(|it| ["why", "logs", "ps", "ls"].contains(&it))
    };
    let is_incomplete = |it: &str| it.contains(char::is_uppercase) || it == "swarm volume rm";
    parts.filter(move |part| commands(part).any(is_change) && !commands(part).any(is_incomplete))
}

/// Runs the commands of a `remedy` in `message`, each on the host that is named beside it.
fn run_remedy(world: &World, message: &str, remedy: &str) -> Result<()> {
    if !remedy.contains(KEEPS_DATA) {
        world.facts.lock().losses.followed.push(message.to_owned());
    }
    commands(remedy).try_for_each(|it| world.sh(host_of(world, remedy, it), it).map(drop))
}

fn host_of(world: &World, remedy: &str, command: &str) -> &'static str {
    let is_named = |host: &&&str| remedy.contains(&format!("`{command}` on {host}"));
    world.hosts().iter().find(is_named).unwrap_or(&CONSOLE)
}

/// Returns `volume` to `host`, which has its diverged original, with the first remedy for that finding.
pub(super) fn fail_back(world: &World, volume: &str, host: &str) -> Result<()> {
    let about = format!("{host} has a diverged copy");
    let finding = wait_until(WAIT_TIMEOUT / 2, &about, || {
        Ok(world.findings()?.into_iter().find(|it| {
            // One finding covers all volumes that move together.
            let mut words = commands(advice_of(it)).flat_map(str::split_whitespace);
            ageless_text(it).contains(&about) && words.any(|word| word == volume)
        }))
    })?;
    let remedy = remedies(advice_of(&finding)).next().unwrap_or_default();
    ensure!(
        remedy.contains(KEEPS_DATA) && remedy.contains("`swarm volume move "),
        "the first advice is no fail-back: {finding}"
    );
    // The returned host may still be stopping the task that had the original.
    commands(remedy).try_for_each(|command| {
        wait_until(WAIT_TIMEOUT / 4, command, || {
            let host = host_of(world, remedy, command);
            world.sh(host, command).map(|_| Some(()))
        })
    })
}

/// Returns the commands with which the refusals in `text` offer the newer of two copies.
pub(super) fn for_newer_data(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter_map(|line| {
        let offer = line.split_once("to use the newer data, ")?.1;
        commands(offer.split_once("; to use the older data")?.0).last()
    })
}

/// Removes the diverged copies on `host`, as their findings advise.
pub(super) fn remove_diverged(world: &World, host: &str) -> Result<()> {
    let findings = world.findings()?;
    let advice = findings
        .iter()
        .filter(|it| it["Code"] == "diverged")
        .map(advice_of);
    let removals = advice.flat_map(|text| {
        commands(text).filter(move |it| {
            it.starts_with("swarm volume rm ") && it.ends_with(&format!(" --node {host}"))
        })
    });
    let names = removals.flat_map(|it| it.split(' ').skip(3).take_while(|word| *word != "--node"));
    BTreeSet::from_iter(names).into_iter().try_for_each(|name| {
        let command = format!("swarm volume rm {name} --node {host}");
        world.sh(CONSOLE, &command).map(drop)
    })
}

/// Gives up the data of lost disks that no backup has, with the commands in `text`.
pub(super) fn forget_lost(world: &World, text: &str) {
    let lines = text
        .lines()
        .filter(|it| it.contains("bound directory") || it.contains("which has no backup"))
        // A node that is down has a copy.
        .filter(|it| !it.contains("and run the command again"));
    let advised = lines.flat_map(commands);
    for command in BTreeSet::from_iter(advised.filter(|it| it.starts_with("swarm volume forget"))) {
        if world.run(&format!("{command} --force")).is_ok() {
            note_forgotten(world, command.split(' ').nth(3).unwrap_or_default());
        }
    }
}

/// Notes the directories that the user gives up with the directory or volume `name`.
///
/// A volume that was there from the start is not among them, since it must be in the first backup.
fn note_forgotten(world: &World, name: &str) {
    let (stores, facts) = (world.wanted().stores, &mut *world.facts.lock());
    for slot in &facts.slots {
        let store = &stores[slot.store];
        let places = store.places(&slot.number);
        let forgotten = places.iter().find(|(path, backing)| match backing {
            Backing::Bind(source) => source == name,
            Backing::Volume(source) => source == name && store.later_mounts.contains(path),
            _ => false,
        });
        let Some((path, _)) = forgotten else {
            continue;
        };
        // The image's `VOLUME`s go with the slot's last data.
        let is_last = path == DATA || store.volume("").is_none();
        for (other, backing) in &places {
            if other == path || (is_last && *backing == Backing::Kept) {
                facts
                    .losses
                    .discarded
                    .insert((slot.name(), other.clone()), 0);
            }
        }
    }
}

/// Makes the choices for which `swarm status` says that a slot waits.
pub(super) fn choose_copies(world: &World) -> Result<()> {
    for finding in world.findings()? {
        if finding["Code"] == "diverged" && finding["Severity"] == "error" {
            let adopt =
                commands(advice_of(&finding)).find(|it| it.starts_with("swarm volume adopt"));
            adopt.map_or(Ok(()), |it| {
                run_remedy(world, &message_of(&finding), &format!("`{it}`"))
            })?;
        }
    }
    Ok(())
}

/// Removes the unused copies of the volumes that slots have elsewhere, if `text` says that a new slot
/// cannot choose among the copies of a name. Returns whether it says so.
pub(super) fn remove_spare_copies(world: &World, text: &str) -> bool {
    if !text.contains(" has separate copies on ") {
        return false;
    }
    // A copy that is in dispute may have the newer data.
    let list = "swarm volume ls --all-nodes --format '{{.Name}}|{{.Node}}|{{.State}}|{{.UsedBy}}'";
    let listing = choose_copies(world).and_then(|()| query(CONSOLE, list));
    for (name, host) in spare_copies(&listing.unwrap_or_default()) {
        // The next deployment shows whether it has worked.
        let _ = world.run(&format!("swarm volume rm {name} --node {host}"));
    }
    true
}

/// Returns the name and the host of each unused volume without slots whose namesake has some. Each line
/// of `listing` is "NAME|NODE|STATE|SLOTS".
fn spare_copies(listing: &str) -> Vec<(&str, &str)> {
    let rows = Vec::from_iter(listing.lines().map(|it| Vec::from_iter(it.split('|'))));
    let has_slots = |wanted: &str| {
        rows.iter().any(
            |row| matches!(row[..], [name, _, _, slots] if name == wanted && !slots.is_empty()),
        )
    };
    let spare = rows.iter().filter_map(|row| match row[..] {
        [name, host, "unused", ""] if has_slots(name) => Some((name, host)),
        _ => None,
    });
    spare.collect()
}

/// Moves volumes that one task mounts to one node, with the commands in `text`.
pub(super) fn reunite(world: &World, text: &str) {
    let Some(line) = text.lines().find(|it| it.contains("on different nodes")) else {
        return;
    };
    // The next deployment shows whether it has worked.
    let _ = remedies(line).next().map(|it| run_remedy(world, line, it));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_remedy_has_all_its_steps_and_no_alternative() {
        let advice = "see `swarm why db`; run `swarm a db.1`; then `swarm b`. Or `swarm c NODE`; or `swarm d`";
        let all = remedies(advice).map(|it| Vec::from_iter(commands(it)));
        assert_eq!(
            Vec::from_iter(all),
            [&["swarm a db.1", "swarm b"][..], &["swarm d"]]
        );
    }

    #[test]
    fn a_spare_copy_has_no_slot_and_is_not_the_only_one() {
        let listing = "db|h1|unused|app_db.1\ndb|h2|unused|\ndb|h3|standby|\nold|h2|unused|";
        assert_eq!(spare_copies(listing), [("db", "h2")]);
    }

    #[test]
    fn a_fail_back_is_one_remedy_and_a_removal_needs_a_name() {
        let advice = "run `swarm volume rm db` on h2; `swarm b` then returns it. Or `swarm c`, and `swarm volume rm`; `swarm d`";
        let all = remedies(advice).map(|it| Vec::from_iter(commands(it)));
        assert_eq!(
            Vec::from_iter(all),
            [&["swarm volume rm db", "swarm b"][..], &["swarm d"]]
        );
    }
}
