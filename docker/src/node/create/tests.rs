use serde_json::json;
use swarm_proto::v1::MountType;

use super::*;

/// Returns the configuration of an image that has an entrypoint.
fn image() -> Value {
    json!({
        "Env": ["PATH=/bin", "V=1"], "Entrypoint": ["/entry"], "Cmd": ["serve"], "WorkingDir": "/srv",
        "Labels": {"made": "by"}, "Volumes": {"/data": {}}, "ExposedPorts": {"80/tcp": {}, "53/udp": {}},
    })
}

fn made(given: Value) -> Result<Container, String> {
    let made = container("/web", &given, &image());
    made.map(|new| new.container).map_err(|error| error.message)
}

#[test]
fn the_image_supplies_omitted_settings() {
    let container = made(json!({
        "Image": "nginx", "Env": ["V=2", "GONE"], "Cmd": null, "Labels": {"a": "b"}, "Volumes": {"/own": {}},
        "HostConfig": {"NetworkMode": "default"}, "NetworkingConfig": {"EndpointsConfig": {"default": {}}},
    }))
    .unwrap();
    let spec = container.spec.unwrap();
    assert_eq!(container.name, "web");
    assert_eq!(spec.command, ["/entry", "serve"]);
    assert_eq!(spec.env, ["V=2", "PATH=/bin"]);
    assert_eq!(spec.dir, "/srv");
    assert_eq!(spec.labels.len(), 2);
    // The image's volumes are added later, by the agent.
    let targets: Vec<_> = spec
        .mounts
        .iter()
        .map(|mount| mount.target.as_str())
        .collect();
    assert_eq!(targets, ["/own"]);
    let networking = container.networking.unwrap();
    assert_eq!(networking.mode, "bridge");
    assert_eq!(networking.endpoints.len(), 1);
    let config: Value = serde_json::from_str(&container.docker_config).unwrap();
    assert_eq!(config["Config"]["Env"], json!(["V=2", "GONE", "PATH=/bin"]));
    assert_eq!(config["HostConfig"]["NetworkMode"], "default");
    assert_eq!(config["Config"].get("HostConfig"), None);
}

#[test]
fn a_new_entrypoint_replaces_the_images_arguments_too() {
    let command = |given: Value| made(given).map(|container| container.spec.unwrap().command);
    let of = |entrypoint: Value, cmd: Value| {
        command(json!({"Image": "a", "Entrypoint": entrypoint, "Cmd": cmd}))
    };
    assert_eq!(of(json!(["/sh"]), json!(null)).unwrap(), ["/sh"]);
    assert_eq!(of(json!("/sh"), json!(["-c"])).unwrap(), ["/sh", "-c"]);
    assert_eq!(of(json!(null), json!(["x"])).unwrap(), ["/entry", "x"]);
    assert_eq!(of(json!([""]), json!(["x"])).unwrap(), ["x"]);
    assert_eq!(
        of(json!([""]), json!(null)).unwrap_err(),
        "no command specified"
    );
}

