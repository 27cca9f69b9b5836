//! What happens to the nodes that have data, and what the user then does about them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use swarm_proto::v1::{
    ClusterVolume, JoinClusterRequest, Node, NodeRole, NodeState, RemoveNodeRequest, Volume,
    VolumeRole,
};
use swarm_store::State;

use super::super::Client;
use super::super::volumes::remove_volume;
use super::commands::{for_file, for_node};
use super::{Operation, begin, on_engine, on_host, wait_for};
use crate::net::ip_of;
use crate::plan::faults::{may_lose, replace};
use crate::process::{start, stop};
use crate::scenario::{machine_of, manager_addrs};
use crate::units::{HostId, SECOND};
use crate::volumes::content;
use crate::volumes::ledger::host_named;
use crate::{check, nodes, scenario, world};

/// The longest time for which an operation takes a node down, in nanoseconds.
pub(super) const OUTAGE_MAX: u64 = 20 * SECOND;
/// How long the user waits for the cluster to notice a change, in nanoseconds.
const PATIENCE: u64 = 10 * SECOND;

/// Returns the ID of the node that runs on the host.
pub(super) fn node_id(host: HostId) -> Option<String> {
    nodes::node(host)?.with_membership(|member| member.identity.node_id().to_string())
}

/// Returns whether the host runs a node that is Ready.
pub(super) fn is_ready(state: &State, host: HostId) -> bool {
    let node = node_id(host).and_then(|id| state.node(&id).cloned());
    node.is_some_and(|it| it.is_ready())
}

/// Returns the host of a volume that the cluster can lose.
fn losable(volume: &ClusterVolume) -> Option<HostId> {
    let host = host_named(&volume.hostname)?;
    (node_id(host)? == volume.node_id && may_lose(host)).then_some(host)
}

async fn await_down(volume: &ClusterVolume) -> Option<()> {
    let is_down = |state: &State| (!state.node(&volume.node_id)?.is_ready()).then_some(());
    wait_for(PATIENCE, is_down).await
}

/// Destroys the volume's host, and waits until its node is down. A new host follows after `pause`.
pub(super) async fn lose_for_good(volume: &ClusterVolume, pause: u64) -> Option<HostId> {
    let host = losable(volume)?;
    tracing::info!(host, "a host is lost for good");
    on_engine(move |sim| replace(sim, host, pause)).await;
    await_down(volume).await.map(|()| host)
}

/// Like [`lose_for_good`], but the host keeps its disk.
async fn cut_power(volume: &ClusterVolume, pause: u64) -> Option<HostId> {
    let host = losable(volume)?;
    tracing::info!(host, "a host loses power");
    on_engine(move |sim| stop(sim, host, true, pause)).await;
    await_down(volume).await.map(|()| host)
}

/// Starts the host, and waits until its tasks have written for a while.
async fn bring_back(host: HostId) {
    tracing::info!(host, "a host returns");
    on_engine(move |sim| start(sim, host)).await;
    wait_for(PATIENCE, |state| is_ready(state, host).then_some(())).await;
    world::sleep(3 * SECOND).await;
}

impl Client {
    /// Takes down the node of a volume, and restores its data.
    pub(super) async fn lose_node(&mut self, operation: Operation, state: &State) -> Option<()> {
        let bound = state.volumes_after("").filter(|it| !it.bindings.is_empty());
        let volume = *self
            .rng
            .pick(&Vec::from_iter(bound.filter(|it| losable(it).is_some())))?;
        let file = self.some_backup(volume);
        let file = match operation {
            Operation::RestoreFile => Some(file?),
            _ => None,
        };
        begin(operation);
        // A backup is otherwise rarely newer than a standby.
        if file.is_none() && self.rng.once_in(2) {
            for volume in state.volumes_on_node(&volume.node_id) {
                self.back_up(volume).await;
            }
        }
        let pause = self.rng.between(OUTAGE_MAX / 2, OUTAGE_MAX);
        let is_for_good = match operation {
            Operation::LoseNode => true,
            Operation::Return => false,
            _ => self.rng.once_in(2),
        };
        let host = if is_for_good {
            lose_for_good(volume, pause).await?
        } else {
            cut_power(volume, pause).await?
        };
        let request = match file {
            Some(file) => for_file(file),
            None => for_node(&*check::newest()?, &volume.hostname)?,
        };
        begin(operation);
        let steps = self.plan(&request).await?;
        let wanted = self.agree(&request, steps);
        let returns_at_prompt = operation == Operation::Return && self.rng.once_in(2);
        if returns_at_prompt {
            bring_back(host).await;
        }
        let restores = self.start(wanted).await?;
        match operation {
            Operation::KillClient => return Some(()),
            Operation::Return if !returns_at_prompt => bring_back(host).await,
            _ => {}
        }
        self.complete(&restores).await;
        Some(())
    }

