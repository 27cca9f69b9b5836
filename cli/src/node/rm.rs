//! `swarm node rm`

use swarm_proto::v1::{ClusterVolume, RemoveNodeRequest, VolumeScope};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::volume::inventory::{self, slot_names};
use crate::{output, removal};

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
    removal::each(&flags.nodes, async |reference: String| {
        // The list is only for the warnings, so a manager that cannot provide it is no obstacle.
        let volumes = inventory::volumes(daemon, inventory::on_node(&reference)).await;
        let request = RemoveNodeRequest {
            r#ref: reference,
            force: flags.force,
        };
        daemon.control().remove_node(request).await?;
        let volumes = volumes.unwrap_or_default().into_iter();
        for text in volumes.filter_map(|volume| warning(volume, flags.force)) {
            output::warn(&text);
        }
        Ok(())
    })
    .await
}

/// Says what happens to the slots of a volume whose node was removed; `None` if it has none.
fn warning(mut volume: ClusterVolume, force: bool) -> Option<String> {
    // The slot of a global service disappears with its node.
    volume.bindings.retain(|binding| binding.slot != 0);
    if volume.bindings.is_empty() || volume.scope() != VolumeScope::Local {
        return None;
    }
    let (name, host) = (volume.name(), &volume.hostname);
    let slots = slot_names(&volume.bindings);
    Some(match force {
        true => format!("gave up volume {name} on {host}: {slots} will start without its data"),
        false => format!(
            "{slots} will keep waiting for volume {name} on {host}: join that host again, or give up the data with `swarm volume forget {name} --node {host}`"
        ),
    })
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
