//! A service's spec as clients get it: with the fields that protobuf cannot represent, and with the
//! empty fields that the `docker` command sends and its users rely on. Pure.

use std::collections::BTreeMap;

use serde_json::json;
use swarm_proto::defaults::{STACK_LABEL, UPDATE_MONITOR};
use swarm_proto::v1;

use super::container_spec::{Privileges, host_entries};
use super::extra::{self, WithExtra};
use super::service_spec::{ServiceSpec, from_request, insert_defaults};
use super::task_spec::TaskSpec;
use crate::serialize::{non_default, to_json};
use crate::time::std_nanos;

/// What `docker service create` sends for the flags that were not given.
const OF_SERVICE_CREATE: &str = r#"{"TaskTemplate": {
    "ContainerSpec": {"Init": false, "DNSConfig": {}},
    "Resources": {"Limits": {}, "Reservations": {}}, "Placement": {}
}, "EndpointSpec": {"Mode": "vip"}}"#;

/// What `docker stack deploy` sends for the keys that the file lacks.
const OF_STACK_DEPLOY: &str = r#"{"TaskTemplate": {
    "ContainerSpec": {"Privileges": {"NoNewPrivileges": false}},
    "Resources": {}, "Placement": {}
}, "EndpointSpec": {"Mode": "vip"}}"#;

/// The key in the stored extra fields of a `ContainerSpec` that has the source of each tmpfs mount,
/// by its target.
const TMPFS_SOURCES: &str = "TmpfsSources";

/// Whether the spec was written through gRPC. One from the Docker API is returned as it was sent.
pub(super) fn is_native(spec: &v1::ServiceSpec) -> bool {
    spec.docker_extra.is_empty()
}

fn is_of_stack(annotations: Option<&v1::Annotations>) -> bool {
    annotations.is_some_and(|named| named.labels.contains_key(STACK_LABEL))
}

/// Completes `converted`, which was converted from `spec`.
pub(super) fn spec(mut converted: ServiceSpec, spec: &v1::ServiceSpec) -> WithExtra<ServiceSpec> {
    if is_native(spec) {
        if is_of_stack(spec.annotations.as_ref()) {
            return WithExtra::new(converted, OF_STACK_DEPLOY);
        }
        let configs = [&mut converted.update_config, &mut converted.rollback_config];
        for config in configs.into_iter().flatten() {
            config.monitor.get_or_insert(std_nanos(UPDATE_MONITOR));
        }
        return WithExtra::new(converted, OF_SERVICE_CREATE);
    }
    let mut extra = extra::parse(&spec.docker_extra);
    let mut take = |key: &str| {
        let container = extra.pointer_mut("/TaskTemplate/ContainerSpec")?;
        container.as_object_mut()?.shift_remove(key)
    };
    let (sent, sources) = (take("Hosts"), take(TMPFS_SOURCES).unwrap_or_default());
    let containers = converted.task_template.container_spec.iter_mut();
    for mount in containers.flat_map(|container| &mut container.mounts) {
        if let ("tmpfs", Some(source)) = (&*mount.r#type, sources[&mount.target].as_str()) {
            source.clone_into(&mut mount.source);
        }
    }
    let sent = sent.and_then(|lines| serde_json::from_value::<Vec<String>>(lines).ok());
    let entries = |lines: &[String]| -> Vec<String> {
        lines.iter().flat_map(|line| host_entries(line)).collect()
    };
    // The hosts may have been changed through gRPC since.
    if let (Some(sent), Some(container)) = (sent, &mut converted.task_template.container_spec)
        && entries(&sent) == entries(&container.hosts)
    {
        container.hosts = sent;
    }
    WithExtra::new(converted, &extra.to_string())
}

/// Converts a task's spec, with the empty fields that the `docker` command would have sent for its
/// service.
#[must_use]
pub fn task_spec(task: &v1::Task) -> TaskSpec {
    let mut spec = TaskSpec::from(task.spec.as_deref().unwrap_or(&v1::TaskSpec::default()));
    spec.placement.get_or_insert_default();
    let resources = spec.resources.get_or_insert_default();
    if !is_of_stack(task.service_annotations.as_deref()) {
        resources.limits.get_or_insert_default();
        resources.reservations.get_or_insert_default();
        if let Some(container) = &mut spec.container_spec {
            container.init.get_or_insert(false);
            container.dns_config.get_or_insert_default();
        }
    }
    spec
}

