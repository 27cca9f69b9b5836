//! Tests of the specs that the loader produces from whole files.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use proptest::prelude::*;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    ContainerSpec, DependencyCondition, MountType, PublishMode, RestartCondition, ServiceSpec,
    TaskSpec,
};

use crate::test_files::{SUPPORT_FILES, VALID};
use crate::{Input, Problem, Stack, deploy, keys, load, merged};

/// Loads `/srv/app/compose.yaml` with `others` next to it. Problems are formatted as for the user.
pub fn loaded(text: &str, others: &[(&str, &str)], args: &[&str]) -> Result<Stack, Vec<String>> {
    read(text, others, args, |input| load("shop", input))
}

pub fn read<T>(
    text: &str,
    others: &[(&str, &str)],
    args: &[&str],
    load: impl FnOnce(&Input<'_>) -> Result<T, Vec<Problem>>,
) -> Result<T, Vec<String>> {
    let mut files: BTreeMap<PathBuf, &str> = BTreeMap::new();
    for (name, text) in SUPPORT_FILES
        .iter()
        .chain(others)
        .chain(&[("compose.yaml", text)])
    {
        files.insert(Path::new("/srv/app").join(name), text);
    }
    let read = |path: &Path| match files.get(&Path::new("/srv/app").join(path)) {
        Some(text) => Ok(text.as_bytes().to_vec()),
        None => Err(io::Error::from(io::ErrorKind::NotFound)),
    };
    let env = |name: &str| match name {
        "HOME" => Some("/root".to_owned()),
        "SHELL_ONLY" => Some("from the shell".to_owned()),
        _ => None,
    };
    let named = |flag: &str| -> Vec<String> {
        let pairs = args.chunks(2).filter(|pair| pair[0] == flag);
        pairs.map(|pair| pair[1].to_owned()).collect()
    };
    let mut given: Vec<PathBuf> = named("-c").iter().map(PathBuf::from).collect();
    if given.first().is_none_or(|first| first != Path::new("-")) {
        given.insert(0, PathBuf::from("compose.yaml"));
    }
    let env_files: Vec<PathBuf> = named("--env-file").iter().map(PathBuf::from).collect();
    let input = Input {
        files: &given,
        current_dir: Path::new("/srv/app"),
        env: &env,
        env_files: &env_files,
        profiles: &named("--profile"),
        read: &read,
    };
    load(&input).map_err(|problems| problems.iter().map(ToString::to_string).collect())
}

#[test]
fn merged_output_round_trips() {
    let text = "services:\n  web:\n    image: nginx\n    command: [\"sh\", \"-c\", 'a: $$B # \"c\"']\n    environment: {A: \"1\", B: yes, C: }\n    ports: []\n";
    let of = |text: &str| read(text, &[], &[], merged).unwrap().yaml;
    let once = of(text);
    assert!(once.contains("      - \"a: $$B # \\\"c\\\"\"\n"), "{once}");
    assert_eq!(of(&once), once);
}

fn good(name: &str) -> Stack {
    let (_, text) = VALID.iter().find(|(known, _)| *known == name).unwrap();
    loaded(text, &[], &[]).unwrap()
}

fn service<'a>(stack: &'a Stack, name: &str) -> &'a ServiceSpec {
    let is_it = |spec: &&ServiceSpec| spec.annotations.as_ref().unwrap().name == name;
    stack.services.iter().find(is_it).unwrap()
}

fn task<'a>(stack: &'a Stack, name: &str) -> &'a TaskSpec {
    service(stack, name).task.as_ref().unwrap()
}

fn container<'a>(stack: &'a Stack, name: &str) -> &'a ContainerSpec {
    task(stack, name).container.as_ref().unwrap()
}

/// Loads a single service `web` with `keys`, written in YAML flow style.
fn web(keys: &str) -> Result<Stack, Vec<String>> {
    loaded(
        &format!("services: {{web: {{image: nginx, {keys}}}}}"),
        &[],
        &[],
    )
}

