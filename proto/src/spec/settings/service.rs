//! Lists the settings of a service's spec. Pure.
//!
//! Messages are destructured without `..`, so a new field does not compile until it is listed.
//! Two specs have the same settings only if they behave the same: a deployment skips a service whose
//! settings are unchanged. Scripts read the names of the groups in `StackStep::detail`.

use std::collections::{BTreeMap, BTreeSet};

use super::{FORCED_UPDATES, Settings, container, duration};
use crate::defaults::UPDATE_MONITOR;
use crate::routes::BODY_MAX;
use crate::v1::placement_preference::Preference;
use crate::v1::service_mode::Mode;
use crate::v1::{
    Annotations, Autoscale, BackendPreference, Dependency, EndpointSpec, GlobalJob, GlobalMode,
    JobSchedule, LogDriver, Network, NetworkAttachmentConfig, OneOffSpec, Placement,
    PlacementPreference, Platform, PortConfig, ReplicatedJob, ReplicatedMode, ResourceRequirements,
    Resources, RestartPolicy, Route, Routes, ServiceMode, ServiceSpec, SilenceAction,
    SilencePolicy, SpreadOver, TaskSpec, UpdateConfig, Usage,
};

/// The source of the names of networks, which a stored spec has by ID.
pub trait NetworkNames {
    /// Returns the network's name, or `id` if the network is unknown.
    fn network_name<'a>(&'a self, id: &'a str) -> &'a str;
}

impl NetworkNames for Vec<Network> {
    fn network_name<'a>(&'a self, id: &'a str) -> &'a str {
        let found = self.iter().find(|network| network.id == id);
        found.map_or(id, Network::name)
    }
}

impl Settings {
    /// Adds the settings of a service, except those that [`Self::task`] adds.
    pub fn service(&mut self, spec: &ServiceSpec) {
        self.service_unlike(spec, None);
    }

    /// Like [`Self::service`], but omits the long groups that `other` has too. Every manager compares
    /// the specs of every update, and most updates change one group.
    pub(crate) fn service_unlike(&mut self, spec: &ServiceSpec, other: Option<&ServiceSpec>) {
        let ServiceSpec {
            annotations,
            task: _,
            mode: service_mode,
            update,
            rollback,
            endpoint: endpoint_spec,
            docker_extra,
            schedule: job_schedule,
            depends_on,
            routes,
            prefer_backends: _,
        } = spec;
        if other.is_none_or(|it| it.mode != *service_mode) {
            mode(self.group("replicas"), service_mode.unwrap_or_default());
        }
        if other.is_none_or(|it| it.endpoint != *endpoint_spec) {
            endpoint(
                self.group("ports"),
                endpoint_spec.clone().unwrap_or_default(),
            );
        }
        let routes = routes.iter().flat_map(|Routes { routes }| routes);
        self.group("routes").items("route", routes.map(route));
        let none = Annotations::default();
        let Annotations { name, labels } = annotations.as_ref().unwrap_or(&none);
        self.group("labels").map("label", labels);
        if other.is_none_or(|it| it.schedule != *job_schedule) {
            schedule(
                self.group("schedule"),
                job_schedule.clone().unwrap_or_default(),
            );
        }
        if other.is_none_or(|it| it.update != *update || it.rollback != *rollback) {
            update_rules(self.group("update rules"), spec);
        }
        self.group("").value("name", name);
        self.items("dependency", depends_on.iter().map(dependency));
        let preference = Some(spec.backend_preference()).filter(|it| *it != BackendPreference::Any);
        self.optional(
            "preferred backends",
            preference.map(BackendPreference::word),
        );
        let extra = Some(docker_extra.as_str()).filter(|json| *json != "{}");
        self.hidden("other Docker API fields", extra.unwrap_or_default());
    }

