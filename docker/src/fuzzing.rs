//! Fuzzing entry points for Docker API requests, attached streams and WebSockets.
//!
//! Each function takes untrusted input and panics if an invariant is violated. `seeds` provides
//! valid inputs. Only built with the `fuzzing` feature.

use std::collections::BTreeMap;
use std::sync::Arc;

pub use attach::fuzzing::docker_stream;
use http::{HeaderMap, Method};
use serde_json::{Value, json};
use swarm_docker_api::swarm::service_spec;
use swarm_engine::ContainerView;
use swarm_proto::ContainerId;
use swarm_proto::v1::{Container, ServiceSpec};
use swarm_sys::owner::Owner;

use crate::cluster::rules::{Rule, RuleKind};
use crate::filters::Filters;
use crate::node::{attach, create, show};
use crate::request::Query;
use crate::response::ApiError;
use crate::swarm::logs::LogQuery;
use crate::swarm::registry_auth;
use crate::version::ApiVersion;
pub use crate::websocket::fuzzing::websocket;
use crate::{router, routes};

/// Fuzzes a request. The first byte selects a container, a service, or a path with its query.
/// Accepted input must survive a round trip through its inspect output. Returns the spec of a
/// service.
pub fn docker_request(data: &[u8]) -> Option<ServiceSpec> {
    let (kind, body) = data.split_first()?;
    match kind % 3 {
        0 => container(serde_json::from_slice(body).ok()?),
        1 => return service(serde_json::from_slice(body).ok()?),
        _ => path(std::str::from_utf8(body).ok()?),
    }
    None
}

fn check_error(error: &ApiError) {
    assert!(error.status.is_client_error() || error.status.as_u16() == 501);
    assert!(!error.message.is_empty());
}

/// Tools that recreate a container send its `inspect` output back, so that must round-trip.
fn container(given: Value) {
    let image = json!({
        "Env": ["PATH=/bin"], "Cmd": ["serve"], "WorkingDir": "/srv", "Volumes": {"/data": {}},
        "ExposedPorts": {"80/tcp": {}}, "Labels": {"made": "by"},
    });
    let made = |given: &Value| create::container("/box", given, &image).map(|new| new.container);
    let first = match made(&given) {
        Ok(made) => made,
        Err(error) => return check_error(&error),
    };
    for endpoint in first.networking.iter().flat_map(|it| &it.endpoints) {
        let _ = swarm_network::EndpointOptions::parse(&endpoint.driver_opts);
    }
    let second =
        made(&request_from_inspect(first)).expect("inspect output is a valid create request");
    let third = made(&request_from_inspect(second.clone()))
        .expect("inspect output is a valid create request");
    let parts = |container: Container| {
        let (spec, host) = (container.spec, container.host);
        (
            spec,
            host,
            container.resources,
            container.restart,
            container.networking,
        )
    };
    assert_eq!(parts(third), parts(second));
}

/// Builds a create request from `inspect` output, as such tools do.
fn request_from_inspect(container: Container) -> Value {
    let view = ContainerView {
        owner: Owner::Container(ContainerId::from("c1")),
        docker_id: "c".repeat(64),
        container: Arc::new(container),
        task: None,
        env_template: None,
        is_task_healthy: false,
    };
    let shown = show::inspect(&view, &show::Context::default(), &[], None);
    let mut body = shown.config.json().clone();
    body["HostConfig"] = shown.host_config.json().clone();
    body["NetworkingConfig"] = json!({"EndpointsConfig": shown.network_settings.networks});
    body
}

fn service(given: Value) -> Option<ServiceSpec> {
    let spec = match service_spec::from_request(given).map_err(ApiError::from) {
        Ok(spec) => spec,
        Err(error) => {
            check_error(&error);
            return None;
        }
    };
    let shown = json!(service_spec::ServiceSpec::from(&spec));
    let again = service_spec::from_request(shown.clone()).expect("inspect output is a valid spec");
    assert_eq!(json!(service_spec::ServiceSpec::from(&again)), shown);
    Some(spec)
}

