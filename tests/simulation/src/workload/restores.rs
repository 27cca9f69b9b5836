//! The user in the scenario of restores: keeps standbys and backups, loses nodes, and recovers.
//!
//! Operations overlap, like commands in several terminals. Only the loss of the manager ends the
//! others.

mod advice;
mod commands;
mod managers;
mod nodes;

use std::sync::Arc;

use parking_lot::Mutex;
use swarm_proto::v1::{ClusterVolume, RestorePhase, TaskState};
use swarm_store::State;
use tokio::task::JoinSet;

use super::Client;
use super::volumes::{self, DB, SHARDS, Template};
use crate::rng::Rng;
use crate::sim::Sim;
use crate::units::{HostId, MILLI, SECOND};
use crate::volumes::ledger::host_named;
use crate::{check, goal, pairs, scenario, world};

/// The services, besides that of the stack. Each volume belongs to one slot.
const SERVICES: [Template; 2] = [DB, SHARDS];
/// Mean delay between two operations, in nanoseconds.
const PAUSE: u64 = 1500 * MILLI;
/// Interval at which the user looks at the cluster, in nanoseconds.
const POLL_INTERVAL: u64 = 100 * MILLI;
/// Time limit for each step after the faults have ended, in nanoseconds.
const SETTLE_LIMIT: u64 = 90 * SECOND;

/// What the user does, besides the operations on volumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Deploys a service with or without the label for a standby.
    Label,
    BackUpVolumes,
    BackUpState,
    /// Loses a node for good, and runs `node restore`.
    LoseNode,
    /// Loses a node, and runs `volume restore NAME FILE` with any of its backups.
    RestoreFile,
    /// Runs `volume restore --replace` for a volume that is intact.
    RestoreInPlace,
    /// Runs `volume adopt` for any copy.
    Adopt,
    /// Restores a node that returns between the plan and the hand-over.
    Return,
    /// Restores a node with a client that is killed after `StartRestores`.
    KillClient,
    /// Rolls the disk of a volume back.
    RollBack,
    /// Leaves the node of a standby without room for its second tree for a while.
    Crowd,
    /// Loses the only manager, and runs `restore` on a new host.
    RestoreState,
    /// Likewise, with `leave` and `restore` on a worker.
    RestoreOnSurvivor,
    /// Likewise, with `recover --from-agents` and a new deployment.
    RecoverFromAgents,
}

/// Base weights of the operations, which each seed then randomizes.
pub const OPERATIONS: [(Operation, u64); 14] = [
    (Operation::Label, 4),
    (Operation::BackUpVolumes, 12),
    (Operation::BackUpState, 10),
    (Operation::LoseNode, 5),
    (Operation::RestoreFile, 5),
    (Operation::RestoreInPlace, 3),
    (Operation::Adopt, 3),
    (Operation::Return, 6),
    (Operation::KillClient, 4),
    (Operation::RollBack, 6),
    (Operation::Crowd, 2),
    (Operation::RestoreState, 3),
    (Operation::RestoreOnSurvivor, 4),
    (Operation::RecoverFromAgents, 3),
];

/// Runs the scenario to its end.
pub async fn run(seed: u64) {
    let mut user = User {
        seed,
        rng: Rng::new(seed, "restores"),
        clients: 0,
        commands: JoinSet::new(),
    };
    let result = user.run().await;
    world::after(0, |sim| match result {
        Ok(()) => sim.done(),
        Err(reason) => sim.fail(reason),
    });
}

struct User {
    seed: u64,
    rng: Rng,
    clients: u64,
    /// The commands in progress.
    commands: JoinSet<()>,
}

impl User {
    /// Returns a client without connections, like a new process of the CLI.
    fn client(&mut self) -> Client {
        self.clients += 1;
        Client::new(self.seed, &format!("user{}", self.clients))
    }

