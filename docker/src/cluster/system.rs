//! `docker info` and `docker system df`, aggregated over all nodes.

use serde_json::{Value, json};

use super::images::merged;
use super::members::{ACTION_TIMEOUT, LIST_TIMEOUT, Member, Members, NodeRequest, fetch_all};
use super::{entries, names, volumes};
use crate::request::ApiRequest;
use crate::response::{ApiResult, ok};
use crate::system::described;

/// Fields of `docker info` that are summed over the nodes.
const SUMS: [&str; 6] = [
    "Containers",
    "ContainersRunning",
    "ContainersPaused",
    "ContainersStopped",
    "NCPU",
    "MemTotal",
];

/// `docker info`
pub async fn info(req: ApiRequest) -> ApiResult {
    let api = &req.api;
    let (about, members) = tokio::try_join!(described(api), Members::of(api))?;
    let (engine, image) = (NodeRequest::get("/info"), NodeRequest::get("/images/json"));
    let (engines, images) = tokio::join!(
        fetch_all(api, members.ready(), &engine, LIST_TIMEOUT),
        fetch_all(api, members.ready(), &image, LIST_TIMEOUT),
    );
    let engines = engines.into_iter();
    let engines: Vec<_> = engines
        .filter_map(|(member, reply)| Some((member, reply.ok()?)))
        .collect();
    let images = images.into_iter().filter_map(|(_, reply)| reply.ok());
    let mut about = aggregate(about, &members, &engines);
    about["Images"] = merged(images.collect()).len().into();
    ok(&about)
}

/// Extends the manager's own `docker info` with cluster totals and one status line per node.
fn aggregate(mut about: Value, members: &Members, engines: &[(&Member, Value)]) -> Value {
    let number = |engine: &Value, key: &str| engine[key].as_u64().unwrap_or_default();
    for key in SUMS {
        let sum: u64 = engines.iter().map(|(_, engine)| number(engine, key)).sum();
        about[key] = sum.into();
    }
    let mut lines = vec![json!(["Nodes", members.iter().count().to_string()])];
    let mut unresponsive = Vec::new();
    for member in members.iter() {
        let engine = engines
            .iter()
            .find(|(other, _)| other.node.id == member.node.id);
        let Some((_, engine)) = engine else {
            unresponsive.push(format!("WARNING: node {} is unreachable", member.name));
            lines.push(json!([
                member.name,
                format!("{}, unreachable", member.ip())
            ]));
            continue;
        };
        let (running, all) = (
            number(engine, "ContainersRunning"),
            number(engine, "Containers"),
        );
        // Memory in tenths of a GiB.
        let memory = (number(engine, "MemTotal") * 10) >> 30;
        let line = format!(
            "{}, {running} of {all} containers running, {} CPUs, {}.{} GiB",
            member.ip(),
            number(engine, "NCPU"),
            memory / 10,
            memory % 10,
        );
        lines.push(json!([member.name, line]));
    }
    about["DriverStatus"] = lines.into();
    if !unresponsive.is_empty() {
        about["Warnings"] = unresponsive.into();
    }
    // Use the cluster's ID, so that every manager reports the same engine.
    if let Some(id) = about["Swarm"]["Cluster"]["ID"].as_str().map(str::to_owned) {
        about["ID"] = id.into();
    }
    about
}

/// `docker system df`
pub async fn disk_usage(req: ApiRequest) -> ApiResult {
    let (members, entries) = tokio::try_join!(Members::of(&req.api), entries::all(&req.api))?;
    let request = NodeRequest::get("/system/df").with(req.query.clone());
    let replies = fetch_all(&req.api, members.ready(), &request, ACTION_TIMEOUT).await;
    let (mut layers, mut images, mut containers, mut of_nodes) = (0, vec![], vec![], vec![]);
    for (member, reply) in replies {
        let mut reply = reply.unwrap_or_default();
        let mut list = |key: &str| match reply[key].take() {
            Value::Array(lines) => lines,
            _ => Vec::new(),
        };
        images.push(Value::Array(list("Images")));
        let lines = list("Containers").into_iter();
        containers.extend(lines.map(|line| names::line(line, &entries, member)));
        of_nodes.push((member, list("Volumes")));
        layers += reply["LayersSize"].as_u64().unwrap_or_default();
    }
    ok(&json!({
        "LayersSize": layers,
        "Images": merged(images),
        "Containers": containers,
        "Volumes": volumes::named(of_nodes),
        "BuildCache": [],
    }))
}

#[cfg(test)]
mod tests {
    use super::super::members::tests::node;
    use super::*;

    #[test]
    fn info_sums_up_the_nodes() {
        let members = Members::new(vec![node("n1", "h1"), node("n2", "h2"), node("n3", "h3")]);
        let engine = json!({
            "Containers": 3, "ContainersRunning": 2, "NCPU": 4, "MemTotal": (7_u64 << 30) / 2,
        });
        let engines: Vec<_> = members
            .iter()
            .take(2)
            .map(|member| (member, engine.clone()))
            .collect();
        let manager = json!({"ID": "x", "Warnings": null, "Swarm": {"Cluster": {"ID": "c1"}}});
        let about = aggregate(manager, &members, &engines);
        assert_eq!(about["ID"], "c1");
        assert_eq!(
            (&about["Containers"], &about["NCPU"]),
            (&json!(6), &json!(8))
        );
        let first = "192.0.2.1, 2 of 3 containers running, 4 CPUs, 3.5 GiB";
        assert_eq!(about["DriverStatus"][1], json!(["h1", first]));
        assert_eq!(
            about["DriverStatus"][3],
            json!(["h3", "192.0.2.3, unreachable"])
        );
        assert_eq!(
            about["Warnings"],
            json!(["WARNING: node h3 is unreachable"])
        );
    }
}