/// Fuzzes a target such as "/v1.43/containers/json?filters=…". The `auth` parameter is also tried
/// as a header value, and `rule` as a placement rule.
fn path(text: &str) {
    let (path, query) = text.split_once('?').unwrap_or((text, ""));
    let path = path.trim_start_matches('/');
    let (first, rest) = path.split_once('/').unwrap_or((path, ""));
    match ApiVersion::of_path(first) {
        Ok(version) => {
            let path = if version.is_some() { rest } else { path };
            for routes in [routes::of_node(), routes::of_cluster()] {
                for method in [Method::GET, Method::POST, Method::DELETE] {
                    let found = router::find(&routes, &method, path);
                    let mut variables = found.iter().flat_map(|(_, variables)| variables);
                    assert!(variables.all(|(_, value)| path.contains(value.as_str())));
                }
            }
        }
        Err(error) => check_error(&error),
    }
    let query = Query::parse(query);
    if let Err(error) = LogQuery::of(&query) {
        check_error(&error);
    }
    match Filters::parse(query.get("filters")) {
        Ok(filters) => {
            let _ = (
                filters.until(),
                filters.flag("dangling"),
                filters.labels(&BTreeMap::new()),
            );
        }
        Err(error) => check_error(&error),
    }
    for kind in [RuleKind::Constraint, RuleKind::Affinity] {
        if let Err(error) = Rule::parse(kind, query.get("rule")) {
            check_error(&error);
        }
    }
    if let Ok(value) = query.get("auth").parse() {
        let mut headers = HeaderMap::new();
        headers.insert("x-registry-auth", value);
        if let Err(error) = registry_auth(&headers) {
            check_error(&error);
        }
    }
}

/// Valid inputs for each target.
pub mod seeds {
    pub use crate::node::attach::fuzzing::seeds::docker_stream;
    pub use crate::websocket::fuzzing::seeds as websocket;

    /// Returns seeds for [`super::docker_request`].
    #[must_use]
    pub fn docker_request() -> Vec<Vec<u8>> {
        let texts = [
            // As `docker run` sends it.
            (
                0,
                r#"{"Hostname":"","User":"","AttachStdin":false,"AttachStdout":true,"Tty":false,"OpenStdin":false,"Env":null,"Cmd":["true"],"Image":"nginx","Volumes":{},"WorkingDir":"","Entrypoint":null,"Labels":{},"HostConfig":{"Binds":["/a:/b:ro"],"NetworkMode":"default","PortBindings":{"80/tcp":[{"HostIp":"","HostPort":"8080"}]},"RestartPolicy":{"Name":"on-failure","MaximumRetryCount":3},"CapAdd":null,"Dns":[],"ConsoleSize":[0,0],"LogConfig":{"Type":"","Config":{}},"MemorySwappiness":-1,"Mounts":[{"Type":"volume","Source":"v","Target":"/v"}],"Tmpfs":{"/t":"size=64m"}},"NetworkingConfig":{"EndpointsConfig":{"default":{"Aliases":["a"],"IPAMConfig":{"IPv4Address":"10.0.0.7"}}}}}"#,
            ),
            // As docker-py sends it, with different key case and empty values.
            (
                0,
                r#"{"Image":"a","Cmd":"sh","healthcheck":{"Test":["CMD","true"],"Interval":1000000000},"StopTimeout":-1,"HostConfig":{"NetworkMode":"host","Ulimits":[{"Name":"nofile","Soft":1,"Hard":2}],"Devices":null}}"#,
            ),
            (
                1,
                r#"{"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"nginx","Env":["A=1"],"Init":false},"Resources":{"Limits":{},"Reservations":{}},"Placement":{"Constraints":["node.role==worker"]},"Networks":[{"Target":"net"}],"ForceUpdate":0},"Mode":{"Replicated":{"Replicas":2}},"UpdateConfig":{"Parallelism":1,"FailureAction":"pause"},"EndpointSpec":{"Mode":"vip","Ports":[{"Protocol":"tcp","TargetPort":80,"PublishedPort":8080}]}}"#,
            ),
            (
                1,
                r#"{"Name":"g","TaskTemplate":{"ContainerSpec":{"Image":"a","Own":{"k":[1]}}},"Mode":{"global":{}},"Labels":null}"#,
            ),
            (
                2,
                "/v1.43/containers/json?all=1&filters=%7B%22label%22%3A%5B%22a%3Db%22%5D%7D",
            ),
            (
                2,
                "/containers/box/logs?stdout=1&since=1700000000.5&tail=10&auth=e30=",
            ),
            (
                2,
                "/images/docker.io/library/nginx/json?filters={\"until\":{\"24h\":true}}",
            ),
            (2, "/containers/create?rule=node==~/h[12]/"),
        ];
        let bytes = |(kind, text): (u8, &str)| [&[kind], text.as_bytes()].concat();
        texts.map(bytes).to_vec()
    }
}