    async fn run(&mut self) -> Result<(), String> {
        let mut own = pairs::weights(self.seed, &mut self.rng, &OPERATIONS);
        own.extend([
            (Operation::BackUpVolumes, 8),
            (Operation::BackUpState, 4),
            (Operation::Return, 10),
        ]);
        let mut others = pairs::weights(self.seed, &mut self.rng, &volumes::OPERATIONS);
        others.extend([
            (volumes::Operation::Deploy, 8),
            (volumes::Operation::Move, 8),
        ]);
        self.begin_routine();
        self.client().deploy_missing().await;
        world::sleep(5 * SECOND).await;
        while !scenario::healing() {
            world::sleep(self.rng.around(PAUSE)).await;
            let Some(state) = check::newest() else {
                continue;
            };
            let mut client = self.client();
            if self.rng.once_in(3) {
                let operation = self.rng.weighted(&others);
                self.commands.spawn(async move {
                    if client.operate(operation, &SERVICES, &state).await.is_some() {
                        begin(operation);
                    }
                });
                continue;
            }
            let operation = self.rng.weighted(&own);
            if !operation.loses_manager() {
                self.commands.spawn(async move {
                    client.perform(operation, &state).await;
                });
            } else if let Some(loss) = managers::Loss::plan(operation, &mut self.rng) {
                self.commands.shutdown().await;
                loss.recover(self).await?;
                self.begin_routine();
            }
        }
        self.finish().await
    }

    /// Starts to look after the nodes, and to follow the advice of waiting tasks.
    fn begin_routine(&mut self) {
        let (nodes, advice) = (self.client(), self.client());
        self.commands.spawn(nodes.keep_nodes());
        self.commands.spawn(advice.follow_advice());
    }

    /// Checks that all slots run and get standbys, and that one more promotion needs no client.
    async fn finish(&mut self) -> Result<(), String> {
        // Commands in progress may still take a node down.
        world::sleep(nodes::OUTAGE_MAX).await;
        self.commands.shutdown().await;
        self.begin_routine();
        settle(unconverged).await?;
        if scenario::machines() == 1 {
            return Ok(());
        }
        scenario::with(|scenario| scenario.wants_standbys = true);
        let mut client = self.client();
        client.deploy_if_missing(DB).await;
        let state = check::newest().ok_or("there is no manager")?;
        client.deploy(DB, &state).await;
        world::sleep(SECOND).await;
        settle(unconverged).await?;
        let record = crate::volumes::ledger::counts().records;
        settle(|state| lagging_standby(state, record)).await?;
        self.commands.shutdown().await;
        let state = check::newest().ok_or("there is no manager")?;
        let volume = of_db(&state).next().ok_or("no slot has a volume")?;
        let Some(host) = nodes::lose_for_good(volume, SETTLE_LIMIT).await else {
            return Ok(());
        };
        let request = commands::for_node(
            &*check::newest().ok_or("there is no manager")?,
            &format!("h{host}"),
        );
        let request = request.ok_or("no slot waits for a lost node")?;
        // The node may have been the leader.
        let steps = loop {
            match client.plan(&request).await {
                Some(steps) => break steps,
                None => world::sleep(SECOND).await,
            }
        };
        let wanted = client.agree(&request, steps);
        let mut promotions = client.start(wanted).await.unwrap_or_default();
        promotions.retain(|it| it.phase() == RestorePhase::Promoting);
        settle(|state| {
            let mut stored = promotions
                .iter()
                .filter_map(|it| state.volume_restore(&it.id));
            let left = stored.find(|it| it.phase() != RestorePhase::Complete)?;
            Some(format!(
                "a promotion without a client is not complete: {left:?}"
            ))
        })
        .await
    }
}

impl Operation {
    fn loses_manager(self) -> bool {
        matches!(
            self,
            Self::RestoreState | Self::RestoreOnSurvivor | Self::RecoverFromAgents
        )
    }
}

impl Client {
    /// Performs one operation on objects from `state`. Returns `None` if there are none.
    async fn perform(&mut self, operation: Operation, state: &State) -> Option<()> {
        let bound = state.volumes_after("").filter(|it| !it.bindings.is_empty());
        let volume = self.rng.pick(&Vec::from_iter(bound.cloned())).cloned();
        match operation {
            Operation::Label => {
                begin(operation);
                let is_wanted = !self.rng.once_in(3);
                scenario::with(|scenario| scenario.wants_standbys = is_wanted);
                let template = *self.rng.pick(&SERVICES)?;
                self.deploy(template, state).await;
                scenario::with(|scenario| scenario.wants_standbys = true);
            }
            Operation::BackUpVolumes => {
                begin(operation);
                let only = volume.filter(|_| self.rng.once_in(3));
                for volume in state.volumes_after("") {
                    if only.iter().all(|it| it.id == volume.id) {
                        self.back_up(volume).await;
                    }
                }
            }
            Operation::BackUpState => {
                // A task that has yet to create its volume would start before a restore could act.
                let mut tasks = state
                    .tasks()
                    .filter(|it| it.desired_state() <= TaskState::Running);
                tasks
                    .all(|it| it.state() == TaskState::Running)
                    .then_some(())?;
                begin(operation);
                crate::volumes::backups::save_state(state);
            }
            Operation::RestoreInPlace => self.restore_in_place(&*volume?, state).await?,
            Operation::Adopt => self.adopt_any(state).await?,
            Operation::RollBack => self.roll_back(&*volume?).await?,
            Operation::Crowd => self.crowd(&*volume?, state).await?,
            _ => self.lose_node(operation, state).await?,
        }
        Some(())
    }