#[test]
fn published_files_load() {
    for (name, text) in VALID {
        let stack =
            loaded(text, &[], &[]).unwrap_or_else(|problems| panic!("{name}: {problems:#?}"));
        assert!(!stack.services.is_empty(), "{name}");
    }
}

#[test]
fn objects_are_named_as_docker_names_them() {
    let stack = good("wordpress");
    let db = service(&stack, "shop_db");
    let labels = &db.annotations.as_ref().unwrap().labels;
    assert_eq!(labels["com.docker.stack.namespace"], "shop");
    assert_eq!(labels["com.docker.stack.image"], "mariadb:10.6.4-focal");
    let container = container(&stack, "shop_db");
    assert_eq!(container.labels["com.docker.stack.namespace"], "shop");
    assert_eq!(container.mounts[0].source, "shop_db_data");
    assert_eq!(
        container.mounts[0].volume_labels["com.docker.stack.namespace"],
        "shop"
    );
    assert_eq!(container.secrets[0].id, "shop_root_password");
    assert_eq!(container.secrets[0].target, "root_password");
    let network = &task(&stack, "shop_db").networks[0];
    assert_eq!(
        (network.target.as_str(), network.aliases.as_slice()),
        ("shop_default", ["db".to_owned()].as_slice())
    );
    assert_eq!(stack.networks.len(), 1);
    assert_eq!(stack.networks[0].driver, "overlay");
    let names: Vec<_> = stack
        .secrets
        .iter()
        .map(|file| &file.annotations.as_ref().unwrap().name)
        .collect();
    assert_eq!(names, ["shop_db_password", "shop_root_password"]);
    assert_eq!(stack.secrets[0].data.as_ref(), b"secret\n");
    assert_eq!(
        stack.warnings,
        [
            "compose.yaml:2: version: has no effect: the `version` key is obsolete and can be removed",
            "compose.yaml:16: services.db.expose: is ignored: all ports are reachable within a network"
        ]
    );
}