    /// Adds the settings that a service passes to its tasks.
    pub fn task(&mut self, spec: Option<&TaskSpec>, names: &dyn NetworkNames) {
        let TaskSpec {
            container,
            resources: requirements,
            restart,
            placement: wanted_nodes,
            networks,
            force_update,
            host,
            log_driver,
            generic_resources,
            silence,
            pre_start,
        } = spec.cloned().unwrap_or_default();
        container::list(self, container.unwrap_or_default());
        container::list_host(self.group(""), host.unwrap_or_default());
        for attachment in networks {
            network(self.group("networks"), attachment, names);
        }
        resources(self.group("resources"), requirements.unwrap_or_default());
        restart_policy(self.group("restart policy"), restart.unwrap_or_default());
        self.group("").map("generic resource", &generic_resources);
        self.optional("log driver", log_driver.as_ref().map(LogDriver::driver));
        let LogDriver { name: _, options } = log_driver.unwrap_or_default();
        self.options("log option", &options);
        self.value("on-silence", silence_policy(silence.unwrap_or_default()));
        placement(self.group("placement"), wanted_nodes.unwrap_or_default());
        for (index, spec) in pre_start.iter().enumerate() {
            hook(self.group("hooks"), index + 1, spec);
        }
        self.group("").number(FORCED_UPDATES, force_update);
    }
}

fn hook(settings: &mut Settings, number: usize, spec: &OneOffSpec) {
    let OneOffSpec {
        image,
        command,
        args,
        env,
        user,
        dir,
        privileged,
        image_restricted,
        image_in_cluster,
        pull_auth,
    } = spec;
    let mut own = Settings::default();
    let (image, digest) = image.split_once('@').unwrap_or((image, ""));
    own.group(settings.group).value("image", image);
    own.value("digest", digest);
    own.switch("image restricted", *image_restricted);
    own.switch("image pushed", *image_in_cluster);
    if pull_auth.is_some() {
        own.hidden("registry credentials", pull_auth);
    }
    own.command("entrypoint", command);
    own.command("args", args);
    own.env(env);
    own.value("user", user);
    own.value("workdir", dir);
    own.switch("privileged", *privileged);
    settings.items("pre_start hook", [number]);
    for mut setting in own.all.into_iter().filter(|one| !one.value.is_empty()) {
        setting.name = format!("hook {number} {}", setting.name);
        settings.all.push(setting);
    }
}

fn route(route: &Route) -> String {
    let mut text = route.to_string();
    for option in route.option_phrases() {
        text += &format!(" {option}");
    }
    text
}

impl Route {
    /// Describes each option that is set, in a phrase that can follow the route.
    #[must_use]
    pub fn option_phrases(&self) -> Vec<String> {
        let Self {
            host: _,
            path: _,
            port: _,
            redirect: _,
            tls_secret,
            max_body,
            basic_auth,
            forward_auth,
            allow,
            response_headers,
            strip_prefix,
            affinity,
            timeout,
            allow_preflight,
        } = self;
        let mut all = Vec::new();
        all.extend((!allow.is_empty()).then(|| format!("only from {}", allow.join(", "))));
        all.extend((!basic_auth.is_empty()).then(|| format!("for users in secret {basic_auth}")));
        if let Some(auth) = forward_auth {
            let (service, port, path) = (&auth.service, auth.port, &auth.path);
            all.push(format!("authenticated by {service}:{port}{path}"));
            all.extend(auth.headers.iter().map(|name| format!("passing {name}")));
        }
        all.extend(allow_preflight.then(|| "open to preflight requests".to_owned()));
        all.extend((!tls_secret.is_empty()).then(|| format!("with secret {tls_secret}")));
        all.extend((![0, BODY_MAX].contains(max_body)).then(|| format!("up to {max_body} bytes")));
        all.extend(strip_prefix.then(|| "without its prefix".to_owned()));
        all.extend(affinity.then(|| "with affinity".to_owned()));
        all.extend(timeout.map(|it| format!("with timeout {}", duration(&it))));
        all.extend(response_headers.iter().map(|(name, value)| {
            if value.is_empty() {
                format!("without header {name}")
            } else {
                format!("with header \"{name}: {value}\"")
            }
        }));
        all
    }
}

