//! Tests of the keys and value forms that `docker stack deploy` accepts.

use swarm_proto::v1::{
    ContainerSpec, EndpointMode, FailureAction, HostOptions, PublishMode, PullPolicy,
    RestartCondition, ServiceSpec, TaskSpec,
};

use super::load::loaded;
use crate::{Stack, restrict};

/// Loads a service `web` with `keys` in flow style, followed by the top-level lines `rest`.
fn stack(keys: &str, rest: &str) -> Stack {
    let text = format!("services: {{web: {{image: nginx, {keys}}}}}\n{rest}");
    loaded(&text, &[], &[]).unwrap_or_else(|problems| panic!("{keys}: {problems:#?}"))
}

fn task(stack: &Stack) -> &TaskSpec {
    stack.services[0].task.as_ref().unwrap()
}

fn container(stack: &Stack) -> &ContainerSpec {
    task(stack).container.as_ref().unwrap()
}

#[track_caller]
fn assert_warns(stack: &Stack, parts: &[&str]) {
    let warnings = &stack.warnings;
    assert_eq!(warnings.len(), parts.len(), "{warnings:#?}");
    for part in parts {
        assert!(
            warnings.iter().any(|one| one.contains(part)),
            "{part}: {warnings:#?}"
        );
    }
}

#[test]
fn what_docker_ignores_is_left_out_with_a_warning() {
    let plain = stack("", "").services;
    for keys in [
        "cgroupns_mode: other",
        "command: ''",
        "command: []",
        "credential_spec: {file: a.json}",
        "depends_on: [db]",
        "depends_on: [web]",
        "deploy: {resources: {reservations: {generic_resources: [{discrete_resource_spec: {kind: gpu, value: 0}}]}}}",
        "devices: ['/dev/a:x']",
        "dns_search: ['']",
        "domainname: 'a b'",
        "entrypoint: []",
        "environment: ['']",
        "expose: [80]",
        "external_links: ['a:b']",
        "extra_hosts: [a]",
        "extra_hosts: {a: ''}",
        "ipc: shareable",
        "labels: [\"a\\tb=c\"]",
        "links: [db]",
        "mac_address: '02:42:ac:11:65:43'",
        "pid: 'service:db'",
    ] {
        let stack = stack(keys, "");
        let (key, _) = keys.split_once(':').unwrap();
        assert_warns(&stack, &[&format!("compose.yaml:1: services.web.{key}")]);
        assert!(stack.warnings[0].contains(": is ignored: "), "{keys}");
        assert_eq!(stack.services, plain, "{keys}");
    }
}

#[test]
fn an_empty_string_selects_the_default() {
    let empty = stack(
        "pid: '', ipc: '', isolation: '', restart: '', userns_mode: '', network_mode: '', \
         platform: '', deploy: {mode: '', endpoint_mode: '', resources: {limits: {cpus: ''}}}",
        "networks: {default: {driver: ''}}",
    );
    let plain = stack("", "");
    assert_warns(&empty, &[]);
    assert_eq!(
        (empty.services, empty.networks),
        (plain.services, plain.networks)
    );
}

#[test]
fn a_rollback_that_would_roll_back_pauses() {
    let stack = stack("deploy: {rollback_config: {failure_action: rollback}}", "");
    let rollback = stack.services[0].rollback.unwrap();
    assert_eq!(rollback.failure_action(), FailureAction::Pause);
    assert_warns(&stack, &["a failed one pauses"]);
}

#[test]
fn a_job_restarts_only_on_failure_and_has_no_rollback() {
    let keys = "restart: always, deploy: {mode: global-job, rollback_config: {delay: 1s}}";
    let stack = stack(keys, "");
    assert_eq!(
        task(&stack).restart.unwrap().condition(),
        RestartCondition::OnFailure
    );
    assert_eq!(stack.services[0].rollback, None);
    assert_warns(&stack, &["only if it fails", "never rolled back"]);
}

#[test]
fn a_secret_is_a_variable_with_x_env_and_merges_by_that_name() {
    let text = "services:
  base: {image: nginx, secrets: [a, {source: a, x-env: A}, {source: a, x-env: B}]}
  web: {extends: {service: base}, secrets: [{source: b, x-env: B}]}
secrets: {a: {external: true}, b: {external: true}}";
    let stack = loaded(text, &[], &[]).unwrap();
    let secrets = stack.services[1].container().unwrap().secrets.iter();
    let secrets: Vec<_> = secrets.map(|one| (&*one.id, one.variable())).collect();
    assert_eq!(secrets, [("a", None), ("a", Some("A")), ("b", Some("B"))]);
    assert!(loaded(&text.replace("x-env: A", "x-env: A, target: c"), &[], &[]).is_err());
}

