//! Validates service specs.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use swarm_proto::cron::CronSchedule;
use swarm_proto::keyword::Keyword as _;
use swarm_proto::network::is_ipv6;
use swarm_proto::one_off::HOOKS_MAX;
use swarm_proto::ports::{IPV6_LABEL, overlap};
use swarm_proto::routes::ROUTES_MAX;
use swarm_proto::template::{self, Placeholders, is_plain};
use swarm_proto::v1::{
    Annotations, BackendPreference, ContainerSpec, Dependency, DependencyCondition, EndpointMode,
    EndpointSpec, FailureAction, JobSchedule, NetworkAttachmentConfig, Overlap, Placement,
    PortConfig, PortProtocol, PublishMode, ResourceRequirements, Resources, RestartCondition,
    RestartPolicy, Route, ServiceMode, ServiceSpec, TaskSpec, UpdateConfig, UpdateOrder,
    placement_preference, service_mode,
};
use swarm_proto::validate::container::container_spec;
use swarm_proto::validate::host::{host_options, log_driver};
use swarm_proto::validate::{InField as _, Invalid, PARTS_MAX, duration, text};

use super::{bounded, load};
use crate::scheduler::constraint::Constraint;

/// Maximum number of replicas per service.
const REPLICAS_MAX: u64 = 1_000_000;
/// Maximum number of published ports per service. Each costs a socket and a rule on every node; FTP
/// servers need about a thousand.
const PORTS_MAX: usize = 1024;
/// Maximum number of networks per service. Each costs an interface.
const NETWORKS_MAX: usize = 64;
/// Swarm's minimum CPU limit or reservation: a thousandth of a core.
const NANO_CPUS_MIN: i64 = 1_000_000;
/// Swarm's minimum memory limit or reservation, in bytes.
const MEMORY_MIN: i64 = 4 << 20;
/// The lowest memory limit that nodes accept, in bytes. With less, a process cannot start.
const MEMORY_LIMIT_MIN: i64 = 6 << 20;

/// Validates a service spec. Does not check that its networks exist.
///
/// # Errors
/// Fails on the first invalid field.
pub fn service_spec(spec: &ServiceSpec) -> Result<(), Invalid> {
    service_update(None, spec)
}

fn backend_preference(spec: &ServiceSpec, annotations: &Annotations) -> Result<(), Invalid> {
    let (key, number) = (BackendPreference::LABEL, spec.prefer_backends);
    if annotations
        .labels
        .get(key)
        .is_some_and(|it| BackendPreference::from_word(it).is_none())
    {
        let message = format!("invalid label {key}: must be node, site or any");
        return Err(Invalid::argument(message).in_field("annotations.labels"));
    }
    if BackendPreference::try_from(number).is_err() {
        let message = format!("unknown backend preference {number}: must be node, site or any");
        return Err(Invalid::argument(message));
    }
    Ok(())
}

/// Validates a spec that follows `stored`. Accepts the invalid templates that it leaves unchanged,
/// because earlier releases stored some, and such a service must still accept updates.
///
/// # Errors
/// Fails on the first invalid field.
pub fn service_update(stored: Option<&ServiceSpec>, spec: &ServiceSpec) -> Result<(), Invalid> {
    bounded("service", spec)?;
    let annotations = spec
        .annotations
        .as_ref()
        .ok_or_else(|| Invalid::argument("name must be provided"))?;
    text::name(&annotations.name).in_field("annotations.name")?;
    text::labels("label", &annotations.labels).in_field("annotations.labels")?;
    mode(spec.mode.as_ref()).in_field("mode")?;
    if let Some(when) = &spec.schedule {
        schedule(spec, when).in_field("schedule")?;
    }
    dependencies(&annotations.name, &spec.depends_on).in_field("depends_on")?;
    routes(spec.routes()).in_field("routes")?;
    backend_preference(spec, annotations)?;
    let task = spec
        .task
        .as_ref()
        .ok_or_else(|| Invalid::argument("TaskSpec: missing"))?;
    task_spec(task, annotations, stored).in_field("task")?;
    hooks(task, annotations, stored).in_field("task.pre_start")?;
    slot_addresses(spec, task).in_field("task.networks")?;
    if let Some(mode) = spec.replicated() {
        load::autoscale(&mode, REPLICAS_MAX).in_field("mode.replicated.autoscale")?;
    }
    if let Some(policy) = &task.silence {
        load::silence(policy, spec).in_field("task.silence")?;
    }
    for (field, config) in [("update", &spec.update), ("rollback", &spec.rollback)] {
        if spec.is_job() && config.is_some() {
            // The message is identical to Docker's.
            let message = "UpdateConfig and RollbackConfig may not be specified for jobs";
            return Err(Invalid::argument(message).in_field(field));
        }
        update_config(field, config.as_ref()).in_field(field)?;
    }
    if let Some(endpoint) = &spec.endpoint {
        endpoint_spec(endpoint).in_field("endpoint")?;
    }
    ipv6_label(spec).in_field("annotations.labels")
}

