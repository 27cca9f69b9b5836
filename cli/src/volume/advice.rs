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

/// Returns what a user should know before giving up the lost volumes with this name. `node` may be empty.
pub async fn before_forgetting(daemon: &Daemon, name: &str, node: &str) -> Result<Vec<String>> {
    let inventory = &with_copies_of(daemon, name).await?;
    let words = Wording {
        inventory,
        now: Some(human::now()),
    };
    let is_meant = |it: &&ClusterVolume| {
        (node.is_empty() || refers_to_node(node, &it.node_id, &it.hostname))
            && !it.bindings.is_empty()
            && !inventory.is_available(it)
    };
    let mut warnings = Vec::new();
    for lost in inventory.named(name).iter().filter(is_meant) {
        if swarm_restore::newest_spare(inventory, lost).is_some() {
            let advice = swarm_restore::advice(&words, lost);
            warnings.push(format!(
                "volume {name} has a copy; to keep its data, {advice}"
            ));
        }
        warnings.extend(stale_start(&words, lost));
    }
    Ok(warnings)
}

/// Warns that the slots of a volume that is given up would find a diverged copy under its name.
pub fn stale_start(words: &Wording<'_>, given_up: &ClusterVolume) -> Option<String> {
    let (inventory, name) = (words.inventory, given_up.name());
    let mut named = inventory.named(name).iter();
    let stale = named.find(|it| !it.missing && it.has_diverged_from(given_up))?;
    Some(format!(
        "a task that starts without volume {name} gets {}, which has diverged from it, and not an empty volume; `swarm volume rm {name}` on {} removes that",
        words.copy(inventory.copy_of(stale)?),
        stale.hostname
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume::inventory::tests::{inventory, volume};

    #[test]
    fn giving_up_a_volume_names_the_diverged_copy_that_its_slot_would_mount() {
        let [used, mut original] = ["h3", "h2"].map(|host| {
            let mut one = volume("data", host);
            let details = one.details.get_or_insert_default();
            (details.created_at, details.in_use) = (Some(Default::default()), false);
            one
        });
        original.bindings.clear();
        let nodes = inventory(Vec::new()).nodes;
        let volumes = vec![used.clone(), original];
        let inventory = &Inventory::new(
            Default::default(),
            nodes,
            volumes,
            Vec::new(),
            Default::default(),
        );
        let warning = stale_start(
            &Wording {
                inventory,
                now: None,
            },
            &used,
        )
        .unwrap();
        assert!(warning.contains("the copy of data on h2"), "{warning}");
    }
}