    /// Takes a snapshot of a volume, and puts it back some rounds later while the host is off.
    pub(super) async fn roll_back(&mut self, volume: &ClusterVolume) -> Option<()> {
        let (host, name) = (host_named(&volume.hostname)?, volume.name().to_owned());
        let store = Arc::clone(&machine_of(host).volumes);
        let snapshot = store.contents().copies.get(&name)?.clone();
        world::sleep(self.rng.between(2 * SECOND, 6 * SECOND)).await;
        let state = check::newest()?;
        let record = Arc::clone(state.volume(&volume.id)?);
        let essence = |it: &Volume| (it.id(), it.generation, it.role(), it.ancestry.clone());
        let present = store.contents().copies.get(&name)?.clone();
        let is_same = essence(&present.volume) == essence(&snapshot.volume)
            && present.records.starts_with(&snapshot.records);
        if !is_same || snapshot.volume.role() != VolumeRole::Active || nodes::node(host).is_none() {
            return None;
        }
        begin(Operation::RollBack);
        let standby = record
            .standby
            .as_ref()
            .and_then(|it| state.node(&it.node_id));
        let standby = standby.and_then(|it| host_named(it.hostname()));
        let pinned = standby.filter(|_| self.rng.once_in(2));
        let (pause, pinned_name) = (self.rng.around(SECOND), name.clone());
        let rolling_back = on_engine(move |sim| {
            stop(sim, host, true, pause);
            let mut contents = store.contents();
            let kept = snapshot.records.len();
            let present = contents.copies.insert(name, snapshot)?;
            content::rolled_back(&record, present.records.get(kept..)?.to_vec());
            Some(())
        });
        rolling_back.await??;
        pin(pinned?, pinned_name);
        Some(())
    }

    pub(super) async fn crowd(&mut self, volume: &ClusterVolume, state: &State) -> Option<()> {
        let node = state.node(&volume.standby.as_ref()?.node_id)?;
        let store = Arc::clone(&machine_of(host_named(node.hostname())?).volumes);
        begin(Operation::Crowd);
        store.contents().is_crowded = true;
        let duration = self.rng.between(3 * SECOND, 8 * SECOND);
        world::after(duration, move |_| store.contents().is_crowded = false);
        Some(())
    }

    /// Removes former nodes, ends drains, and joins the nodes that cannot find the managers.
    pub(super) async fn keep_nodes(mut self) {
        let mut last_ready = BTreeMap::new();
        loop {
            world::sleep(self.rng.between(SECOND, 3 * SECOND)).await;
            let Some(state) = check::newest() else {
                continue;
            };
            let nodes = Vec::from_iter(state.nodes().map(|it| Node::clone(it)));
            self.remove_former_nodes(&state).await;
            if scenario::node_to_remove().is_some() {
                self.remove_worker(&nodes).await;
                scenario::with(|scenario| scenario.node_to_remove = None);
            }
            if scenario::healing() || self.rng.once_in(3) {
                self.activate(&nodes).await;
            }
            for host in 0..scenario::machines() as HostId {
                let since = last_ready.entry(host).or_insert_with(world::now);
                if node_id(host).is_none() || is_ready(&state, host) {
                    *since = world::now();
                } else if world::now() > *since + PATIENCE {
                    *since = world::now();
                    rejoin(&state, host).await;
                }
            }
        }
    }

    /// Removes the nodes whose host is another node now. Their slots still wait for their volumes.
    pub(super) async fn remove_former_nodes(&mut self, state: &State) {
        for node in scenario::stale(state) {
            let mut spec = node.spec.clone().unwrap_or_default();
            if spec.desired_role() == NodeRole::Manager {
                spec.set_desired_role(NodeRole::Worker);
                self.update_node(&node, spec).await;
            } else if node.state() == NodeState::Down {
                let request = RemoveNodeRequest {
                    r#ref: node.id.clone(),
                    force: false,
                };
                self.write(|mut client| async move { client.remove_node(request).await })
                    .await;
            }
        }
    }
}

/// Runs `swarm join` on a worker of the cluster, or `swarm leave` on a node that it does not know.
pub(super) async fn rejoin(state: &State, host: HostId) -> Option<()> {
    let is_known = state.node(&node_id(host)?).is_some();
    if is_known && scenario::managers().contains(&host) {
        return None;
    }
    let request = JoinClusterRequest {
        token: check::token(false)?,
        remotes: manager_addrs(host),
        advertise_addr: ip_of(host).to_string(),
        ..JoinClusterRequest::default()
    };
    let joining = on_host(host, async move {
        let node = nodes::node(host)?;
        let mut result = Ok(());
        if is_known {
            result = node.join(request).await.map(drop);
        }
        // A manager that was restored while its clock was behind has an earlier epoch than the node.
        let is_outdated = |status: &tonic::Status| status.message().contains("is outdated");
        if !is_known || result.as_ref().is_err_and(is_outdated) {
            result = node.leave(true).await.map(drop);
        }
        tracing::info!(is_known, ?result, "the user has joined a node again");
        result.ok()
    });
    joining.await?
}

/// Lets a standalone container on the host use a volume of this name for a while.
fn pin(host: HostId, name: String) {
    let store = Arc::clone(&machine_of(host).volumes);
    let (pinning, pinned) = (Arc::clone(&store), name.clone());
    world::after(0, move |sim| {
        sim.spawn(host, async move {
            let creating = pinning.change(|contents| {
                if contents.is_free(&pinned) {
                    let volume = Volume {
                        name: pinned.clone(),
                        identity: pinning.new_identity(),
                        driver: "local".to_owned(),
                        created_at: Some(SystemTime::now().into()),
                        ..Volume::default()
                    };
                    contents.insert(volume, Vec::new());
                    contents.pinned.insert(pinned);
                }
                Ok(())
            });
            let created = creating.await;
            tracing::info!(?created, "a container uses the name of a standby");
        });
    });
    world::after(OUTAGE_MAX, move |_| {
        if store.contents().pinned.remove(&name) {
            remove_volume(host, name);
        }
    });
}
