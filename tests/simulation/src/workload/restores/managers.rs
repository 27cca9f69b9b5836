//! The loss of the only manager, and the procedures of `docs/recovery.md` for it.

use std::sync::Arc;

use swarm_daemon::Node;
use swarm_proto::v1::{
    AcceptRequest, AdoptRequest, NodeAddresses, RestoreRequest, RestoreScope, RestoreStepKind,
};
use swarm_store::State;
use tonic::Status;

use super::super::volumes::NAMES;
use super::super::{Client, Outcome};
use super::commands::with_catalogue;
use super::nodes::{is_ready, node_id, rejoin};
use super::{Operation, SETTLE_LIMIT, User, begin, on_engine, on_host, wait_for};
use crate::net::ip_of;
use crate::process::start;
use crate::rng::Rng;
use crate::scenario::{Recovery, machine_of};
use crate::units::{HostId, SECOND};
use crate::volumes::backups;
use crate::volumes::content::{self, Backups};
use crate::{check, nodes, scenario, world};

/// How long a restore waits for the surviving nodes, in nanoseconds.
const SURVIVORS_WAIT: u64 = 30 * SECOND;
/// How often the user runs a restore that has left something to do.
const TRIES: usize = 4;

/// A loss that is about to happen.
pub(super) struct Loss {
    operation: Operation,
    lost: HostId,
    /// The host of the next manager.
    founder: HostId,
    survivors: Vec<HostId>,
    /// The name of the stack's service, if it is deployed.
    stack: Option<&'static str>,
    /// Whether the backups are lost too.
    loses_backups: bool,
}

impl Loss {
    /// Returns `None` if the operation is not possible now.
    pub fn plan(operation: Operation, rng: &mut Rng) -> Option<Self> {
        let state = check::newest()?;
        let [lost] = scenario::managers()[..] else {
            return None;
        };
        let hosts = 0..scenario::machines() as HostId;
        let survivors = Vec::from_iter(hosts.filter(|host| *host != lost));
        let from_agents = operation == Operation::RecoverFromAgents;
        let founder = match operation {
            Operation::RestoreState => lost,
            _ => *rng.pick(&survivors)?,
        };
        let is_alone = scenario::with(|scenario| scenario.first_managers == 1);
        (is_alone && (from_agents || backups::state().is_some())).then(|| Self {
            operation,
            lost,
            founder,
            survivors,
            stack: NAMES
                .into_iter()
                .find(|name| state.service_by_name(name).is_some()),
            loses_backups: from_agents && rng.once_in(2),
        })
    }

    /// Loses the manager, and returns once its slots have got what the user can give them.
    pub async fn recover(self, user: &mut User) -> Result<(), String> {
        let (lost, founder) = (self.lost, self.founder);
        tracing::info!(lost, founder, "the only manager is lost");
        begin(self.operation);
        set(Recovery::State);
        if self.operation == Operation::RecoverFromAgents {
            scenario::with(|scenario| scenario.has_adopted = true);
        }
        on_engine(move |sim| {
            sim.crash(lost, true);
            machine_of(lost).wipe();
            check::lose_state();
            content::lose_state();
        })
        .await;
        if self.loses_backups {
            backups::lose();
        }
        world::sleep(user.rng.around(3 * SECOND)).await;
        let until = world::now() + SETTLE_LIMIT;
        while let Err(status) = self.recover_state().await {
            tracing::info!(%status, "the recovery has failed; trying again");
            if world::now() > until {
                return Err(format!("{:?} keeps failing: {status}", self.operation));
            }
            world::sleep(SECOND).await;
        }
        set(Recovery::Volumes);
        let mut client = user.client();
        self.await_survivors(&mut client).await;
        client.restore_all(self.operation).await;
        if self.operation == Operation::RecoverFromAgents {
            // The backups are those of another cluster now.
            backups::lose();
        }
        client.deploy_missing().await;
        if let Some(name) = self.stack {
            loop {
                match client.deploy_stack_with(name, true).await {
                    Outcome::Done(()) => break,
                    Outcome::Refused(refusal) => client.follow_refusal(&refusal).await,
                    Outcome::Unknown => {}
                }
                world::sleep(SECOND).await;
            }
        }
        set(Recovery::Done);
        on_engine(move |sim| start(sim, lost)).await;
        // The operations that follow meet the end of this one.
        begin(self.operation);
        Ok(())
    }

