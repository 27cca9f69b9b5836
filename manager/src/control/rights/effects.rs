//! Computes the effective privileges, networks, files and volumes of a service spec. Pure.

use swarm_proto::defaults::{BACKUP_AFTER_LABEL, BACKUP_BEFORE_LABEL, BACKUP_PAUSE_LABEL};
use swarm_proto::network::Driver;
use swarm_proto::template::{Field, Input, Placeholders, SPEC_MAX, Template};
use swarm_proto::v1::{
    FailureAction, LogDriver, Network, NetworkSpec, ObjectKind, Service, ServiceSpec, TaskSpec,
};
use swarm_proto::{privileges, volumes};
use swarm_store::{State, files_of};

/// Placeholder for the task's slot number in a [`NamedVolume::name`]. No real volume name contains
/// this character.
const SLOT: &str = "#";

/// The privileges and objects that a service's tasks can access under a spec. These are what a user
/// must be authorized for.
#[derive(Debug, Default)]
pub(crate) struct Effects<'a> {
    /// The first setting that gives the service control over a node or the nodes' LAN, and the path
    /// of its field in the spec.
    pub(crate) privilege: Option<(String, &'static str)>,
    /// The service's log driver, if it makes the node send the logs to a network address.
    pub(crate) remote_log: Option<&'a LogDriver>,
    /// The IDs of the service's networks.
    pub(super) networks: Vec<&'a str>,
    /// The IDs of the service's secrets and configs.
    pub(crate) files: Vec<(ObjectKind, &'a str)>,
    pub(super) volumes: Vec<NamedVolume<'a>>,
}

impl<'a> Effects<'a> {
    /// Computes what the tasks of the service `service_id` could access under `spec`.
    pub(crate) fn of(state: &State, service_id: &str, spec: Option<&'a ServiceSpec>) -> Self {
        let Some((spec, task)) = spec.and_then(|spec| Some((spec, spec.task.as_deref()?))) else {
            return Self::default();
        };
        let networks: Vec<&str> = task
            .networks
            .iter()
            .map(|network| network.target.as_str())
            .collect();
        let of_network = |id: &&str| {
            let network = state.network(id)?;
            let privilege = format!("{} ({})", admin_network(network)?, network.name());
            Some((privilege, "task.networks"))
        };
        let privilege =
            privileges::host_privilege(task).map(|name| (name.to_owned(), field_of(name)));
        let is_remote = |driver: &&LogDriver| {
            driver
                .destination()
                .is_ok_and(|destination| destination.is_on_the_network())
        };
        let files = |kind| {
            let containers = task.container.iter();
            let files = containers.flat_map(move |container| files_of(container, kind));
            files.map(move |file| (kind, file.id.as_str()))
        };
        Self {
            privilege: privilege.or_else(|| networks.iter().find_map(of_network)),
            remote_log: task.log_driver.as_ref().filter(is_remote),
            networks,
            files: files(ObjectKind::Secret)
                .chain(files(ObjectKind::Config))
                .collect(),
            volumes: volumes::sources(spec)
                .map(|source| NamedVolume::new(service_id, spec, source))
                .collect(),
        }
    }
}

/// Whether a change may alter what runs in a service's containers. Apart from the task spec, which
/// includes the containers' labels, the service's own labels can hold commands.
pub(super) fn changes_code(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    old.task != new.task || changes_backup_commands(old, new, new.task.as_deref())
}

/// Whether a change of a service's labels may alter what a backup runs in a task with spec `task`.
pub(super) fn changes_backup_commands(
    old: &ServiceSpec,
    new: &ServiceSpec,
    task: Option<&TaskSpec>,
) -> bool {
    fn label<'a>(spec: &'a ServiceSpec, key: &str) -> Option<&'a String> {
        spec.annotations.as_ref()?.labels.get(key)
    }
    let differs = |key: &str| label(old, key) != label(new, key);
    let container = task.and_then(|task| task.container.as_ref());
    [BACKUP_BEFORE_LABEL, BACKUP_AFTER_LABEL]
        .into_iter()
        .any(|key| {
            // The service's pause label overrides the commands in the container's labels.
            let has_own = container.is_some_and(|it| it.labels.contains_key(key));
            differs(key) || (has_own && differs(BACKUP_PAUSE_LABEL))
        })
}

