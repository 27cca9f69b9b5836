//! `swarm node rm`

use swarm_proto::v1::{
    ClusterVolume, GetNodeRequest, ListImagesRequest, RemoveNodeRequest, VolumeScope,
};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;
use crate::output::list;
use crate::volume::inventory::{self, slot_names};

/// Remove one or more nodes from the swarm
#[derive(clap::Args, Debug)]
pub struct Rm {
    /// Force remove a node from the swarm, and give up its volumes: their tasks start with empty
    /// ones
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
        let volumes = inventory::volumes(daemon, inventory::on_node(name)).await;
        let images = only_on(daemon, name).await;
        let request = RemoveNodeRequest {
            r#ref: name.into(),
            force: flags.force,
        };
        daemon.control().remove_node(request).await?;
        let volumes = volumes.unwrap_or_default().into_iter();
        for text in volumes.filter_map(|volume| warning(volume, flags.force)) {
            output::warn(&text);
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

/// Returns the pushed images in use that no other node keeps.
async fn only_on(daemon: &Daemon, node: &str) -> Result<Vec<String>> {
    let request = GetNodeRequest {
        r#ref: node.to_owned(),
    };
    let id = daemon.control().get_node(request).await?.into_inner().id;
    let images = daemon.images().list_images(ListImagesRequest {}).await?;
    let images = images.into_inner().images.into_iter();
    let last = images.filter(|it| it.unused_since.is_none() && it.holders().eq([&*id]));
    Ok(last.map(|it| it.short_name().to_owned()).collect())
}

/// Says what happens to the slots of a volume whose node was removed; `None` if it has none.
fn warning(volume: ClusterVolume, force: bool) -> Option<String> {
    if volume.bindings.is_empty() || volume.scope() != VolumeScope::Local {
        return None;
    }
    let (name, host) = (volume.name(), &volume.hostname);
    let slots = slot_names(&volume.bindings);
    let standby = volume.valid_standbys().max_by_key(|it| it.serial);
    let standby = standby.map(|it| match force {
        true => format!(
            "; its standby stays on {} as a superseded copy",
            it.hostname
        ),
        false => format!(
            "; `swarm node restore {host}` promotes its standby on {}",
            it.hostname
        ),
    });
    let consequence = match force {
        false if volume.bindings.iter().all(|binding| binding.slot == 0) => format!(
            "on a new node called {host}, {slots} will wait for volume {name}: restore it there, or give up the data with `swarm volume forget {name} --node {host}`"
        ),
        true => format!("gave up volume {name} on {host}: {slots} will start without its data"),
        false => format!(
            "{slots} will keep waiting for volume {name} on {host}: join that host again, or give up the data with `swarm volume forget {name} --node {host}`"
        ),
    };
    Some(consequence + &standby.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume::inventory::tests::volume;

    #[test]
    fn only_a_volume_that_ties_a_slot_gets_a_warning() {
        let mut data = volume("data", "h2");
        let forced = warning(data.clone(), true).unwrap();
        assert!(
            forced.starts_with("gave up volume data on h2: db.1"),
            "{forced}"
        );
        let plain = warning(data.clone(), false).unwrap();
        assert!(plain.starts_with("db.1 will keep waiting"), "{plain}");
        data.details
            .get_or_insert_default()
            .set_scope(VolumeScope::Shared);
        assert_eq!(warning(data, true), None);
    }
}