#[test]
fn ports_mounts_and_networks_are_converted() {
    let container = made(json!({
        "Image": "a",
        "HostConfig": {
            "NetworkMode": "my-net", "PublishAllPorts": true,
            "PortBindings": {"80/tcp": [{"HostIp": "127.0.0.1", "HostPort": "8080"}]},
            "Binds": ["/etc:/e:ro", "vol:/data"], "Tmpfs": {"/run": "size=64m,mode=700"},
            "RestartPolicy": {"Name": "on-failure", "MaximumRetryCount": 3},
        },
        "NetworkingConfig": {"EndpointsConfig": {
            "other": null, "my-net": {"Aliases": ["w"], "IPAMConfig": {"IPv4Address": "10.0.9.9"}}}},
    }))
    .unwrap();
    let networking = container.networking.unwrap();
    let networks: Vec<_> = networking
        .endpoints
        .iter()
        .map(|e| e.network_id.as_str())
        .collect();
    assert_eq!(networks, ["my-net", "other"]);
    assert_eq!(networking.endpoints[0].wanted_address, "10.0.9.9");
    let ports: Vec<_> = networking
        .ports
        .iter()
        .map(|p| (p.target_port, p.host_port))
        .collect();
    assert_eq!(ports, [(80, 8080), (53, 0)]);
    let mounts = container.spec.unwrap().mounts;
    let kinds: Vec<_> = mounts.iter().map(Mount::r#type).collect();
    assert_eq!(
        kinds,
        [MountType::Bind, MountType::Volume, MountType::Tmpfs]
    );
    assert!(mounts[0].read_only);
    assert_eq!(
        (mounts[2].tmpfs_size_bytes, mounts[2].tmpfs_mode),
        (64 << 20, 0o700)
    );
    assert_eq!(container.restart.unwrap().max_retries, 3);
}

#[test]
fn an_empty_list_of_masked_paths_differs_from_none() {
    let container = made(json!({"Image": "a", "HostConfig": {"MaskedPaths": []}}));
    let host = container.unwrap().host.unwrap();
    assert!(host.masked_paths.unwrap().paths.is_empty());
    assert_eq!(host.readonly_paths, None);
}

#[test]
fn gpus_become_cdi_device_names() {
    let names = |request: Value| -> Vec<String> {
        let container = made(json!({"Image": "a", "HostConfig": {"DeviceRequests": [request]}}));
        let options = container.unwrap().host.unwrap();
        let devices = options.devices.into_iter();
        devices.map(|device| device.path_on_host).collect()
    };
    assert_eq!(
        names(json!({"Count": -1, "Capabilities": [["gpu"]]})),
        ["nvidia.com/gpu=all"]
    );
    assert_eq!(
        names(json!({"Count": 2})),
        ["nvidia.com/gpu=0", "nvidia.com/gpu=1"]
    );
    assert_eq!(
        names(json!({"DeviceIDs": ["GPU-1"]})),
        ["nvidia.com/gpu=GPU-1"]
    );
    assert_eq!(
        names(json!({"Driver": "cdi", "DeviceIDs": ["a.com/b=c"]})),
        ["a.com/b=c"]
    );
}

#[test]
fn invalid_and_unsupported_options_are_rejected() {
    let with = |host: Value| made(json!({"Image": "a", "HostConfig": host})).unwrap_err();
    assert!(with(json!({"Binds": ["/a"]})).contains("invalid volume specification: '/a'"));
    assert!(with(json!({"Binds": ["/a:/b:fast"]})).contains("invalid mode: fast"));
    assert!(
        with(json!({"DeviceRequests": [{"Driver": "x"}]}))
            .contains("could not select device driver")
    );
    assert!(with(json!({"RestartPolicy": {"Name": "maybe"}})).contains("unknown policy 'maybe'"));
    assert!(with(json!({"PortBindings": {"x": []}})).contains("invalid port"));
    assert!(with(json!({"LogConfig": {"Type": "fluentd"}})).contains("fluentd"));
    assert_eq!(made(json!({})).unwrap_err(), "no image was specified");
    // The docker CLI sends these values when no flags are given.
    let nothing = json!({"Image": "a", "HostConfig": {"MemorySwappiness": -1, "DeviceRequests": null, "Links": null,
        "LogConfig": {"Type": "", "Config": {}}, "BlkioWeightDevice": [], "MaskedPaths": null, "CapAdd": null}});
    assert!(made(nothing).is_ok());
}

#[test]
fn invalid_values_get_dockers_messages() {
    for (host, expected) in [
        (json!({"Annotations": {"": "a"}}), "invalid Annotations"),
        (json!({"ExtraHosts": ["db"]}), "bad format for add-host"),
        (
            json!({"ExtraHosts": ["db:x"]}),
            "invalid IP address in add-host",
        ),
        (
            json!({"Mounts": [{"Type": "tmpfs", "Source": "x", "Target": "/t"}]}),
            "field Source must not be specified",
        ),
        (
            json!({"Mounts": [{"Type": "image", "Source": "x", "Target": "/t"}]}),
            "not supported",
        ),
        (json!({"CpuShares": -1}), "invalid CPU shares (-1)"),
        (json!({"Tmpfs": {"foo": ""}}), "mount path must be absolute"),
        (json!({"Tmpfs": {"//": ""}}), "destination can't be '/'"),
        (
            json!({"Mounts": [{"Type": "tmpfs"}]}),
            "field Target must not be empty",
        ),
        (
            json!({"NetworkMode": "host", "Links": ["a"]}),
            "can't be used with links",
        ),
    ] {
        let error = made(json!({"Image": "a", "HostConfig": host})).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    for (variable, shown) in [("", ""), ("=", "="), ("=foo", "=********")] {
        let error = made(json!({"Image": "a", "Env": [variable]})).unwrap_err();
        assert_eq!(error, format!("invalid environment variable: {shown}"));
    }
}

#[test]
fn the_working_directory_is_normalised() {
    let container = made(json!({"Image": "a", "workingdir": "/tmp//a/../"})).unwrap();
    assert_eq!(container.spec.unwrap().dir, "/tmp");
}

#[test]
fn without_a_network_mode_only_the_given_endpoints_are_joined() {
    let given = json!({"Image": "a", "NetworkingConfig": {"EndpointsConfig": {"mine": {}}}});
    let networking = made(given).unwrap().networking.unwrap();
    assert_eq!(
        (networking.mode.as_str(), networking.endpoints.len()),
        ("mine", 1)
    );
}
