//! `docker info` and `docker system df`, aggregated over all nodes.

use swarm_docker_api::engine::system::{DiskUsage, Info};

use super::images::merged;
use super::members::{ACTION_TIMEOUT, LIST_TIMEOUT, Member, Members, NodeRequest, fetch_all};
use super::{entries, names, volumes};
use crate::disk_usage::{TYPE_SINCE, requested};
use crate::request::ApiRequest;
use crate::response::{ApiResult, ok};
use crate::system::described;

/// `docker info`
pub async fn info(req: ApiRequest) -> ApiResult {
    let api = &req.api;
    let (about, members) = tokio::try_join!(described(api, req.version), Members::of(api))?;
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
    about.images = merged(images.collect()).len();
    ok(&about)
}

/// Extends the manager's own `docker info` with cluster totals and one status line per node.
fn aggregate(mut about: Info, members: &Members, engines: &[(&Member, Info)]) -> Info {
    let sum = |field: fn(&Info) -> usize| engines.iter().map(|(_, engine)| field(engine)).sum();
    about.containers = sum(|engine| engine.containers);
    about.containers_running = sum(|engine| engine.containers_running);
    about.containers_paused = sum(|engine| engine.containers_paused);
    about.containers_stopped = sum(|engine| engine.containers_stopped);
    about.ncpu = sum(|engine| engine.ncpu);
    about.mem_total = engines.iter().map(|(_, engine)| engine.mem_total).sum();
    about.driver_status = vec![vec!["Nodes".to_owned(), members.iter().count().to_string()]];
    for member in members.iter() {
        let engine = engines
            .iter()
            .find(|(other, _)| other.node.id == member.node.id);
        let status = match engine {
            Some((_, engine)) => node_status(engine),
            None => {
                let warning = format!("WARNING: node {} is unreachable", member.name);
                about.warnings.get_or_insert_default().push(warning);
                "unreachable".to_owned()
            }
        };
        let status = format!("{}, {status}", member.ip());
        about.driver_status.push(vec![member.name.clone(), status]);
    }
    // Use the cluster's ID, so that every manager reports the same engine.
    if let Some(id) = about.swarm["Cluster"]["ID"].as_str() {
        about.id = id.to_owned();
    }
    about
}

/// Summarises a node's containers and resources in one line.
fn node_status(engine: &Info) -> String {
    // Memory in tenths of a GiB.
    let memory = engine.mem_total.saturating_mul(10) >> 30;
    format!(
        "{} of {} containers running, {} CPUs, {}.{} GiB",
        engine.containers_running,
        engine.containers,
        engine.ncpu,
        memory / 10,
        memory % 10,
    )
}

/// `docker system df`
pub async fn disk_usage(req: ApiRequest) -> ApiResult {
    let (members, entries) = tokio::try_join!(Members::of(&req.api), entries::all(&req.api))?;
    let mut total = requested(&req)?;
    let query = if req.version < TYPE_SINCE {
        req.query.clone().with("type", "")
    } else {
        req.query.clone()
    };
    let request = NodeRequest::get("/system/df").with(query);
    let replies = fetch_all(&req.api, members.ready(), &request, ACTION_TIMEOUT).await;
    let (mut images, mut volumes) = (Vec::new(), Vec::new());
    for (member, reply) in replies {
        let usage: DiskUsage = reply.unwrap_or_default();
        if let Some(all) = &mut total.containers {
            let lines = usage.containers.into_iter().flatten();
            all.extend(lines.map(|line| names::line(line, &entries, member)));
        }
        total.layers_size += usage.layers_size;
        images.push(usage.images.unwrap_or_default());
        volumes.push((member, usage.volumes.unwrap_or_default()));
    }
    total.images = total.images.map(|_| merged(images));
    total.volumes = total.volumes.map(|_| volumes::named(volumes));
    ok(&total)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use swarm_docker_api::serialize::to_json;

    use super::super::members::tests::node;
    use super::*;
    use crate::request::read;

    #[test]
    fn info_sums_up_the_nodes() {
        let members = Members::new(vec![node("n1", "h1"), node("n2", "h2"), node("n3", "h3")]);
        let engine = json!({
            "Containers": 3, "ContainersRunning": 2, "NCPU": 4, "MemTotal": (7_u64 << 30) / 2,
        });
        let engines: Vec<_> = members
            .iter()
            .take(2)
            .map(|member| (member, read(engine.clone()).unwrap()))
            .collect();
        let manager = json!({"ID": "x", "Warnings": null, "Swarm": {"Cluster": {"ID": "c1"}}});
        let about = to_json(&aggregate(read(manager).unwrap(), &members, &engines));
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