#[test]
fn external_objects_are_referenced_but_not_created() {
    let stack = good("proxy");
    assert!(stack.networks.is_empty());
    let whoami = task(&stack, "shop_whoami");
    assert_eq!(whoami.networks[0].target, "public");
    assert_eq!(whoami.networks[0].aliases, ["whoami", "me"]);
    let resources = whoami.resources.unwrap();
    assert_eq!(
        (resources.limits.unwrap().nano_cpus, resources.pids_limit),
        (500_000_000, 100)
    );
    assert_eq!(resources.reservations.unwrap().memory_bytes, 20 << 20);
    let labels = &service(&stack, "shop_whoami")
        .annotations
        .as_ref()
        .unwrap()
        .labels;
    assert_eq!(
        labels["traefik.http.routers.whoami.rule"],
        "Host(`whoami.example.com`)"
    );
    assert_eq!(container(&stack, "shop_whoami").image, "traefik/whoami:1.2");
    let backup = good("backup");
    let mounts = &container(&backup, "shop_backup").mounts;
    assert_eq!(
        (mounts[0].source.as_str(), mounts[0].volume_labels.len()),
        ("app_data", 0)
    );
    assert_eq!(
        (mounts[1].source.as_str(), mounts[1].r#type()),
        ("/root/backup", MountType::Bind)
    );
}

#[test]
fn services_wait_for_others_and_for_jobs() {
    let stack = good("queue");
    assert_eq!(stack.services.len(), 3);
    let worker = service(&stack, "shop_worker");
    let waits: Vec<_> = worker
        .depends_on
        .iter()
        .map(|one| (one.service.as_str(), one.condition()))
        .collect();
    assert_eq!(
        waits,
        [
            ("shop_migrate", DependencyCondition::Completed),
            ("shop_redis", DependencyCondition::Healthy)
        ]
    );
    let mode = |name: &str| service(&stack, name).mode.unwrap().mode.unwrap();
    assert_eq!(mode("shop_migrate"), deploy::job(None));
    assert!(matches!(mode("shop_worker"), Mode::Replicated(mode) if mode.replicas == Some(4)));
    let restart = task(&stack, "shop_migrate").restart.unwrap();
    assert_eq!(
        (restart.condition(), restart.max_attempts),
        (RestartCondition::OnFailure, 3)
    );
    let container = container(&stack, "shop_worker");
    assert_eq!(container.env, ["GREETING=a b", "QUEUE=default"]);
    assert_eq!(container.args, ["./manage", "work"]);
    assert_eq!(container.stop_grace_period.unwrap().seconds, 120);
    let (_, text) = VALID.iter().find(|(name, _)| *name == "queue").unwrap();
    let stack = loaded(text, &[], &["--profile", "debug"]).unwrap();
    assert!(task(&stack, "shop_debug").host.as_ref().unwrap().open_stdin);
}

#[test]
fn jobs_have_a_schedule_and_extend_others() {
    let stack = good("backup");
    let backup = service(&stack, "shop_backup");
    let schedule = backup.schedule.as_ref().unwrap();
    assert_eq!(
        (schedule.cron.as_str(), schedule.time_zone.as_str()),
        ("0 3 * * *", "Europe/Berlin")
    );
    let container = container(&stack, "shop_backup");
    assert_eq!(
        container.args,
        ["sh", "-c", "tar czf /backup/$(date +%F).tgz \\\n  /data"]
    );
    assert_eq!(container.env, ["FROM=common"]);
    let clean = service(&stack, "shop_clean");
    assert_eq!(clean.schedule.as_ref().unwrap().cron, "0 4 * * sun");
    assert_eq!(clean.mode.unwrap().mode, Some(deploy::job(None)));
}

#[test]
fn only_the_ipv4_wildcard_alone_restricts_a_port_to_ipv4() {
    let stack =
        web("ports: ['0.0.0.0:1:1', '[::]:2:2', '0.0.0.0:3:3', '[::]:3:3', '[::1]:4:4']").unwrap();
    let ports = &stack.services[0].endpoint.as_ref().unwrap().ports;
    let addresses: Vec<&str> = ports.iter().map(|port| port.address.as_str()).collect();
    assert_eq!(addresses, ["0.0.0.0", "", "", "::1"]);
}

#[test]
fn keys_reach_their_fields() {
    let stack = web(
        "hostname: h, user: 1000:1000, working_dir: /w, tty: yes, init: true, read_only: true, group_add: [5], \
         dns_search: a.b, extra_hosts: {x: 10.0.0.1}, privileged: true, devices: [/dev/fuse], shm_size: 64m, \
         ulimits: {nofile: 5}, sysctls: {net.core.somaxconn: 9}, oom_score_adj: -5, memswap_limit: -1, pids_limit: 7, \
         security_opt: ['seccomp:unconfined'], logging: {options: {max-size: 5m}}, restart: no, \
         environment: {A: , SHELL_ONLY: , B: yes, C: 1.10}, platform: linux/arm64, \
         ports: ['53:53/udp', 9000-9001:80, {target: 80, published: '8080', mode: host, host_ip: 127.0.0.1}], \
         healthcheck: {disable: true}, volumes: [{type: tmpfs, target: /t, tmpfs: {size: 5m, mode: 01777}}, \
         {type: bind, source: ./a/../b, target: /b, bind: {propagation: rslave, recursive: disabled}}]",
    )
    .unwrap();
    let task = task(&stack, "shop_web");
    let container = task.container.as_ref().unwrap();
    assert_eq!(container.user, "1000:1000");
    assert_eq!(
        container.env,
        ["A", "B=yes", "C=1.1", "SHELL_ONLY=from the shell"]
    );
    assert_eq!(container.hosts, ["x:10.0.0.1"]);
    assert_eq!(container.healthcheck.as_ref().unwrap().test, ["NONE"]);
    assert_eq!(
        (
            container.mounts[0].tmpfs_size_bytes,
            container.mounts[0].tmpfs_mode
        ),
        (5 << 20, 0o1777)
    );
    assert_eq!(container.mounts[1].source, "/srv/app/b");
    assert_eq!(container.mounts[1].bind_recursive, "disabled");
    let host = task.host.as_ref().unwrap();
    assert!(host.privileged && container.tty && container.init && container.read_only);
    assert_eq!(host.devices[0].path_in_container, "/dev/fuse");
    assert_eq!(
        (
            host.ulimits[0].soft,
            host.ulimits[0].hard,
            host.oom_score_adj
        ),
        (5, 5, -5)
    );
    assert_eq!(host.sysctls["net.core.somaxconn"], "9");
    assert_eq!(host.limits.as_ref().unwrap().memory_swap, -1);
    assert_eq!(task.resources.unwrap().pids_limit, 7);
    assert_eq!(task.log_driver.as_ref().unwrap().options["max-size"], "5m");
    assert_eq!(task.restart.unwrap().condition(), RestartCondition::None);
    let constraints = &task.placement.as_ref().unwrap().constraints;
    assert_eq!(
        constraints,
        &["node.platform.os==linux", "node.platform.arch==arm64"]
    );
    let ports = &service(&stack, "shop_web").endpoint.as_ref().unwrap().ports;
    let numbers: Vec<_> = ports
        .iter()
        .map(|port| (port.published_port, port.target_port))
        .collect();
    assert_eq!(numbers, [(53, 53), (9000, 80), (9001, 80), (8080, 80)]);
    assert_eq!(
        (ports[3].publish_mode(), ports[3].address.as_str()),
        (PublishMode::Host, "127.0.0.1")
    );
}

#[test]
fn omitted_keys_stay_unset() {
    let stack = web("expose: [80]").unwrap();
    let task = task(&stack, "shop_web");
    assert!(task.host.is_none() && task.resources.is_none() && task.restart.is_none());
    assert!(task.placement.is_none() && task.log_driver.is_none());
    let service = service(&stack, "shop_web");
    assert!(service.endpoint.is_none() && service.update.is_none());
}

#[test]
fn files_are_merged_by_their_rules() {
    let base = "services:\n  web:\n    image: nginx:1\n    command: a b\n    environment: [A=1, B=2]\n    ports: ['80:80']\n    \
                volumes: [data:/d, ./x:/x]\n    labels: {a: b}\n    dns: 1.1.1.1\n    healthcheck: {test: a, retries: 2}\nvolumes: {data: , new: }\n";
    let over = "services:\n  web:\n    image: nginx:2\n    command: [c]\n    environment: {B: 3, C: 4}\n    ports: ['80:80', '81:81']\n    \
                volumes: [new:/d]\n    labels: !reset {}\n    dns: [2.2.2.2]\n    healthcheck: {test: b}\n";
    let stack = loaded(base, &[("over.yaml", over)], &["-c", "over.yaml"]).unwrap();
    let web = container(&stack, "shop_web");
    assert_eq!(
        (web.image.as_str(), web.args.as_slice()),
        ("nginx:2", ["c".to_owned()].as_slice())
    );
    assert_eq!(web.env, ["A=1", "B=3", "C=4"]);
    assert_eq!(web.labels.len(), 1);
    assert_eq!(web.dns_nameservers, ["1.1.1.1", "2.2.2.2"]);
    let targets: Vec<_> = web
        .mounts
        .iter()
        .map(|mount| (mount.source.as_str(), mount.target.as_str()))
        .collect();
    assert_eq!(targets, [("/srv/app/x", "/x"), ("shop_new", "/d")]);
    let check = web.healthcheck.as_ref().unwrap();
    assert_eq!((check.test[1].as_str(), check.retries), ("b", 2));
    assert_eq!(
        service(&stack, "shop_web")
            .endpoint
            .as_ref()
            .unwrap()
            .ports
            .len(),
        2
    );
    let over = "services: {web: {ports: !override ['82:82'], environment: {A: !reset null}}}";
    let stack = loaded(base, &[("over.yaml", over)], &["-c", "over.yaml"]).unwrap();
    let ports = &service(&stack, "shop_web").endpoint.as_ref().unwrap().ports;
    assert_eq!((ports.len(), ports[0].target_port), (1, 82));
    assert_eq!(container(&stack, "shop_web").env, ["B=2"]);
}

#[test]
fn projects_are_included_with_their_own_paths_and_variables() {
    let text = "include:\n  - db/compose.yaml\n  - {path: [cache.yaml], env_file: cache.env}\n\
                services: {web: {image: nginx, depends_on: [db, cache]}}";
    let others = [
        (
            "db/compose.yaml",
            "services: {db: {image: 'db:${TAG}-${OWN}', volumes: [./data:/data]}}",
        ),
        ("db/.env", "TAG=9\nOWN=x\n"),
        ("cache.yaml", "services: {cache: {image: 'cache:${KIND}'}}"),
        ("cache.env", "KIND=small\n"),
    ];
    let stack = loaded(text, &others, &[]).unwrap();
    let db = container(&stack, "shop_db");
    assert_eq!(
        (db.image.as_str(), db.mounts[0].source.as_str()),
        ("db:1.2-x", "/srv/app/db/data")
    );
    assert_eq!(container(&stack, "shop_cache").image, "cache:small");
    let twice = [("db/compose.yaml", "services:\n  web: {image: nginx}")];
    assert_eq!(
        loaded(
            "include: [db/compose.yaml]\nservices: {web: {image: nginx}}",
            &twice,
            &[]
        )
        .unwrap_err(),
        [
            "db/compose.yaml:2: services.web: this name is already defined at compose.yaml:2: rename one of them"
        ]
    );
}

#[test]
fn standard_input_is_a_file_of_this_directory() {
    let text = "services: {web: {image: nginx, volumes: [./a:/a]}}";
    let stack = loaded("", &[("-", text)], &["-c", "-"]).unwrap();
    assert_eq!(container(&stack, "shop_web").mounts[0].source, "/srv/app/a");
    assert_eq!(
        loaded("", &[("-", "a: 1")], &["-c", "-"]).unwrap_err(),
        ["standard input:1: a: unknown key"]
    );
}

#[test]
fn an_unset_variable_lifts_no_restriction() {
    let load = |keys: &str| loaded(&format!("services:\n  a: {{image: a, {keys}}}"), &[], &[]);
    for keys in [
        "user: '${NONE}'",
        "user: '1000:${NONE}'",
        "network_mode: '${NONE}'",
        "cap_drop: ['${NONE}']",
        "ports: ['${NONE}:8080:80']",
        "ports: [{host_ip: '${NONE}', target: 80}]",
        "volumes: ['/a:/a:${NONE},z']",
        "volumes: ['${NONE}:/a']",
        "volumes: ['${NONE}/:/a']",
        "volumes: [{type: volume, source: '${NONE}', target: /a}]",
    ] {
        let problems = load(keys).unwrap_err().join("\n");
        assert!(problems.contains("would lift"), "{keys}: {problems}");
    }
    for keys in [
        "user: '${NONE:-}'",
        "user: '1000', hostname: 'a${NONE}'",
        "ports: ['${NONE}:80']",
        "ports: ['${NONE:-0.0.0.0}:8080:80']",
    ] {
        assert!(load(keys).is_ok(), "{keys}");
    }
    let named = "services: {a: {image: a, volumes: ['db:/d']}}\nvolumes: {db: {name: 'db${NONE}'}}";
    assert!(loaded(named, &[], &[]).unwrap_err()[0].contains("other data"));
    let inactive = "services: {a: {image: a}, b: {image: b, profiles: [dev], user: '${NONE}'}}";
    assert!(loaded(inactive, &[], &[]).is_ok());
}

#[test]
fn an_unset_variable_is_reported_once() {
    let text = "services:\n  a: {image: 'a:x$NONE'}\n  b: {image: 'b:x$NONE'}";
    assert_eq!(
        loaded(text, &[], &[]).unwrap().warnings,
        ["compose.yaml:2: services.a.image: the variable NONE is not set: using an empty string"]
    );
}

#[test]
fn an_unset_variable_is_named_unless_it_is_the_rest_of_a_password() {
    for (service, is_named) in [
        ("keycloak: {image: 'a:v$NONE'}", true),
        ("a: {image: a, environment: {URL: 'pg://a:$NONE@db'}}", true),
        ("a: {image: a, environment: {KEY_FILE: $NONE/key}}", true),
        ("a: {image: a, command: redis --requirepass x7$NONE}", false),
        ("a: {image: a, environment: {PASSWORD: x7$NONE}}", false),
        ("a: {image: a, environment: [URL=pg://a:x$NONE@db]}", false),
    ] {
        let stack = loaded(&format!("services:\n  {service}"), &[], &[]).unwrap();
        let [warning] = &stack.warnings[..] else {
            panic!("{service}: {:?}", stack.warnings);
        };
        assert_eq!(warning.contains("NONE"), is_named, "{warning}");
    }
}

#[test]
fn every_key_is_documented() {
    let table = include_str!("../../../../docs/reference/compose.md");
    let (services, deployment) = table.split_once("## `deploy`").unwrap();
    for (part, known) in [
        (services, keys::service_keys()),
        (deployment, deploy::KEYS.to_vec()),
    ] {
        for key in known {
            assert!(part.contains(&format!("\n| `{key}` |")), "{key}");
        }
    }
}

/// Tokens that are significant in Compose files.
const WORDS: [&str; 24] = [
    ": ",
    "- ",
    "\n",
    "\n  ",
    "\n    ",
    "[",
    "]",
    "{",
    "}",
    ", ",
    "'",
    "\"",
    "$",
    "${A:-",
    "*common",
    "&a ",
    "!reset ",
    "<<: ",
    "null",
    "é",
    "services:",
    "extends: ",
    "|",
    "99999999999999999999",
];

proptest! {
    #[test]
    fn arbitrary_text_never_panics(words in prop::collection::vec((0..WORDS.len(), "[a-z0-9:/=.-]{0,6}"), 0..40)) {
        let text: String = words.iter().map(|(word, text)| format!("{}{text}", WORDS[*word])).collect();
        let _ = loaded(&text, &[], &[]);
    }

    #[test]
    fn mutated_files_never_panic(
        file in 0..VALID.len(),
        typos in prop::collection::vec((any::<prop::sample::Index>(), 0..WORDS.len(), 0..30_usize), 1..6),
    ) {
        let mut text: Vec<char> = VALID[file].1.chars().collect();
        for (at, word, gone) in typos {
            let at = at.index(text.len());
            let end = text.len().min(at + gone);
            text.splice(at..end, WORDS[word].chars());
        }
        let text: String = text.into_iter().collect();
        let _ = loaded(&text, &[("over.yaml", VALID[file].1)], &["-c", "over.yaml"]);
    }
}

#[test]
fn only_mounted_external_volumes_with_fixed_names_are_listed() {
    let text = r#"
services: {web: {image: nginx, volumes: ["own:/a", "old:/b", "each:/c"]}}
volumes:
  own: {}
  old: {external: true, name: archive}
  each: {external: true, name: "data-{{.Task.Slot}}"}
  unused: {external: true}
"#;
    let stack = loaded(text, &[], &[]).unwrap();
    assert_eq!(Vec::from_iter(stack.external_volumes), ["archive"]);
}
