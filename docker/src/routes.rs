//! The route tables, with one line per endpoint. The first match wins.

use crate::cluster::containers::{forward_container, forward_exec};
use crate::cluster::one_node::forward_to_node;
use crate::cluster::tasks::{connect_exec, forward_run, forward_task};
use crate::node::{
    self, containers, files as archive, images, sessions, stats, volume_owners, volumes,
};
use crate::router::{Route, delete, get, head, options, post, put};
use crate::swarm::{self, events, files, logs, networks, nodes, services, tasks, unsupported};
use crate::{cluster, disk_usage, system};

/// Returns the routes of `docker.sock`.
pub fn of_node() -> Vec<Route> {
    let routes = vec![
        get("/info", system::info).authorized_by_grpc(),
        get("/events", events::stream),
        get("/system/df", disk_usage::disk_usage).with_values(),
        get("/networks", networks::list).authorized_by_grpc(),
        get("/networks/", networks::list).authorized_by_grpc(),
        post("/networks/create", networks::create::create).authorized_by_grpc(),
        post("/networks/prune", networks::remove::prune),
        get("/networks/{id}", networks::inspect).authorized_by_grpc(),
        delete("/networks/{id}", networks::remove::remove).authorized_by_grpc(),
        post("/networks/{id}/connect", node::networks::connect),
        post("/networks/{id}/disconnect", node::networks::disconnect),
        // This node's containers. The ID may contain a slash: "box/database" names a link.
        get("/containers/json", containers::list),
        post("/containers/create", containers::create),
        post("/containers/prune", containers::prune),
        get("/containers/{id*}/json", containers::inspect).with_values(),
        post("/containers/{id*}/start", containers::start),
        post("/containers/{id*}/stop", containers::stop),
        post("/containers/{id*}/restart", containers::restart),
        post("/containers/{id*}/kill", containers::kill),
        post("/containers/{id*}/pause", containers::pause),
        post("/containers/{id*}/unpause", containers::unpause),
        post("/containers/{id*}/rename", containers::rename),
        post("/containers/{id*}/update", containers::update),
        post("/containers/{id*}/wait", containers::wait),
        post("/containers/{id*}/attach", sessions::attach),
        get("/containers/{id*}/attach/ws", sessions::attach_websocket).for_admins(),
        post("/containers/{id*}/resize", sessions::resize),
        get("/containers/{id*}/logs", containers::logs),
        get("/containers/{id*}/top", containers::top).for_admins(),
        get("/containers/{id*}/stats", stats::stats),
        get("/containers/{id*}/changes", containers::changes),
        get("/containers/{id*}/export", archive::export).for_admins(),
        head("/containers/{id*}/archive", archive::stat).for_admins(),
        get("/containers/{id*}/archive", archive::read).for_admins(),
        put("/containers/{id*}/archive", archive::write),
        delete("/containers/{id*}", containers::remove),
        post("/containers/{id*}/exec", sessions::exec_create),
        post("/exec/{id}/start", sessions::exec_start),
        post("/exec/{id}/resize", sessions::exec_resize),
        get("/exec/{id}/json", sessions::exec_inspect),
        // This node's images
        get("/images/json", images::list),
        post("/images/create", images::create),
        post("/images/load", images::load),
        get("/images/get", images::save).for_admins(),
        get("/images/search", images::search),
        post("/images/prune", images::prune),
        get("/images/{name*}/json", images::inspect),
        get("/images/{name*}/history", images::history),
        get("/images/{name*}/get", images::save).for_admins(),
        post("/images/{name*}/tag", images::tag),
        post("/images/{name*}/push", images::push),
        delete("/images/{name*}", images::remove),
        // This node's volumes
        get("/volumes", volumes::list).with_values(),
        post("/volumes/create", volumes::create),
        post("/volumes/prune", volumes::prune),
        get("/volumes/{name}", volumes::inspect).with_values(),
        delete("/volumes/{name}", volumes::remove),
        post("/volumes/{name}/revive", volumes::revive).for_admins(),
        get("/prunable-volumes", volumes::list_prunable),
        post("/prunable-volumes/prune", volumes::prune_confirmed),
        get("/volume-owners", volume_owners::list),
        post("/volumes/{name}/owners", volume_owners::assign),
    ];
    let forwarded = of_tasks().into_iter().chain(of_other_nodes());
    common().chain(routes).chain(forwarded).collect()
}

/// Returns the routes to any node. Each requires at least the permission of its counterpart in
/// [`of_node`], because the node sees only the manager.
fn of_other_nodes() -> Vec<Route> {
    vec![
        get("/swarm/nodes/{node}/info", forward_to_node),
        get("/swarm/nodes/{node}/containers/json", forward_to_node),
        get("/swarm/nodes/{node}/containers/{id}/stats", forward_to_node),
        post(
            "/swarm/nodes/{node}/containers/{id}/update",
            forward_to_node,
        ),
        delete("/swarm/nodes/{node}/containers/{id}", forward_to_node),
        get("/swarm/nodes/{node}/images/json", forward_to_node),
        post("/swarm/nodes/{node}/images/create", forward_to_node),
        delete("/swarm/nodes/{node}/images/{name*}", forward_to_node),
        post("/swarm/nodes/{node}/volumes/prune", forward_to_node),
        delete("/swarm/nodes/{node}/volumes/{name}", forward_to_node),
        post("/swarm/nodes/{node}/volumes/{name}/revive", forward_to_node),
        post("/swarm/nodes/{node}/volumes/{name}/owners", forward_to_node),
        get("/swarm/nodes/{node}/prunable-volumes", forward_to_node),
        post(
            "/swarm/nodes/{node}/prunable-volumes/prune",
            forward_to_node,
        ),
        get("/swarm/nodes/{node}/volume-owners", forward_to_node),
    ]
}