#[test]
fn references_take_decimal_modes() {
    let stack = stack(
        "secrets: [{source: a, mode: 256, uid: ''}, {source: a, target: ./b, mode: 288}]",
        "secrets: {a: {external: {name: key}, labels: [a=b]}}",
    );
    let files = container(&stack).secrets.iter();
    let files: Vec<_> = files
        .map(|one| (&*one.id, &*one.target, one.mode))
        .collect();
    assert_eq!(
        files,
        [
            ("key", "a", Some(0o400)),
            ("key", "/run/secrets/b", Some(0o440))
        ]
    );
    assert_warns(&stack, &["labels: is ignored"]);
}

#[test]
fn ports_are_ignored_on_the_host_network() {
    for keys in ["network_mode: host", "networks: [outside]"] {
        let stack = stack(
            &format!("{keys}, ports: ['10000-20000:10000-20000']"),
            "networks: {outside: {external: {name: host}}}",
        );
        assert_eq!(stack.services[0].endpoint, None);
        assert_eq!(task(&stack).host.as_ref().unwrap().network_mode, "host");
        assert!(stack.warnings[0].contains("ports: is ignored"));
    }
}

#[test]
fn ports_take_ranges_and_keep_their_modes_apart() {
    let stack = stack(
        "ports: [{target: 80, mode: HOST, protocol: TCP}, {target: 80, published: ''}, ':81', \
         {target: 82, published: 90-91}, '20000-21000:20000-21000/udp'], deploy: {endpoint_mode: VIP}",
        "",
    );
    let endpoint = stack.services[0].endpoint.as_ref().unwrap();
    assert_eq!(
        (endpoint.mode(), endpoint.ports.len()),
        (EndpointMode::Vip, 1006)
    );
    let modes = [0, 1].map(|index| endpoint.ports[index].publish_mode());
    assert_eq!(modes, [PublishMode::Host, PublishMode::Ingress]);
    assert_warns(&stack, &[]);
}

#[test]
fn networks_lose_what_an_overlay_cannot_have() {
    let stack = stack(
        "networks: {mail: {aliases: ['*.a', b], ipv4_address: 10.9.0.5}, old: , outer: }",
        "networks:
  mail:
    driver: bridge
    driver_opts: {com.docker.network.bridge.name: br-x, com.docker.network.driver.mtu: 1400}
    ipam: {driver: default, config: [{subnet: 10.5.0.1/24}, {subnet: 'fd00::/64'}, {}]}
  old: {external: true, name: bridge}
  outer: {external: true, driver: overlay}
  unused: {driver: weave}
volumes: {unused: {driver: rexray/ebs}}",
    );
    let [mail] = &stack.networks[..] else {
        panic!("{:?}", stack.networks);
    };
    assert_eq!(Vec::from_iter(mail.driver_opts.values()), ["1400"]);
    let pools = mail.ipam.iter().flat_map(|ipam| &ipam.configs);
    assert_eq!(
        Vec::from_iter(pools.map(|pool| &pool.subnet)),
        ["10.5.0.0/24"]
    );
    assert_eq!(
        Vec::from_iter(stack.external.iter().map(|(name, _)| name)),
        ["outer"]
    );
    let attachment = &task(&stack).networks[0];
    assert_eq!(attachment.aliases, ["web", "b"]);
    assert!(attachment.driver_opts.is_empty());
    assert_warns(
        &stack,
        &[
            "aliases: is ignored",
            "ipv4_address: is ignored",
            "using overlay",
            "bridge.name: is ignored",
            "host bits",
            "enable_ipv6",
            "outer.driver: is ignored",
            "networks.unused: is ignored",
            "volumes.unused: is ignored",
        ],
    );
}

#[test]
fn an_overlay_stores_unknown_options_as_docker_does() {
    let stack = stack("", "networks: {default: {driver_opts: {secure: 1}}}");
    assert_eq!(stack.networks[0].driver_opts["secure"], "1");
    assert_warns(&stack, &["secure: is ignored"]);
}

#[test]
fn the_priorities_of_a_network_are_ignored_with_a_warning() {
    let stack = stack(
        "networks: {a: {gw_priority: 1, priority: 2}}",
        "networks: {a: {}}",
    );
    assert_warns(
        &stack,
        &["a.gw_priority: is ignored", "a.priority: is ignored"],
    );
}

