//! Names the copies of a volume that a command is about to give up, as `swarm status` does.

use swarm_proto::v1::ClusterVolume;
use swarm_restore::{Inventory, Wording};

use super::inventory::{self, refers_to_node};
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output::human;

/// Fetches all volumes and their copies.
pub async fn inventory(daemon: &Daemon) -> Result<Inventory> {
    with_copies_of(daemon, "").await
}

/// The managers list a limited number of the copies that have no record, so those of `name` are asked for.
async fn with_copies_of(daemon: &Daemon, name: &str) -> Result<Inventory> {
    Ok(Inventory::new(
        daemon.cluster().await?,
        inventory::nodes(daemon).await?,
        inventory::volumes(daemon, Default::default()).await?,
        inventory::unlisted_copies(daemon, inventory::named(name)).await?,
        Default::default(),
    ))
}

/// Returns the advice for each lost volume with this name that has slots and a copy. `node` may be empty.
pub async fn for_lost(daemon: &Daemon, name: &str, node: &str) -> Result<Vec<String>> {
    let inventory = &with_copies_of(daemon, name).await?;
    let words = Wording {
        inventory,
        now: Some(human::now()),
    };
    let is_meant = |it: &&ClusterVolume| {
        (node.is_empty() || refers_to_node(node, &it.node_id, &it.hostname))
            && !it.bindings.is_empty()
            && !inventory.is_available(it)
            && swarm_restore::newest_spare(inventory, it).is_some()
    };
    let lost = inventory.named(name).iter().filter(is_meant);
    Ok(lost.map(|it| swarm_restore::advice(&words, it)).collect())
}