fn mode(mode: Option<&ServiceMode>) -> Result<(), Invalid> {
    use service_mode::Mode;
    let (what, count) = match mode.and_then(|mode| mode.mode) {
        Some(Mode::Replicated(replicated)) => ("replicas", replicated.replicas.unwrap_or(1)),
        Some(Mode::ReplicatedJob(job)) => ("completions", job.total().max(job.at_once())),
        Some(Mode::Global(_) | Mode::GlobalJob(_)) | None => return Ok(()),
    };
    match count {
        0..=REPLICAS_MAX => Ok(()),
        _ => Err(Invalid::argument(format!(
            "too many {what}: {count} is more than {REPLICAS_MAX}"
        ))),
    }
}

fn schedule(spec: &ServiceSpec, schedule: &JobSchedule) -> Result<(), Invalid> {
    if !spec.is_job() {
        return Err(Invalid::argument(
            "only jobs have a schedule: add --mode replicated-job or --mode global-job",
        ));
    }
    text::line("schedule", &schedule.cron)?;
    text::line("time zone", &schedule.time_zone)?;
    Overlap::try_from(schedule.overlap)
        .map_err(|_| Invalid::argument(format!("unknown overlap policy {}", schedule.overlap)))?;
    let timer = CronSchedule::parse(schedule).map_err(Invalid::argument)?;
    // Search from a fixed time in 2023 instead of the current time, so that validation needs no
    // clock. Schedules repeat, so one that ever fires also fires after that time.
    if timer.after(Duration::from_secs(1_700_000_000)).is_none() {
        let message = format!("the schedule {} never fires", text::quoted(&schedule.cron));
        return Err(Invalid::argument(message));
    }
    Ok(())
}

fn dependencies(service: &str, dependencies: &[Dependency]) -> Result<(), Invalid> {
    text::count("dependency", dependencies.len(), PARTS_MAX)?;
    for dependency in dependencies {
        text::name(&dependency.service)?;
        if dependency.service == service {
            let message = format!("service {service} cannot wait for itself");
            return Err(Invalid::argument(message));
        }
        DependencyCondition::try_from(dependency.condition).map_err(|_| {
            Invalid::argument(format!(
                "unknown dependency condition {}",
                dependency.condition
            ))
        })?;
    }
    Ok(())
}

fn hooks(
    task: &TaskSpec,
    service: &Annotations,
    stored: Option<&ServiceSpec>,
) -> Result<(), Invalid> {
    if task.pre_start.len() > HOOKS_MAX {
        return Err(Invalid::argument(format!(
            "a service can have at most {HOOKS_MAX} pre_start hooks: combine some in a script"
        )));
    }
    task.pre_start.iter().try_for_each(|hook| {
        if hook.image.is_empty() && hook.command.is_empty() && hook.args.is_empty() {
            return Err(Invalid::argument(
                "a pre_start hook needs a command or an image",
            ));
        }
        if hook.image.is_empty() && hook.pull_auth.is_some() {
            return Err(Invalid::argument(
                "a pre_start hook has registry credentials but no image: remove them",
            ));
        }
        task_spec(&hook.applied_to(task), service, stored)
    })
}

fn task_spec(
    task: &TaskSpec,
    service: &Annotations,
    stored: Option<&ServiceSpec>,
) -> Result<(), Invalid> {
    let container = task
        .container
        .as_ref()
        .ok_or_else(|| Invalid::argument("ContainerSpec: missing"))?;
    let filled = filled_in(container, Some(service))
        .or_else(|error| without_stored_templates(container, stored).ok_or(error))
        .in_field("container")?;
    container_spec(&filled).in_field("container")?;
    if let Some(requirements) = &task.resources {
        resource_requirements(requirements).in_field("resources")?;
    }
    if let Some(policy) = &task.restart {
        restart_policy(policy).in_field("restart")?;
    }
    if let Some(rules) = &task.placement {
        placement(rules).in_field("placement")?;
    }
    if let Some(options) = &task.host {
        host_options(options).in_field("host")?;
    }
    if let Some(driver) = &task.log_driver {
        log_driver(driver).in_field("log_driver")?;
        if stored.and_then(|spec| spec.task.as_ref()?.log_driver.as_ref()) != Some(driver) {
            driver
                .check_tag()
                .map_err(Invalid::argument)
                .in_field("log_driver")?;
        }
    }
    generic_resources(task).in_field("generic_resources")?;
    attachments(&task.networks).in_field("networks")
}