#[test]
fn a_static_address_needs_one_task_per_slot() {
    for (deploy, is_kept) in [
        ("replicas: 2", true),
        ("mode: global", false),
        ("update_config: {order: start-first}", false),
    ] {
        let keys = format!("networks: {{a: {{ipv4_address: 10.5.0.5}}}}, deploy: {{{deploy}}}");
        let stack = stack(&keys, "networks: {a: {external: true}}");
        assert_eq!(task(&stack).networks[0].driver_opts.is_empty(), !is_kept);
        assert_eq!(stack.warnings.is_empty(), is_kept);
    }
}

#[test]
fn mounts_keep_their_paths_and_the_last_of_conflicting_options() {
    let stack = stack(
        "volumes: ['/srv/a/:/a:ro,rw,U', '/b:/x/../b'], tmpfs: [/t, '/t:mode=700'], \
         use_api_socket: true",
        "",
    );
    let mounts = &container(&stack).mounts;
    let paths = Vec::from_iter(mounts.iter().map(|one| (&*one.source, &*one.target)));
    let socket = "/var/run/docker.sock";
    assert_eq!(
        paths,
        [
            ("/srv/a/", "/a"),
            ("/b", "/b"),
            ("", "/t"),
            (socket, socket)
        ]
    );
    assert_eq!((mounts[0].read_only, mounts[2].tmpfs_mode), (false, 0o700));
    assert_warns(&stack, &["\"U\""]);
}

#[test]
fn extension_keys_select_an_http_or_tcp_check() {
    for (keys, expected) in [
        ("x-http: 8000/up, test: curl", ["HTTP", "8000/up"]),
        ("x-tcp: 5432", ["TCP", "5432"]),
    ] {
        let stack = stack(&format!("healthcheck: {{{keys}}}"), "");
        assert_eq!(
            container(&stack).healthcheck.as_ref().unwrap().test,
            expected
        );
    }
    for keys in ["x-http: /up", "x-tcp: [80]", "x-http: 80, x-tcp: 80"] {
        let text = format!("services: {{web: {{image: nginx, healthcheck: {{{keys}}}}}}}");
        assert!(loaded(&text, &[], &[]).is_err(), "{keys}");
    }
}

#[test]
fn a_key_or_a_label_selects_the_preferred_backends() {
    use swarm_proto::v1::BackendPreference::{Any, Node, Site};
    for (keys, expected) in [
        ("prefer_backends: node", Node),
        ("prefer_backends: ''", Any),
        ("labels: {swarm.prefer-backends: site}", Site),
    ] {
        let stack = stack(&format!("deploy: {{{keys}}}"), "");
        assert_eq!(stack.services[0].backend_preference(), expected, "{keys}");
    }
    let text = "services: {web: {image: nginx, deploy: {prefer_backends: rack}}}";
    assert!(loaded(text, &[], &[]).is_err());
}

#[test]
fn irregular_health_checks_behave_as_in_docker() {
    for (test, expected, warnings) in [
        (
            "[CMD-SHELL, curl, -f]",
            &["CMD", "/bin/sh", "-c", "curl", "-f"][..],
            1,
        ),
        ("[curl, -f]", &["NONE"], 1),
        ("[NONE, a]", &["NONE"], 0),
        ("[]", &[], 0),
    ] {
        let stack = stack(&format!("healthcheck: {{test: {test}}}"), "");
        assert_eq!(
            container(&stack).healthcheck.as_ref().unwrap().test,
            expected
        );
        assert_eq!(stack.warnings.len(), warnings, "{test}");
    }
}

#[test]
fn an_entrypoint_of_one_empty_word_is_cleared() {
    let stack = stack("entrypoint: [''], command: [a, b]", "");
    assert_eq!(container(&stack).command, ["a", "b"]);
    assert_warns(&stack, &[]);
}

#[test]
fn differences_from_docker_stack_are_warned_about() {
    for keys in [
        "restart: 'no'",
        "ports: ['127.0.0.1:80:80']",
        "entrypoint: '', command: a",
        "command: 'a # b'",
    ] {
        assert_warns(
            &stack(keys, ""),
            &["as in Compose; `docker stack deploy` would"],
        );
    }
}

#[test]
fn pull_policies_are_mapped() {
    for (word, policy, warnings) in [
        ("always", PullPolicy::Always, 0),
        ("missing", PullPolicy::Missing, 0),
        ("if_not_present", PullPolicy::Missing, 0),
        ("never", PullPolicy::Never, 0),
        ("build", PullPolicy::Missing, 0),
        ("daily", PullPolicy::Unspecified, 1),
        ("every_12h", PullPolicy::Unspecified, 1),
    ] {
        let stack = stack(&format!("pull_policy: {word}"), "");
        assert_eq!(
            (container(&stack).pull_policy(), stack.warnings.len()),
            (policy, warnings)
        );
    }
}

