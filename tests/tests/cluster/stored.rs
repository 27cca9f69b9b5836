//! What earlier versions have written, every later one reads: the data directories of managers in `tests/cases/stored`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use swarm_proto::level::LEVEL;
use swarm_tests::cluster::{Cluster, nginx};

use crate::baddays::snapshot_every;

/// Some are in a snapshot, some in the log behind it.
const NETWORKS: usize = 50;
/// Pages that nothing has needed since.
const LISTED: [&str; 3] = ["network ls", "service ls", "node ls"];

fn stored() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("cases/stored")
}

fn listed(cluster: &Cluster, host: &str) -> Result<String> {
    let mut text = String::new();
    for command in LISTED {
        let args = command.split(' ').chain(["-q"]);
        let mut lines: Vec<String> = cluster
            .swarm(host, &args.collect::<Vec<_>>())?
            .lines()
            .map(str::to_owned)
            .collect();
        lines.sort();
        text.push_str(&lines.join("\n"));
        text.push('\n');
    }
    Ok(text)
}

#[test]
fn what_a_manager_of_each_earlier_version_has_stored_is_read() -> Result<()> {
    let mut archives = Vec::new();
    for entry in std::fs::read_dir(stored())? {
        let path = entry?.path();
        if path.to_string_lossy().ends_with(".tar.gz") {
            archives.push(path);
        }
    }
    ensure!(!archives.is_empty(), "nothing is in {:?}", stored());
    for archive in archives {
        let mut cluster = Cluster::unformed(1)?;
        cluster.stop("h1")?;
        let archive = archive.to_str().context("a name")?;
        cluster.host_sh(
            "h1",
            &format!("rm -rf /var/lib/swarm/*; tar -xzf {archive} -C /var/lib/swarm"),
        )?;
        cluster.start("h1")?;
        let before = cluster.host_sh("h1", "cat /var/lib/swarm/listed")?;
        let now = listed(&cluster, "h1")?;
        ensure!(before == now, "{archive}: {before}\nhas become\n{now}");
        // As after a power cut: its containers are gone, and others take their place. The image of then may be gone too.
        cluster.swarm("h1", &["service", "update", "--image", &nginx(), "web"])?;
        for task in cluster.wait_running("h1", "web", 2)? {
            cluster.sh("h1", &task.name, "wget -qO- http://web")?;
        }
        if !archive.ends_with("/1.tar.gz") {
            // Published since the second level; so are earlier versions kept.
            cluster.host_sh("h1", "curl -fsS http://127.0.0.1:8081")?;
            cluster.swarm("h1", &["service", "rollback", "--detach", "web"])?;
        }
        if !archive.ends_with("/1.tar.gz") && !archive.ends_with("/2.tar.gz") {
            cluster.swarm("h1", &["secret", "inspect", "stored"])?;
        }
        if archive.ends_with("/5.tar.gz") {
            let runs =
                cluster.swarm("h1", &["service", "runs", "--format", "{{.State}}", "job"])?;
            ensure!(runs == "complete\n", "{runs}");
            cluster.swarm("h1", &["stack", "undo", "shop"])?;
            let env = "{{.Spec.TaskTemplate.ContainerSpec.Env}}";
            let env = cluster.swarm("h1", &["service", "inspect", "--format", env, "shop_web"])?;
            ensure!(env.contains("A=1"), "{env}");
        }
        if archive.ends_with("/6.tar.gz") {
            let policy = cluster.host_sh(
                "h1",
                "swarm network inspect --format '{{.Policy.Allow}}' sealed",
            )?;
            ensure!(policy.contains("web->fixed"), "{policy}");
            cluster.host_sh("h1", "swarm service create -d --network name=sealed,ip=10.77.0.53 nginx 2>&1 | grep 'in use'")?;
        }
        // The next address range is one that nobody has.
        let create = ["network", "create", "--driver", "overlay", "new"];
        cluster.swarm("h1", &create)?;
    }
    Ok(())
}

#[test]
#[ignore = "writes tests/cases/stored/N.tar.gz, once for each feature level"]
fn write() -> Result<()> {
    let mut cluster = Cluster::unformed(1)?;
    // The certificate must outlive the tests that read this.
    let init = [
        "init",
        "--advertise-addr",
        "172.30.99.1",
        "--cert-expiry",
        "87600h",
    ];
    cluster.swarm("h1", &init)?;
    snapshot_every(40)?;
    let create =
        |name: &str| cluster.swarm("h1", &["network", "create", "--driver", "overlay", name]);
    create("net")?;
    cluster.service(
        "h1",
        "web",
        2,
        &["--network", "net", "--replicas", "2", &nginx()],
    )?;
    let update = ["service", "update", "--env-add", "A=1"];
    let publish = ["--publish-add", "8081:80", "web"];
    cluster.swarm("h1", &[update.as_slice(), &publish].concat())?;
    cluster.host_sh("h1", "echo kept | swarm secret create stored -")?;
    cluster.swarm(
        "h1",
        &["service", "update", "--secret-add", "stored", "web"],
    )?;
    let job = [
        "service",
        "create",
        "-q",
        "--name",
        "job",
        "--mode",
        "replicated-job",
        "--detach=false",
        &nginx(),
        "true",
    ];
    cluster.swarm("h1", &job)?;
    for value in [1, 2] {
        let file = format!(
            "services: {{web: {{image: {}, environment: {{A: {value}}}}}}}",
            nginx()
        );
        let deploy = format!("echo '{file}' | swarm stack deploy -c - shop");
        cluster.host_sh("h1", &deploy)?;
    }
    cluster.host_sh(
        "h1",
        "swarm network create --opt encrypted --ipv6 --subnet 10.77.0.0/24 sealed &&
         swarm network update --subnet-add auto --allow 'web->fixed' sealed &&
         swarm service create -q --name fixed --network name=sealed,ip=10.77.0.53 nginx",
    )?;
    for number in 0..NETWORKS {
        create(&format!("n{number}"))?;
    }
    let listed = listed(&cluster, "h1")?;
    std::fs::create_dir_all(stored())?;
    let archive = stored().join(format!("{LEVEL}.tar.gz"));
    cluster.stop("h1")?;
    std::fs::write(swarm_tests::lab::host_dir("h1").join("lib/listed"), listed)?;
    cluster.host_sh(
        "h1",
        &format!(
            "cd /var/lib/swarm && tar -czf {} --exclude=runtime/layers --exclude='*.sock' *",
            archive.display()
        ),
    )?;
    Ok(())
}
