//! Tests of `spec.rs`.

use clap::Parser as _;
use swarm_proto::v1::{EndpointMode, FailureAction, PublishMode, RestartCondition, UpdateOrder};

use super::super::common::{replicas, set_replicas};
use super::*;

#[derive(clap::Parser)]
struct CreateLine {
    #[command(flatten)]
    flags: Create,
}

#[derive(clap::Parser)]
struct UpdateLine {
    #[command(flatten)]
    flags: Update,
}

fn created(line: &str) -> Result<ServiceSpec, String> {
    let words = flag_values::words(&format!("create {line}")).unwrap();
    create(
        &CreateLine::try_parse_from(words)
            .map_err(|error| error.to_string())?
            .flags,
    )
}

fn updated(old: &ServiceSpec, line: &str) -> Result<ServiceSpec, String> {
    let words = flag_values::words(&format!("update {line} web")).unwrap();
    update(
        old,
        &UpdateLine::try_parse_from(words)
            .map_err(|error| error.to_string())?
            .flags,
    )
}

fn task(spec: &ServiceSpec) -> &TaskSpec {
    spec.task.as_ref().unwrap()
}

fn container_of(spec: &ServiceSpec) -> &ContainerSpec {
    task(spec).container.as_ref().unwrap()
}

#[test]
fn every_flag_finds_its_field() {
    let spec = created(
            "--name web --replicas 3 --network net --network name=db,alias=store --endpoint-mode dnsrr \
             --publish mode=host,published=8080,target=80 --constraint node.role==worker --placement-pref spread=node.labels.zone \
             --replicas-max-per-node 2 --env A=1 -e B=2 -e A=3 --label a=b --container-label c=d --hostname h --user u --workdir /w \
             --entrypoint 'sh -c' --mount type=bind,source=/a,target=/b --mount type=tmpfs,target=/t --limit-cpu 1.5 --limit-memory 64m \
             --reserve-cpu 0.5 --reserve-memory 32m --restart-condition on-failure --restart-delay 1s --restart-max-attempts 4 \
             --restart-window 1m --stop-signal SIGINT --stop-grace-period 3s --cap-add net_admin --cap-drop ALL --read-only --init \
             nginx:1 -g --replicas 9",
        )
        .unwrap();
    let container = container_of(&spec);
    assert_eq!(spec.annotations.as_ref().unwrap().name, "web");
    assert_eq!(spec.annotations.as_ref().unwrap().labels["a"], "b");
    assert_eq!(replicas(&spec), Some(3));
    assert_eq!(container.image, "nginx:1");
    // Everything after the image is passed to the container.
    assert_eq!(container.args, ["-g", "--replicas", "9"]);
    assert_eq!(container.command, ["sh", "-c"]);
    assert_eq!(container.env, ["A=3", "B=2"]);
    assert_eq!(container.labels["c"], "d");
    assert_eq!(
        (
            container.hostname.as_str(),
            container.user.as_str(),
            container.dir.as_str()
        ),
        ("h", "u", "/w")
    );
    assert_eq!(container.mounts.len(), 2);
    assert_eq!(container.stop_signal, "SIGINT");
    assert_eq!(container.stop_grace_period.unwrap().seconds, 3);
    assert_eq!(container.capability_add, ["CAP_NET_ADMIN"]);
    assert_eq!(container.capability_drop, ["ALL"]);
    assert!(container.read_only && container.init);
    let placement = task(&spec).placement.as_ref().unwrap();
    assert_eq!(placement.constraints, ["node.role==worker"]);
    assert_eq!(placement.preferences.len(), 1);
    assert_eq!(placement.max_replicas, 2);
    assert_eq!(task(&spec).networks[1].aliases, ["store"]);
    let resources = task(&spec).resources.unwrap();
    assert_eq!(resources.limits.unwrap().nano_cpus, 1_500_000_000);
    assert_eq!(resources.limits.unwrap().memory_bytes, 64 << 20);
    assert_eq!(resources.reservations.unwrap().nano_cpus, 500_000_000);
    let restart = task(&spec).restart.unwrap();
    assert_eq!(restart.condition(), RestartCondition::OnFailure);
    assert_eq!(
        (
            restart.delay.unwrap().seconds,
            restart.window.unwrap().seconds
        ),
        (1, 60)
    );
    assert_eq!(restart.max_attempts, 4);
    let endpoint = spec.endpoint.as_ref().unwrap();
    assert_eq!(endpoint.mode(), EndpointMode::Dnsrr);
    assert_eq!(endpoint.ports[0].publish_mode(), PublishMode::Host);
}

