//! Applies the flags shared by `service create` and `service update` to a spec. No I/O.

use std::time::Duration;

use swarm_flag_values as flag_values;
use swarm_proto::defaults::UPDATE_PARALLELISM;
use swarm_proto::keyword::Keyword as _;
use swarm_proto::v1::{
    BackendPreference, ContainerSpec, EndpointMode, FailureAction, PullPolicy, RestartCondition,
    ServiceSpec, TaskSpec, UpdateConfig, UpdateOrder, service_mode,
};

use super::flags::{Common, RollbackConfigFlags, UpdateConfigFlags};
use super::{autoscale, host, host_flags};

pub(super) const NOT_REPLICATED: &str = "can only be used with replicated or replicated-job mode";

/// Applies the shared flags to `spec`.
pub(super) fn common(spec: &mut ServiceSpec, flags: &Common) -> Result<(), String> {
    let fixed = flags.replicas.and_then(autoscale::Replicas::fixed);
    if let Some(replicas) = fixed.filter(|_| !is_replicated_job(spec)) {
        set_replicas(spec, replicas).map_err(|()| format!("replicas {NOT_REPLICATED}"))?;
    }
    host::set(spec, &flags.host_options, fixed)?;
    autoscale::set(spec, &flags.autoscale, flags.replicas)?;
    if let Some(mode) = &flags.endpoint_mode {
        let mode: EndpointMode = flag_values::keyword("endpoint mode", mode)?;
        spec.endpoint.get_or_insert_default().mode = mode.into();
    }
    if let Some(word) = &flags.prefer_backends {
        spec.set_prefer_backends(flag_values::keyword("backend preference", word)?);
        // The label would override the flag.
        if let Some(annotations) = &mut spec.annotations {
            annotations.labels.remove(BackendPreference::LABEL);
        }
    }
    Rolling::update(&flags.update).apply(&mut spec.update)?;
    Rolling::rollback(&flags.rollback).apply(&mut spec.rollback)?;
    let global = is_global(spec);
    let task = spec.task.get_or_insert_default();
    if let Some(most) = flags.replicas_max_per_node {
        if global {
            return Err(format!("replicas-max-per-node {NOT_REPLICATED}"));
        }
        task.placement.get_or_insert_default().max_replicas = most;
    }
    resources(task, flags);
    restart(task, flags)?;
    container(task.container.get_or_insert_default(), flags)
}

fn container(container: &mut ContainerSpec, flags: &Common) -> Result<(), String> {
    for (given, field) in [
        (&flags.hostname, &mut container.hostname),
        (&flags.user, &mut container.user),
        (&flags.workdir, &mut container.dir),
        (&flags.stop_signal, &mut container.stop_signal),
    ] {
        if let Some(given) = given {
            field.clone_from(given);
        }
    }
    if let Some(policy) = &flags.pull {
        // Skip the empty keyword of the default policy.
        let words = &PullPolicy::WORDS[1..];
        container.set_pull_policy(flag_values::one_of("pull policy", policy, words)?);
    }
    if let Some(entrypoint) = &flags.entrypoint {
        container.command = flag_values::words(entrypoint)?;
    }
    for (given, field) in [
        (flags.read_only, &mut container.read_only),
        (flags.init, &mut container.init),
        (flags.tty, &mut container.tty),
    ] {
        if let Some(given) = given {
            *field = given;
        }
    }
    if let Some(grace) = flags.stop_grace_period {
        container.stop_grace_period = Some(span(grace));
    }
    flags.health.apply(&mut container.healthcheck)
}

fn resources(task: &mut TaskSpec, flags: &Common) {
    let mut set = |given: Option<i64>, put: fn(&mut swarm_proto::v1::ResourceRequirements, i64)| {
        if let Some(given) = given {
            put(task.resources.get_or_insert_default(), given);
        }
    };
    set(flags.limit_cpu, |all, cpus| {
        all.limits.get_or_insert_default().nano_cpus = cpus;
    });
    set(flags.limit_memory, |all, bytes| {
        all.limits.get_or_insert_default().memory_bytes = bytes;
    });
    set(flags.limit_pids, |all, pids| all.pids_limit = pids);
    set(flags.reserve_cpu, |all, cpus| {
        all.reservations.get_or_insert_default().nano_cpus = cpus;
    });
    set(flags.reserve_memory, |all, bytes| {
        all.reservations.get_or_insert_default().memory_bytes = bytes;
    });
}

fn restart(task: &mut TaskSpec, flags: &Common) -> Result<(), String> {
    if let Some(condition) = &flags.restart_condition {
        let condition: RestartCondition = flag_values::keyword("restart condition", condition)?;
        task.restart.get_or_insert_default().condition = condition.into();
    }
    if let Some(delay) = flags.restart_delay {
        task.restart.get_or_insert_default().delay = Some(span(delay));
    }
    if let Some(attempts) = flags.restart_max_attempts {
        task.restart.get_or_insert_default().max_attempts = attempts;
    }
    if let Some(window) = flags.restart_window {
        task.restart.get_or_insert_default().window = Some(span(window));
    }
    Ok(())
}