fn generic_resources(task: &TaskSpec) -> Result<(), Invalid> {
    text::count("generic resource", task.generic_resources.len(), PARTS_MAX)?;
    for (kind, count) in &task.generic_resources {
        text::line("generic resource", kind)?;
        if kind.is_empty() || *count == 0 {
            let message = format!(
                "invalid generic resource {kind}={count}: expected KIND=COUNT, as in \"gpu=2\""
            );
            return Err(Invalid::argument(message));
        }
    }
    Ok(())
}

/// Expands the container's templates with sample values, as nodes will with real ones.
fn filled_in(
    spec: &ContainerSpec,
    service: Option<&Annotations>,
) -> Result<ContainerSpec, Invalid> {
    let mut filled = spec.clone();
    template::expand(&mut filled, Placeholders::sample(service))?;
    Ok(filled)
}

/// Returns the container without its templates, if `stored` has the same ones and cannot expand
/// them either.
fn without_stored_templates(
    spec: &ContainerSpec,
    stored: Option<&ServiceSpec>,
) -> Option<ContainerSpec> {
    let old = stored?.task.as_ref()?.container.as_ref()?;
    let is_same =
        (&old.hostname, &old.env, &old.mounts) == (&spec.hostname, &spec.env, &spec.mounts);
    if !is_same || filled_in(old, stored?.annotations.as_ref()).is_ok() {
        return None;
    }
    let mut rest = spec.clone();
    if !is_plain(&rest.hostname) {
        rest.hostname.clear();
    }
    rest.env.retain(|variable| is_plain(variable));
    rest.mounts
        .retain(|mount| is_plain(&mount.source) && is_plain(&mount.target));
    Some(rest)
}

fn resource_requirements(requirements: &ResourceRequirements) -> Result<(), Invalid> {
    for part in [&requirements.limits, &requirements.reservations]
        .into_iter()
        .flatten()
    {
        resources(part)?;
    }
    if let Some(limit) = requirements.limits.map(|limits| limits.memory_bytes)
        && (1..MEMORY_LIMIT_MIN).contains(&limit)
    {
        return Err(Invalid::argument(format!(
            "invalid memory limit {limit}: must be at least 6MiB"
        )));
    }
    if requirements.pids_limit < 0 {
        return Err(Invalid::argument("the PID limit must not be negative"));
    }
    Ok(())
}

fn resources(resources: &Resources) -> Result<(), Invalid> {
    if resources.nano_cpus != 0 && resources.nano_cpus < NANO_CPUS_MIN {
        #[allow(clippy::cast_precision_loss)] // below a million, or nonsense anyway
        let cpus = resources.nano_cpus as f64 / 1e9;
        return Err(Invalid::argument(format!(
            "invalid cpu value {cpus}: Must be at least 0.001"
        )));
    }
    if resources.memory_bytes != 0 && resources.memory_bytes < MEMORY_MIN {
        return Err(Invalid::argument(format!(
            "invalid memory value {}: Must be at least 4MiB",
            resources.memory_bytes
        )));
    }
    Ok(())
}

fn restart_policy(policy: &RestartPolicy) -> Result<(), Invalid> {
    RestartCondition::try_from(policy.condition).map_err(|_| {
        Invalid::argument(format!("unknown restart condition {}", policy.condition))
    })?;
    duration("restart delay", policy.delay.as_ref())?;
    duration("restart window", policy.window.as_ref())?;
    Ok(())
}

fn placement(placement: &Placement) -> Result<(), Invalid> {
    text::count("constraint", placement.constraints.len(), PARTS_MAX)?;
    for constraint in &placement.constraints {
        // As in Docker, a constraint that means nothing is stored, and the tasks wait.
        if let Some(error) = Constraint::parse(constraint)
            .err()
            .filter(|error| !error.is_well_formed())
        {
            return Err(Invalid::argument(error.to_string()).in_field("constraints"));
        }
    }
    text::count("placement preference", placement.preferences.len(), 16)?;
    for preference in &placement.preferences {
        let descriptor = match &preference.preference {
            Some(placement_preference::Preference::Spread(spread)) => {
                spread.spread_descriptor.as_str()
            }
            None => "",
        };
        text::line("placement preference", descriptor)?;
    }
    text::count("platform", placement.platforms.len(), PARTS_MAX)?;
    for platform in &placement.platforms {
        text::line("platform", &platform.architecture)?;
        text::line("platform", &platform.os)?;
    }
    Ok(())
}