#[test]
fn hosts_are_accepted_in_all_forms() {
    for (given, host) in [
        ("db:10.0.0.1", "db:10.0.0.1"),
        ("db=10.0.0.1", "db:10.0.0.1"),
        ("here:host-gateway", "here:host-gateway"),
        ("six:fd00::1", "six:fd00::1"),
        ("six=[fd00::1]", "six:fd00::1"),
    ] {
        let spec = created(&format!("--host {given} nginx")).unwrap();
        assert_eq!(container_of(&spec).hosts, [host]);
    }
}

#[test]
fn update_parallelism_defaults_to_one() {
    let spec = created("--update-delay 2s --update-order start-first nginx").unwrap();
    let config = spec.update.unwrap();
    assert_eq!(config.parallelism, 1);
    assert_eq!(config.delay.unwrap().seconds, 2);
    assert_eq!(config.order(), UpdateOrder::StartFirst);
    let line = "--update-parallelism 0 --update-failure-action continue --update-monitor 1m \
                    --update-max-failure-ratio 0.5";
    let config = updated(&spec, line).unwrap().update.unwrap();
    assert_eq!((config.parallelism, config.max_failure_ratio), (0, 0.5));
    assert_eq!(config.failure_action(), FailureAction::Continue);
    assert_eq!(config.monitor.unwrap().seconds, 60);
    // Settings without a flag are unchanged.
    assert_eq!(config.order(), UpdateOrder::StartFirst);
    let config = updated(&spec, "--update-monitor 0s")
        .unwrap()
        .update
        .unwrap();
    assert_eq!(config.monitor, None);
}

#[test]
fn omitted_flags_stay_unset() {
    let spec = created("nginx").unwrap();
    assert!(spec.endpoint.is_none() && spec.update.is_none());
    assert!(task(&spec).placement.is_none());
    assert!(task(&spec).restart.is_none() && task(&spec).resources.is_none());
    assert!(container_of(&spec).stop_grace_period.is_none());
    assert!(container_of(&spec).healthcheck.is_none());
}

#[test]
fn bad_flags_are_named() {
    for (line, what) in [
        (
            "--mode global --replicas 2 nginx",
            "replicas can only be used with replicated",
        ),
        (
            "--mode global --replicas-max-per-node 2 nginx",
            "replicas-max-per-node can only",
        ),
        (
            "--mode several nginx",
            "Unknown mode: several, only replicated and global supported",
        ),
        ("--endpoint-mode magic nginx", "magic"),
        ("--publish 8080:eighty nginx", "eighty"),
        ("--restart-condition maybe nginx", "maybe"),
        ("--restart-delay soon nginx", "soon"),
        ("--update-order any nginx", "any"),
        ("--pull sometimes nginx", "sometimes"),
        ("--constraint node.color==red nginx", "unknown key"),
        ("--network host --publish 80:80 nginx", "remove --publish"),
        ("--rollback-failure-action rollback nginx", "rollback"),
        ("--update-max-failure-ratio much nginx", "much"),
        ("--limit-memory lots nginx", "lots"),
        ("--nonsense nginx", "--nonsense"),
        ("--host nonsense nginx", "nonsense"),
        (
            "--no-healthcheck --health-cmd true nginx",
            "--no-healthcheck",
        ),
        ("", "IMAGE"),
    ] {
        let error = created(line).unwrap_err();
        assert!(error.contains(what), "{line}: {error}");
    }
}

#[test]
fn a_mount_is_found_by_any_spelling_of_its_target() {
    let old = created("--mount src=a,dst=/a/ --mount src=b,dst=/b nginx").unwrap();
    let new = updated(&old, "--mount-rm /a --mount-add src=c,dst=/b/").unwrap();
    assert_eq!(
        Vec::from_iter(container_of(&new).mounts.iter().map(|it| &it.source)),
        ["c"]
    );
}