    /// Creates the services that the cluster lacks.
    async fn deploy_missing(&mut self) {
        for template in SERVICES {
            self.deploy_if_missing(template).await;
        }
    }

    async fn deploy_if_missing(&mut self, template: Template) {
        while let Some(state) =
            check::newest().filter(|it| it.service_by_name(template.0).is_none())
        {
            if let Some(refusal) = self.deploy(template, &state).await {
                self.follow_refusal(&refusal).await;
            }
            world::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Records that an operation begins.
fn begin(operation: impl std::fmt::Debug) {
    tracing::info!(?operation, "the user begins an operation");
    pairs::begin(operation);
}

/// Waits until `find` returns something for the newest state, for at most `limit` nanoseconds.
async fn wait_for<T>(limit: u64, find: impl Fn(&State) -> Option<T>) -> Option<T> {
    let until = world::now() + limit;
    loop {
        let found = check::newest().and_then(|state| find(&state));
        if found.is_some() || world::now() > until {
            return found;
        }
        world::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until nothing is `missing`, and fails with what is after [`SETTLE_LIMIT`].
async fn settle(missing: impl Fn(&State) -> Option<String>) -> Result<(), String> {
    let settled = wait_for(SETTLE_LIMIT, |state| missing(state).is_none().then_some(()));
    settled.await.ok_or_else(|| {
        let reason = check::newest().and_then(|state| missing(&state));
        let reason = reason.unwrap_or_else(|| "there is no manager".to_owned());
        format!(
            "after {} s without a fault: {reason}",
            SETTLE_LIMIT / SECOND
        )
    })
}

fn unconverged(state: &State) -> Option<String> {
    let mut restores = state.volume_restores();
    if let Some(it) = restores.find(|it| it.is_active() && it.phase() != RestorePhase::Receiving) {
        return Some(format!("a restore has not ended: {it:?}"));
    }
    if let Some(it) = state.volume_moves().find(|it| it.is_active()) {
        return Some(format!("a move has not ended: {it:?}"));
    }
    let machines = scenario::with(|scenario| scenario.machines.clone());
    goal::tasks_missing(state, &machines)
}

fn of_db(state: &State) -> impl Iterator<Item = &Arc<ClusterVolume>> {
    let all = state.volumes_after("");
    all.filter(|it| it.is_bound_to(DB.0, 1))
}

/// Describes a volume of [`DB`] whose standby has no later record than `record`, or is not recorded.
fn lagging_standby(state: &State, record: u64) -> Option<String> {
    let is_current = |volume: &ClusterVolume| {
        let mut hosts = volume
            .standby_copies
            .iter()
            .filter_map(|it| host_named(&it.hostname));
        hosts.any(|host| {
            let machine = scenario::machine_of(host);
            let contents = machine.volumes.contents();
            let standby = contents
                .standbys
                .get(&volume.id)
                .and_then(|it| it.complete());
            standby.is_some_and(|(_, records)| records.last() > Some(&record))
        })
    };
    let lagging = of_db(state).find(|it| !is_current(it))?;
    Some(format!("a volume has no current standby: {lagging:?}"))
}

/// Runs `action` on the engine, and returns its result.
async fn on_engine<T: 'static>(action: impl FnOnce(&mut Sim) -> T + 'static) -> Option<T> {
    let result = Arc::new(Mutex::new(None));
    let place = Arc::clone(&result);
    world::after(0, move |sim| *place.lock() = Some(action(sim)));
    taken(result).await
}

/// Runs `work` in the process of a host. Returns `None` if that is not running, or ends first.
async fn on_host<T: Send + 'static>(
    host: HostId,
    work: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    let result = Arc::new(Mutex::new(None));
    let place = Arc::clone(&result);
    world::after(0, move |sim| {
        sim.spawn(host, async move {
            let value = work.await;
            *place.lock() = Some(value);
        });
    });
    taken(result).await
}

/// Polls, because only the engine can wake a task of another host.
async fn taken<T>(result: Arc<Mutex<Option<T>>>) -> Option<T> {
    while Arc::strong_count(&result) > 1 {
        world::sleep(10 * MILLI).await;
    }
    result.lock().take()
}
