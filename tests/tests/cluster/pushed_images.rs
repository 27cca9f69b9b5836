//! Images that are pushed to the cluster, and layers that nodes get from each other.

use anyhow::{Result, ensure};
use swarm_lab::host_dir;
use swarm_proto::v1::cluster_images_client::ClusterImagesClient;
use swarm_proto::v1::image_transfer_client::ImageTransferClient;
use swarm_proto::v1::{ExportImageRequest, ListImagesRequest};
use swarm_tests::cluster::{Cluster, busybox, nginx, noise_image, with_socket};

use crate::support::{Commands as _, quote};

/// Writes `own.tar`: busybox with a layer that holds `/version`. Leaves no image on the node.
pub(crate) fn write_archive(cluster: &Cluster, name: &str, version: &str) -> Result<String> {
    write_archive_with(cluster, name, "version", version)
}

/// Like [`write_archive`], with any executable file in the root directory.
pub(crate) fn write_archive_with(
    cluster: &Cluster,
    name: &str,
    file: &str,
    text: &str,
) -> Result<String> {
    let text = quote(text);
    let (dir, base) = (
        host_dir("h1").join("image").display().to_string(),
        busybox(),
    );
    let script = format!(
        r#"if [ ! -d {dir} ]; then mkdir {dir}; swarm pull -q {base}; swarm save {base} | tar -xC {dir}; swarm rmi {base}; fi
        cd {dir}; rm -rf own; mkdir own; echo {text} >own/{file}; chmod +x own/{file}; tar -C own -cf own/layer.tar {file}
        jq --arg id sha256:$(sha256sum <own/layer.tar | cut -c-64) '.rootfs.diff_ids += [$id] | del(.history)' \
            $(jq -r '.[0].Config' manifest.json) >own/config.json
        jq '[.[0] | {{Config: "config.json", RepoTags: ["{name}"], Layers: (.Layers + ["layer.tar"])}}]' manifest.json >own/manifest.json
        tar -czf own.tar $(jq -r '.[0].Layers[]' manifest.json) -C own manifest.json config.json layer.tar"#
    );
    cluster.script("h1", &script)?;
    Ok(format!("{dir}/own.tar"))
}

fn holders(cluster: &Cluster, via: &str) -> Result<Vec<String>> {
    let nodes = cluster.script(via, "swarm image ls --format '{{.Nodes}}' | head -n 1")?;
    Ok(nodes.split(',').map(str::to_owned).collect())
}

#[test]
fn a_pushed_image_runs_everywhere_and_survives_the_loss_of_nodes() -> Result<()> {
    let mut cluster = Cluster::up(4, 3)?;
    let archive = write_archive(&cluster, "own:1", "one")?;
    let push = format!("image push {archive}");
    let (_, pushed) = cluster.try_cli_merged("h1", &push)?;
    ensure!(
        pushed.contains("Sent 2 of 2 layers") && pushed.contains("own:1@sha256:"),
        "{pushed}"
    );
    ensure!(holders(&cluster, "h1")?.len() == 2);
    cluster.cli_fails("h4", &push, "manager")?;

    // Another manager takes the base layer from the nodes that have it.
    write_archive(&cluster, "own:1", "two")?;
    let (_, pushed) = cluster.try_cli_merged("h3", &push)?;
    ensure!(pushed.contains("Sent 1 of 2 layers"), "{pushed}");

    let (lost, survivor) = ("h3", "h1");
    let create = format!("--init --constraint node.hostname=={lost} own:1 sleep 600");
    cluster.create_service(survivor, "own", 1, &create)?;
    cluster.cli_fails(survivor, "image rm own:1", "own")?;
    cluster.power_off(lost)?;
    let update = format!(
        "service update -d --constraint-rm node.hostname=={lost} --constraint-add node.hostname==h4 own"
    );
    cluster.wait_script(survivor, &format!("swarm {update}"))?;
    cluster.wait_script("h4", "swarm exec own.1 cat /version | grep -x two")?;
    let copies = format!(
        "swarm image ls --format '{{{{.Nodes}}}}' | head -n 1 | tr , '\\n' | grep -vc {lost} | grep -x '[23]'"
    );
    cluster.wait_script(survivor, &copies)?;

    cluster.cli(survivor, "service rm own")?;
    cluster.power_on(lost)?;
    cluster.wait_script(survivor, "swarm image rm own:1")?;
    ensure!(cluster.cli(survivor, "image ls -q")?.is_empty());
    Ok(())
}