/// Marks a spec as sent through the Docker API, so that it is returned without added fields, and
/// with the sources of its tmpfs mounts, which the managers drop.
pub fn mark_as_sent(spec: &mut v1::ServiceSpec) {
    if is_native(spec) {
        "{}".clone_into(&mut spec.docker_extra);
    }
    let mounts = spec.container().into_iter().flat_map(|it| &it.mounts);
    let sources: BTreeMap<&String, &String> = mounts
        .filter(|mount| mount.r#type() == v1::MountType::Tmpfs && !mount.source.is_empty())
        .map(|mount| (&mount.target, &mount.source))
        .collect();
    if !sources.is_empty() {
        let added = json!({"TaskTemplate": {"ContainerSpec": {TMPFS_SOURCES: sources}}});
        let mut extra = extra::parse(&spec.docker_extra);
        extra::merge(&mut extra, added);
        spec.docker_extra = extra.to_string();
    }
}

/// Restores the parts of `old` that a client has sent back in `new` as it got them. An update then
/// neither stores the added fields nor erases the host options that Docker's API lacks.
pub fn keep_unchanged(old: &v1::ServiceSpec, new: &mut v1::ServiceSpec) {
    let Ok(mut unchanged) = from_request(to_json(&spec(old.into(), old))) else {
        return;
    };
    mark_as_sent(&mut unchanged);
    keep(
        &old.docker_extra,
        &unchanged.docker_extra,
        &mut new.docker_extra,
    );
    keep(&old.update, &unchanged.update, &mut new.update);
    keep(&old.rollback, &unchanged.rollback, &mut new.rollback);
    keep(&old.endpoint, &unchanged.endpoint, &mut new.endpoint);
    if let (Some(old), Some(unchanged), Some(new)) = (&old.task, &unchanged.task, &mut new.task) {
        keep(&old.resources, &unchanged.resources, &mut new.resources);
        keep(&old.placement, &unchanged.placement, &mut new.placement);
        if new.host == unchanged.host {
            new.host.clone_from(&old.host);
        } else {
            let [old, unchanged, sent] =
                [&old.host, &unchanged.host, &new.host].map(|it| it.clone().unwrap_or_default());
            new.host = non_default(changed_host(old, &unchanged, sent));
        }
    }
    // `docker service update` sends back the default order that it has been shown.
    insert_defaults(&mut unchanged);
    for (old, shown, new) in [
        (old.update, unchanged.update, &mut new.update),
        (old.rollback, unchanged.rollback, &mut new.rollback),
    ] {
        if old.is_none_or(|it| it.order_is_default)
            && let Some(new) = new.as_mut().filter(|it| Some(**it) == shown)
        {
            new.order_is_default = true;
        }
    }
}

/// Returns `old` with the options of `sent` for which Docker's API has fields. The others, such as an
/// AppArmor profile or a CPU set, stay.
fn changed_host(
    mut old: v1::HostOptions,
    unchanged: &v1::HostOptions,
    sent: v1::HostOptions,
) -> v1::HostOptions {
    if sent.security_options != unchanged.security_options {
        old.security_options
            .retain(|option| !Privileges::can_express(option));
        old.security_options.extend(sent.security_options);
    }
    let swap = sent.limits.unwrap_or_default();
    let limits = v1::CpuMemoryOptions {
        memory_swap: swap.memory_swap,
        memory_swappiness: swap.memory_swappiness,
        ..old.limits.take().unwrap_or_default()
    };
    v1::HostOptions {
        limits: non_default(limits),
        network_mode: sent.network_mode,
        oom_score_adj: sent.oom_score_adj,
        sysctls: sent.sysctls,
        ulimits: sent.ulimits,
        ..old
    }
}

fn keep<T: Clone + PartialEq>(old: &T, unchanged: &T, new: &mut T) {
    if new == unchanged {
        new.clone_from(old);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    const HOSTS: &str = "/TaskTemplate/ContainerSpec/Hosts";

    fn shown(stored: &v1::ServiceSpec) -> Value {
        to_json(&spec(stored.into(), stored))
    }

    fn sent(container: Value) -> v1::ServiceSpec {
        let body = json!({"Name": "web", "TaskTemplate": {"ContainerSpec": container}});
        let mut spec = from_request(body).unwrap();
        mark_as_sent(&mut spec);
        spec
    }

    #[test]
    fn an_update_keeps_the_restrictions_that_its_client_does_not_change() {
        let profile = r#"seccomp={"defaultAction":"SCMP_ACT_LOG"}"#;
        let host = v1::HostOptions {
            security_options: ["apparmor=strict", "no-new-privileges:true", profile]
                .map(str::to_owned)
                .into(),
            network_mode: "none".to_owned(),
            ipc_mode: "none".to_owned(),
            limits: Some(v1::CpuMemoryOptions {
                cpuset_cpus: "0".to_owned(),
                ..v1::CpuMemoryOptions::default()
            }),
            ..v1::HostOptions::default()
        };
        let mut old = sent(json!({"Image": "a"}));
        old.task.as_mut().unwrap().host = Some(host.clone());
        let updated = |key: &str, value: Value| {
            let mut body = shown(&old);
            body["TaskTemplate"]["ContainerSpec"][key] = value;
            let mut new = from_request(body).unwrap();
            keep_unchanged(&old, &mut new);
            new.task.unwrap().host.clone().unwrap()
        };
        let expected = v1::HostOptions {
            oom_score_adj: 5,
            ..host
        };
        assert_eq!(updated("OomScoreAdj", json!(5)), expected);
        let lifted = updated("Privileges", json!({}));
        assert_eq!(lifted.security_options, ["apparmor=strict"]);
    }

    #[test]
    fn only_a_spec_from_grpc_gets_empty_fields_and_an_update_does_not_store_them() {
        let mut stored = sent(json!({"Image": "nginx"}));
        assert_eq!(shown(&stored).get("EndpointSpec"), None);
        stored.docker_extra.clear();
        stored
            .task
            .as_mut()
            .unwrap()
            .host
            .get_or_insert_default()
            .shm_size = 1 << 20;
        stored.update.get_or_insert_default();
        assert_eq!(shown(&stored)["UpdateConfig"]["Monitor"], 5_000_000_000_i64);
        assert_eq!(shown(&stored)["EndpointSpec"], json!({"Mode": "vip"}));
        let mut updated = from_request(shown(&stored)).unwrap();
        keep_unchanged(&stored, &mut updated);
        assert_eq!(updated, stored);
    }

    #[test]
    fn hosts_lines_are_returned_as_sent_until_they_change() {
        let lines = json!(["10.0.0.1  a", "10.0.0.2 b c"]);
        let mut stored = sent(json!({"Image": "nginx", "Hosts": lines}));
        assert_eq!(shown(&stored).pointer(HOSTS), Some(&lines));
        assert_eq!(from_request(shown(&stored)).unwrap(), stored);
        stored
            .task
            .as_mut()
            .unwrap()
            .container
            .as_mut()
            .unwrap()
            .hosts
            .clear();
        assert_eq!(shown(&stored).pointer(HOSTS), None);
    }

    #[test]
    fn the_source_of_a_tmpfs_mount_is_returned_although_the_managers_drop_it() {
        let mounts = json!([{"Type": "tmpfs", "Source": "tmpfs", "Target": "/tmp"}]);
        let sent = json!({"TaskTemplate": {"ContainerSpec": {"Mounts": mounts}}});
        let mut stored = from_request(sent).unwrap();
        mark_as_sent(&mut stored);
        let task = stored.task.as_mut().unwrap();
        task.container.as_mut().unwrap().mounts[0].source.clear();
        let shown = to_json(&spec((&stored).into(), &stored));
        let container = &shown["TaskTemplate"]["ContainerSpec"];
        assert_eq!(container["Mounts"], mounts);
        assert!(container[TMPFS_SOURCES].is_null());
    }
}
