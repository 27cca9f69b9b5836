//! Lists the settings of a service's spec. Pure.
//!
//! Messages are destructured without `..`, so a new field does not compile until it is listed.

mod container;

use swarm_proto::defaults::{UPDATE_MONITOR, UPDATE_PARALLELISM};
use swarm_proto::v1::placement_preference::Preference;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    Annotations, Autoscale, EndpointSpec, JobSchedule, LogDriver, NetworkAttachmentConfig,
    Placement, PortConfig, ReplicatedMode, ResourceRequirements, RestartPolicy, ServiceSpec,
    SilenceAction, SilencePolicy, TaskSpec, UpdateConfig,
};
use swarm_store::State;

use super::settings::Settings;

/// The label in which a stack's service repeats its image.
const IMAGE_LABEL: &str = "com.docker.stack.image";

/// Adds the settings of `spec`. Omits the large parts that are the same in `other`, the version to
/// compare it with. `state` supplies the names of networks.
pub(super) fn list(
    settings: &mut Settings,
    spec: &ServiceSpec,
    other: &ServiceSpec,
    state: &State,
) {
    let ServiceSpec {
        annotations,
        task: task_spec,
        mode: service_mode,
        update,
        rollback,
        endpoint: endpoint_spec,
        docker_extra,
        schedule,
        depends_on,
        routes,
    } = spec.clone();
    if task_spec != other.task {
        let task_spec = task_spec.as_deref().cloned().unwrap_or_default();
        task(settings, task_spec, state);
    }
    if service_mode != other.mode {
        mode(settings, service_mode.and_then(|mode| mode.mode));
    }
    let Annotations { name, mut labels } = annotations.unwrap_or_default();
    labels.remove(IMAGE_LABEL);
    settings.value("name", name);
    settings.map("label", &labels);
    endpoint(settings, endpoint_spec.unwrap_or_default());
    let routes = routes.unwrap_or_default().routes.into_iter().map(|route| {
        let secret = Some(&route.tls_secret).filter(|name| !name.is_empty());
        let secret = secret.map(|name| format!(" with secret {name}"));
        let limit = (route.max_body != 0).then(|| format!(" up to {} bytes", route.max_body));
        format!(
            "{route}{}{}",
            secret.unwrap_or_default(),
            limit.unwrap_or_default()
        )
    });
    settings.items("route", routes);
    if (update, rollback) != (other.update, other.rollback) {
        update_config(settings, "update", update);
        update_config(settings, "rollback", rollback);
    }
    let schedule = schedule.unwrap_or_default();
    let JobSchedule {
        cron,
        time_zone,
        overlap: _,
    } = &schedule;
    settings.value("schedule", cron);
    settings.value("time zone", time_zone);
    settings.value("overlap", schedule.overlap().word());
    let dependencies = depends_on.iter();
    let dependencies = dependencies.map(|on| format!("{} ({})", on.service, on.condition().word()));
    settings.items("dependency", dependencies);
    settings.hidden("other Docker API fields", docker_extra);
}

fn task(settings: &mut Settings, spec: TaskSpec, state: &State) {
    let TaskSpec {
        container,
        resources: requirements,
        restart,
        placement: wanted_nodes,
        networks,
        // A counter whose value means nothing. The entry says why it was raised instead.
        force_update: _,
        host,
        log_driver,
        generic_resources,
        silence,
    } = spec;
    container::list(settings, container.unwrap_or_default());
    container::list_host(settings, host.unwrap_or_default());
    resources(settings, requirements.unwrap_or_default());
    settings.map("generic resource", &generic_resources);
    restart_policy(settings, restart.unwrap_or_default());
    placement(settings, wanted_nodes.unwrap_or_default());
    for attachment in networks {
        network(settings, attachment, state);
    }
    let LogDriver { name, options } = log_driver.unwrap_or_default();
    settings.optional("log driver", Some(name).filter(|name| !name.is_empty()));
    settings.map("log option", &options);
    settings.value("on-silence", silence_policy(silence.unwrap_or_default()));
}