fn dependency(dependency: &Dependency) -> String {
    let Dependency {
        service,
        condition: _,
    } = dependency;
    format!("{service} ({})", dependency.condition().word())
}

fn schedule(settings: &mut Settings, schedule: JobSchedule) {
    let JobSchedule {
        cron,
        time_zone,
        overlap,
    } = &schedule;
    settings.value("schedule", cron);
    let is_utc = matches!(time_zone.as_str(), "" | "UTC");
    settings.optional("time zone", (!is_utc).then_some(time_zone));
    settings.optional(
        "overlap",
        (*overlap != 0).then(|| schedule.overlap().word()),
    );
}

/// Formats a policy as `--on-silence` takes it: "keep", "stop:10s".
fn silence_policy(policy: SilencePolicy) -> String {
    let SilencePolicy { action: _, after } = policy;
    let action = match policy.action() {
        SilenceAction::Replace => "replace",
        SilenceAction::Keep => "keep",
        SilenceAction::Stop => "stop",
    };
    match after.filter(|_| !policy.delay().is_zero()) {
        Some(after) => format!("{action}:{}", duration(&after)),
        None => action.to_owned(),
    }
}

fn mode(settings: &mut Settings, ServiceMode { mode }: ServiceMode) {
    match mode.unwrap_or(Mode::Replicated(ReplicatedMode::default())) {
        Mode::Replicated(ReplicatedMode {
            replicas,
            autoscale,
        }) => {
            settings.value("replicas", replicas.unwrap_or(1));
            let Autoscale {
                min,
                max,
                target,
                down_delay,
            } = autoscale.unwrap_or_default();
            match autoscale {
                Some(_) => settings.value("autoscaling", format!("{min}..{max}")),
                None => settings.switch("autoscaling", false),
            }
            let Usage {
                nano_cpus,
                memory_bytes,
                requests,
            } = target.unwrap_or_default();
            let [cpus, memory] =
                [nano_cpus, memory_bytes].map(|part| i64::try_from(part).unwrap_or(i64::MAX));
            settings.cpus("autoscaling CPU target", cpus);
            settings.bytes("autoscaling memory target", memory);
            settings.number("autoscaling request target", requests);
            settings.duration("scale-down delay", down_delay);
        }
        Mode::ReplicatedJob(job) => {
            let ReplicatedJob {
                total_completions: _,
                max_concurrent: _,
            } = job;
            settings.value("completions", job.total());
            settings.value("max concurrent", job.at_once());
        }
        Mode::Global(GlobalMode {}) => settings.value("mode", "global"),
        Mode::GlobalJob(GlobalJob {}) => settings.value("mode", "global-job"),
    }
}

fn resources(settings: &mut Settings, requirements: ResourceRequirements) {
    let ResourceRequirements {
        limits,
        reservations,
        pids_limit,
    } = requirements;
    for (kind, amounts) in [("limit", limits), ("reservation", reservations)] {
        let Resources {
            nano_cpus,
            memory_bytes,
        } = amounts.unwrap_or_default();
        settings.cpus(&format!("CPU {kind}"), nano_cpus);
        settings.bytes(&format!("memory {kind}"), memory_bytes);
    }
    settings.number("PID limit", pids_limit);
}

fn restart_policy(settings: &mut Settings, policy: RestartPolicy) {
    let RestartPolicy {
        condition: _,
        delay,
        max_attempts,
        window,
    } = policy;
    settings.value("restart condition", policy.condition().word());
    settings.duration("restart delay", delay);
    settings.number("restart attempts", max_attempts);
    settings.period("restart window", window);
}