/// Returns the routes to the container of a task on any node. Each requires the same permission as
/// its counterpart in [`of_cluster`].
fn of_tasks() -> Vec<Route> {
    vec![
        get("/swarm/containers/{task}/json", forward_task).with_values(),
        get("/swarm/containers/{task}/stats", forward_task),
        get("/swarm/containers/{task}/top", forward_task).for_admins(),
        get("/swarm/containers/{task}/archive", forward_task).for_admins(),
        head("/swarm/containers/{task}/archive", forward_task).for_admins(),
        put("/swarm/containers/{task}/archive", forward_task),
        post("/swarm/containers/{task}/attach", forward_task),
        post("/swarm/containers/{task}/resize", forward_task),
        post("/swarm/containers/{task}/wait", forward_task),
        post("/swarm/containers/{task}/kill", forward_task),
        post("/swarm/containers/{task}/exec", connect_exec),
        // The port is only for the audit log.
        post("/swarm/containers/{task}/port-forward/{port}", connect_exec),
    ]
}

/// Returns the routes of `cluster.sock`.
pub fn of_cluster() -> Vec<Route> {
    let routes = vec![
        get("/info", cluster::system::info),
        get("/events", cluster::events::stream),
        get("/system/df", cluster::system::disk_usage).with_values(),
        get("/networks", cluster::networks::list),
        get("/networks/", cluster::networks::list),
        post("/networks/create", cluster::networks::create),
        post("/networks/prune", cluster::networks::prune),
        post("/networks/{id*}/connect", cluster::networks::connect),
        post("/networks/{id*}/disconnect", cluster::networks::connect),
        get("/networks/{id*}", cluster::networks::inspect),
        delete("/networks/{id*}", cluster::networks::remove),
        // Container names may have two segments: "h2/web".
        get("/containers/json", cluster::containers::list),
        post("/containers/create", cluster::create::create),
        post("/containers/prune", cluster::containers::prune),
        get("/containers/{id*}/json", cluster::containers::inspect).with_values(),
        post("/containers/{id*}/rename", cluster::containers::rename),
        delete("/containers/{id*}", cluster::containers::remove),
        post("/containers/{id*}/start", forward_container),
        post("/containers/{id*}/stop", forward_container),
        post("/containers/{id*}/restart", forward_container),
        post("/containers/{id*}/kill", forward_container),
        post("/containers/{id*}/pause", forward_container),
        post("/containers/{id*}/unpause", forward_container),
        post("/containers/{id*}/update", forward_container),
        post("/containers/{id*}/wait", forward_container),
        post("/containers/{id*}/attach", forward_container),
        get("/containers/{id*}/attach/ws", forward_container).for_admins(),
        post("/containers/{id*}/resize", forward_container),
        post("/containers/{id*}/exec", forward_container),
        get("/containers/{id*}/logs", forward_container),
        get("/containers/{id*}/top", forward_container).for_admins(),
        get("/containers/{id*}/stats", forward_container),
        get("/containers/{id*}/changes", forward_container),
        get("/containers/{id*}/export", forward_container).for_admins(),
        get("/containers/{id*}/archive", forward_container).for_admins(),
        head("/containers/{id*}/archive", forward_container).for_admins(),
        put("/containers/{id*}/archive", forward_container),
        post("/exec/{id}/start", forward_exec),
        post("/exec/{id}/resize", forward_exec),
        get("/exec/{id}/json", forward_exec),
        get("/images/json", cluster::images::list),
        post("/images/create", cluster::images::pull),
        post("/images/load", cluster::images::load),
        get("/images/get", cluster::images::save).for_admins(),
        get("/images/search", images::search),
        post("/images/prune", cluster::images::prune),
        get("/images/{name*}/json", cluster::images::inspect),
        get("/images/{name*}/history", cluster::images::inspect),
        get("/images/{name*}/get", cluster::images::save).for_admins(),
        post("/images/{name*}/tag", cluster::images::tag),
        post("/images/{name*}/push", cluster::images::push),
        delete("/images/{name*}", cluster::images::remove),
        get("/volumes", cluster::volumes::list).with_values(),
        post("/volumes/create", cluster::volumes::create),
        post("/volumes/prune", cluster::volumes::prune),
        get("/volumes/{name*}", cluster::volumes::inspect).with_values(),
        delete("/volumes/{name*}", cluster::volumes::remove),
    ];
    common().chain(routes).chain(of_tasks()).collect()
}