/// The values of either the `--update-*` or the `--rollback-*` flags, which have the same form.
struct Rolling<'a> {
    what: &'static str,
    /// The valid values of `failure_action`.
    failure_actions: &'static [(&'static str, FailureAction)],
    parallelism: Option<u64>,
    delay: Option<Duration>,
    order: &'a Option<String>,
    failure_action: &'a Option<String>,
    monitor: Option<Duration>,
    max_failure_ratio: Option<f32>,
}

impl<'a> Rolling<'a> {
    fn update(flags: &'a UpdateConfigFlags) -> Self {
        Self {
            what: "update",
            failure_actions: FailureAction::WORDS,
            parallelism: flags.update_parallelism,
            delay: flags.update_delay,
            order: &flags.update_order,
            failure_action: &flags.update_failure_action,
            monitor: flags.update_monitor,
            max_failure_ratio: flags.update_max_failure_ratio,
        }
    }

    fn rollback(flags: &'a RollbackConfigFlags) -> Self {
        Self {
            what: "rollback",
            failure_actions: FailureAction::ROLLBACK_WORDS,
            parallelism: flags.rollback_parallelism,
            delay: flags.rollback_delay,
            order: &flags.rollback_order,
            failure_action: &flags.rollback_failure_action,
            monitor: flags.rollback_monitor,
            max_failure_ratio: flags.rollback_max_failure_ratio,
        }
    }

    /// Applies the flags that were given to `config`.
    fn apply(&self, config: &mut Option<UpdateConfig>) -> Result<(), String> {
        let what = self.what;
        // A new config starts with the default parallelism of one task at a time.
        let default = || UpdateConfig {
            parallelism: UPDATE_PARALLELISM,
            order_is_default: true,
            ..UpdateConfig::default()
        };
        if let Some(parallelism) = self.parallelism {
            config.get_or_insert_with(default).parallelism = parallelism;
        }
        if let Some(delay) = self.delay {
            config.get_or_insert_with(default).delay = Some(span(delay));
        }
        if let Some(order) = self.order {
            let order: UpdateOrder = flag_values::keyword(&format!("{what} order"), order)?;
            let config = config.get_or_insert_with(default);
            (config.order, config.order_is_default) = (order.into(), false);
        }
        if let Some(action) = self.failure_action {
            let what = format!("{what} failure action");
            let action = flag_values::one_of(&what, action, self.failure_actions)?;
            config.get_or_insert_with(default).failure_action = action.into();
        }
        // As in Docker, treat a `monitor` period of zero as unset, so that the default applies.
        // Monitoring for zero seconds could never detect a failure.
        if let Some(monitor) = self.monitor {
            config.get_or_insert_with(default).monitor =
                (!monitor.is_zero()).then(|| span(monitor));
        }
        if let Some(ratio) = self.max_failure_ratio {
            config.get_or_insert_with(default).max_failure_ratio = ratio;
        }
        Ok(())
    }
}

/// Returns the desired number of replicas; `None` for a global service.
pub fn replicas(spec: &ServiceSpec) -> Option<u64> {
    match spec.mode() {
        service_mode::Mode::Global(_) | service_mode::Mode::GlobalJob(_) => None,
        service_mode::Mode::Replicated(mode) => Some(mode.replicas.unwrap_or(1)),
        service_mode::Mode::ReplicatedJob(job) => Some(job.total()),
    }
}

/// Sets the number of replicas. Fails for a global service.
pub fn set_replicas(spec: &mut ServiceSpec, replicas: u64) -> Result<(), ()> {
    if is_global(spec) {
        return Err(());
    }
    if is_replicated_job(spec) {
        return host::set(spec, &host_flags::Host::default(), Some(replicas)).map_err(drop);
    }
    spec.replicate(replicas, None);
    Ok(())
}

fn is_replicated_job(spec: &ServiceSpec) -> bool {
    matches!(spec.mode(), service_mode::Mode::ReplicatedJob(_))
}

/// Returns the service's mode as `service ls` prints it.
pub fn mode(spec: &ServiceSpec) -> &'static str {
    match spec.mode() {
        service_mode::Mode::Global(_) => "global",
        service_mode::Mode::ReplicatedJob(_) => "replicated job",
        service_mode::Mode::GlobalJob(_) => "global job",
        service_mode::Mode::Replicated(_) => "replicated",
    }
}

pub(super) fn is_global(spec: &ServiceSpec) -> bool {
    replicas(spec).is_none()
}

fn span(span: Duration) -> prost_types::Duration {
    prost_types::Duration {
        seconds: i64::try_from(span.as_secs()).unwrap_or(i64::MAX),
        nanos: i32::try_from(span.subsec_nanos()).unwrap_or(0),
    }
}