/// Returns the field that requests a privilege which [`privileges::host_privilege`] returns.
fn field_of(privilege: &str) -> &'static str {
    match privilege {
        "privileged" => "task.host.privileged",
        "device" | "gpus" => "task.host.devices",
        "security-opt" => "task.host.security_options",
        "host-namespaces" => "task.host",
        "the host's network" => "task.host.network_mode",
        "a privileged hook" => "task.pre_start",
        "added capabilities" => "task.container.capability_add",
        "a log option that names a file of the host" => "task.log_driver",
        _ => "task.container.mounts",
    }
}

/// Returns the kind of network, for error messages, if the network is reserved for admins. Other
/// users may not create, change, remove or use such a network.
pub(super) fn admin_network(network: &Network) -> Option<&'static str> {
    if network.is(|spec| spec.ingress) {
        Some("the ingress network")
    } else if network.kind() == Driver::Macvlan {
        Some("a macvlan network")
    } else {
        // A routed network is reserved for admins because its creator could attract the LAN's
        // traffic for any address in its subnets.
        network
            .is(NetworkSpec::is_routed)
            .then_some("a network with routed addresses")
    }
}

/// Returns the spec that the orchestrator would restore if this update fails. It must be authorized
/// in advance, because an automatic rollback is not checked.
pub(super) fn rollback_target<'a>(
    old: Option<&'a Service>,
    new: &Service,
) -> Option<&'a ServiceSpec> {
    let (old, update) = (old?, new.spec.as_ref()?.update?);
    if new.rolled_back || update.failure_action() != FailureAction::Rollback {
        return None;
    }
    match old.last_converged() {
        _ if new.revision <= old.revision => old.rollback_revision()?.spec.as_deref(),
        Some(converged) if new.marks_unconverged(old) => converged.spec.as_deref(),
        _ => old.spec.as_ref(),
    }
}

/// A volume that a spec mounts by name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NamedVolume<'a> {
    /// The mount's source, with templates unexpanded.
    pub(super) source: &'a str,
    /// The name with templates expanded. [`SLOT`] stands for the slot number, and other
    /// placeholders for the remaining values that differ per task.
    pub(super) name: String,
}

impl<'a> NamedVolume<'a> {
    fn new(service_id: &str, spec: &ServiceSpec, source: &'a str) -> Self {
        let known = Placeholders {
            service_id,
            ..Placeholders::sample(spec.annotations.as_ref())
        };
        let value = |field: &Field| match field {
            Field::ServiceId | Field::ServiceName | Field::Labels | Field::Label(_) => {
                known.value(field)
            }
            Field::Slot => SLOT.into(),
            _ => format!("<{}>", known.value(field)).into(),
        };
        let name = Template::parse(source).ok();
        let name = name.and_then(|name| name.expand(SPEC_MAX, value));
        Self {
            source,
            name: name.unwrap_or_else(|| source.to_owned()),
        }
    }

    /// Whether a task would mount the volume `name`, for any slot number. Names that depend on
    /// other per-task values cannot be matched here; the nodes check those.
    pub(super) fn matches(&self, name: &str) -> bool {
        let rest = self
            .name
            .split_once(SLOT)
            .and_then(|(before, _)| name.strip_prefix(before));
        let rest = rest.unwrap_or_default();
        let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
        self.name == name || (1..=digits).any(|end| self.name.replace(SLOT, &rest[..end]) == name)
    }

    /// Whether the volume's name depends on the service's labels.
    pub(super) fn follows_labels(&self) -> bool {
        Template::<Field>::parse(self.source).is_ok_and(|name| name.depends_on(Input::Labels))
    }
}