/// Returns the routes common to both sockets: system, swarm and unsupported endpoints.
fn common() -> impl Iterator<Item = Route> {
    let routes = vec![
        head("/_ping", system::ping),
        get("/_ping", system::ping),
        options("/{path*}", system::options),
        get("/version", system::version),
        post("/auth", system::auth),
        get("/distribution/{name*}/json", system::distribution),
        get("/swarm", swarm::cluster::inspect),
        post("/swarm/init", swarm::cluster::init),
        post("/swarm/join", swarm::cluster::join),
        post("/swarm/leave", swarm::cluster::leave),
        post("/swarm/update", swarm::cluster::update),
        get("/swarm/unlockkey", swarm::cluster::unlock_key),
        post("/swarm/unlock", swarm::cluster::unlock),
        post("/swarm/runs/{task}/attach", forward_run),
        post("/swarm/runs/{task}/resize", forward_run),
        post("/swarm/runs/{task}/wait", forward_run),
        get("/nodes", nodes::list).cached(),
        get("/nodes/{id}", nodes::inspect).cached(),
        post("/nodes/{id}/update", nodes::update),
        delete("/nodes/{id}", nodes::remove),
        get("/services", services::list).cached(),
        post("/services/create", services::create),
        get("/services/{id}", services::inspect).cached(),
        post("/services/{id}/update", services::update),
        delete("/services/{id}", services::remove),
        get("/services/{id}/logs", logs::of_service),
        get("/tasks", tasks::list).cached(),
        get("/tasks/{id}", tasks::inspect).cached(),
        get("/tasks/{id}/logs", logs::of_task),
        get("/configs", files::configs::list),
        post("/configs/create", files::configs::create),
        get("/configs/{id}", files::configs::inspect),
        delete("/configs/{id}", files::configs::remove),
        post("/configs/{id}/update", files::configs::update),
        get("/secrets", files::secrets::list),
        post("/secrets/create", files::secrets::create),
        get("/secrets/{id}", files::secrets::inspect),
        delete("/secrets/{id}", files::secrets::remove),
        post("/secrets/{id}/update", files::secrets::update),
        get("/plugins", unsupported::none),
        get("/plugins/{name*}/json", unsupported::no_plugin),
        get("/plugins/privileges", unsupported::plugin),
        post("/plugins/{action*}", unsupported::plugin),
        delete("/plugins/{name*}", unsupported::plugin),
        put("/volumes/{name*}", unsupported::cluster_volume),
        get("/containers/{id*}/checkpoints", unsupported::checkpoint),
        post("/containers/{id*}/checkpoints", unsupported::checkpoint),
        delete(
            "/containers/{id}/checkpoints/{name}",
            unsupported::checkpoint,
        ),
        post("/build/cancel", crate::builder::build),
        post("/build", crate::builder::build),
        post("/build/prune", crate::builder::prune),
        post("/grpc", crate::builder::control),
        post("/session", crate::builder::build),
        post(crate::nodes::GRPC, crate::nodes::grpc),
        post("/commit", unsupported::commit),
    ];
    routes.into_iter().map(Route::authorized_by_grpc)
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;
    use crate::router::find;

    #[test]
    fn another_node_needs_the_permissions_of_this_node() {
        let routes = of_node();
        for (method, path) in [
            (Method::GET, "containers/json"),
            (Method::GET, "containers/c/stats"),
            (Method::POST, "containers/c/update"),
            (Method::DELETE, "containers/c"),
            (Method::GET, "images/json"),
            (Method::POST, "images/create"),
            (Method::DELETE, "images/a/b"),
            (Method::POST, "volumes/prune"),
            (Method::DELETE, "volumes/v"),
            (Method::POST, "volumes/v/revive"),
            (Method::POST, "volumes/v/owners"),
            (Method::GET, "prunable-volumes"),
            (Method::POST, "prunable-volumes/prune"),
            (Method::GET, "volume-owners"),
        ] {
            let need = |path: &str| find(&routes, &method, path).unwrap().0.need;
            assert_eq!(need(&format!("swarm/nodes/n/{path}")), need(path), "{path}");
        }
        let archive = "swarm/nodes/n/containers/c/archive";
        assert!(find(&routes, &Method::GET, archive).is_none());
    }

    #[test]
    fn a_task_on_another_node_needs_the_permissions_of_the_cluster_api() {
        let (tasks, cluster) = (of_tasks(), of_cluster());
        let mut compared = 0;
        for action in "json stats top archive attach resize wait kill exec".split(' ') {
            for method in [Method::GET, Method::HEAD, Method::PUT, Method::POST] {
                let need = |routes, path: &str| Some(find(routes, &method, path)?.0.need);
                let own = need(&tasks, &format!("swarm/containers/t/{action}"));
                assert_eq!(own, need(&cluster, &format!("containers/t/{action}")));
                compared += usize::from(own.is_some());
            }
        }
        let need = |path: &str| find(&tasks, &Method::POST, path).unwrap().0.need;
        assert_eq!(
            need("swarm/containers/t/port-forward/80"),
            need("swarm/containers/t/exec")
        );
        assert_eq!(compared + 1, tasks.len());
    }
}
