//! A key that restricts a container is applied or rejected.

use swarm_proto::v1::{HostOptions, TaskSpec};

use super::load::{loaded, read};
use crate::{Stack, merged, restrict};

const PROFILE: (&str, &str) = (
    "profile.json",
    "\u{feff}{\r\n  \"defaultAction\": \"SCMP_ACT_LOG\"\r\n}\r\n",
);

/// Returns a file with a service `web` that has `keys`, followed by the top-level lines `rest`.
fn file(keys: &str, rest: &str) -> String {
    format!("services: {{web: {{image: nginx, {keys}}}}}\n{rest}")
}

fn stack(keys: &str, rest: &str) -> Stack {
    loaded(&file(keys, rest), &[PROFILE], &[]).unwrap()
}

fn task(stack: &Stack) -> &TaskSpec {
    stack.services[0].task.as_ref().unwrap()
}

#[test]
fn the_modes_none_and_bridge_keep_a_service_off_the_stack_s_networks() {
    for (keys, rest, mode) in [
        ("network_mode: none", "", "none"),
        (
            "networks: [a]",
            "networks: {a: {external: true, name: none}}",
            "none",
        ),
        ("network_mode: bridge", "", ""),
    ] {
        let stack = stack(keys, rest);
        assert_eq!(task(&stack).network_mode(), mode);
        assert_eq!(task(&stack).networks, []);
        assert!(stack.networks.is_empty() && stack.external.is_empty());
    }
}

#[test]
fn profiles_and_ipc_none_stay_if_the_cluster_allows_nothing() {
    let keys =
        "ipc: none, security_opt: ['seccomp:./profile.json', apparmor=strict, label=disable]";
    let stack = stack(keys, "");
    let mut spec = stack.services[0].clone();
    restrict(&mut spec, None, &[], &stack.places);
    let options = [
        r#"seccomp={"defaultAction":"SCMP_ACT_LOG"}"#,
        "apparmor=strict",
    ];
    let expected = HostOptions {
        ipc_mode: "none".to_owned(),
        security_options: options.map(str::to_owned).into(),
        ..HostOptions::default()
    };
    assert_eq!(spec.task.unwrap().host, Some(expected));
    let config = read(&file(keys, ""), &[PROFILE], &[], merged).unwrap().yaml;
    assert!(config.contains("seccomp=/srv/app/profile.json"), "{config}");
}

#[test]
fn a_restriction_of_a_service_that_cannot_be_applied_is_an_error() {
    for keys in [
        "cgroup_parent: limited.slice",
        "dns: [pihole]",
        "ipc: nome",
        "isolation: hyperv",
        "network_mode: 'container:vpn'",
        "network_mode: 'service:vpn'",
        "network_mode: bridge, links: [db]",
        "network_mode: none, networks: [default]",
        "network_mode: private",
        "ports: ['127.0.0.1:80:80'], network_mode: host",
        "ports: [80], network_mode: none",
        "secrets: [{source: a, mode: 660}]",
        "secrets: [{source: a, permissions: 0400}]",
        "security_opt: ['label:type:svirt_apache_t']",
        "user: ':'",
        "security_opt: ['seccomp=.env']",
        "security_opt: ['seccomp=missing.json']",
        "security_opt: [no-new-privilege]",
        "shm_size: little",
        "tmpfs: ['/t:size=small']",
        "tmpfs: [/a], volumes: ['/b:/a']",
        "userns_mode: auto",
        "volumes: ['/a:/a:readonly']",
        "volumes: [{type: bind, source: /a, target: /a, bind: {read_only: true}}]",
        "volumes: [{type: volume, target: /a, consistency: exclusve}]",
    ] {
        let text = file(keys, "secrets: {a: {external: true}}");
        let problems = loaded(&text, &[], &[]).expect_err(keys);
        let (key, _) = keys.split_once(':').unwrap();
        let place = format!("compose.yaml:1: services.web.{key}");
        assert!(problems[0].starts_with(&place), "{problems:?}");
    }
}

#[test]
fn a_restriction_of_a_network_that_cannot_be_applied_is_an_error() {
    for keys in [
        "driver: bridge, driver_opts: {com.docker.network.bridge.enable_icc: 'false'}",
        "driver_opts: {com.docker.network.bridge.host_binding_ipv4: 127.0.0.1}",
        "external: true, driver_opts: {swarm.allow: 'a->b'}",
        "external: true, driver_opts: {encrypted: ''}",
    ] {
        let text = file("", &format!("networks: {{default: {{{keys}}}}}"));
        let problems = loaded(&text, &[], &[]).expect_err(keys);
        assert!(problems[0].contains("cannot be applied"), "{problems:?}");
    }
}
