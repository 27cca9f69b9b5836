//! `swarm … inspect` prints every field that `docker … inspect` prints, with the same value, and
//! only the additional fields that are listed here.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use serde_json::Value;
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};

use crate::support::Commands as _;

/// Fields that only `swarm` prints. `*` stands for a service's name, and array indexes are left out.
const EXTENSIONS: &[&str] = &[
    "info.AdvertiseAddr",
    "info.CertificateExpires",
    "info.DataPathAddr",
    "info.FeatureLevel",
    "network.Options.encrypted",
    "network.Policy",
    "network.Services.*.PortConfigs",
    "node.Description.DataPathAddr",
    "service.Endpoint.Ports.Address",
    "service.Endpoint.Spec.Ports.Address",
    "service.Spec.DependsOn",
    "service.Spec.EndpointSpec.Ports.Address",
    "service.Spec.Mode.Replicated.Autoscale",
    "service.Spec.Schedule",
    "service.Spec.TaskTemplate.ContainerSpec.DNSConfig",
    "service.Spec.TaskTemplate.ContainerSpec.Devices",
    "service.Spec.TaskTemplate.ContainerSpec.Init",
    "service.Spec.TaskTemplate.ContainerSpec.Privileged",
    "service.Spec.TaskTemplate.ContainerSpec.PullPolicy",
    "service.Spec.TaskTemplate.ContainerSpec.SecurityOpt",
    "service.Spec.TaskTemplate.ContainerSpec.ShmSize",
    "service.Spec.TaskTemplate.OnSilence",
];

/// Further fields that only `swarm` prints, and that the objects of this test may or may not have.
const OCCASIONAL_EXTENSIONS: &[&str] = &[
    "info.Cluster",
    "info.Managers",
    "info.Nodes",
    "network.IPAM.Config.Gateway",
    "node.Description.Engine.EngineVersion",
    "node.Description.TakenPorts",
    "service.Endpoint.Spec.Mode",
    "service.Reason",
    "service.Spec.EndpointSpec",
    "service.Spec.TaskTemplate.LogDriver.Name",
    "service.Spec.TaskTemplate.LogDriver.Options",
    "service.Spec.TaskTemplate.Placement",
    "service.Spec.TaskTemplate.Resources",
    "service.Spec.TaskTemplate.Resources.Limits",
    "service.Spec.TaskTemplate.Resources.Reservations",
    "service.UpdateStatus.Message",
];

const OBJECTS: &str = r#"
swarm cluster update --allow privileged --allow device
swarm node update --label-add zone=a h2
swarm network create --driver overlay --attachable --subnet 10.77.0.0/24 --ip-range 10.77.0.0/25 \
    --label team=blue --opt com.docker.network.driver.mtu=1380 open
swarm network create --driver overlay --internal --allow 'web->all:80' guarded
printf hush | swarm secret create --label a=b password -
printf 'id={{.Task.ID}}' | swarm config create --template-driver golang settings -

swarm service create -q --name web --network open --publish 8080:80 \
    --constraint node.hostname==h1 nginx
swarm service create -d --name all --replicas 0 --network name=open,alias=every --network guarded \
    --label a=b --container-label c=d --env A=1 --hostname boxed --user 1:2 --group 3 --workdir /w \
    --entrypoint /bin/sh --tty --read-only --stop-signal USR1 --stop-grace-period 3s \
    --mount type=bind,source=/etc,target=/in,readonly --mount type=volume,source=data,target=/data \
    --mount type=tmpfs,target=/scratch,tmpfs-size=2m --secret password --config settings \
    --health-cmd true --health-interval 5s --health-retries 2 --host elsewhere:192.0.2.7 \
    --dns-search example.test --ulimit nofile=1000:2000 --oom-score-adj 300 \
    --sysctl net.ipv4.ip_unprivileged_port_start=0 --shm-size 8m --security-opt no-new-privileges \
    --pull missing --privileged --device /dev/null:/dev/nothing --log-driver json-file --on-silence stop:5s \
    --limit-cpu 0.25 --limit-memory 48M --limit-pids 40 --reserve-memory 16M --generic-resource ssd=1 \
    --restart-max-attempts 2 --restart-window 1m --update-max-failure-ratio 0.1 --rollback-delay 1s \
    --placement-pref spread=node.labels.zone --replicas-max-per-node 2 \
    --publish published=127.0.0.1:8081,target=80 busybox -c true
