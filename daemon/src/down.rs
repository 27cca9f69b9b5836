//! Stops the host's containers without an agent, for `swarmd --down` and for a shutdown.

use std::path::Path;

use anyhow::{Context as _, Result};
use futures::future::join_all;
use swarm_engine::unmount_all;
use swarm_network::Dataplane;
use swarm_runtime::timing::KILL_TIMEOUT;
use swarm_runtime::{ContainerState, Runtime};
use tokio::time::timeout;

/// Stops all containers concurrently, each with its own signal and grace period.
///
/// # Errors
/// Fails if the containers cannot be listed.
pub async fn stop_containers(runtime: &dyn Runtime) -> Result<()> {
    let stopped = runtime
        .list()
        .await?
        .into_iter()
        .map(|container| async move {
            let (owner, grace) = (&container.owner, container.stop_grace);
            if let Err(error) = runtime.note_shutdown(owner).await {
                tracing::warn!(%error, owner = owner.describe(), "cannot mark container");
            }
            if !matches!(container.state, ContainerState::Running { .. }) {
                return;
            }
            let stop = timeout(
                grace.saturating_add(KILL_TIMEOUT),
                runtime.stop(owner, grace),
            );
            if let Err(error) = async { anyhow::Ok(stop.await??) }.await {
                tracing::warn!(%error, owner = owner.describe(), "cannot stop container");
            }
        });
    join_all(stopped).await;
    Ok(())
}

/// Removes the networks of the stopped containers, unmounts their volumes and ends the helper
/// processes. The data remains, and the next swarmd starts the containers that should run.
///
/// # Errors
/// Fails if a mount or network cannot be removed, after trying the remaining steps.
pub async fn release_host(dataplane: &dyn Dataplane, data_dir: &Path) -> Result<()> {
    // Unmount, so that deleting the data directory does not delete data on mounted file systems.
    let volumes = unmount_all(&data_dir.join("volumes")).context("cannot unmount volumes");
    let standalone = dataplane.reconcile_standalone(Vec::new(), Vec::new()).await;
    let networks = standalone.and(dataplane.teardown().await);
    volumes.and(networks.map_err(Into::into))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use swarm_network::fake::FakeDataplane;
    use swarm_proto::defaults::STOP_GRACE;
    use swarm_proto::v1::ContainerSpec;
    use swarm_runtime::ContainerConfig;
    use swarm_runtime::fake::FakeRuntime;
    use swarm_sys::owner::Owner;

    use super::*;

    #[tokio::test]
    async fn the_networks_are_removed_even_if_the_volumes_cannot_be_unmounted() {
        let (dataplane, dir) = (FakeDataplane::default(), tempfile::tempdir().unwrap());
        std::fs::write(dir.path().join("volumes"), "not a directory").unwrap();
        assert!(release_host(&dataplane, dir.path()).await.is_err());
        assert!(dataplane.state().calls.contains(&"teardown".to_owned()));
    }

    #[tokio::test]
    async fn each_container_stops_with_its_own_grace_period() {
        let runtime = FakeRuntime::default();
        runtime.pull("image", None).await.unwrap();
        let long = Duration::from_secs(120);
        for (id, grace) in [("db", Some(long)), ("web", None)] {
            let config = ContainerConfig {
                owner: Owner::Task(id.into()),
                name: id.to_owned(),
                spec: ContainerSpec {
                    image: "image".to_owned(),
                    stop_grace_period: grace.map(|grace| grace.try_into().unwrap()),
                    ..ContainerSpec::default()
                },
                resources: Default::default(),
                host: Default::default(),
                log: None,
                hostname: String::new(),
                netns: Default::default(),
                etc_hosts: String::new(),
                resolv_conf: String::new(),
                files: Vec::new(),
                filled: Vec::new(),
                reserved: Vec::new(),
            };
            runtime.create(&config).await.unwrap();
            runtime.start(&config.owner).await.unwrap();
        }
        let (dataplane, dir) = (FakeDataplane::default(), tempfile::tempdir().unwrap());
        stop_containers(&runtime).await.unwrap();
        release_host(&dataplane, dir.path()).await.unwrap();
        let graces = runtime.state().stop_graces;
        assert_eq!((graces["db"], graces["web"]), (long, STOP_GRACE));
    }
}