fn placement(settings: &mut Settings, placement: Placement) {
    let Placement {
        constraints,
        preferences,
        max_replicas,
        platforms,
    } = placement;
    settings.items("constraint", constraints);
    let spread = preferences
        .into_iter()
        .filter_map(|PlacementPreference { preference }| preference);
    let spread =
        spread.map(|Preference::Spread(SpreadOver { spread_descriptor })| spread_descriptor);
    settings.list("spread over", spread);
    settings.number("max replicas per node", max_replicas);
    let platforms = platforms.iter();
    let platforms = platforms.map(|Platform { os, architecture }| format!("{os}/{architecture}"));
    settings.list("platforms", BTreeSet::from_iter(platforms));
}

fn network(settings: &mut Settings, attachment: NetworkAttachmentConfig, names: &dyn NetworkNames) {
    let NetworkAttachmentConfig {
        target,
        aliases,
        driver_opts,
        address,
        address6,
    } = attachment;
    let name = names.network_name(&target);
    settings.items("network", [name]);
    settings.items(&format!("network {name} alias"), aliases);
    settings.map(&format!("network {name} option"), &driver_opts);
    for (kind, address) in [("address", address), ("IPv6 address", address6)] {
        let given = Some(address).filter(|address| !address.is_empty());
        settings.items(&format!("network {name} {kind}"), given);
    }
}

fn endpoint(settings: &mut Settings, spec: EndpointSpec) {
    let EndpointSpec { mode: _, ports } = &spec;
    settings.value("endpoint mode", spec.mode().word());
    // A port without a number can be published several times.
    let mut by_text: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for one in ports {
        let families = if one.dual_stack {
            "dual-stack"
        } else {
            "single-stack"
        };
        by_text.entry(port(one)).or_default().push(families);
    }
    for (text, families) in by_text {
        settings.member("port", &text, &families.join(" and "));
    }
}

/// Formats a port: "8080:80/tcp (ingress)".
fn port(port: &PortConfig) -> String {
    let PortConfig {
        name,
        protocol: _,
        target_port,
        published_port,
        publish_mode: _,
        address,
        dual_stack: _,
    } = port;
    let published = (*published_port != 0).then(|| published_port.to_string());
    let parts = [
        address.clone(),
        published.unwrap_or_default(),
        target_port.to_string(),
    ];
    let parts: Vec<String> = parts.into_iter().filter(|part| !part.is_empty()).collect();
    let (protocol, mode) = (port.protocol().word(), port.publish_mode().word());
    let text = format!("{name} {}/{protocol} ({mode})", parts.join(":"));
    text.trim_start().to_owned()
}

fn update_rules(settings: &mut Settings, spec: &ServiceSpec) {
    let (update, rollback) = (spec.update, spec.rollback);
    update_config(settings, "update", update);
    // Without a configured order, a task that moves to another node may start first.
    settings.optional(
        "update order",
        update
            .filter(|config| !config.order_is_default)
            .map(|config| config.order().word()),
    );
    update_config(settings, "rollback", rollback);
    settings.value("rollback order", spec.rollback_order().word());
}

/// Adds all fields but the order, whose default depends on `kind`.
fn update_config(settings: &mut Settings, kind: &str, config: Option<UpdateConfig>) {
    let config = UpdateConfig::or_default(config);
    let UpdateConfig {
        parallelism,
        delay,
        failure_action: _,
        monitor,
        max_failure_ratio,
        order: _,
        order_is_default: _,
    } = config;
    let name = |field: &str| format!("{kind} {field}");
    settings.value(&name("parallelism"), parallelism);
    settings.duration(&name("delay"), Some(delay.unwrap_or_default()));
    settings.value(&name("failure action"), config.failure_action().word());
    settings.duration(&name("monitor"), monitor.or(UPDATE_MONITOR.try_into().ok()));
    settings.number(&name("max failure ratio"), max_failure_ratio);
}
