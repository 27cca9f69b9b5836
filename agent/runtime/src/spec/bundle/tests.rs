//! Tests of `bundle.rs`.

use serde_json::{Value, json};
use swarm_proto::TaskId;
use swarm_proto::v1::{ContainerSpec, HostOptions, ResourceRequirements, Resources};
use swarm_sys::owner::Owner;

use super::*;

fn config(change: impl FnOnce(&mut ContainerConfig)) -> ContainerConfig {
    let mut config = ContainerConfig {
        log: None,
        owner: Owner::Task(TaskId::random()),
        name: "web.1.x".into(),
        spec: ContainerSpec {
            command: vec!["/bin/app".into()],
            ..ContainerSpec::default()
        },
        resources: ResourceRequirements::default(),
        host: HostOptions::default(),
        hostname: "abc".into(),
        netns: "/run/netns/x".into(),
        etc_hosts: String::new(),
        resolv_conf: String::new(),
        files: Vec::new(),
        filled: Vec::new(),
        reserved: Vec::new(),
    };
    change(&mut config);
    config
}

fn built(
    image: &ImageProcess,
    change: impl FnOnce(&mut ContainerConfig),
) -> Result<Bundle, RuntimeError> {
    let host = HostFacts {
        open_files: 20_000,
        capabilities: u64::MAX,
        oom_score_adj: 0,
        masked: vec!["/sys/hot".into()],
    };
    let node = NodeFacts {
        rootfs: Path::new("/c/rootfs"),
        dir: Path::new("/c"),
        cgroup: "/swarm/x",
        host: &host,
        architecture: "x86_64",
    };
    build(image, &config(change), &node)
}

fn spec(change: impl FnOnce(&mut ContainerConfig)) -> Value {
    as_json(built(&ImageProcess::default(), change).unwrap())
}

fn as_json(bundle: Bundle) -> Value {
    serde_json::to_value(bundle.spec).unwrap()
}

fn words(value: &Value) -> Vec<&str> {
    value
        .as_array()
        .unwrap()
        .iter()
        .map(|word| word.as_str().unwrap())
        .collect()
}

fn image(entrypoint: &[&str], cmd: &[&str]) -> ImageProcess {
    let own = |words: &[&str]| words.iter().map(|&word| word.to_owned()).collect();
    ImageProcess {
        entrypoint: own(entrypoint),
        cmd: own(cmd),
        ..ImageProcess::default()
    }
}

#[test]
fn libcontainer_understands_the_configuration() {
    let value = spec(|config| {
        config.resources.limits = Some(Resources {
            nano_cpus: 1,
            memory_bytes: 1 << 30,
        });
        config.resources.pids_limit = 5;
        config.spec.capability_add.push("all".into());
    });
    let parsed: libcontainer::oci_spec::runtime::Spec = serde_json::from_value(value).unwrap();
    let caps = parsed
        .process()
        .as_ref()
        .unwrap()
        .capabilities()
        .as_ref()
        .unwrap();
    assert_eq!(
        caps.effective().as_ref().unwrap().len(),
        swarm_proto::capability::NAMES.len()
    );
    assert!(parsed.linux().as_ref().unwrap().seccomp().is_some());
    assert!(
        parsed
            .process()
            .as_ref()
            .unwrap()
            .no_new_privileges()
            .is_none()
    );
}

#[test]
fn the_command_is_merged_as_docker_does() {
    let args = |image: &ImageProcess, command: &[&str], args: &[&str]| {
        let own = |words: &[&str]| words.iter().map(|&word| word.to_owned()).collect();
        built(image, |config| {
            config.spec.command = own(command);
            config.spec.args = own(args);
        })
        .map(|bundle| words(&as_json(bundle)["process"]["args"]).join(" "))
    };
    let both = image(&["e"], &["c"]);
    assert_eq!(args(&both, &[], &[]).unwrap(), "e c");
    assert_eq!(args(&both, &[], &["a"]).unwrap(), "e a");
    assert_eq!(args(&both, &["x"], &[]).unwrap(), "x");
    assert_eq!(args(&both, &["x"], &["a"]).unwrap(), "x a");
    assert_eq!(args(&image(&[], &["c"]), &[], &["a"]).unwrap(), "a");
    assert!(args(&image(&[], &[]), &[], &[]).unwrap_err().is_fatal());
}

#[test]
fn the_working_directory_is_without_dots() {
    for (given, plain) in [
        ("/data/../other/./x/", "/other/x"),
        ("/../..", "/"),
        ("/", "/"),
    ] {
        let bundle = built(&image(&["e"], &[]), |config| config.spec.dir = given.into());
        assert_eq!(as_json(bundle.unwrap())["process"]["cwd"], plain);
    }
}

#[test]
fn environment_is_merged_in_order_and_a_bare_key_takes_away() {
    let image = ImageProcess {
        env: vec!["PATH=/image".into(), "A=1".into(), "B=1".into()],
        ..ImageProcess::default()
    };
    let bundle = built(&image, |config| {
        config.spec.env = vec!["B=2".into(), "A".into(), "C=x=y".into()];
    });
    let spec = as_json(bundle.unwrap());
    assert_eq!(
        words(&spec["process"]["env"]),
        ["PATH=/image", "HOSTNAME=abc", "B=2", "C=x=y"]
    );
    for bad in ["", "=x", "A\0=1"] {
        assert!(built(&image, |config| config.spec.env = vec![bad.into()]).is_err());
    }
}

#[test]
fn limits_become_kernel_units() {
    let spec = spec(|config| {
        config.resources.limits = Some(Resources {
            nano_cpus: 1_500_000_000,
            memory_bytes: 64 << 20,
        });
        config.resources.pids_limit = 7;
    });
    let resources = &spec["linux"]["resources"];
    assert_eq!(
        resources["cpu"],
        json!({ "quota": 150_000, "period": 100_000 })
    );
    assert_eq!(resources["memory"], json!({ "limit": 64 << 20 }));
    assert_eq!(resources["pids"], json!({ "limit": 7 }));
    assert_eq!(spec["process"]["rlimits"][0]["soft"], 20_000);
    assert_eq!(spec["process"]["rlimits"][0]["hard"], 20_000);
    let tiny = built(&ImageProcess::default(), |config| {
        config.resources.limits = Some(Resources {
            nano_cpus: 0,
            memory_bytes: 1 << 20,
        });
    });
    assert!(tiny.unwrap_err().to_string().contains("6MB"));
}

#[test]
fn devices_of_the_host_are_denied_first() {
    let spec = spec(|_| {});
    let devices = spec["linux"]["resources"]["devices"]
        .as_array()
        .unwrap()
        .clone();
    assert_eq!(devices[0], json!({ "allow": false, "access": "rwm" }));
    assert!(
        devices[1..]
            .iter()
            .all(|device| device["access"] == "m" || device["type"] == "c")
    );
}