#[test]
fn an_update_changes_only_the_given_settings() {
    let old = created(
            "--name web -e A=1 -e B=2 --label k=v --container-label c=d --constraint node.role==worker --network n1 \
             --publish mode=host,published=8080,target=80 --mount type=tmpfs,target=/t --cap-add sys_time --placement-pref spread=node.labels.a nginx arg",
        )
        .unwrap();
    assert_eq!(updated(&old, "").unwrap(), old);
    let new = updated(
            &old,
            "--image nginx:2 --args 'x y' --env-add C=3 --env-rm A --label-rm k --label-add m=n --container-label-rm c --constraint-rm 'node.role == worker' \
             --constraint-add node.labels.z==1 --network-rm n1 --network-add n2 --publish-rm 80 --publish-add mode=host,published=9090,target=90 \
             --mount-rm /t --mount-add type=bind,source=/a,target=/b --cap-drop sys_time --force --replicas 4 \
             --placement-pref-rm spread=node.labels.a --placement-pref-add spread=node.labels.b",
        )
        .unwrap();
    let container = container_of(&new);
    assert_eq!(container.image, "nginx:2");
    assert_eq!(container.args, ["x", "y"]);
    assert_eq!(container.env, ["B=2", "C=3"]);
    assert!(container.labels.is_empty());
    assert_eq!(container.mounts.len(), 1);
    assert_eq!(container.mounts[0].target, "/b");
    assert!(container.capability_add.is_empty());
    assert_eq!(container.capability_drop, ["CAP_SYS_TIME"]);
    let labels = &new.annotations.as_ref().unwrap().labels;
    assert_eq!(
        labels.iter().collect::<Vec<_>>(),
        [(&"m".to_owned(), &"n".to_owned())]
    );
    let placement = task(&new).placement.as_ref().unwrap();
    assert_eq!(placement.constraints, ["node.labels.z==1"]);
    assert_eq!(
        placement.preferences,
        [flag_values::preference("spread=node.labels.b").unwrap()]
    );
    assert_eq!(task(&new).networks.len(), 1);
    assert_eq!(task(&new).networks[0].target, "n2");
    assert_eq!(task(&new).force_update, 1);
    let ports = &new.endpoint.as_ref().unwrap().ports;
    assert_eq!(ports.len(), 1);
    assert_eq!(ports[0].target_port, 90);
    assert_eq!(replicas(&new), Some(4));
}

#[test]
fn a_network_is_not_attached_twice() {
    let old = created("--network n1 nginx").unwrap();
    assert!(
        updated(&old, "--network-add n1")
            .unwrap_err()
            .contains("already attached")
    );
    assert!(updated(&old, "--network-rm n1 --network-add n1").is_ok());
}

#[test]
fn a_global_service_has_no_replicas_to_set() {
    let mut spec = created("--mode global nginx").unwrap();
    assert_eq!(replicas(&spec), None);
    assert_eq!(set_replicas(&mut spec, 3), Err(()));
    assert!(updated(&spec, "--replicas 3").is_err());
}

#[test]
fn dropping_a_capability_removes_every_stored_spelling_of_it() {
    let mut old = created("nginx").unwrap();
    let container = old.task.as_mut().unwrap().container.as_mut().unwrap();
    container.capability_add = ["CAP_ALL", "net_admin", "CAP_KILL"]
        .map(str::to_owned)
        .to_vec();
    let new = updated(&old, "--cap-drop CAP_ALL --cap-drop NET_ADMIN").unwrap();
    assert_eq!(container_of(&new).capability_add, ["CAP_KILL"]);
}

#[test]
fn a_repeated_route_cannot_drop_its_access_rules() {
    let old = created("nginx").unwrap();
    let twice = |first: &str| {
        updated(
            &old,
            &format!("--route-add a.example:80{first} --route-add a.example:81"),
        )
    };
    assert_eq!(twice("").unwrap().routes()[0].port, 81);
    assert!(twice(",basic-auth=users").unwrap_err().contains("twice"));
}