/// Validates the fixed IP addresses of replica slots. An address belongs to one task at a time, so
/// two tasks of a slot must never run at once.
fn slot_addresses(spec: &ServiceSpec, task: &TaskSpec) -> Result<(), Invalid> {
    let mode = spec.mode.and_then(|mode| mode.mode);
    let starts_first = spec
        .update
        .iter()
        .chain(&spec.rollback)
        .any(|config| config.order() == UpdateOrder::StartFirst);
    for (_, address) in task
        .networks
        .iter()
        .flat_map(|network| network.slot_addresses())
    {
        let why = if address.parse::<IpAddr>().is_err() {
            "not an IP address"
        } else if !matches!(mode, None | Some(service_mode::Mode::Replicated(_))) {
            "only replicated services support per-slot addresses"
        } else if starts_first {
            "with start-first, two tasks would use the address at once: use the order stop-first"
        } else {
            continue;
        };
        return Err(Invalid::argument(format!(
            "invalid address {}: {why}",
            text::quoted(address)
        )));
    }
    Ok(())
}

fn attachments(networks: &[NetworkAttachmentConfig]) -> Result<(), Invalid> {
    text::count("network", networks.len(), NETWORKS_MAX)?;
    for network in networks {
        attachment(network)?;
        if let Some(address) = [&network.address, &network.address6]
            .into_iter()
            .find(|address| !address.is_empty())
        {
            return Err(Invalid::argument(format!(
                "the tasks of a service cannot all have the address {}: omit the address",
                text::quoted(address)
            )));
        }
    }
    Ok(())
}

/// Validates a network attachment of a task or standalone container.
pub fn attachment(network: &NetworkAttachmentConfig) -> Result<(), Invalid> {
    if network.target.is_empty() {
        return Err(Invalid::argument(
            "a network attachment requires a network name or ID",
        ));
    }
    text::line("network", &network.target)?;
    for (address, ipv6) in [(&network.address, false), (&network.address6, true)] {
        if !address.is_empty() && is_ipv6(address) != ipv6 {
            return Err(Invalid::argument(format!(
                "invalid address {}: --ip is for IPv4, --ip6 for IPv6",
                text::quoted(address)
            )));
        }
    }
    text::count("alias", network.aliases.len(), PARTS_MAX)?;
    for alias in &network.aliases {
        text::domain("alias", alias)?;
    }
    text::labels("driver option", &network.driver_opts)
}

fn update_config(what: &str, config: Option<&UpdateConfig>) -> Result<(), Invalid> {
    let Some(config) = config else { return Ok(()) };
    duration(&format!("{what} delay"), config.delay.as_ref())?;
    duration(&format!("{what} monitor"), config.monitor.as_ref())?;
    FailureAction::try_from(config.failure_action).map_err(|_| {
        Invalid::argument(format!(
            "unknown {what} failure action {}",
            config.failure_action
        ))
    })?;
    UpdateOrder::try_from(config.order)
        .map_err(|_| Invalid::argument(format!("unknown {what} order {}", config.order)))?;
    if !(0.0..=1.0).contains(&config.max_failure_ratio) {
        return Err(Invalid::argument(format!(
            "{what} max failure ratio must be between 0 and 1"
        )));
    }
    Ok(())
}

fn ipv6_label(spec: &ServiceSpec) -> Result<(), Invalid> {
    let labels = spec.annotations.as_ref().map(|named| &named.labels);
    match labels.and_then(|labels| labels.get(IPV6_LABEL)) {
        Some(value) if value.parse::<bool>().is_err() => Err(Invalid::argument(format!(
            "invalid value {} for the label {IPV6_LABEL}: expected true or false",
            text::quoted(value)
        ))),
        _ => Ok(()),
    }
}

