//! Names the copies of a volume that a command is about to give up, as `swarm status` does.

use swarm_proto::v1::{ClusterVolume, VolumeScope};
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
    let all = inventory::volumes(daemon, Default::default()).await?;
    let is_given_up = |it: &&ClusterVolume| {
        it.name() == name && (node.is_empty() || refers_to_node(node, &it.node_id, &it.hostname))
    };
    for given_up in all.iter().filter(is_given_up) {
        warnings.extend(released_with(&all, given_up, |it| {
            inventory.is_available(it)
        }));
    }
    Ok(warnings)
}

/// Warns about the kept volumes that slots lose together with their last other data.
fn released_with(
    all: &[ClusterVolume],
    given_up: &ClusterVolume,
    is_available: impl Fn(&ClusterVolume) -> bool,
) -> Vec<String> {
    let beside = all
        .iter()
        .filter(|it| it.node_id == given_up.node_id && it.id != given_up.id);
    let (kept, data): (Vec<_>, Vec<_>) = beside.partition(|it| it.kept_for().is_some());
    let mut slots = given_up.bindings.clone();
    slots.retain(|slot| {
        let mut local = data.iter().filter(|it| it.scope() == VolumeScope::Local);
        given_up.kept_for().is_none() && !local.any(|it| it.binding(&slot.claimed()).is_some())
    });
    let warning = |volume: &ClusterVolume| {
        let slot = slots
            .iter()
            .find(|it| volume.binding(&it.claimed()).is_some())?;
        // The slot of a directory that was copied elsewhere still needs its volumes.
        if given_up.is_directory() && is_available(volume) {
            return None;
        }
        let name = volume.name();
        Some(format!(
            "{} also gives up volume {name}, which has its {}; to keep that data, first restore it with `swarm volume restore {name} FILE --node NODE`",
            slot.slot_name(),
            volume.kept_for()?
        ))
    };
    kept.into_iter().filter_map(warning).collect()
}

/// Warns that the slots of a volume that is given up would find a diverged copy under its name.
fn stale_start(words: &Wording<'_>, given_up: &ClusterVolume) -> Option<String> {
    let (inventory, name) = (words.inventory, given_up.name());
    let mut named = inventory.named(name).iter();
    let stale = named.find(|it| !it.missing && it.has_diverged_from(given_up))?;
    Some(format!(
        "a task that starts without volume {name} gets {}, which has diverged from it, and not an empty volume; `swarm volume rm {name} --node {}` removes that",
        words.copy(inventory.copy_of(stale)?),
        stale.hostname
    ))
}

#[cfg(test)]
mod tests {
    use swarm_proto::image_volumes::KEPT_LABEL;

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

    #[test]
    fn giving_up_the_last_data_of_a_slot_names_its_kept_volume() {
        let mut kept = volume("db.1.log", "h2");
        let labels = &mut kept.details.get_or_insert_default().labels;
        labels.insert(KEPT_LABEL.to_owned(), "/log".to_owned());
        let mut all = vec![volume("/srv/db", "h2"), kept];
        let warnings = released_with(&all, &all[0], |_| false);
        assert!(warnings[0].contains("also gives up volume db.1.log"));
        assert_eq!(released_with(&all, &all[0], |_| true), [""; 0]);
        all.push(volume("data", "h2"));
        assert_eq!(released_with(&all, &all[0], |_| false), [""; 0]);
    }
}
