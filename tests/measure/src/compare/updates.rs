//! Applies generated updates to a service on Docker Swarm and on `swarm`, and compares how many
//! tasks keep running and how they are spread.
//!
//! Docker itself spreads unevenly at times (moby/moby#34414), so its result is only a lower bound.

mod sequence;
mod tasks;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::WAIT_TIMEOUT;

use self::sequence::Step;
use self::tasks::Task;
use super::driver::{Client, call};

/// Pause between two samples. A task takes ten times as long to stop.
const INTERVAL: Duration = Duration::from_millis(100);
/// Times without a change that end a step: at its target, if it has none, and short of its target.
const QUIET_CONVERGED: Duration = Duration::from_secs(2);
const QUIET_BLOCKED: Duration = Duration::from_secs(6);
const QUIET_STUCK: Duration = Duration::from_secs(30);
/// Time for a step whose tasks keep changing.
const STEP_TIMEOUT: Duration = Duration::from_secs(180);

/// The effect of a step on one cluster.
#[derive(Debug)]
struct Effect {
    /// The least number of tasks that ran at once.
    fewest: usize,
    /// The final numbers of tasks by node, in descending order.
    spread: Vec<usize>,
    /// Whether the step has a target and has not reached it.
    is_stuck: bool,
}

impl Effect {
    /// Returns the respect in which this is worse than `docker`, if any.
    fn shortfall(&self, docker: &Self) -> Option<&'static str> {
        let total = |effect: &Self| effect.spread.iter().sum::<usize>();
        if self.is_stuck {
            Some("the update has not finished")
        } else if self.fewest < docker.fewest {
            Some("fewer tasks were running")
        } else if total(self) == total(docker) && self.spread > docker.spread {
            Some("the spread is worse")
        } else {
            None
        }
    }
}

/// Runs the sequence of `seed` on both clusters, and prints each step. Returns the number of steps
/// in which `swarm` did worse.
///
/// # Errors
/// Fails if a cluster rejects a command, or Docker does not start the service.
pub fn run(seed: u64, docker: &Client, ours: &Client) -> Result<usize> {
    // Unique on this machine, because tasks are found by their service's name.
    let name = |side: &str| format!("{side}-{}-{seed}", std::process::id());
    let (their_name, our_name) = (name("docker"), name("swarm"));
    let mut worse = 0;
    for (number, step) in sequence::generate(seed).iter().enumerate() {
        println!("seed {seed}, step {number}: {}", step.flags);
        let apply = |client: &Client, name: &str| {
            let line = match number {
                0 => format!("create --detach {} {}", step.flags, tasks::arguments(name)),
                _ => format!("update --detach {} {name}", step.flags),
            };
            let before = tasks::running(name)?.len();
            // Docker rejects an update that races with its own write of the update's status.
            wait_until(WAIT_TIMEOUT, &line, || service(client, &line).map(Some))?;
            observe(name, step, before)
        };
        let (theirs, here) = std::thread::scope(|scope| {
            let theirs = scope.spawn(|| apply(docker, &their_name));
            let here = apply(ours, &our_name);
            (
                theirs
                    .join()
                    .unwrap_or_else(|_| Err(anyhow!("it panicked"))),
                here,
            )
        });
        let (theirs, here) = (theirs.context("docker")?, here.context("swarm")?);
        println!("    docker  {theirs:?}\n    swarm   {here:?}");
        ensure!(
            number > 0 || !theirs.is_stuck,
            "Docker has not started the service"
        );
        if let Some(shortfall) = here.shortfall(&theirs) {
            let listing = service(ours, &format!("ps --no-trunc {our_name}"))?;
            println!("    WORSE: {shortfall}\n{listing}");
            worse += 1;
        }
    }
    service(docker, &format!("rm {their_name}"))?;
    service(ours, &format!("rm {our_name}"))?;
    Ok(worse)
}

/// Runs `service LINE`, and returns its standard output.
fn service(client: &Client, line: &str) -> Result<String> {
    let args = shlex::split(&format!("service {line}")).context("an open quote")?;
    Ok(call(client, &args)?.0)
}

/// Samples a service's tasks until they stop changing. `before` is their number before the step.
fn observe(name: &str, step: &Step, before: usize) -> Result<Effect> {
    let begin = Instant::now();
    let (mut known, mut changed) = (BTreeSet::new(), begin);
    let mut counts = Vec::new();
    loop {
        let running = tasks::running(name)?;
        counts.push(running.len());
        if running != known {
            (known, changed) = (running, Instant::now());
        }
        let is_converged = step.target.map(|target| {
            known.len() == target.replicas
                && known.iter().all(|task| task.version == target.version)
        });
        let quiet = match is_converged {
            Some(true) => QUIET_CONVERGED,
            None => QUIET_BLOCKED,
            Some(false) => QUIET_STUCK,
        };
        if changed.elapsed() >= quiet {
            return Ok(Effect {
                fewest: fewest(&counts).min(before),
                spread: spread(&known),
                is_stuck: is_converged == Some(false),
            });
        }
        ensure!(
            begin.elapsed() < STEP_TIMEOUT,
            "the tasks of {name} keep changing"
        );
        std::thread::sleep(INTERVAL);
    }
}

/// Returns the lowest count that two successive samples confirm. A sample is not atomic, so it can
/// miss both a task and its successor.
fn fewest(counts: &[usize]) -> usize {
    let confirmed = counts.windows(2).map(|pair| pair[0].max(pair[1]));
    confirmed.min().unwrap_or(0)
}

fn spread(tasks: &BTreeSet<Task>) -> Vec<usize> {
    let mut by_node = BTreeMap::<&str, usize>::new();
    for task in tasks {
        *by_node.entry(&task.node).or_default() += 1;
    }
    let mut counts: Vec<usize> = by_node.into_values().collect();
    counts.sort_unstable_by(|a, b| b.cmp(a));
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fewer_tasks_or_a_fuller_node_are_worse() {
        let effect = |fewest: usize, spread: &[usize]| Effect {
            fewest,
            spread: spread.to_vec(),
            is_stuck: false,
        };
        let is_worse = |ours: Effect| ours.shortfall(&effect(2, &[2, 1])).is_some();
        assert!(is_worse(effect(1, &[1, 1, 1])));
        assert!(is_worse(effect(3, &[3])));
        assert!(!is_worse(effect(2, &[2, 1])));
        assert!(!is_worse(effect(2, &[1, 1, 1])));
        assert!(!is_worse(effect(4, &[2, 2])));
    }

    #[test]
    fn a_dip_needs_two_samples() {
        assert_eq!(fewest(&[3, 1, 3, 2, 2, 3]), 2);
    }
}