fn routes(routes: &[Route]) -> Result<(), Invalid> {
    text::count("route", routes.len(), ROUTES_MAX)?;
    for (index, route) in routes.iter().enumerate() {
        route.validate().map_err(Invalid::argument)?;
        for name in route.secrets() {
            text::line("secret name", name)?;
        }
        for earlier in routes[..index].iter().filter(|it| it.host == route.host) {
            let secrets = [&earlier.tls_secret, &route.tls_secret];
            let message = if earlier.path == route.path {
                format!("the route {} is given twice", route.address())
            } else if secrets[0] != secrets[1] && secrets.iter().all(|it| !it.is_empty()) {
                format!("the routes of {} name different secrets", route.host)
            } else {
                continue;
            };
            return Err(Invalid::argument(message));
        }
    }
    Ok(())
}

fn endpoint_spec(endpoint: &EndpointSpec) -> Result<(), Invalid> {
    let mode = EndpointMode::try_from(endpoint.mode)
        .map_err(|_| Invalid::argument(format!("unknown endpoint mode {}", endpoint.mode)))?;
    ports(endpoint, mode).in_field("ports")
}

fn ports(endpoint: &EndpointSpec, mode: EndpointMode) -> Result<(), Invalid> {
    text::count("published port", endpoint.ports.len(), PORTS_MAX)?;
    let mut published: HashMap<(u32, i32), Vec<&str>> = HashMap::new();
    for port in &endpoint.ports {
        text::line("port name", &port.name)?;
        let protocol = PortProtocol::try_from(port.protocol)
            .map_err(|_| Invalid::argument(format!("unknown protocol {}", port.protocol)))?;
        let publish = PublishMode::try_from(port.publish_mode).map_err(|_| {
            Invalid::argument(format!("unknown publish mode {}", port.publish_mode))
        })?;
        if !(1..=65535).contains(&port.target_port) {
            return Err(Invalid::argument(format!(
                "invalid target port {}: expected 1 to 65535",
                port.target_port
            )));
        }
        if port.published_port > 65535 {
            return Err(Invalid::argument(format!(
                "invalid published port {}: expected 1 to 65535",
                port.published_port
            )));
        }
        if publish == PublishMode::Ingress && mode == EndpointMode::Dnsrr {
            return Err(Invalid::argument(
                "EndpointSpec: port published with ingress mode can't be used with dnsrr mode",
            ));
        }
        published_address(port)?;
        if protocol == PortProtocol::Sctp {
            return Err(Invalid::unsupported(
                "publishing sctp ports is not supported: use tcp or udp",
            ));
        }
        // On different addresses, the same published port may map to different target ports.
        let address = port.address.as_str();
        let others = published
            .entry((port.published_port, port.protocol))
            .or_default();
        let meets = |other: &&str| match (other.parse(), address.parse()) {
            (Ok(other), Ok(address)) => overlap(Some(other), Some(address)),
            _ => other.is_empty() || address.is_empty() || *other == address,
        };
        let taken = others.iter().any(meets);
        others.push(address);
        if port.published_port != 0 && taken {
            return Err(Invalid::argument(format!(
                "EndpointSpec: duplicate published ports provided: {}/{}",
                port.published_port,
                protocol.word()
            )));
        }
    }
    Ok(())
}

/// Validates the published address: empty, an IP address, or a node label that holds the address.
fn published_address(port: &PortConfig) -> Result<(), Invalid> {
    let address = port.address.as_str();
    let quoted = || text::quoted(address);
    if address.is_empty() {
        return Ok(());
    }
    let label = address.strip_prefix("node.labels.");
    if port.publish_mode() == PublishMode::Host && label.is_some() {
        return Err(Invalid::unsupported(format!(
            "port {} cannot be published at {} with mode=host: use mode=ingress, or an address as in 127.0.0.1",
            port.published_port,
            quoted()
        )));
    }
    match (address.parse::<IpAddr>(), label) {
        (Ok(IpAddr::V6(at)), _)
            if at.is_multicast() || at.is_unicast_link_local() || at.to_ipv4_mapped().is_some() =>
        {
            Err(Invalid::unsupported(format!(
                "port {} cannot be published at {}, which is a multicast, link-local or IPv4-mapped address: give another address of a node, or omit the address to publish on all IPv4 and IPv6 addresses",
                port.published_port,
                quoted()
            )))
        }
        (Ok(_), _) => Ok(()),
        (Err(_), Some(key)) if !key.is_empty() => text::line("published address", address),
        _ => Err(Invalid::argument(format!(
            "invalid published address {}: expected an IP address, as in 127.0.0.1:5432, or a node label that contains each node's address, as in node.labels.public:5432",
            quoted()
        ))),
    }
}

#[cfg(test)]
mod tests;
