//! Managers read the data directories of all earlier versions, archived in `tests/cases/stored`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Map, Value};
use swarm_lab::{Lab, LabConfig, host_dir, wait_until};
use swarm_proto::level::LEVEL;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, nginx};

use crate::support::Commands as _;

/// Enough networks that some are in a snapshot and some in the log after it.
const NETWORKS: usize = 50;
/// The list commands whose output is stored in each archive.
const LISTED: [&str; 3] = ["network ls", "service ls", "node ls"];
/// A kind of object, and the parts of its `inspect` output that a restart does not change.
type Parts = (&'static str, &'static [&'static str]);
const NETWORK: Parts = ("network", &["Name", "Created", "IPAM", "Options", "Labels"]);
const SERVICE: Parts = (
    "service",
    &["CreatedAt", "Spec", "PreviousSpec", "Endpoint"],
);
const NODE: Parts = ("node", &["CreatedAt", "Spec"]);
/// The certificate must outlive the tests that read the archive.
const INIT: [&str; 5] = [
    "init",
    "--advertise-addr",
    "172.30.99.1",
    "--cert-expiry",
    "87600h",
];
/// Creates a start-first service with a named volume, a route with its own certificate, and a
/// service with a pushed image. That image takes its programs from the host, to stay small.
const VOLUME_ROUTE_AND_IMAGE: &str = "set -e; cd $(mktemp -d -p /run)
    swarm service create -q --name db --update-order start-first --rollback-order start-first \
        --mount src=rows,dst=/rows nginx
    swarm exec db.1 sh -c 'echo row >/rows/first'
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 3650 -subj /CN=shop \
        -addext subjectAltName=DNS:shop.example -keyout key.pem -out /var/lib/swarm/shop.pem
    cat /var/lib/swarm/shop.pem key.pem | swarm secret create tls -
    swarm service update -q --route-add host=shop.example,port=80,tls-secret=tls web
    mkdir files; echo pushed >files/note; ln -s usr/bin usr/lib usr/lib64 files
    umoci init --layout layout; umoci new --image layout:1; umoci insert --image layout:1 files /
    tar -C layout -c . | swarm image push --tag note:1 -
    swarm service create -q --name note --mount type=bind,src=/usr,dst=/usr,ro note:1 /bin/sleep infinity";
/// Creates a service with the options of level 13, a webhook, a trusted proxy and a record of a backup.
const RULES_AND_RECORDS: &str = "set -e
    swarm service create -q --name admin --health-http 80 --prefer-backends node \
        --secret source=stored,env=WORD --mount src=uploads,dst=/uploads,consistency=overlap \
        --route host=shop.example,path=/admin,port=80,tls-secret=tls,allow=192.0.2.0/24 nginx
    swarm service run admin true
    swarm notify add ops http://127.0.0.1:9/hook
    swarm cluster update --trusted-proxy-add 203.0.113.0/24
    SWARM_PASSPHRASE=sesame swarm backup --volume rows /var/lib/swarm/saved/";
/// Creates what level 14 stores: a slot that is bound to a directory, a shared mount, a volume that
/// asks for a standby, `gelf`, `allow-preflight` and a schedule of backups.
const BINDINGS_AND_STANDBY: &str = "set -e
    mkdir /var/lib/swarm/bound /var/lib/swarm/common
    swarm service create -q --name cache --mount type=bind,src=/var/lib/swarm/bound,dst=/data \
        --mount type=bind,src=/var/lib/swarm/common,dst=/common,consistency=shared redis
    swarm exec cache.1 sh -c 'hostname >/data/hostname'
    swarm service create -q --name ledger --mount src=entries,dst=/entries,volume-label=swarm.standby=1h \
        --log-driver gelf --log-opt gelf-address=udp://127.0.0.1:12201 \
        --route host=shop.example,path=/api,port=80,tls-secret=tls,forward-auth=web:80,allow-preflight nginx
    swarm exec ledger.1 sh -c 'echo entry >/entries/first'
    SWARM_PASSPHRASE=sesame swarm backup schedule --every 24h --keep-daily 7 /var/lib/swarm/scheduled";
/// Creates what level 15 stores: a kept volume for the `VOLUME` of a pushed image.
const KEPT_VOLUME: &str = "set -e; cd $(mktemp -d -p /run)
    mkdir files; ln -s usr/bin usr/lib usr/lib64 files
    umoci init --layout layout; umoci new --image layout:1; umoci insert --image layout:1 files /
    umoci config --image layout:1 --config.volume /journal
    tar -C layout -c . | swarm image push --tag diary:1 -
    swarm service create -q --name diary --mount type=bind,src=/usr,dst=/usr,ro \
        --mount src=pages,dst=/pages diary:1 /bin/sleep infinity
    swarm exec diary.1 /bin/sh -c 'echo line >/journal/first'
    until swarm volume ls --all-nodes | grep diary.1.journal; do sleep 0.1; done";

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

/// Returns these parts of all objects of their kinds, by ID.
fn inspected(cluster: &Cluster, host: &str, kinds: &[Parts]) -> Result<Map<String, Value>> {
    let mut all = Map::new();
    for (kind, parts) in kinds {
        let script = format!("swarm {kind} inspect $(swarm {kind} ls -q)");
        let objects: Vec<Map<String, Value>> =
            serde_json::from_str(&cluster.host_sh(host, &script)?)?;
        for mut object in objects {
            let id = object.get("ID").or(object.get("Id"));
            let id = id.and_then(Value::as_str).context("an ID")?.to_owned();
            object.retain(|key, _| parts.contains(&key.as_str()));
            all.insert(id, object.into());
        }
    }
    Ok(all)
}

/// Fails unless `current` has every value of `stored`. It may have more keys.
fn ensure_kept(path: &str, stored: &Value, current: &Value) -> Result<()> {
    match (stored, current) {
        (Value::Object(stored), Value::Object(_)) => stored.iter().try_for_each(|(key, value)| {
            ensure_kept(&format!("{path}.{key}"), value, &current[key])
        }),
        (Value::Array(stored), Value::Array(current)) if stored.len() == current.len() => {
            let mut pairs = stored.iter().zip(current);
            pairs.try_for_each(|(stored, current)| ensure_kept(path, stored, current))
        }
        _ => {
            ensure!(stored == current, "{path}: {stored} has become {current}");
            Ok(())
        }
    }
}

/// Checks what [`VOLUME_ROUTE_AND_IMAGE`] has created.
fn ensure_volume_route_and_image(cluster: &Cluster) -> Result<()> {
    cluster.cli("h1", &format!("service update -d --image {} db", nginx()))?;
    for script in [
        "swarm exec db.1 grep -x row /rows/first",
        "swarm exec note.1 /bin/grep -x pushed /note",
        "swarm image ls | grep note",
        "curl -fsS -m 10 --noproxy '*' --cacert /var/lib/swarm/shop.pem \
            --resolve shop.example:443:127.0.0.1 https://shop.example",
    ] {
        wait_until(WAIT_TIMEOUT, script, || {
            cluster.host_sh("h1", script).map(Some)
        })?;
    }
    Ok(())
}

/// Checks what [`RULES_AND_RECORDS`] has created.
fn ensure_rules_and_records(cluster: &Cluster) -> Result<()> {
    cluster.cli(
        "h1",
        &format!("service update -d --image {} admin", nginx()),
    )?;
    for script in [
        "swarm exec admin.1 env | grep -x WORD=kept",
        "curl -ksI -m 10 --noproxy '*' --resolve shop.example:443:127.0.0.1 \
            https://shop.example/admin | grep ' 403'",
        "swarm notify ls | grep ops",
        "swarm info | grep 203.0.113.0/24",
        "swarm backup verify /var/lib/swarm/saved",
    ] {
        cluster.wait_script("h1", script)?;
    }
    Ok(())
}

/// Checks what [`BINDINGS_AND_STANDBY`] has created.
fn ensure_bindings_and_standby(cluster: &Cluster) -> Result<()> {
    cluster.cli(
        "h1",
        &format!("service update -d --image {} ledger", nginx()),
    )?;
    cluster.cli("h1", "service update -d --image redis cache")?;
    for script in [
        "swarm exec cache.1 sh -c 'hostname | cmp - /data/hostname'",
        "swarm exec ledger.1 grep -x entry /entries/first",
        "swarm volume ls --all-nodes | grep entries",
        "swarm backup schedule | grep /var/lib/swarm/scheduled",
    ] {
        cluster.wait_script("h1", script)?;
    }
    Ok(())
}

#[test]
fn manager_reads_the_data_of_every_earlier_version() -> Result<()> {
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
        let name = archive.rsplit('/').next().unwrap_or_default();
        let level: u32 = name.trim_end_matches(".tar.gz").parse()?;
        cluster.host_sh(
            "h1",
            &format!("rm -rf /var/lib/swarm/*; tar -xzf {archive} -C /var/lib/swarm"),
        )?;
        cluster
            .newest_snapshot("h1")
            .with_context(|| format!("{archive} has no snapshot"))?;
        cluster.start("h1")?;
        let is_migrated = format!("swarm info | grep 'Feature Level: {LEVEL}'");
        cluster.wait_script("h1", &is_migrated)?;
        let before = cluster.host_sh("h1", "cat /var/lib/swarm/listed")?;
        let now = listed(&cluster, "h1")?;
        ensure!(before == now, "{archive}: {before}\nhas become\n{now}");
        let mut objects = inspected(&cluster, "h1", &[SERVICE, NODE])?;
        // As after a power cut, the containers are gone and are replaced. The old image may be gone
        // too.
        cluster.cli("h1", &format!("service update --image {} web", nginx()))?;
        for task in cluster.wait_running("h1", "web", 2)? {
            cluster.sh("h1", &task.name, "wget -qO- http://web")?;
        }
        // The gateway bridge is not stored, and has no subnet until a task has needed it.
        objects.extend(inspected(&cluster, "h1", &[NETWORK])?);
        // The archives of levels 1 to 7 have only the lists.
        if !(1..=7).contains(&level) {
            let before = cluster.host_sh("h1", "cat /var/lib/swarm/inspected")?;
            ensure_kept(archive, &serde_json::from_str(&before)?, &objects.into())?;
        }
        if level >= 12 {
            ensure_volume_route_and_image(&cluster)?;
        }
        if level >= 13 {
            ensure_rules_and_records(&cluster)?;
        }
        if level >= 14 {
            ensure_bindings_and_standby(&cluster)?;
        }
        if level >= 15 {
            cluster.wait_script("h1", "swarm exec diary.1 /bin/grep -x line /journal/first")?;
        }
        if level >= 2 {
            // Published ports and previous specs are stored since level 2.
            cluster.host_sh("h1", "curl -fsS http://127.0.0.1:8081")?;
            cluster.cli("h1", "service rollback --detach web")?;
        }
        if level >= 4 {
            cluster.cli("h1", "secret inspect stored")?;
        }
        if level >= 5 {
            let runs = cluster.cli("h1", "service runs --format {{.State}} job")?;
            ensure!(runs == "complete\n", "{runs}");
            cluster.cli("h1", "stack rollback shop")?;
            let env = "{{.Spec.TaskTemplate.ContainerSpec.Env}}";
            let env = cluster.cli("h1", &format!("service inspect --format '{env}' shop_web"))?;
            ensure!(env.contains("A=1"), "{env}");
        }
        if level >= 6 {
            let policy = cluster.host_sh(
                "h1",
                "swarm network inspect --format '{{.Policy.Allow}}' sealed",
            )?;
            ensure!(policy.contains("web->fixed"), "{policy}");
            cluster.host_sh("h1", "swarm service create -d --network name=sealed,ip=10.77.0.53 nginx 2>&1 | grep 'in use'")?;
        }
        // The allocator picks an unused subnet.
        let create = "network create --driver overlay new";
        cluster.cli("h1", create)?;
    }
    Ok(())
}

#[test]
#[ignore = "writes tests/cases/stored/N.tar.gz, once for each feature level"]
fn write() -> Result<()> {
    let mut cluster = Cluster::unformed(1)?;
    cluster.swarm("h1", &INIT)?;
    cluster.set_snapshot_intervals("h1", [40])?;
    let create = |name: &str| cluster.cli("h1", &format!("network create --driver overlay {name}"));
    create("net")?;
    cluster.create_service(
        "h1",
        "web",
        2,
        &format!("--network net --replicas 2 {}", nginx()),
    )?;
    let update = ["service", "update", "--env-add", "A=1"];
    let publish = ["--publish-add", "8081:80", "web"];
    cluster.swarm("h1", &[update.as_slice(), &publish].concat())?;
    cluster.host_sh("h1", "echo kept | swarm secret create stored -")?;
    cluster.cli("h1", "service update --secret-add stored web")?;
    let job = format!(
        "service create -q --name job --mode replicated-job --detach=false {} true",
        nginx()
    );
    cluster.cli("h1", &job)?;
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
    cluster.host_sh("h1", VOLUME_ROUTE_AND_IMAGE)?;
    cluster.host_sh("h1", RULES_AND_RECORDS)?;
    cluster.host_sh("h1", BINDINGS_AND_STANDBY)?;
    cluster.host_sh("h1", KEPT_VOLUME)?;
    for number in 0..NETWORKS {
        create(&format!("n{number}"))?;
    }
    archive(&mut cluster, LEVEL)
}

#[test]
#[ignore = "writes tests/cases/stored/0.tar.gz with the programs in FIRST_RELEASE_BIN_DIR"]
fn first_release() -> Result<()> {
    let mut config = LabConfig::new(1, 1)?;
    config.bin_dir = std::env::var("FIRST_RELEASE_BIN_DIR")?.into();
    (config.form, config.short_names) = (false, false);
    let mut cluster = Cluster::of(Lab::up(&config)?);
    cluster.swarm("h1", &INIT)?;
    let run = |script: &str| cluster.host_sh("h1", &script.replace("IMAGE", &nginx()));
    // The removed service moves the address cursor beyond the first free address.
    run("swarm network create -d overlay net &&
         swarm network create -d overlay --subnet 10.50.0.0/24 --subnet 10.51.0.0/24 --label a=b two &&
         swarm service create -d --name gone --network net --replicas 0 IMAGE &&
         swarm service create -q --name web --network net --replicas 2 IMAGE &&
         swarm service update -q --env-add A=1 --label-add a=b web &&
         swarm service rm gone &&
         swarm node update --label-add zone=a h1")?;
    cluster.set_snapshot_intervals("h1", [1, 2, 1])?;
    wait_until(WAIT_TIMEOUT, "there is a snapshot", || {
        cluster.newest_snapshot("h1").map(Some)
    })?;
    // The rest is only in the log. That release rejects the removal of a network whose last task is still stopping.
    cluster.set_snapshot_intervals("h1", [10_000])?;
    run("swarm service create -d --name late --network net --replicas 0 IMAGE &&
         swarm network create -d overlay busy &&
         swarm service create -q --name slow --network busy --stop-grace-period 10s IMAGE sleep 1000 &&
         swarm service rm slow &&
         ! swarm network rm busy &&
         swarm service create -d --name after --network busy --replicas 0 IMAGE")?;
    archive(&mut cluster, 0)
}

/// Stops the manager and archives its data directory together with what it lists. Large layers are
/// left out.
fn archive(cluster: &mut Cluster, level: u32) -> Result<()> {
    let listed = listed(cluster, "h1")?;
    let inspected = Value::from(inspected(cluster, "h1", &[NETWORK, SERVICE, NODE])?);
    std::fs::create_dir_all(stored())?;
    let archive = stored().join(format!("{level}.tar.gz"));
    cluster.stop("h1")?;
    std::fs::write(host_dir("h1").join("lib/listed"), listed)?;
    std::fs::write(host_dir("h1").join("lib/inspected"), inspected.to_string())?;
    cluster.host_sh(
        "h1",
        &format!(
            "cd /var/lib/swarm && du -s -t 100K runtime/layers/* runtime/content/* | cut -f 2 |
                tar -czf {} --exclude-from=- --exclude='*.sock' *",
            archive.display()
        ),
    )?;
    Ok(())
}
