//! Remembers where a stack's objects and keys are written, so that an error which a manager or a
//! registry reports later can name its file, line and key.

use std::collections::BTreeMap;

use swarm_proto::v1::ObjectKind;

use super::context::Problem;
use super::fields::Field;
use super::yaml::{Node, Value};

/// Maps the path of a field in a spec to the Compose keys that set it, the likeliest first. A path
/// also stands for the fields below it that have no row.
#[rustfmt::skip]
const FIELDS: &[(&str, &[&str])] = &[
    ("annotations.labels", &["deploy.labels", "labels"]),
    ("annotations.name", &["name"]),
    ("attachable", &["attachable"]),
    ("data", &["file", "content", "environment"]),
    ("depends_on", &["depends_on", "links"]),
    ("driver", &["driver"]),
    ("driver_opts", &["driver_opts"]),
    ("endpoint", &["ports", "deploy.endpoint_mode"]),
    ("endpoint.mode", &["deploy.endpoint_mode"]),
    ("internal", &["internal"]),
    ("ipam", &["ipam.config", "ipam"]),
    ("ipv6", &["enable_ipv6"]),
    ("mode", &["deploy.mode", "deploy.replicas", "deploy.autoscale", "scale"]),
    ("mode.replicated", &["deploy.replicas", "scale", "deploy.autoscale"]),
    ("mode.replicated.autoscale", &["deploy.autoscale"]),
    ("no_ipv4", &["enable_ipv4"]),
    ("policy", &["driver_opts"]),
    ("rollback", &["deploy.rollback_config"]),
    ("routes", &["x-routes"]),
    ("schedule", &["deploy.schedule"]),
    ("task.container.args", &["command"]),
    ("task.container.capability_add", &["cap_add"]),
    ("task.container.capability_drop", &["cap_drop"]),
    ("task.container.command", &["entrypoint", "command"]),
    ("task.container.configs", &["configs"]),
    ("task.container.dir", &["working_dir"]),
    ("task.container.dns_nameservers", &["dns"]),
    ("task.container.dns_options", &["dns_opt"]),
    ("task.container.dns_search", &["dns_search"]),
    ("task.container.env", &["environment", "env_file"]),
    ("task.container.groups", &["group_add"]),
    ("task.container.healthcheck", &["healthcheck"]),
    ("task.container.hostname", &["hostname"]),
    ("task.container.hosts", &["extra_hosts"]),
    ("task.container.image", &["image"]),
    ("task.container.labels", &["labels", "label_file"]),
    ("task.container.mounts", &["volumes", "tmpfs", "use_api_socket"]),
    ("task.container.pull_policy", &["pull_policy"]),
    ("task.container.secrets", &["secrets"]),
    ("task.container.stop_grace_period", &["stop_grace_period"]),
    ("task.container.stop_signal", &["stop_signal"]),
    ("task.container.user", &["user"]),
    ("task.generic_resources", &["deploy.resources.reservations.generic_resources"]),
    ("task.host", &["gpus", GPU_RESERVATION, "device_cgroup_rules", "uts", "cgroup", "pid", "ipc"]),
    ("task.host.cgroupns_mode", &["cgroup", "cgroupns_mode"]),
    ("task.host.device_cgroup_rules", &["device_cgroup_rules"]),
    ("task.host.devices", &["gpus", GPU_RESERVATION, "devices"]),
    ("task.host.domainname", &["domainname"]),
    ("task.host.ipc_mode", &["ipc"]),
    ("task.host.limits", &["mem_swappiness", "memswap_limit", "cpuset", "cpu_quota"]),
    ("task.host.network_mode", &["network_mode", "networks"]),
    ("task.host.oom_score_adj", &["oom_score_adj"]),
    ("task.host.pid_mode", &["pid"]),
    ("task.host.privileged", &["privileged"]),
    ("task.host.security_options", &["security_opt"]),
    ("task.host.shm_size", &["shm_size"]),
    ("task.host.sysctls", &["sysctls"]),
    ("task.host.ulimits", &["ulimits"]),
    ("task.host.uts_mode", &["uts"]),
    ("task.log_driver", &["logging"]),
    ("task.networks", &["networks", "network_mode"]),
    ("task.placement", &["deploy.placement", "platform"]),
    ("task.placement.constraints", &["deploy.placement.constraints", "platform"]),
    ("task.placement.preferences", &["deploy.placement.preferences"]),
    ("task.pre_start", &["pre_start"]),
    ("task.resources", &["deploy.resources", "mem_limit", "mem_reservation", "cpus", "pids_limit"]),
    ("task.resources.limits", &["deploy.resources.limits", "mem_limit", "cpus"]),
    ("task.resources.reservations", &["deploy.resources.reservations", "mem_reservation"]),
    ("task.restart", &["deploy.restart_policy", "restart"]),
    ("task.silence", &["deploy.on_silence"]),
    ("template_driver", &["template_driver"]),
    ("update", &["deploy.update_config"]),
];

/// The key under which a service reserves GPUs.
pub const GPU_RESERVATION: &str = "deploy.resources.reservations.devices";

/// Maximum number of entries remembered per key. Errors about further ones name the key's line.
const ENTRIES_MAX: usize = 256;

