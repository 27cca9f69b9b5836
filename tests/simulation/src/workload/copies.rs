//! What a user does about volumes whose disk is gone, and about names with several copies.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_proto::v1::{ClusterVolume, RemoveServiceRequest, Task, TaskState};
use swarm_store::State;
use tonic::Status;

use super::Client;
use super::volumes::remove_volume;
use crate::volumes::content::is_reachable;
use crate::volumes::ledger::host_named;
use crate::{check, scenario};

impl Client {
    /// Forgets the volumes that no host can bring back, and chooses a copy for each slot that waits
    /// for that. A removed node whose host has its volumes must return them without the user.
    pub(super) async fn tend_volumes(&mut self, state: &State) {
        for volume in destroyed(state) {
            self.forget(&volume).await;
        }
        for name in awaiting_choice(state) {
            self.keep_one_copy(&name, state).await;
        }
    }

    /// Chooses a copy, if a deployment was refused because a name has several.
    pub(super) async fn follow_refusal(&mut self, refusal: &Status) {
        if let (Some(name), Some(state)) = (ambiguous_name(refusal.message()), check::newest()) {
            self.keep_one_copy(name, &state).await;
        }
    }

    /// Takes the next step towards having only one volume of this name.
    pub(super) async fn keep_one_copy(&mut self, name: &str, state: &State) {
        for copy in spare_copies(state, name) {
            tracing::info!(volume = name, copy.hostname, "the user gives up a copy");
            for r#ref in running_services(state, &copy) {
                let request = RemoveServiceRequest { r#ref, version: 0 };
                self.write(|mut client| async move { client.remove_service(request).await })
                    .await;
            }
            match host_named(&copy.hostname) {
                Some(host) if is_reachable(state, &copy) => remove_volume(host, name.to_owned()),
                _ => self.forget(&copy).await,
            }
        }
    }
}

/// Returns the volumes of removed nodes that are not on their host's disk.
fn destroyed(state: &State) -> Vec<Arc<ClusterVolume>> {
    let all = state.volumes_after("");
    let gone = all.filter(|it| state.node(&it.node_id).is_none() && last_record(it).is_none());
    gone.cloned().collect()
}

/// Returns the volume's last record, or 0 if it is empty. Returns `None` if its host does not have it.
fn last_record(volume: &ClusterVolume) -> Option<u64> {
    let machine = scenario::machine_of(host_named(&volume.hostname)?);
    let contents = machine.volumes.contents();
    let mut copies = contents.copies.values().chain(contents.staged.values());
    let copy = copies
        .find(|it| it.volume.id() == volume.id && it.volume.generation == volume.generation)?;
    Some(copy.records.last().copied().unwrap_or_default())
}

/// Returns the name among whose copies a message asks the user to choose.
fn ambiguous_name(message: &str) -> Option<&str> {
    let (start, _) = message.split_once(" has separate copies on ")?;
    start.rsplit(' ').next()
}

/// Returns the names for which tasks wait until the user has chosen a copy.
fn awaiting_choice(state: &State) -> BTreeSet<String> {
    let waiting = state
        .tasks()
        .filter(|it| it.state() == TaskState::Pending && it.desired_state() <= TaskState::Running);
    let names = waiting.filter_map(|it| ambiguous_name(&it.status.as_ref()?.err));
    names.map(str::to_owned).collect()
}

/// Returns the volumes of this name, except the one that is in use, has slots, or else is the newest.
fn spare_copies(state: &State, name: &str) -> Vec<Arc<ClusterVolume>> {
    let mut copies = Vec::from_iter(state.volumes_named(name).cloned());
    copies.sort_by_cached_key(|copy| {
        (
            !running_services(state, copy).is_empty(),
            copy.bindings.iter().any(|it| !it.disputed),
            last_record(copy),
        )
    });
    copies.pop();
    copies
}

/// Returns the IDs of the services that run on the volume, and are meant to.
fn running_services(state: &State, volume: &ClusterVolume) -> BTreeSet<String> {
    let Some(node) = state.node(&volume.node_id) else {
        return BTreeSet::new();
    };
    let runs_on_it = |task: &Task| {
        let mut mounts = task.named_volumes();
        task.state() == TaskState::Running
            && task.desired_state() == TaskState::Running
            && mounts.any(|it| task.volume_name_on(it, node).as_deref() == Some(volume.name()))
    };
    let tasks = state.tasks_on_node(&node.id).filter(|it| runs_on_it(it));
    tasks.map(|it| it.service_id.clone()).collect()
}
