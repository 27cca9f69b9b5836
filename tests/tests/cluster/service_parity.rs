//! In Docker's API, services and tasks that `swarm` made look like those that `docker` made.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};
use swarm_tests::lab::wait_until;

use crate::support::Commands as _;

/// Each program creates one service and one stack, which are named after it.
const OBJECTS: &str = r#"
echo '{version: "3.8", services: {web: {image: "nginx:latest"}}}' >/etc/swarm/parity.yml
for program in docker swarm; do
    $program service create -d --no-resolve-image --name by-$program --env A=1 nginx:latest
    $program stack deploy --resolve-image never -c /etc/swarm/parity.yml of-$program
done
"#;

fn get(cluster: &Cluster, path: &str) -> Result<Value> {
    let curl = format!("curl -fsS --unix-socket /run/swarm/docker.sock 'http://docker{path}'");
    Ok(serde_json::from_str(&cluster.host_sh("h1", &curl)?)?)
}

/// Returns the specs of a service and its task from the lists and from `inspect`, without the
/// program's name and the network's ID.
fn specs(cluster: &Cluster, name: &str, program: &str) -> Result<Value> {
    let find = |list: Value, is_wanted: &dyn Fn(&Value) -> bool| {
        list.as_array()?.iter().find(|one| is_wanted(one)).cloned()
    };
    let name = name.replace("PROGRAM", program);
    let listed = find(get(cluster, "/services")?, &|one| {
        one["Spec"]["Name"] == *name
    })
    .unwrap_or_default();
    let task = wait_until(WAIT_TIMEOUT, "the service has a task", || {
        Ok(find(get(cluster, "/tasks")?, &|one| {
            one["ServiceID"] == listed["ID"]
        }))
    })?;
    let all = json!({
        "list": listed["Spec"],
        "endpoint": listed["Endpoint"]["Spec"],
        "inspect": get(cluster, &format!("/services/{name}?insertDefaults=true"))?["Spec"],
        "task list": task["Spec"],
        "task": get(cluster, &format!("/tasks/{}", task["ID"].as_str().unwrap_or_default()))?["Spec"],
    });
    let network = task["Spec"]["Networks"][0]["Target"]
        .as_str()
        .unwrap_or("(none)");
    let text = all
        .to_string()
        .replace(&format!("-{program}"), "")
        .replace(network, "");
    Ok(serde_json::from_str(&text)?)
}

#[test]
fn services_and_tasks_look_the_same_whichever_program_made_them() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.script("h1", OBJECTS)?;
    for name in ["by-PROGRAM", "of-PROGRAM_web"] {
        let (docker, swarm) = (
            specs(&cluster, name, "docker")?,
            specs(&cluster, name, "swarm")?,
        );
        ensure!(swarm["list"]["EndpointSpec"]["Mode"] == "vip", "{swarm}");
        ensure!(docker == swarm, "docker: {docker}\nswarm: {swarm}");
    }
    Ok(())
}

#[test]
fn a_node_update_is_out_of_sequence_only_after_a_change_that_docker_shows() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let version = "docker node inspect -f '{{.Version.Index}}' self";
    let seen = cluster.script("h1", version)?;
    // The node reports its routes to the managers.
    cluster.script("h1", "ip route add 198.51.100.0/24 dev eth0")?;
    cluster.wait_script("h1", &format!("[ $({version}) != {seen} ]"))?;
    let update = |value: &str| {
        let spec =
            format!(r#"{{"Role":"manager","Availability":"active","Labels":{{"a":"{value}"}}}}"#);
        let script = format!(
            "curl -s --unix-socket /run/swarm/docker.sock --json '{spec}' \
             http://docker/nodes/h1/update?version={seen}"
        );
        cluster.script("h1", &script)
    };
    assert_eq!(update("first")?, "");
    ensure!(update("second")?.contains("update out of sequence"));
    let label = "docker node inspect -f '{{.Spec.Labels.a}}' self";
    assert_eq!(cluster.script("h1", label)?, "first");
    Ok(())
}
