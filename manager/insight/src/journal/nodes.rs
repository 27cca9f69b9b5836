//! Describes updates of nodes for the journal. Pure.

use swarm_proto::settings::Settings;
use swarm_proto::v1::{Node, NodeAvailability, NodeDescription, NodeRole, NodeSpec};

/// Returns the action and the details of a node's update. The action is the new state, if any.
pub(super) fn update(old: &Node, new: &Node) -> (&'static str, Vec<String>) {
    let [before, after] = [old, new].map(|node| node.status.clone().unwrap_or_default());
    let mut parts = changes(old, new);
    if before.state == after.state {
        return ("update", parts);
    }
    let action = after.state().word();
    if !after.message.is_empty() {
        parts.insert(0, after.message);
    }
    (action, parts)
}

fn changes(old: &Node, new: &Node) -> Vec<String> {
    let [before, after] = [old, new].map(|node| node.spec.clone().unwrap_or_default());
    let mut parts = Settings::changes(&before, &after, spec);
    if before.desired_role != after.desired_role {
        parts.push(match after.desired_role() {
            NodeRole::Manager => "promoted".to_owned(),
            NodeRole::Worker => "demoted".to_owned(),
        });
    }
    if old.role != new.role {
        parts.push(format!(
            "role {} → {}",
            old.role().word(),
            new.role().word()
        ));
    }
    if before.excused_until != after.excused_until {
        parts.push(match after.excused_until {
            Some(_) => "swarmd upgrade started".to_owned(),
            None => "swarmd upgrade ended".to_owned(),
        });
    }
    // A node joins with only its hostname, and its first full description is not a change.
    if let (Some(before), Some(after)) = (&old.description, &new.description)
        && before.platform.is_some()
    {
        parts.extend(Settings::changes(before, after, description));
    }
    if let (Some(before), Some(after)) = (&old.manager_status, &new.manager_status)
        && before.addr != after.addr
    {
        parts.push(format!("manager address {} → {}", before.addr, after.addr));
    }
    parts
}

fn spec(settings: &mut Settings, spec: &NodeSpec) {
    let NodeSpec {
        annotations,
        availability: _,
        rolling_drain,
        // These two are described in words.
        desired_role: _,
        excused_until: _,
    } = spec;
    let availability = match spec.availability() {
        NodeAvailability::Drain if *rolling_drain => "drain (rolling)",
        availability => availability.word(),
    };
    settings.value("availability", availability);
    let annotations = annotations.clone().unwrap_or_default();
    settings.value("name", annotations.name);
    settings.map("label", &annotations.labels);
}

fn description(settings: &mut Settings, description: &NodeDescription) {
    let NodeDescription {
        hostname,
        platform,
        resources,
        engine_labels,
        engine_version,
        data_path_addr,
        problems,
        tasks_max,
        feature_level,
        generic_resources,
        foreign_docker_socket,
        // These change in normal operation.
        routes: _,
        departure: _,
        taken_ports: _,
        tunnel_key: _,
        encryption: _,
        needs_relay: _,
        machine: _,
        trust_root_digest: _,
        issuer_digest: _,
        gateway_subnet: _,
    } = description;
    let (platform, resources) = (
        platform.clone().unwrap_or_default(),
        resources.unwrap_or_default(),
    );
    settings.value("hostname", hostname);
    settings.value("swarmd version", engine_version);
    settings.value("feature level", feature_level);
    settings.value("data path address", data_path_addr);
    settings.value(
        "platform",
        format!("{}/{}", platform.os, platform.architecture),
    );
    settings.cpus("CPUs", resources.nano_cpus);
    settings.bytes("memory", resources.memory_bytes);
    settings.value("task limit", tasks_max);
    settings.map("engine label", engine_labels);
    let units = generic_resources.iter().map(|resource| {
        let units = if resource.names.is_empty() {
            resource.count.to_string()
        } else {
            resource.names.join(" ")
        };
        (resource.kind.clone(), units)
    });
    settings.map("generic resource", &units.collect());
    settings.switch("foreign Docker socket", *foreign_docker_socket);
    settings.items("problem", problems.iter().map(|text| format!("\"{text}\"")));
}