#[test]
fn docker_deploys_a_pushed_image_by_its_tag() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let archive = write_archive(&cluster, "own:1", "one")?;
    cluster.script(
        "h1",
        &format!("swarm image push --tag team/other - <{archive}"),
    )?;
    cluster.script(
        "h1",
        "docker service create -d --name own --init --mode global team/other sleep 600",
    )?;
    cluster.wait_running("h1", "own", 2)?;
    let (_, warned) = cluster.try_cli_merged("h1", "service create -d --replicas 0 team/other")?;
    ensure!(warned.contains("to use the registry's"), "{warned}");
    // A second tag of an image in use can be removed, but not the last one.
    cluster.cli("h1", &format!("image push --tag wrong {archive}"))?;
    cluster.cli("h1", "image rm wrong")?;
    let by_digits = "swarm image rm $(swarm image ls --format '{{.ID}}')";
    cluster.script_fails("h1", by_digits, "current or an earlier image")?;
    let other = format!("image push --platform linux/s390x {archive}");
    cluster.cli_fails("h1", &other, "not for s390x")?;
    cluster.cli_fails(
        "h1",
        &format!("image push --tag App {archive}"),
        "lower case",
    )?;
    cluster.cli_fails("h1", "image push /etc/passwd", "archive")?;
    cluster.cli_fails("h1", "image push missing.tar", "No such file")?;
    Ok(())
}

#[test]
fn large_layers_are_verified_and_reach_only_the_nodes_that_keep_them() -> Result<()> {
    let (cluster, dir) = (Cluster::up(3, 1)?, host_dir("h1"));
    cluster.script("h1", &noise_image(&dir, 17))?;
    let inside = |script: &str| format!("cd {}; {script}", dir.display());
    let archives = "head -c 66M /dev/urandom >more; umoci insert --image layout:1 more /more
        tar -C layout -cf noise.tar .
        printf damaged | dd of=$(find layout -size +60M) bs=1 seek=99999 conv=notrunc
        tar -C layout -cf bad.tar .";
    cluster.script("h1", &inside(archives))?;
    let push = |file: &str| inside(&format!("swarm image push -q --tag noise:1 {file}"));
    cluster.script_fails("h1", &push("bad.tar"), "the archive is damaged")?;
    ensure!(cluster.cli("h1", "image ls -q")?.is_empty());

    let image = cluster.script("h1", &push("noise.tar"))?;
    let holders = holders(&cluster, "h1")?;
    ensure!(holders.len() == 2, "{holders:?}");
    let compare = format!(
        "swarm run --rm -v $PWD:/sent {image} sh -c 'cmp /sent/noise /noise && cmp /sent/more /more'"
    );
    for host in ["h1", "h2", "h3"] {
        let script = if holders.iter().any(|it| it == host) {
            compare.as_str()
        } else {
            "! find /var/lib/swarm/ -name noise | grep ."
        };
        cluster.script(host, &inside(script))?;
    }
    Ok(())
}

#[test]
fn a_rollout_downloads_each_layer_from_the_registry_once() -> Result<()> {
    let cluster = Cluster::up(4, 1)?;
    let sent = || -> Result<u64> {
        let count = cluster
            .in_switch("nft -j list counter ip count registry | jq '.nftables[1].counter.bytes'")?;
        Ok(count.trim().parse()?)
    };
    cluster.in_switch("nft 'add table ip count; add counter ip count registry; add chain ip count out { type filter hook output priority 0; }; add rule ip count out tcp sport 5000 counter name registry'")?;
    cluster.create_service("h1", "web", 4, &format!("--mode global {}", nginx()))?;
    let rollout = sent()?;
    let one = format!(
        r#"url=http://{}/v2/nginx
        curl -fsS -H 'Accept: application/vnd.oci.image.manifest.v1+json,application/vnd.docker.distribution.manifest.v2+json' \
            $url/manifests/latest | jq '[.layers[].size] | add'"#,
        swarm_lab::REGISTRY
    );
    let image: u64 = cluster.script("h1", &one)?.parse()?;
    ensure!(
        (image..image * 3 / 2).contains(&rollout),
        "{rollout} bytes for an image of {image}"
    );
    Ok(())
}