/// The places of a stack's objects, by kind and cluster-wide name.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Places(BTreeMap<(String, String), Object>);

#[derive(Clone, Debug, PartialEq)]
struct Object {
    place: Problem,
    /// The keys of [`FIELDS`] that the object has.
    keys: BTreeMap<&'static str, Key>,
}

#[derive(Clone, Debug, PartialEq)]
struct Key {
    place: Problem,
    /// The entries of a list or map, each with the text by which a message would mention it.
    entries: Vec<(String, Problem)>,
}

impl Places {
    /// Records an object and its keys.
    pub(super) fn add(&mut self, kind: ObjectKind, name: &str, field: &Field<'_>) {
        let paths = FIELDS.iter().flat_map(|(_, paths)| *paths);
        let keys = paths.filter_map(|path| {
            let mut names = path.split('.');
            let found = names.try_fold(field.clone(), |field, name| field.unchecked().get(name))?;
            Some((*path, Key::of(&found)))
        });
        let object = Object {
            place: field.place(""),
            keys: keys.collect(),
        };
        self.0
            .insert((kind.word().to_owned(), name.to_owned()), object);
    }

    /// Records an object that the files use without declaring it, such as the default network, at
    /// the place of its first user.
    pub(super) fn add_implied(&mut self, kind: ObjectKind, name: &str, user: &Field<'_>) {
        let entry = self.0.entry((kind.word().to_owned(), name.to_owned()));
        entry.or_insert_with(|| Object {
            place: user.place(""),
            keys: BTreeMap::new(),
        });
    }

    /// Returns the place of a service's key, such as "deploy.mode", if the file has the key.
    pub fn of_key(&self, service: &str, key: &str) -> Option<&Problem> {
        let object = self.object(ObjectKind::Service.word(), service)?;
        Some(&object.keys.get(key)?.place)
    }

    /// Returns `message` at the place that sets `field`, a path in the object's spec such as
    /// "task.container.hostname". Uses the object's own place if no key is known to set the field.
    pub fn locate(&self, kind: &str, name: &str, field: &str, message: &str) -> Option<Problem> {
        let object = self.object(kind, name)?;
        let prefix = format!("{kind} {name}: ");
        let message = message.strip_prefix(&prefix).unwrap_or(message);
        let covers = |path: &str| {
            let rest = field.strip_prefix(path);
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
        };
        let rows = FIELDS.iter().filter(|(path, _)| covers(path));
        let paths = rows.max_by_key(|(path, _)| path.len());
        let paths = paths.into_iter().flat_map(|(_, paths)| *paths);
        let keys: Vec<&Key> = paths.filter_map(|path| object.keys.get(path)).collect();
        let entries = keys.iter().flat_map(|key| &key.entries);
        let mentioned = entries.filter(|(text, _)| mention(message, text).is_some());
        let entry = mentioned.max_by_key(|(text, _)| text.len());
        let place = entry
            .map(|(_, place)| place)
            .or(keys.first().map(|key| &key.place));
        Some(Problem {
            message: message.to_owned(),
            ..place.unwrap_or(&object.place).clone()
        })
    }

    /// Returns `message` at the place of the first object that it names, as in "service shop_web".
    pub fn locate_by_message(&self, message: &str) -> Option<Problem> {
        let mentioned = self.0.keys().filter_map(|(kind, name)| {
            Some((mention(message, &format!("{kind} {name}"))?, kind, name))
        });
        let (_, kind, name) = mentioned.min()?;
        self.locate(kind, name, "", message)
    }

    fn object(&self, kind: &str, name: &str) -> Option<&Object> {
        self.0.get(&(kind.to_owned(), name.to_owned()))
    }
}

impl Key {
    fn of(field: &Field<'_>) -> Self {
        let entry = |(text, field): (&str, Field<'_>)| (text.to_owned(), field.place(""));
        let entries = match &field.node.value {
            Value::Map(_) => field.entries(),
            Value::List(_) => field
                .items()
                .into_iter()
                .filter_map(|item| Some((identity(item.node)?, item)))
                .collect(),
            _ => Vec::new(),
        };
        Self {
            place: field.place(""),
            entries: entries.into_iter().take(ENTRIES_MAX).map(entry).collect(),
        }
    }
}

/// Returns the part of a list item that a message would quote: the published port of "8080:80",
/// the source of a mount, or the whole of other strings.
fn identity(item: &Node) -> Option<&str> {
    let of_map = |key| item.map()?.get(key)?.text();
    match item.text() {
        Some(text) => text.split(':').next(),
        None => ["published", "source", "subnet", "target"]
            .into_iter()
            .find_map(of_map),
    }
}

/// Returns the position at which `message` has `text`, other than as a part of a longer name.
fn mention(message: &str, text: &str) -> Option<usize> {
    let is_in_name = |c: char| c.is_alphanumeric() || matches!(c, '_' | '-');
    let mut positions = message.match_indices(text).map(|(at, _)| at);
    positions.find(|at| {
        !text.is_empty()
            && !message[..*at].ends_with(is_in_name)
            && !message[at + text.len()..].starts_with(is_in_name)
    })
}