#[test]
fn a_cycle_of_links_loses_one_of_them() {
    let text = "services: {a: {image: a, links: ['b:db']}, b: {image: b, depends_on: [a]}}";
    let stack = loaded(text, &[], &[]).unwrap();
    let counts = stack.services.iter().map(|spec| spec.depends_on.len());
    assert_eq!(Vec::from_iter(counts), [1, 0]);
    assert_warns(&stack, &["the alias is ignored", "dependency cycle"]);
}

/// Returns the host options that remain of the stack's service, and the warnings about dropped keys.
fn restricted(
    stack: &Stack,
    deployed: Option<&ServiceSpec>,
    allowed: &[&str],
) -> (Option<HostOptions>, Vec<String>) {
    let mut spec = stack.services[0].clone();
    let allowed = Vec::from_iter(allowed.iter().map(ToString::to_string));
    let warnings = restrict(&mut spec, deployed, &allowed, &stack.places);
    let warnings = warnings.iter().map(ToString::to_string);
    let dropped = warnings.filter(|text| text.contains("is ignored"));
    (spec.task.unwrap().host.clone(), dropped.collect())
}

#[test]
fn privileges_that_the_cluster_denies_are_dropped() {
    let stack = stack(
        "privileged: true, pid: host, ipc: host, cgroupns_mode: host, devices: [/dev/fuse], \
         security_opt: [no-new-privileges, 'label:disable']",
        "",
    );
    let (host, warnings) = restricted(&stack, None, &[]);
    let harmless = HostOptions {
        security_options: vec!["no-new-privileges".to_owned()],
        ..HostOptions::default()
    };
    assert_eq!((host, warnings.len()), (Some(harmless), 6));
    assert_eq!(
        warnings[0],
        "compose.yaml:1: services.web.privileged: is ignored, because this cluster does not allow it: \
         `swarm cluster update --allow privileged` allows it for all services"
    );
    let (host, warnings) = restricted(&stack, None, &["host-namespaces"]);
    assert_eq!((&*host.unwrap().pid_mode, warnings.len()), ("host", 3));
    // A service keeps the privileges that it was granted earlier.
    let kept = restricted(&stack, stack.services.first(), &[]);
    assert_eq!(kept, (task(&stack).host.clone(), Vec::new()));
}

#[test]
fn privileges_that_docker_rejects_are_left_to_the_manager() {
    let stack = stack("gpus: all, uts: host, devices: [/dev/fuse]", "");
    let host = restricted(&stack, None, &[]).0.unwrap();
    assert_eq!((host.devices.len(), &*host.uts_mode), (1, "host"));
    assert!(host.devices[0].has_name());
}

#[test]
fn a_command_is_split_as_by_docker_and_compose() {
    for (command, args, warnings) in [
        (r#""a \\\n b""#, &["a", "\n", "b"][..], 1),
        (r#""a \"b \\\nc\"""#, &["a", "b \nc"], 1),
        (r#""a 'b \\\nc'""#, &["a", "b \\\nc"], 0),
        (r#""a\u00a0b\tc""#, &["a\u{a0}b", "c"], 0),
    ] {
        let stack = stack(&format!("command: {command}"), "");
        assert_eq!(container(&stack).args, args);
        assert_eq!(stack.warnings.len(), warnings, "{command}");
    }
}

#[test]
fn names_in_pairs_keep_their_spaces() {
    let stack = stack("labels: ['a b=c', ' d=e'], environment: [' F =g']", "");
    let labels = &container(&stack).labels;
    assert_eq!([&labels["a b"], &labels[" d"]], ["c", "e"]);
    assert_eq!(container(&stack).env, [" F =g"]);
    assert_warns(&stack, &[]);
}

#[test]
fn a_target_loses_its_trailing_slash() {
    let stack = stack(
        "configs: [{source: a, target: /etc/a/}]",
        "configs: {a: {external: true}}",
    );
    assert_eq!(container(&stack).configs[0].target, "/etc/a");
}

#[test]
fn a_hook_is_per_replica_only_for_a_single_replica() {
    let hook = "pre_start: [{command: sh -c 'a b', per_replica: true}]";
    let single = stack(hook, "");
    assert_eq!(task(&single).pre_start[0].args, ["sh", "-c", "a b"]);
    assert_warns(&single, &["added later"]);
    for deploy in ["{replicas: 2}", "{mode: global}"] {
        let text = format!("services: {{web: {{image: nginx, deploy: {deploy}, {hook}}}}}");
        let problems = loaded(&text, &[], &[]).err().unwrap();
        assert!(problems[0].contains("one replica"), "{problems:?}");
    }
}
