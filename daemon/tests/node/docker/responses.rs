//! Fields, statuses and version gates that clients of the node's routes rely on.

use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;

use super::*;

impl Engine {
    async fn with_image() -> Self {
        let engine = Self::start().await;
        engine.runtime.change(|state| {
            state.images.insert("nginx".to_owned());
        });
        engine
    }

    /// Runs a command whose arguments contain no spaces.
    async fn line(&self, line: &str) -> String {
        self.docker(&line.split(' ').collect::<Vec<_>>()).await
    }

    /// Sends a request, with a body unless it is null. Returns the status and the JSON response.
    async fn request(&self, request: &str, body: Value) -> (u16, Value) {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let text = format!(
            "{request} HTTP/1.0\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut connection = tokio::net::UnixStream::connect(self.socket())
            .await
            .unwrap();
        connection.write_all(text.as_bytes()).await.unwrap();
        let mut response = String::new();
        connection.read_to_string(&mut response).await.unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        (status, serde_json::from_str(body).unwrap_or_default())
    }

    async fn get(&self, path: &str) -> Value {
        let (status, body) = self.request(&format!("GET {path}"), Value::Null).await;
        assert_eq!(status, 200, "{path}: {body}");
        body
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs docker"]
async fn system_routes_have_the_fields_of_each_version() {
    let engine = Engine::start().await;
    let info = engine.get("/info").await;
    assert_eq!(
        info["RegistryConfig"]["IndexConfigs"]["docker.io"]["Official"],
        true
    );
    assert!(info["CDISpecDirs"].is_array() && info.get("BridgeNfIp6tables").is_none());
    assert_eq!(engine.get("/v1.49/info").await["BridgeNfIp6tables"], false);
    let usage = engine.get("/system/df?type=volume").await;
    assert!(usage["Images"].is_null() && usage["Volumes"].is_array());
    for (request, status) in [
        ("GET /system/df?type=x", 400),
        ("PUT /volumes/v", 501),
        ("POST /plugins/p/enable", 501),
        ("GET /containers/c/checkpoints", 501),
    ] {
        assert_eq!(
            engine.request(request, Value::Null).await.0,
            status,
            "{request}"
        );
    }
    engine.line("network create --attachable n1").await;
    assert_eq!(engine.get("/networks/n1").await["Attachable"], true);
    let until = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() + 1;
    let events = format!("events --until {until} --format {{{{.Action}}}}");
    assert_eq!(engine.line(&events).await, "create");
    engine.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs docker"]
async fn containers_show_their_links_ports_and_limits() {
    let engine = Engine::with_image().await;
    let aa = "run -d --rm --name aa --expose 53 --pids-limit 9 --annotation k=v nginx serve";
    let id = engine.line(aa).await;
    engine
        .line("create --name bb --link aa:db --pid container:aa nginx serve")
        .await;
    let listed = &engine.get("/containers/json").await[0];
    assert_eq!(listed["Names"], json!(["/aa", "/bb/db"]));
    assert_eq!(listed["Ports"], json!([{"PrivatePort": 53, "Type": "tcp"}]));
    assert_eq!(listed["HostConfig"]["Annotations"]["k"], "v");
    let host = &engine.get("/containers/bb/json").await["HostConfig"];
    assert_eq!(host["Links"], json!(["/aa:/bb/db"]));
    assert_eq!(host["PidMode"], format!("container:{id}"));

    for (version, expected) in [("v1.39", 9), ("v1.40", 0)] {
        let update = format!("POST /{version}/containers/aa/update");
        assert_eq!(
            engine.request(&update, json!({"PidsLimit": 0})).await.0,
            200
        );
        let aa = engine.get("/containers/bb/db/json").await;
        assert_eq!(aa["HostConfig"]["PidsLimit"], expected);
    }
    let restart = json!({"RestartPolicy": {"Name": "always"}});
    assert_eq!(
        engine
            .request("POST /containers/aa/update", restart)
            .await
            .0,
        409
    );
    let unknown = json!({"Image": "nginx", "Cmd": "x", "HostConfig": {"VolumeDriver": "x", "Binds": ["vol:/v"]}});
    assert_eq!(
        engine.request("POST /containers/create", unknown).await.0,
        404
    );
    engine.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs docker"]
async fn a_task_is_inspected_as_a_task_and_its_container_has_the_services_settings() {
    let engine = Engine::with_image().await;
    engine.init().await;
    engine.line("network create -d overlay ov").await;
    let create = "service create -q --no-resolve-image --name s1 --network ov --init=false \
                  --cap-add NET_RAW --read-only --ulimit nofile=100 nginx serve";
    engine.line(create).await;
    let task = engine.line("service ps -q --no-trunc s1").await;
    let state = format!("inspect -f {{{{.DesiredState}}}} {task}");
    assert_eq!(engine.line(&state).await, "running");
    let spec = &engine.get(&format!("/tasks/{task}")).await["Spec"];
    assert_eq!(spec["ContainerSpec"]["Init"], false);
    let container = engine.get(&format!("/containers/{task}/json?task=1")).await;
    let host = &container["HostConfig"];
    assert_eq!(host["CapAdd"], json!(["CAP_NET_RAW"]));
    assert_eq!(
        (&host["ReadonlyRootfs"], &host["Init"]),
        (&json!(true), &json!(false))
    );
    assert_eq!(host["Ulimits"][0]["Soft"], 100);
    let network = engine.get("/networks/ov").await;
    assert_eq!(network["Containers"]["lb-ov"]["Name"], "ov-endpoint");
    assert_eq!(network["Containers"]["lb-ov"]["IPv4Address"], "10.0.0.1/24");
    engine.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs docker"]
async fn bad_requests_get_dockers_statuses() {
    let engine = Engine::with_image().await;
    engine.init().await;
    engine.line("create --name aa nginx serve").await;
    let cluster = engine.get("/swarm").await;
    let version = &cluster["Version"]["Index"];
    let rotate = format!("POST /swarm/update?version={version}&rotateWorkerToken=x");
    let secret = json!({"SecretID": "gone", "SecretName": "gone", "File": {"Name": "f"}});
    let container = json!({"Image": "nginx", "Secrets": [secret]});
    let service = json!({"Name": "s1", "TaskTemplate": {"ContainerSpec": container}});
    let network = "POST /networks/create";
    for (request, body, expected) in [
        ("GET /networks/", Value::Null, 200),
        ("GET /networks/bridge?verbose=x", Value::Null, 400),
        ("GET /services?status=x", Value::Null, 400),
        (
            "POST /containers/aa/attach?detachKeys=no-key",
            Value::Null,
            400,
        ),
        (&rotate, cluster["Spec"].clone(), 400),
        ("POST /services/create", service, 400),
        (network, json!({"Name": "default"}), 403),
        (network, json!({"Name": "n1", "Driver": "host"}), 403),
        (network, json!({"Name": "n1", "EnableIPv4": false}), 400),
    ] {
        let (status, response) = engine.request(request, body).await;
        assert_eq!(status, expected, "{request}: {response}");
    }
    let tokens = &engine.get("/swarm").await["JoinTokens"];
    assert_eq!(*tokens, cluster["JoinTokens"]);
    engine.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs docker"]
async fn fields_that_docker_always_sends_are_present() {
    let engine = Engine::with_image().await;
    let host = json!({"PortBindings": {"80/tcp": [{"HostPort": "8080"}]}});
    let create = json!({"Image": "nginx", "Cmd": "serve", "HostConfig": host});
    let created = engine.request("POST /containers/create?name=aa", create);
    assert_eq!(created.await.0, 201);
    let container = engine.get("/containers/aa/json").await;
    assert_eq!(
        container["HostConfig"]["PortBindings"]["80/tcp"],
        json!([{"HostIp": "", "HostPort": "8080"}])
    );
    let stats = engine.get("/containers/aa/stats?stream=0").await;
    assert_eq!(stats["blkio_stats"].as_object().unwrap().len(), 8);
    engine.stop().await;
}
