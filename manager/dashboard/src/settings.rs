//! An object's settings as rows of text, which browsers show and compare between revisions. Pure.
//!
//! Most unset fields have no row, and registry credentials never have one.

use std::collections::BTreeMap;
use std::fmt::Display;

use serde_json::{Value, json};
use swarm_proto::defaults::UPDATE_PARALLELISM;
use swarm_proto::names::file_path;
use swarm_proto::size;
use swarm_proto::v1::placement_preference::Preference;
use swarm_proto::v1::{
    Annotations, ContainerSpec, HostOptions, ObjectKind, Resources, ServiceSpec, TaskSpec,
    UpdateConfig,
};
use swarm_store::{State, files_of};

/// Rows of group, name and value, in display order.
#[derive(Debug, Default)]
pub struct Settings(Vec<(&'static str, String, String)>);

/// Adds rows to one group of [`Settings`].
pub struct Group<'a>(&'a mut Settings, &'static str);

impl Settings {
    pub fn group(&mut self, title: &'static str) -> Group<'_> {
        Group(self, title)
    }

    pub fn labels(&mut self, annotations: Option<&Annotations>) {
        if let Some(annotations) = annotations {
            self.group("Labels").map(&annotations.labels);
        }
    }

    /// Encodes the rows as `[[group, name, value]]`.
    pub fn into_json(self) -> Value {
        json!(self.0)
    }
}

impl Group<'_> {
    fn row(&mut self, name: &str, value: String) {
        self.0.0.push((self.1, name.to_owned(), value));
    }

    /// Adds a row, unless `value` is empty.
    pub fn text(&mut self, name: &str, value: impl AsRef<str>) {
        if !value.as_ref().is_empty() {
            self.row(name, value.as_ref().to_owned());
        }
    }

    /// Adds a row, unless `value` is zero.
    pub fn number<T: Default + Display + PartialEq>(&mut self, name: &str, value: T) {
        if value != T::default() {
            self.row(name, value.to_string());
        }
    }

    /// Adds a row if the flag is set.
    pub fn flag(&mut self, name: &str, is_set: bool) {
        self.text(name, if is_set { "yes" } else { "" });
    }

    /// Adds one row with all `values`, if there are any.
    pub fn list(&mut self, name: &str, values: impl IntoIterator<Item = impl Display>) {
        let values: Vec<String> = values.into_iter().map(|value| value.to_string()).collect();
        self.text(name, values.join(", "));
    }

    /// Adds a row for each entry.
    pub fn map(&mut self, entries: &BTreeMap<String, impl Display>) {
        for (name, value) in entries {
            self.row(name, value.to_string());
        }
    }

    pub fn resources(&mut self, name: &str, resources: Option<Resources>) {
        let Resources {
            nano_cpus,
            memory_bytes,
        } = resources.unwrap_or_default();
        let cpus = (nano_cpus > 0).then(|| format!("{} CPUs", nano_cpus as f64 / 1e9));
        let memory = (memory_bytes > 0).then(|| size::show(memory_bytes));
        self.list(name, cpus.into_iter().chain(memory));
    }

    fn duration(&mut self, name: &str, value: Option<prost_types::Duration>) {
        self.list(name, value);
    }

    /// Adds a command line, with quotes around the words that need them.
    fn words(&mut self, name: &str, words: &[String]) {
        let quoted =
            words.iter().map(
                |word| match word.is_empty() || word.contains([' ', '"', '\n']) {
                    true => format!("{word:?}"),
                    false => word.clone(),
                },
            );
        self.text(name, quoted.collect::<Vec<_>>().join(" "));
    }
}

/// Returns a network's name, or its ID if it was removed.
pub fn network_name<'a>(state: &'a State, id: &'a str) -> &'a str {
    state.network(id).map_or(id, |network| network.name())
}

/// Lists a service's settings. The mode and replica count are left out, because a rollback keeps
/// them.
pub fn of_service(state: &State, spec: &ServiceSpec) -> Settings {
    let mut all = Settings::default();
    if let Some(task) = &spec.task {
        add_task(&mut all, state, task);
    }
    if let Some(endpoint) = &spec.endpoint {
        let mut group = all.group("Endpoint");
        group.text("Mode", endpoint.mode().word());
        group.list(
            "Published ports",
            endpoint.ports.iter().map(|port| {
                let (protocol, mode) = (port.protocol().word(), port.publish_mode().word());
                let text = format!(
                    "{}:{}:{}/{protocol} ({mode})",
                    port.address, port.published_port, port.target_port
                );
                text.trim_start_matches(':').to_owned()
            }),
        );
    }
    if let Some(schedule) = &spec.schedule {
        let mut group = all.group("Schedule");
        group.text("Cron", &schedule.cron);
        group.text("Time zone", &schedule.time_zone);
        group.text("Overlap", schedule.overlap().word());
    }
    let mut group = all.group("Depends on");
    for dependency in &spec.depends_on {
        group.text(&dependency.service, dependency.condition().word());
    }
    add_update(all.group("Updates"), spec.update.as_ref());
    add_update(all.group("Rollbacks"), spec.rollback.as_ref());
    all.labels(spec.annotations.as_ref());
    all
}

fn add_update(mut group: Group<'_>, config: Option<&UpdateConfig>) {
    // The defaults are listed too, or setting one field would show as a change of all.
    let config = config.copied().unwrap_or(UpdateConfig {
        parallelism: UPDATE_PARALLELISM,
        ..UpdateConfig::default()
    });
    group.text("Parallelism", config.parallelism.to_string());
    group.text("Order", config.order().word());
    group.text("On failure", config.failure_action().word());
    group.duration("Delay", config.delay);
    group.duration("Monitor", config.monitor);
    group.number("Maximum failure ratio", config.max_failure_ratio);
}

/// Adds the settings that a service passes to its tasks.
pub fn add_task(all: &mut Settings, state: &State, task: &TaskSpec) {
    if let Some(container) = &task.container {
        add_container(all, container);
        add_files(all, container);
    }
    let mut group = all.group("Networks");
    for network in &task.networks {
        let aliases = match network.aliases.as_slice() {
            [] => "attached".to_owned(),
            aliases => format!("as {}", aliases.join(", ")),
        };
        group.text(network_name(state, &network.target), aliases);
    }
    let mut group = all.group("Resources");
    if let Some(resources) = &task.resources {
        group.resources("Limit", resources.limits);
        group.resources("Reservation", resources.reservations);
        group.number("Process limit", resources.pids_limit);
    }
    group.map(&task.generic_resources);
    let mut group = all.group("Placement");
    if let Some(placement) = &task.placement {
        group.list("Constraints", &placement.constraints);
        let preferences = placement
            .preferences
            .iter()
            .filter_map(|it| it.preference.as_ref());
        group.list(
            "Spread over",
            preferences.map(|Preference::Spread(spread)| &spread.spread_descriptor),
        );
        group.number("Maximum per node", placement.max_replicas);
    }
    if let Some(silence) = &task.silence {
        let action = silence
            .action()
            .as_str_name()
            .trim_start_matches("SILENCE_ACTION_");
        group.text("On silence", action.to_lowercase());
        group.duration("On silence, after", silence.after);
    }
    let mut group = all.group("Restarts");
    if let Some(restart) = &task.restart {
        group.text("Condition", restart.condition().word());
        group.duration("Delay", restart.delay);
        group.number("Maximum attempts", restart.max_attempts);
        group.duration("Window", restart.window);
    }
    group.number("Forced updates", task.force_update);
    if let Some(driver) = &task.log_driver {
        let mut group = all.group("Logging");
        group.text("Driver", &driver.name);
        group.map(&driver.options);
    }
    if let Some(host) = &task.host {
        add_host(all.group("Host access"), host);
    }
}

fn add_container(all: &mut Settings, container: &ContainerSpec) {
    let (image, digest) = container
        .image
        .split_once('@')
        .unwrap_or((&container.image, ""));
    let mut group = all.group("Container");
    group.text("Image", image);
    group.text("Digest", digest);
    group.text("Pull policy", container.pull_policy().word());
    group.words("Entrypoint", &container.command);
    group.words("Command", &container.args);
    group.text("Hostname", &container.hostname);
    group.text("Working directory", &container.dir);
    group.text("User", &container.user);
    group.list("Groups", &container.groups);
    group.flag("Terminal", container.tty);
    group.flag("Read-only", container.read_only);
    group.flag("Init", container.init);
    group.text("Stop signal", &container.stop_signal);
    group.duration("Stop grace period", container.stop_grace_period);
    group.list("Added capabilities", &container.capability_add);
    group.list("Dropped capabilities", &container.capability_drop);
    group.list("Extra hosts", &container.hosts);
    group.list("DNS servers", &container.dns_nameservers);
    group.list("DNS search", &container.dns_search);
    group.list("DNS options", &container.dns_options);
    let mut group = all.group("Environment");
    for variable in &container.env {
        let (name, value) = variable.split_once('=').unwrap_or((variable, "(unset)"));
        group.row(name, value.to_owned());
    }
    if let Some(check) = &container.healthcheck {
        let mut group = all.group("Health check");
        group.words("Test", &check.test);
        group.duration("Interval", check.interval);
        group.duration("Timeout", check.timeout);
        group.number("Retries", check.retries);
        group.duration("Start period", check.start_period);
        group.duration("Start interval", check.start_interval);
    }
    all.group("Container labels").map(&container.labels);
}

/// Adds the container's mounts, secrets and configs, each under its path in the container.
fn add_files(all: &mut Settings, container: &ContainerSpec) {
    let mut group = all.group("Mounts");
    for mount in &container.mounts {
        let access = if mount.read_only { "(read-only)" } else { "" };
        let parts = [
            mount.r#type().word(),
            &mount.source,
            &mount.sub_path,
            access,
        ];
        let parts: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        group.text(&mount.target, parts.join(" "));
    }
    for kind in [ObjectKind::Secret, ObjectKind::Config] {
        for file in files_of(container, kind) {
            group.text(
                &file_path(kind, file),
                format!("{} {}", kind.word(), file.name),
            );
        }
    }
}

fn add_host(mut group: Group<'_>, host: &HostOptions) {
    group.flag("Privileged", host.privileged);
    group.list(
        "Devices",
        host.devices.iter().map(|device| &device.path_on_host),
    );
    group.list("Device rules", &host.device_cgroup_rules);
    group.text("Network mode", &host.network_mode);
    group.text("PID mode", &host.pid_mode);
    group.text("IPC mode", &host.ipc_mode);
    group.text("UTS mode", &host.uts_mode);
    group.text("Cgroup mode", &host.cgroupns_mode);
    group.list("Security options", &host.security_options);
    group.list(
        "Ulimits",
        host.ulimits
            .iter()
            .map(|it| format!("{}={}:{}", it.name, it.soft, it.hard)),
    );
    group.number("Shared memory, bytes", host.shm_size);
    group.number("OOM score adjustment", host.oom_score_adj);
    group.map(&host.sysctls);
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::RegistryAuth;

    use super::*;

    #[test]
    fn set_fields_and_update_defaults_are_listed_but_never_credentials() {
        let mut spec = ServiceSpec::default();
        spec.task.get_or_insert_default().container = Some(ContainerSpec {
            image: "nginx:1@sha256:ab".to_owned(),
            args: vec!["-g".to_owned(), "daemon off;".to_owned()],
            env: vec!["A=b=c".to_owned(), "EMPTY=".to_owned()],
            pull_auth: Some(RegistryAuth {
                password: "hunter2".to_owned(),
                ..RegistryAuth::default()
            }),
            ..ContainerSpec::default()
        });
        assert_eq!(
            of_service(&State::default(), &spec).into_json(),
            json!([
                ["Container", "Image", "nginx:1"],
                ["Container", "Digest", "sha256:ab"],
                ["Container", "Command", "-g \"daemon off;\""],
                ["Environment", "A", "b=c"],
                ["Environment", "EMPTY", ""],
                ["Updates", "Parallelism", "1"],
                ["Updates", "Order", "stop-first"],
                ["Updates", "On failure", "pause"],
                ["Rollbacks", "Parallelism", "1"],
                ["Rollbacks", "Order", "stop-first"],
                ["Rollbacks", "On failure", "pause"],
            ])
        );
    }
}
