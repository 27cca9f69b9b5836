//! The lineage that nodes store with volumes, as the manifests of their backups show it.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use swarm_lab::wait_until;
use swarm_proto::v1::BackupVolumeRequest;
use swarm_proto::v1::volume_backups_client::VolumeBackupsClient;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox, with_socket};

use crate::support::Commands as _;

/// Backs up the volume "data" on a worker, and returns the manifest once it has the slot db.1.
fn manifest(cluster: &Cluster, host: &str) -> Result<Value> {
    wait_until(WAIT_TIMEOUT, "the node knows the volume's slot", || {
        let archive = with_socket(host, async |channel| {
            let request = BackupVolumeRequest {
                name: "data".to_owned(),
                ..BackupVolumeRequest::default()
            };
            let mut chunks = VolumeBackupsClient::new(channel)
                .backup_volume(request)
                .await?
                .into_inner();
            let mut archive = Vec::new();
            while let Some(chunk) = chunks.message().await? {
                archive.extend_from_slice(&chunk.data);
            }
            Ok(archive)
        })?;
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, archive)?;
        let read = format!("zstd -d <{} | tar xO manifest.json", file.path().display());
        let manifest: Value = serde_json::from_str(&cluster.script(host, &read)?)?;
        ensure!(
            manifest["lineage"]["slots"] == json!([["db", 1]]),
            "{manifest}"
        );
        Ok(Some(manifest))
    })
}

#[test]
fn the_lineage_of_a_volume_survives_a_restore_in_place_and_a_move() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (dir, cluster, image) = (dir.path().display(), Cluster::up(3, 1)?, busybox());
    let create = format!(
        "--mount source=data,target=/data --constraint node.role==worker --init {image} sleep 1000000"
    );
    let home = cluster
        .create_service("h1", "db", 1, &create)?
        .remove(0)
        .node;
    let away = if home == "h2" { "h3" } else { "h2" };
    let first = manifest(&cluster, &home)?;
    cluster.script("h1", &format!("swarm volume backup data -o {dir}/file"))?;
    let second = manifest(&cluster, &home)?;

    cluster.cli("h1", "service scale db=0")?;
    cluster.wait_script(
        "h1",
        &format!("swarm volume restore data {dir}/file --replace"),
    )?;
    cluster.cli("h1", "service scale db=1")?;
    cluster.cli("h1", &format!("volume move data {away}"))?;
    let last = manifest(&cluster, away)?;
    let lineage = &last["lineage"];
    let order = [
        &first["lineage"]["serial"],
        &lineage["ancestors"][0][1],
        &second["lineage"]["serial"],
        &lineage["first_serial"],
        &lineage["serial"],
    ];
    let order = order.map(Value::as_u64);
    ensure!(
        order[0].is_some() && order.is_sorted_by(|a, b| a < b),
        "{order:?}"
    );
    ensure!(
        lineage["ancestors"][0][0] == first["id"] && last["id"] == first["id"],
        "{last}"
    );
    Ok(())
}
