//! In Docker's API, services and tasks that `swarm` made look like those that `docker` made.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use swarm_lab::wait_until;

use crate::cluster::{Cluster, WAIT_TIMEOUT};

/// Each program creates one service and one stack, which are named after it.
const OBJECTS: &str = r#"
echo '{version: "3.8", services: {web: {image: "nginx:latest"}}}' >parity.yml
for program in docker swarm; do
    $program service create -d --no-resolve-image --name by-$program --env A=1 nginx:latest
    $program stack deploy --resolve-image never -c parity.yml of-$program
done
"#;

fn get(cluster: &Cluster, path: &str) -> Result<Value> {
    let curl = format!("curl -fsS --unix-socket docker.sock 'http://docker{path}'");
    Ok(serde_json::from_str(&cluster.script("h1", &curl)?)?)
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
#[ignore = "needs docker"]
fn services_and_tasks_look_the_same_whichever_program_made_them() -> Result<()> {
    let cluster = Cluster::up(1)?;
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
#[ignore = "needs docker"]
fn a_bind_of_dockers_data_directory_gets_the_alternative() -> Result<()> {
    let cluster = Cluster::up(1)?;
    let bind = "--mount type=bind,source=/var/lib/docker/containers,target=/logs";
    for program in ["swarm", "docker"] {
        let create = format!("{program} service create -d --replicas 0 {bind} busybox");
        cluster.script("h1", &format!("{create} 2>&1 | grep 'log driver'"))?;
    }
    Ok(())
}