/// Formats a policy as `--on-silence` takes it: "keep", "stop:10s".
fn silence_policy(policy: SilencePolicy) -> String {
    let SilencePolicy { action: _, after } = policy;
    let action = match policy.action() {
        SilenceAction::Replace => "replace",
        SilenceAction::Keep => "keep",
        SilenceAction::Stop => "stop",
    };
    match after {
        Some(after) => format!("{action}:{}", super::settings::duration(&after)),
        None => action.to_owned(),
    }
}

fn mode(settings: &mut Settings, mode: Option<Mode>) {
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
            let range = autoscale.map_or_else(|| "off".to_owned(), |_| format!("{min}..{max}"));
            settings.value("autoscaling", range);
            let target = target.unwrap_or_default().parts();
            let [cpus, memory, requests] =
                target.map(|part| i64::try_from(part).unwrap_or(i64::MAX));
            settings.cpus("autoscaling CPU target", cpus);
            settings.bytes("autoscaling memory target", memory);
            settings.value("autoscaling request target", requests);
            settings.duration("scale-down delay", down_delay);
        }
        Mode::ReplicatedJob(job) => {
            settings.value("completions", job.total());
            settings.value("max concurrent", job.at_once());
        }
        // These have no settings, and a service cannot change its mode.
        Mode::Global(_) | Mode::GlobalJob(_) => {}
    }
}

fn resources(settings: &mut Settings, requirements: ResourceRequirements) {
    let ResourceRequirements {
        limits,
        reservations,
        pids_limit,
    } = requirements;
    for (kind, amounts) in [("limit", limits), ("reservation", reservations)] {
        let amounts = amounts.unwrap_or_default();
        settings.cpus(&format!("CPU {kind}"), amounts.nano_cpus);
        settings.bytes(&format!("memory {kind}"), amounts.memory_bytes);
    }
    settings.value("PID limit", pids_limit);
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
    settings.value("restart attempts", max_attempts);
    settings.duration("restart window", window);
}

fn placement(settings: &mut Settings, placement: Placement) {
    let Placement {
        constraints,
        preferences,
        max_replicas,
        platforms,
    } = placement;
    settings.items("constraint", constraints);
    let spread = preferences.into_iter().filter_map(|one| one.preference);
    let spread = spread.map(|Preference::Spread(over)| over.spread_descriptor);
    settings.value("spread over", Vec::from_iter(spread).join(" "));
    settings.value("max replicas per node", max_replicas);
    let platforms = platforms.iter();
    let platforms = platforms.map(|one| format!("{}/{}", one.os, one.architecture));
    settings.value("platforms", Vec::from_iter(platforms).join(" "));
}

fn network(settings: &mut Settings, attachment: NetworkAttachmentConfig, state: &State) {
    let NetworkAttachmentConfig {
        target,
        aliases,
        driver_opts,
        // Only standalone containers have static addresses.
        address: _,
        address6: _,
    } = attachment;
    let name = state
        .network(&target)
        .map_or(&*target, |found| found.name());
    settings.items("network", [name]);
    settings.items(&format!("network {name} alias"), aliases);
    settings.map(&format!("network {name} option"), &driver_opts);
}

fn endpoint(settings: &mut Settings, spec: EndpointSpec) {
    let EndpointSpec { mode: _, ports } = &spec;
    settings.value("endpoint mode", spec.mode().word());
    settings.items("port", ports.iter().map(port));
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
        // Set by the cluster.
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

fn update_config(settings: &mut Settings, kind: &str, config: Option<UpdateConfig>) {
    let config = config.unwrap_or(UpdateConfig {
        parallelism: UPDATE_PARALLELISM,
        ..UpdateConfig::default()
    });
    let UpdateConfig {
        parallelism,
        delay,
        failure_action: _,
        monitor,
        max_failure_ratio,
        order: _,
    } = config;
    let name = |field: &str| format!("{kind} {field}");
    settings.value(&name("parallelism"), parallelism);
    settings.duration(&name("delay"), Some(delay.unwrap_or_default()));
    settings.value(&name("failure action"), config.failure_action().word());
    settings.duration(&name("monitor"), monitor.or(UPDATE_MONITOR.try_into().ok()));
    settings.value(&name("max failure ratio"), max_failure_ratio);
    settings.value(&name("order"), config.order().word());
}
