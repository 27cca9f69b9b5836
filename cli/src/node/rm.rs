//! `swarm node rm`

use swarm_proto::v1::{
    ClusterVolume, GetNodeRequest, ListImagesRequest, RemoveNodeRequest, VolumeScope,
};
use swarm_restore::{Wording, newest_spare};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;
use crate::output::{human, list};
use crate::volume::advice;
use crate::volume::inventory::{self, slot_names};

/// Remove one or more nodes from the swarm
#[derive(clap::Args, Debug)]
pub struct Rm {
    /// Remove a node although it is not down. Its volumes are not given up
    #[arg(short, long)]
    force: bool,
    /// Node names or IDs
    #[arg(required = true)]
    nodes: Vec<String>,
}

/// Removes each node, continuing after errors.
pub async fn run(flags: Rm, daemon: &Daemon) -> Result {
    list::each(&flags.nodes, async |name| {
        // The lists are only for the warnings, so a manager that cannot provide them is no obstacle.
        let id = node_id(daemon, name).await.unwrap_or_default();
        let volumes = inventory::volumes(daemon, Default::default()).await;
        let inventory = &advice::inventory(daemon).await.unwrap_or_default();
        let images = only_on(daemon, &id).await;
        let request = RemoveNodeRequest {
            r#ref: name.into(),
            force: flags.force,
        };
        daemon.control().remove_node(request).await?;
        let words = Wording {
            inventory,
            now: Some(human::now()),
        };
        for volume in volumes.unwrap_or_default() {
            if let Some(text) = warning(&words, &volume, &id) {
                output::warn(&text);
            }
        }
        for image in images.unwrap_or_default() {
            output::warn(&format!(
                "the node had the last kept copy of image {image}: push it again"
            ));
        }
        Ok(())
    })
    .await
}

async fn node_id(daemon: &Daemon, node: &str) -> Result<String> {
    let request = GetNodeRequest {
        r#ref: node.to_owned(),
    };
    Ok(daemon.control().get_node(request).await?.into_inner().id)
}

/// Returns the pushed images in use that only the node with this ID keeps.
async fn only_on(daemon: &Daemon, id: &str) -> Result<Vec<String>> {
    let images = daemon.images().list_images(ListImagesRequest {}).await?;
    let images = images.into_inner().images.into_iter();
    let last = images.filter(|it| it.unused_since.is_none() && it.holders().eq([id]));
    Ok(last.map(|it| it.short_name().to_owned()).collect())
}

/// Says what the removal of the node with this ID means for the slots of a volume, if anything. `words`
/// describes the cluster before it.
fn warning(words: &Wording<'_>, volume: &ClusterVolume, id: &str) -> Option<String> {
    if volume.bindings.is_empty() || volume.scope() != VolumeScope::Local {
        return None;
    }
    let (name, host) = (volume.name(), &volume.hostname);
    let slots = slot_names(&volume.bindings);
    let newest = newest_spare(words.inventory, volume);
    if volume.node_id != id {
        let copy = newest.filter(|it| it.node_id == id && !words.inventory.is_available(volume))?;
        return Some(format!(
            "the node had the newest copy of the lost volume that {slots} needs: {}; to use it, join that host again",
            words.copy(copy)
        ));
    }
    let forget = format!("give up the data with `swarm volume forget {name} --node {host}`");
    let newest = newest.filter(|it| it.node_id != id);
    Some(if volume.bindings.iter().all(|binding| binding.slot == 0) {
        format!(
            "on a new node called {host}, {slots} will wait for volume {name}: restore it there, or {forget}"
        )
    } else {
        let has_data = newest.is_some() || volume.last_backup.is_some();
        let advice = has_data.then(|| format!("{}; or ", swarm_restore::advice(words, volume)));
        format!(
            "{slots} will keep waiting for volume {name} on {host}: {}join that host again, or {forget}",
            advice.unwrap_or_default()
        )
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use swarm_proto::v1::{StandbyCopy, SupersededCopy};
    use swarm_restore::Inventory;

    use super::*;
    use crate::volume::inventory::tests::{inventory, volume};

    /// Returns the warning for the removal of `host`. Only h1 and h2 are Ready.
    fn removing(host: &str, volume: &ClusterVolume) -> Option<String> {
        let (nodes, volumes) = (inventory(Vec::new()).nodes, vec![volume.clone()]);
        let inventory = &Inventory::new(Default::default(), nodes, volumes, Vec::new(), [].into());
        let now = Some(Duration::from_secs(300));
        warning(&Wording { inventory, now }, volume, &format!("id-{host}"))
    }

    #[test]
    fn only_a_volume_that_ties_a_slot_gets_a_warning() {
        let mut data = volume("data", "h2");
        let plain = removing("h2", &data).unwrap();
        assert!(plain.starts_with("db.1 will keep waiting"), "{plain}");
        data.details
            .get_or_insert_default()
            .set_scope(VolumeScope::Shared);
        assert_eq!(removing("h2", &data), None);
    }

    #[test]
    fn the_newest_copy_is_named_with_its_age() {
        let mut data = volume("data", "h3");
        data.standby_copies.push(StandbyCopy {
            node_id: "id-h1".to_owned(),
            hostname: "h1".to_owned(),
            ..StandbyCopy::default()
        });
        data.superseded.push(SupersededCopy {
            node_id: "id-h2".to_owned(),
            hostname: "h2".to_owned(),
            serial: Some(1),
            last_used_at: Some(Default::default()),
            ..SupersededCopy::default()
        });
        for (host, expected) in [
            ("h3", " with `swarm node restore h3`"),
            ("h2", "; to use it, join that host again"),
        ] {
            let text = removing(host, &data).unwrap();
            let expected = format!("the copy of data on h2 from 5 minutes ago{expected}");
            assert!(text.contains(&expected), "{text}");
        }
        assert_eq!(removing("h1", &data), None);
    }
}
