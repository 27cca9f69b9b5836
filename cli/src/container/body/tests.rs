use serde_json::{Value, json};
use swarm_docker_api::engine::create::CreateRequest;
use swarm_docker_api::serialize::{non_default_fields, to_json};

use crate::Command;
use crate::container::Command as ContainerCommand;

fn body(words: &[&str]) -> Result<Value, String> {
    request(words).map(|request| to_json(&request))
}

fn request(words: &[&str]) -> Result<CreateRequest, String> {
    let words = ["swarm", "create"].iter().chain(words);
    let words = words.map(std::ffi::OsString::from);
    let cli = crate::arguments::parse(words).map_err(|error| crate::arguments::usage(&error))?;
    match cli.command {
        Command::Container(ContainerCommand::Create(flags)) => super::create(&flags),
        other => panic!("{other:?}"),
    }
}

#[test]
fn arguments_after_the_image_are_the_command() {
    let body = body(&["-it", "-h", "box", "busybox", "ls", "-l", "--help"]).unwrap();
    assert_eq!(body["Cmd"], json!(["ls", "-l", "--help"]));
    assert_eq!(body["Hostname"], "box");
    assert_eq!(
        (&body["Tty"], &body["OpenStdin"]),
        (&json!(true), &json!(true))
    );
    assert_eq!(body["Image"], "busybox");
    assert_eq!(body["HostConfig"]["NetworkMode"], "");
}

#[test]
fn ports_volumes_and_limits_are_in_dockers_form() {
    let body = body(&[
        "-p",
        "8080:80",
        "-p",
        "127.0.0.1::53/udp",
        "--expose",
        "9000",
        "-v",
        "/anonymous",
        "-v",
        "data:/data:ro",
        "-v",
        "./here:/there",
        "--mount",
        "type=tmpfs,dst=/t,tmpfs-size=1m",
        "--cpus",
        "1.5",
        "-m",
        "64m",
        "--restart",
        "on-failure:3",
        "--ulimit",
        "nofile=10:20",
        "--log-driver",
        "syslog",
        "--log-opt",
        "tag=mine",
        "--device",
        "/dev/fuse:r",
        "--tmpfs",
        "/run:size=1m",
        "-e",
        "A=b",
        "-l",
        "k=v",
        "--health-cmd",
        "true",
        "--health-interval",
        "2s",
        "x",
    ])
    .unwrap();
    let host = &body["HostConfig"];
    assert_eq!(
        host["PortBindings"],
        json!({
            "80/tcp": [{"HostIp": "", "HostPort": "8080"}],
            "53/udp": [{"HostIp": "127.0.0.1", "HostPort": ""}],
        })
    );
    assert_eq!(body["ExposedPorts"].as_object().unwrap().len(), 3);
    assert_eq!(body["Volumes"], json!({"/anonymous": {}}));
    let here = std::env::current_dir().unwrap().join("here");
    assert_eq!(
        host["Binds"],
        json!(["data:/data:ro", format!("{}:/there", here.display())])
    );
    assert_eq!(host["Mounts"][0]["TmpfsOptions"]["SizeBytes"], 1 << 20);
    assert_eq!(
        host["LogConfig"],
        json!({"Type": "syslog", "Config": {"tag": "mine"}})
    );
    assert_eq!(host["NanoCpus"], 1_500_000_000_i64);
    assert_eq!(host["Memory"], 64 << 20);
    assert_eq!(
        host["RestartPolicy"],
        json!({"Name": "on-failure", "MaximumRetryCount": 3})
    );
    assert_eq!(
        host["Ulimits"][0],
        json!({"Name": "nofile", "Soft": 10, "Hard": 20})
    );
    assert_eq!(host["Devices"][0]["CgroupPermissions"], "r");
    assert_eq!(host["Tmpfs"], json!({"/run": "size=1m"}));
    assert_eq!(body["Healthcheck"]["Interval"], 2_000_000_000_i64);
    assert_eq!(
        (&body["Env"][0], &body["Labels"]["k"]),
        (&json!("A=b"), &json!("v"))
    );
}

#[test]
fn network_flags_become_endpoints() {
    let endpoints = |words: &[&str]| {
        let request = request(&[words, &["x"]].concat())?;
        let endpoints = request.networking_config.endpoints_config.iter();
        let endpoints = endpoints.map(|(name, settings)| (name, non_default_fields(settings)));
        Ok::<_, String>((
            json!(request.host_config.network_mode),
            endpoints.collect::<Value>(),
        ))
    };
    let (mode, all) = endpoints(&[
        "--network",
        "a",
        "--ip",
        "10.0.0.5",
        "--alias",
        "db",
        "--network",
        "name=b,alias=c",
    ])
    .unwrap();
    assert_eq!(mode, "a");
    assert_eq!(
        all,
        json!({
            "a": {"IPAMConfig": {"IPv4Address": "10.0.0.5"}, "Aliases": ["db"]},
            "b": {"Aliases": ["c"]},
        })
    );
    assert_eq!(
        endpoints(&["--net", "host"]).unwrap(),
        (json!("host"), json!({}))
    );
    assert!(endpoints(&["--net", "host", "--net", "a"]).is_err());
    assert!(endpoints(&["--ip", "10.0.0.5"]).is_err());
}

#[test]
fn errors_quote_the_invalid_value() {
    for (words, what) in [
        (["-v", "data"], "data"),
        (["-p", "99999:80"], "99999"),
        (["--ulimit", "nofile"], "nofile"),
        (["--restart", "on-failure:x"], "on-failure:x"),
        (["--device", "/a:/b:/c:/d"], "/a:/b:/c:/d"),
        (["--network", "name=a,colour=red"], "colour"),
    ] {
        let error = body(&[&words[..], &["x"]].concat()).unwrap_err();
        assert!(error.contains(what), "{error}");
    }
}
