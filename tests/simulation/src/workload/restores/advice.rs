//! Runs the commands that waiting tasks recommend.

use std::collections::BTreeMap;

use swarm_proto::v1::{PlanRestoreRequest, RestorePhase, RestoreStepKind, Task, TaskState};
use swarm_store::State;

use super::super::Client;
use super::super::volumes::remove_volume;
use super::commands::{for_copy, for_file, for_node};
use crate::units::SECOND;
use crate::volumes::ledger::host_named;
use crate::volumes::{backups, content};
use crate::{check, world};

/// How long a task waits before the user acts, in nanoseconds. Most outages are shorter.
const PATIENCE: u64 = 8 * SECOND;

/// Returns the words of each `swarm ...` command in a message.
fn commands(message: &str) -> Vec<Vec<&str>> {
    let quoted = message.split('`').skip(1).step_by(2);
    let commands = quoted.filter_map(|it| it.strip_prefix("swarm "));
    commands.map(|it| it.split(' ').collect()).collect()
}

/// Returns why a task waits.
fn message(task: &Task) -> Option<&str> {
    let waits = task.state() < TaskState::Running && task.desired_state() <= TaskState::Running;
    let status = task.status.as_ref().filter(|_| waits)?;
    Some(&*status.err).filter(|it| it.contains('`'))
}

impl Client {
    pub(super) async fn follow_advice(mut self) {
        let mut since = BTreeMap::<String, u64>::new();
        loop {
            world::sleep(SECOND).await;
            let Some(state) = check::newest() else {
                continue;
            };
            since.retain(|id, _| state.task(id).is_some_and(|it| message(it).is_some()));
            for task in state.tasks().filter(|it| message(it).is_some()) {
                since.entry(task.id.clone()).or_insert_with(world::now);
            }
            // A promotion must end without the user.
            let mut restores = state.volume_restores();
            if restores.any(|it| it.phase() == RestorePhase::Promoting) {
                continue;
            }
            let longest = since.iter_mut().min_by_key(|(_, at)| **at);
            let Some((id, at)) = longest.filter(|(_, at)| world::now() > **at + PATIENCE) else {
                continue;
            };
            *at = world::now() - PATIENCE / 2;
            let advice = state
                .task(id)
                .and_then(|it| message(it))
                .unwrap_or_default();
            tracing::info!(advice, "the user follows a task's advice");
            for command in commands(advice) {
                if self.run_command(&command, &state).await.is_some() {
                    break;
                }
            }
        }
    }

    /// Returns `None` if the user goes on to the next command.
    async fn run_command(&mut self, command: &[&str], state: &State) -> Option<()> {
        // A slot also waits for the only volume of a name, to which it need not be bound.
        let on = |name: &str, host: &str| {
            let all = state.volumes_after("");
            let named = all.filter(|it| it.name() == name && it.hostname == host);
            named.min_by_key(|it| it.bindings.is_empty())
        };
        let request = match *command {
            ["node", "restore", host] => return self.restore_or_choose(host, state).await,
            ["volume", "restore", ref rest @ ..] => return self.restore_files(rest, state).await,
            ["volume", "adopt", _, "NODE", ..] => return None,
            ["volume", "adopt", name, host] => {
                let request = for_copy(name, host);
                if self.plan(&request).await?.is_empty() {
                    let bound = on(name, host).filter(|it| !it.bindings.is_empty())?;
                    self.settle_dispute(bound, state).await;
                    return Some(());
                }
                request
            }
            ["volume", "adopt", name, host, "--from", from] => PlanRestoreRequest {
                from: from.to_owned(),
                ..for_copy(name, host)
            },
            ["volume", "move", name, "NODE", "--from", host] => {
                let others = state
                    .nodes()
                    .filter(|it| it.is_ready() && it.hostname() != host);
                let target = self.rng.pick(&Vec::from_iter(others))?.id.clone();
                self.move_to(on(name, host)?, target).await;
                return None;
            }
            ["volume", "move", name, target, "--from", host] => {
                self.move_to(on(name, host)?, target.to_owned()).await;
                return None;
            }
            ["volume", "rm", name, "--node", "NODE"] => {
                self.keep_one_copy(name, state).await;
                return Some(());
            }
            ["volume", "rm", name, "--node", host] => {
                remove_volume(host_named(host)?, name.to_owned());
                return None;
            }
            ["volume", "forget", name, "--node", host] => {
                // The user starts empty only if nothing else is left, so other advice has to work.
                self.forget(on(name, host).filter(|it| !content::survives(it))?)
                    .await;
                return Some(());
            }
            _ => return None,
        };
        self.restore(request).await.first().map(drop)
    }

    /// Runs `node restore`. If that starts nothing, runs the first choice that it offers.
    async fn restore_or_choose(&mut self, host: &str, state: &State) -> Option<()> {
        let request = for_node(state, host)?;
        let started = self.restore(request.clone()).await;
        if !started.is_empty() {
            return Some(());
        }
        let mut steps = self.plan(&request).await?;
        steps.retain(|it| it.kind() == RestoreStepKind::Problem);
        for advice in steps.iter().map(|it| &it.message) {
            for command in commands(advice).iter().filter(|it| it[0] == "volume") {
                if Box::pin(self.run_command(command, state)).await.is_some() {
                    return Some(());
                }
            }
        }
        None
    }

    /// Runs `volume restore` with these arguments. Without a file, takes the newest of each lost volume.
    async fn restore_files(&mut self, arguments: &[&str], state: &State) -> Option<()> {
        let (from, file) = match *arguments {
            ["--replace", "--from", from, _, file] => (from, file),
            [_, file] => ("", file),
            _ => ("", ""),
        };
        let catalogue = backups::catalogue();
        let lost = state
            .volumes_after("")
            .filter(|it| !it.bindings.is_empty() && !content::is_reachable(state, it));
        let files =
            match catalogue.iter().find(|it| it.name == file) {
                Some(named) => vec![named],
                None => Vec::from_iter(lost.filter_map(|volume| {
                    catalogue.iter().find(|it| it.volume_name == volume.name())
                })),
            };
        let mut started = None;
        for file in files {
            let request = PlanRestoreRequest {
                replace: !from.is_empty(),
                from: from.to_owned(),
                ..for_file(file.clone())
            };
            started = started.or(self.restore(request).await.first().map(drop));
        }
        started
    }
}