#[test]
fn a_damaged_last_copy_is_no_longer_listed() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let archive = write_archive(&cluster, "own:1", "one")?;
    cluster.cli("h1", "node update --availability drain h2")?;
    cluster.cli("h1", &format!("image push {archive}"))?;
    let layer = archive.replace("own.tar", "own/layer.tar");
    let damage = format!(
        "blob=$(find /var/lib/swarm -type f -name $(sha256sum <{layer} | cut -c-64)); printf x | dd of=$blob conv=notrunc"
    );
    cluster.script("h1", &damage)?;
    ensure!(holders(&cluster, "h1")? == ["h1"]);
    cluster.cli("h1", "node update --availability active h2")?;
    cluster.wait_script("h1", "[ -z $(swarm image ls --format '{{.Nodes}}') ]")?;

    // Another push repairs it.
    cluster.cli("h1", &format!("image push {archive}"))?;
    cluster.wait_output("h1", "image ls", "h1,h2")?;
    Ok(())
}

#[test]
fn removing_the_node_with_the_last_copy_warns() -> Result<()> {
    let cluster = Cluster::up(3, 1)?;
    let archive = write_archive(&cluster, "own:1", "one")?;
    cluster.cli("h1", "node update --availability drain h1")?;
    cluster.cli("h1", &format!("image push {archive}"))?;
    cluster.cli("h1", "service create -d --replicas 0 own:1")?;
    cluster.wait_script("h1", "swarm image ls | grep 'yes *h2,h3$'")?;
    let (_, text) = cluster.try_cli_merged("h1", "node rm --force h3")?;
    ensure!(!text.contains("copy"), "{text}");
    cluster.wait_script("h1", "swarm image ls | grep 'yes *h2$'")?;
    let (_, text) = cluster.try_cli_merged("h1", "node rm --force h2")?;
    ensure!(text.contains("last kept copy of image own:1"), "{text}");
    Ok(())
}

#[test]
fn an_export_keeps_the_digest_and_a_lost_earlier_image_can_be_removed() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    let archive = write_archive(&cluster, "own:1", "one")?;
    let first = cluster.script("h1", &format!("swarm image push -q {archive}"))?;
    let exported = with_socket("h1", async |channel| {
        let mut images = ClusterImagesClient::new(channel.clone());
        let listed = images.list_images(ListImagesRequest::default()).await?;
        let id = listed.into_inner().images.remove(0).id;
        let mut transfer = ImageTransferClient::new(channel);
        let mut chunks = transfer.export(ExportImageRequest { id }).await?;
        let mut bytes = Vec::new();
        while let Some(chunk) = chunks.get_mut().message().await? {
            bytes.extend_from_slice(&chunk.data);
        }
        Ok(bytes)
    })?;
    let file = host_dir("h1").join("exported.tar");
    std::fs::write(&file, exported)?;
    let again = cluster.script("h1", &format!("swarm image push -q {}", file.display()))?;
    ensure!(again == first, "{first} has become {again}");

    // Both copies are lost, and only the service's history names the image.
    cluster.script(
        "h1",
        "swarm service create -d --name own --replicas 0 own:1
        swarm service update -d --image nginx own; swarm backup /etc/swarm/file",
    )?;
    cluster.cli_fails("h1", "image rm own:1", "earlier image")?;
    // A leave that is interrupted after its first step still releases the node's copy.
    cluster.script_fails("h2", &format!("swarm rmi {first}"), "cluster")?;
    cluster.kill("h2")?;
    cluster.script("h2", "cd /var/lib/swarm; mv node.json left.json")?;
    cluster.start("h2")?;
    cluster.wait_script("h2", &format!("swarm rmi {first}"))?;
    cluster.script(
        "h1",
        &format!(
            "swarm leave --force; swarm rmi {first}; swarm restore --forget-nodes /etc/swarm/file"
        ),
    )?;
    cluster.wait_ready_nodes("h1", 1)?;
    cluster.script(
        "h1",
        "swarm image ls | grep own; ! swarm status | grep own:1",
    )?;
    cluster.cli("h1", "image rm own:1").map(drop)
}