    async fn recover_state(&self) -> Result<(), Status> {
        let founder = self.founder;
        on_engine(move |sim| start(sim, founder)).await;
        if check::newest().is_some_and(|state| !state.is_gathering()) {
            return Ok(());
        }
        if self.operation == Operation::RecoverFromAgents {
            return self.recover_from_agents().await;
        }
        on_node(founder, async move |node| {
            if node.with_membership(|it| it.with_manager(|_| ())) == Some(None) {
                node.leave(false).await?;
            }
            if node_id(founder).is_none() {
                machine_of(founder).volumes.leave_cluster();
            }
            let request = RestoreRequest {
                addresses: Some(addresses(founder)),
                ..RestoreRequest::default()
            };
            let state = backups::state().expect("the state has a backup");
            node.restore(state, request).await.map(drop)
        })
        .await
    }

    async fn recover_from_agents(&self) -> Result<(), Status> {
        let founder = self.founder;
        let gathering = on_node(founder, async move |node| {
            node.gather(addresses(founder)).await
        });
        let gathered = gathering.await?;
        let others = self
            .survivors
            .iter()
            .copied()
            .filter(|host| *host != founder);
        for host in others {
            on_engine(move |sim| start(sim, host)).await;
            let request = AcceptRequest {
                token: gathered.token.clone(),
                remote: gathered.addr.clone(),
            };
            on_node(host, async move |node| {
                let session =
                    node.with_membership(|it| it.agent.session().borrow().manager.clone());
                // It is in no swarm, or has accepted in an earlier try.
                if session.is_none_or(|manager| manager.as_ref() == Some(&request.remote)) {
                    return Ok(());
                }
                node.accept(request).await.map(drop)
            })
            .await?;
        }
        on_node(founder, async |node| {
            for dry_run in [true, false] {
                let request = AdoptRequest {
                    dry_run,
                    force: true,
                    ..AdoptRequest::default()
                };
                let adopted = node.adopt(request).await?;
                tracing::info!(?adopted.without_data, "the agents' state is adopted");
            }
            Ok(())
        })
        .await
    }

    async fn await_survivors(&self, client: &mut Client) {
        let until = world::now() + SURVIVORS_WAIT;
        let hosts = Vec::from_iter(self.survivors.iter().copied().chain([self.founder]));
        let all_ready = |state: &State| hosts.iter().all(|it| is_ready(state, *it)).then_some(());
        while wait_for(2 * SECOND, all_ready).await.is_none() && world::now() < until {
            let Some(state) = check::newest() else {
                continue;
            };
            for host in hosts.iter().filter(|it| !is_ready(&state, **it)) {
                rejoin(&state, *host).await;
            }
        }
        if let Some(state) = check::newest() {
            client.remove_former_nodes(&state).await;
        }
    }
}

impl Client {
    /// Restores the volumes that the cluster lacks. The user is told of each slot that gets no
    /// backup, and goes on without it.
    async fn restore_all(&mut self, operation: Operation) {
        let request = with_catalogue(match operation {
            Operation::RecoverFromAgents => RestoreScope::Missing,
            _ => RestoreScope::Cluster,
        });
        let mut tries = 0;
        loop {
            let Some(mut steps) = self.plan(&request).await else {
                world::sleep(SECOND).await;
                continue;
            };
            steps.retain(|it| it.kind() != RestoreStepKind::Note);
            tries += 1;
            if steps.is_empty() || tries > TRIES {
                let Some(state) = check::newest() else {
                    continue;
                };
                for data in steps.iter().flat_map(|it| &it.data) {
                    content::accept_loss(&state, data, Backups::Ignored);
                }
                return;
            }
            let wanted = self.agree(&request, steps);
            let restores = self.start(wanted).await.unwrap_or_default();
            self.complete(&restores).await;
        }
    }
}

fn set(recovery: Recovery) {
    scenario::with(|scenario| scenario.recovery = recovery);
}

fn addresses(host: HostId) -> NodeAddresses {
    NodeAddresses {
        advertise_addr: ip_of(host).to_string(),
        ..NodeAddresses::default()
    }
}

/// Runs a command on the local socket of a host.
async fn on_node<T, F>(
    host: HostId,
    command: impl FnOnce(Arc<Node>) -> F + Send + 'static,
) -> Result<T, Status>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Status>> + Send,
{
    let running = on_host(host, async move { Some(command(nodes::node(host)?).await) });
    let result = running.await.flatten();
    result.unwrap_or_else(|| Err(Status::unavailable("swarmd is not running")))
}
