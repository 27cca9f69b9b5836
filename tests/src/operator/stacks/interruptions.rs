//! Restores and promotions whose command is killed, or whose premise ends while it prompts.

use anyhow::{Result, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;
use swarm_lab::{Lab, wait_until};

use super::disasters;
use super::moves;
use super::standbys::Protected;
use super::world::{World, query};
use crate::cluster::WAIT_TIMEOUT;
use crate::operator::site::CONSOLE;

/// Part of the finding for a restore that has begun, and lacks its data.
const AWAITS_DATA: &str = "waits for the backup";

/// Returns a script that runs `command` until `condition` holds, and then kills it. Its output is in `$log`.
/// The script fails if the command ends before that.
fn kill_when(command: &str, condition: &str) -> String {
    format!(
        "log=$(mktemp); trap 'cat $log; rm $log' EXIT
        env {command} >$log 2>&1 & pid=$!
        for _ in $(seq 3000); do ! {{ {condition}; }} || break; kill -0 $pid; sleep 0.01; done
        kill -9 $pid || true; {condition}"
    )
}

/// Kills `node restore` at the first line with which it announces a change. The managers must complete
/// the promotion.
pub(super) fn kill_promotion(world: &World, rng: &mut StdRng) -> Result<()> {
    let Some(it) = Protected::draw(world, rng)? else {
        return Ok(());
    };
    let (host, volume, backups) = (it.slot.host, &it.volume, disasters::location(world));
    let command = format!("swarm node restore -y {host} {backups}");
    let promoted = format!(
        "swarm volume ls --all-nodes --format '{{{{.Name}}}} {{{{.Node}}}} {{{{.UsedBy}}}} {{{{.State}}}}' |
            grep -E '^{volume} [^ ]+ [^ ]' | grep -vE ' {host} |standby|superseded'"
    );
    disasters::lose(world, host, rng.random(), &it.copied, || {
        let script = kill_when(&command, "grep -qE '^(Promote|Restore) ' $log");
        disasters::run_restore(world, &script)?;
        // The command was confirmed for volumes that it has not named yet.
        world.facts.lock().losses.restores += &format!("{volume}\n");
        wait_until(WAIT_TIMEOUT / 2, "the promotion has completed", || {
            query(CONSOLE, &promoted).map(|_| Some(()))
        })
    })
}

/// Takes a volume back to a backup, with a command that is killed during the upload and then run again.
pub(super) fn kill_restore(world: &World, rng: &mut StdRng) -> Result<()> {
    let Some((slot, volume)) = moves::any_volume(world, rng)? else {
        return Ok(());
    };
    let pad = "dd if=/dev/urandom of=/data/padding bs=1k count=1500 status=none";
    world.sh(slot.host, &format!("swarm exec {} {pad}", slot.task))?;
    let is_waiting = |it: &serde_json::Value| {
        let text = it.to_string();
        text.contains(AWAITS_DATA) && text.contains(&format!("volume {volume}"))
    };
    disasters::take_back(world, rng, (&slot, &volume), |command, file| {
        // The command holds the pipe open itself, so it waits for the rest.
        let interrupted = kill_when(
            &format!("{command} - <>{file}.pipe"),
            &format!("[ -e {file}.sent ] && swarm status --format json | grep -q '{AWAITS_DATA}'"),
        );
        world.run(&format!(
            "mkfifo {file}.pipe; (timeout 30 head -c 1000000 {file} 1<>{file}.pipe && touch {file}.sent) 2>/dev/null >&2 &
            {interrupted}"
        ))?;
        Ok(format!("{command} - <{file}"))
    })?;
    ensure!(
        !world.findings()?.iter().any(is_waiting),
        "the killed restore of {volume} still waits"
    );
    Ok(())
}

/// Lets a lost node return while `node restore` prompts, and then agrees. The command must fail, and no
/// record may be missing.
pub(super) fn return_during_prompt(world: &World, rng: &mut StdRng) -> Result<()> {
    let Some(Protected { slot, .. }) = Protected::draw(world, rng)? else {
        return Ok(());
    };
    let (host, backups) = (slot.host, disasters::location(world));
    let file = world.path(&format!("prompt-{}", rng.random::<u32>()));
    let file = file.display();
    let _reserved = world.reserve(host);
    world.lab("power off", host, Lab::power_off)?;
    let prompted = disasters::await_status(world, host, "Down").and_then(|()| {
        world.run(&format!(
            "rm -f {file}; mkfifo {file}; : >{file}.log
            (swarm node restore --timeout 20s {host} {backups} <>{file} && echo exit 0 || echo exit $?) >{file}.log 2>&1 &"
        ))?;
        world.insist(CONSOLE, &format!("grep -E 'y/N|^exit' {file}.log"))
    });
    let written = world.ledger.lines(&slot.name()).len();
    world.lab("power on", host, Lab::power_on)?;
    ensure!(prompted?.contains("y/N"), "the restore has not prompted");
    let has_returned = wait_until(WAIT_TIMEOUT, "the slot writes again", || {
        Ok((world.ledger.lines(&slot.name()).len() > written).then_some(()))
    });
    let has_returned = has_returned.and_then(|()| disasters::await_status(world, host, "Ready"));
    let answer = if has_returned.is_ok() { "y" } else { "n" };
    world.run(&format!("echo {answer} 1<>{file}"))?;
    let log = world.insist(
        CONSOLE,
        &format!("grep -q 'exit [0-9]*$' {file}.log; cat {file}.log"),
    )?;
    if world.facts.lock().has_two_faults && log.contains(" restored on ") {
        // The other fault has made the node unreachable again.
        disasters::note_destruction(world, &[host]);
        world.facts.lock().losses.restores += &log;
        return Ok(());
    }
    ensure!(
        !log.trim_end().ends_with("exit 0"),
        "the restore has succeeded although {host} has returned: {log}"
    );
    has_returned
}
