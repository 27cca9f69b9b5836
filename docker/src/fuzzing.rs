//! Entry points for fuzzing: what clients of Docker's API send, and the streams that they are sent.
//!
//! Each function takes what somebody else may send and panics when a rule is broken;
//! `seeds` gives inputs that are valid. Only in builds with the feature `fuzzing`.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use http::{HeaderMap, Method};
use serde_json::{Value, json};
use swarm_agent::containers::ContainerView;
use swarm_agent::owner::Owner;
use swarm_proto::ContainerId;
use swarm_proto::v1::{Container, ServiceSpec};

use crate::answer::Refusal;
use crate::call::Query;
use crate::filters::Filters;
use crate::node::attach;
use crate::node::{create, show};
use crate::swarm::logs::Wanted;
use crate::swarm::{read, registry_auth, write};
use crate::version::ApiVersion;
use crate::{router, routes};

pub use attach::fuzzing::docker_stream;

/// A request, whose first byte says what it is: a container, a service, or a path with its query. What is accepted is told
/// back in a form that means the same when a client sends it again. Returns the spec of a service.
pub fn docker_request(data: &[u8]) -> Option<ServiceSpec> {
    let (kind, body) = data.split_first()?;
    match kind % 3 {
        0 => container(serde_json::from_slice(body).ok()?),
        1 => return service(serde_json::from_slice(body).ok()?),
        _ => path(std::str::from_utf8(body).ok()?),
    }
    None
}

fn refused(refusal: &Refusal) {
    assert!(refusal.status.is_client_error() || refusal.status.as_u16() == 501);
    assert!(!refusal.message.is_empty());
}

/// Programs that replace a container by a newer one ask for it with what `inspect` has told them.
fn container(given: Value) {
    let image = json!({
        "Env": ["PATH=/bin"], "Cmd": ["serve"], "WorkingDir": "/srv", "Volumes": {"/data": {}},
        "ExposedPorts": {"80/tcp": {}}, "Labels": {"made": "by"},
    });
    let made = |given: &Value| create::container("/box", given, &image).map(|new| new.container);
    let first = match made(&given) {
        Ok(made) => made,
        Err(refusal) => return refused(&refusal),
    };
    let second = made(&asked_again(first)).expect("what inspect shows can be asked for");
    let third = made(&asked_again(second.clone())).expect("what inspect shows can be asked for");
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

/// The body of a create from the answer of `inspect`, as such programs put it together.
fn asked_again(container: Container) -> Value {
    let view = ContainerView {
        owner: Owner::Container(ContainerId::from("c1")),
        docker_id: "c".repeat(64),
        container: Arc::new(container),
        task: None,
        env_template: None,
    };
    let mut shown = show::inspect(&view, &BTreeMap::new(), &[], None, Path::new("/data"));
    let mut body = shown["Config"].take();
    body["HostConfig"] = shown["HostConfig"].take();
    body["NetworkingConfig"] = json!({"EndpointsConfig": shown["NetworkSettings"]["Networks"]});
    body
}

fn service(given: Value) -> Option<ServiceSpec> {
    let spec = match read::service_spec(given) {
        Ok(spec) => spec,
        Err(refusal) => {
            refused(&refusal);
            return None;
        }
    };
    let shown = write::service_spec(&spec);
    let again = read::service_spec(shown.clone()).expect("what is shown can be asked for");
    assert_eq!(write::service_spec(&again), shown);
    Some(spec)
}

/// "/v1.43/containers/json?filters=…"; the query's values are also tried as what headers may have.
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
        Err(refusal) => refused(&refusal),
    }
    let query = Query::parse(query);
    if let Err(refusal) = Wanted::of(&query) {
        refused(&refusal);
    }
    match Filters::parse(query.get("filters")) {
        Ok(filters) => {
            let _ = (
                filters.until(),
                filters.flag("dangling"),
                filters.labels(&BTreeMap::new()),
            );
        }
        Err(refusal) => refused(&refusal),
    }
    if let Ok(value) = query.get("auth").parse() {
        let mut headers = HeaderMap::new();
        headers.insert("x-registry-auth", value);
        if let Err(refusal) = registry_auth(&headers) {
            refused(&refusal);
        }
    }
}

/// Valid inputs for each target.
pub mod seeds {
    pub use crate::node::attach::fuzzing::seeds::docker_stream;

    /// For [`super::docker_request`].
    #[must_use]
    pub fn docker_request() -> Vec<Vec<u8>> {
        let texts = [
            // As `docker run` sends it.
            (
                0,
                r#"{"Hostname":"","User":"","AttachStdin":false,"AttachStdout":true,"Tty":false,"OpenStdin":false,"Env":null,"Cmd":["true"],"Image":"nginx","Volumes":{},"WorkingDir":"","Entrypoint":null,"Labels":{},"HostConfig":{"Binds":["/a:/b:ro"],"NetworkMode":"default","PortBindings":{"80/tcp":[{"HostIp":"","HostPort":"8080"}]},"RestartPolicy":{"Name":"on-failure","MaximumRetryCount":3},"CapAdd":null,"Dns":[],"ConsoleSize":[0,0],"LogConfig":{"Type":"","Config":{}},"MemorySwappiness":-1,"Mounts":[{"Type":"volume","Source":"v","Target":"/v"}],"Tmpfs":{"/t":"size=64m"}},"NetworkingConfig":{"EndpointsConfig":{"default":{"Aliases":["a"],"IPAMConfig":{"IPv4Address":"10.0.0.7"}}}}}"#,
            ),
            // As docker-py does: other cases, other empty values.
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
        ];
        let bytes = |(kind, text): (u8, &str)| [&[kind], text.as_bytes()].concat();
        texts.map(bytes).to_vec()
    }
}