swarm service update -d --env-add B=2 all
swarm service create -d --name scaled --replicas 1..2 --scale-cpu 0.5 --init busybox sleep 1000
swarm service create -d --name nightly --mode replicated-job --schedule '0 3 * * *' busybox true
swarm service create -q --name once --mode global-job --cap-drop NET_RAW busybox true
docker service create -d --no-resolve-image --name foreign --replicas 0 --network host busybox
echo 'services: {db: {image: busybox, deploy: {replicas: 0}},
    app: {image: busybox, deploy: {replicas: 0}, depends_on: [db]}}' >/etc/swarm/shop.yml
swarm stack deploy -d -c /etc/swarm/shop.yml shop
"#;

/// The differences between the two programs' JSON, by the paths of the fields.
#[derive(Default)]
struct Comparison {
    /// Docker's fields that `swarm` lacks or prints differently.
    wrong: Vec<String>,
    /// The fields that only `swarm` prints.
    added: BTreeSet<String>,
}

impl Comparison {
    fn add(&mut self, path: &str, docker: &Value, swarm: &Value) {
        match (docker, swarm) {
            (Value::Object(docker), Value::Object(swarm)) => {
                let below = |key: &str| match (path, key) {
                    ("network.Services", _) => format!("{path}.*"),
                    ("service", "PreviousSpec") => format!("{path}.Spec"),
                    _ => format!("{path}.{key}"),
                };
                for (key, docker) in docker {
                    match swarm.get(key) {
                        Some(swarm) => self.add(&below(key), docker, swarm),
                        // The `docker` command prints its own nil pointers, such as `CredentialSpec`.
                        None if docker.is_null() => {}
                        None => self.wrong.push(format!("{} is missing", below(key))),
                    }
                }
                let added = swarm.keys().filter(|key| !docker.contains_key(*key));
                self.added.extend(added.map(|key| below(key)));
            }
            (Value::Array(docker), Value::Array(swarm)) if docker.len() == swarm.len() => {
                for (docker, swarm) in docker.iter().zip(swarm) {
                    self.add(path, docker, swarm);
                }
            }
            _ if docker == swarm => {}
            _ => self.wrong.push(format!("{path} is {swarm}, not {docker}")),
        }
    }
}

/// Runs a command with `docker` and `swarm`. Repeats it until the objects did not change meanwhile.
fn outputs(cluster: &Cluster, host: &str, command: &str) -> Result<(Value, Value)> {
    let run = |program: &str| -> Result<Value> {
        let output = cluster.script(host, &format!("{program} {command}"))?;
        Ok(serde_json::from_str(&output)?)
    };
    wait_until(WAIT_TIMEOUT, &format!("{command} is stable"), || {
        let (docker, swarm) = (run("docker")?, run("swarm")?);
        Ok((run("docker")? == docker).then_some((docker, swarm)))
    })
}

#[test]
fn swarm_inspect_agrees_with_docker_inspect() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    cluster.script("h1", OBJECTS)?;

    let info = "info --format '{{json .Swarm}}'";
    let mut comparison = Comparison::default();
    for (kind, host, command) in [
        (
            "service",
            "h1",
            "service inspect web all scaled nightly once foreign shop_app",
        ),
        ("service", "h1", "inspect --type service all foreign"),
        (
            "task",
            "h1",
            "inspect --type task $(swarm service ps -q web once | sort)",
        ),
        ("node", "h1", "node inspect h1 h2"),
        (
            "network",
            "h1",
            "network inspect open guarded ingress swarm_gwbridge",
        ),
        ("network", "h1", "network inspect --verbose open guarded"),
        ("network", "h2", "network inspect swarm_gwbridge"),
        ("secret", "h1", "secret inspect password"),
        ("config", "h1", "config inspect settings"),
        ("info", "h1", info),
        ("info", "h2", info),
    ] {
        let (docker, swarm) = outputs(&cluster, host, command)?;
        comparison.add(kind, &docker, &swarm);
    }

    let Comparison { wrong, mut added } = comparison;
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    added.retain(|path| !OCCASIONAL_EXTENSIONS.contains(&path.as_str()));
    let expected: BTreeSet<_> = EXTENSIONS.iter().map(|&path| path.to_owned()).collect();
    ensure!(
        added == expected,
        "not listed: {:?}; not printed: {:?}",
        added.difference(&expected).collect::<Vec<_>>(),
        expected.difference(&added).collect::<Vec<_>>()
    );

    let init = "swarm service inspect -f '{{.Spec.TaskTemplate.ContainerSpec.Init}}' web scaled";
    ensure!(cluster.script("h1", init)? == "false\ntrue");
    Ok(())
}
