//! `swarm service inspect`

use std::time::Duration;

use swarm_docker_api::swarm::service;
use swarm_proto::names::file_path;
use swarm_proto::ports::IPV6_LABEL;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    BackendPreference, ContainerSpec, HealthConfig, HostOptions, ObjectKind, Placement,
    ResourceRequirements, Resources, Route, Service, ServiceSpec, UpdateConfig, UpdateState,
    placement_preference,
};

use super::common;
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;
use crate::output::human::{ago, now, show_duration, show_size};
use crate::output::list;
use crate::pretty::Pretty;
use crate::tasks::capitalize;

/// Display detailed information on one or more services
#[derive(clap::Args, Debug)]
pub struct Inspect {
    /// Format output using a Go template
    #[arg(short, long)]
    format: Option<String>,
    /// Print the information in a human friendly format
    #[arg(long)]
    pretty: bool,
    /// Service names or IDs
    #[arg(required = true)]
    services: Vec<String>,
}

/// Prints the services found, then an error for each missing one.
pub async fn run(flags: Inspect, daemon: &Daemon) -> Result {
    let (found, missing) = super::get_all(daemon, &flags.services).await?;
    if !flags.pretty {
        let objects: Vec<_> = found.into_iter().map(service::Service::inspected).collect();
        return list::inspected(flags.format.as_deref(), &objects, &missing);
    }
    for (position, service) in found.iter().enumerate() {
        if position > 0 {
            output::line("")?;
        }
        let mut networks = Vec::new();
        for network in service.task_spec().iter().flat_map(|task| &task.networks) {
            networks.push(network_name(daemon, &network.target).await);
        }
        output::print(&pretty(service, &networks))?;
    }
    list::finish(&missing)
}

async fn network_name(daemon: &Daemon, id: &str) -> String {
    let response = daemon.network(id, false).await.ok();
    response
        .and_then(|detail| detail.network?.spec?.annotations)
        .map_or_else(|| id.to_owned(), |annotations| annotations.name)
}

fn span(span: Option<&prost_types::Duration>) -> Option<String> {
    let span = Duration::try_from(*span?).ok()?;
    Some(show_duration(span))
}

fn pretty(service: &Service, networks: &[String]) -> output::Text {
    let spec = service.spec.clone().unwrap_or_default();
    let annotations = spec.annotations.clone().unwrap_or_default();
    let task = spec.task.clone().unwrap_or_default();
    let container = task.container.clone().unwrap_or_default();
    let mut out = Pretty::new();
    out.put("ID", &service.id);
    out.put("Name", &annotations.name);
    out.labels("Labels", &annotations.labels);
    mode(&mut out, &spec);
    if let Some(policy) = task.silence {
        out.put("On silence", &super::autoscale::show_silence(policy));
    }
    if let Some(schedule) = &spec.schedule {
        let next = super::host::next(schedule, now());
        out.put(
            "Schedule",
            &format!("{}, next {next}", super::host::show(schedule)),
        );
    }
    progress(&mut out, service);
    placement(&mut out, &task.placement.clone().unwrap_or_default());
    for (name, config) in [
        ("UpdateConfig", &spec.update),
        ("RollbackConfig", &spec.rollback),
    ] {
        if let Some(config) = config {
            update_config(&mut out, name, config);
        }
    }
    container_spec(&mut out, &container);
    if let Some(driver) = &task.log_driver {
        out.head("Log Driver");
        out.indented_some("Name", &driver.name);
        let options = driver.options.iter();
        let options: Vec<_> = options
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        out.indented_some("LogOpts", &options.join(" "));
    }
    if let Some(host) = &task.host {
        host_options(&mut out, host);
    }
    requirements(&mut out, task.resources.unwrap_or_default());
    if !networks.is_empty() {
        out.put("Networks", &networks.join(" "));
    }
    endpoint(&mut out, service, &spec);
    if let Some(health) = &container.healthcheck {
        health_check(&mut out, health);
    }
    if let Some(reason) = &service.reason {
        out.put("Waiting", &capitalize(&reason.message));
    }
    out.done()
}

fn mode(out: &mut Pretty, spec: &ServiceSpec) {
    match spec.mode.and_then(|mode| mode.mode) {
        Some(Mode::Global(_)) => out.put("Service Mode", "Global"),
        Some(Mode::GlobalJob(_)) => out.put("Service Mode", "Global Job"),
        Some(Mode::ReplicatedJob(job)) => {
            out.put("Service Mode", "Replicated Job");
            out.indented("Max Concurrent", &job.at_once().to_string());
            out.indented("Total Completions", &job.total().to_string());
        }
        Some(Mode::Replicated(_)) | None => {
            out.put("Service Mode", "Replicated");
            let replicas = common::replicas(spec).unwrap_or(1);
            out.indented("Replicas", &replicas.to_string());
            if let Some(range) = spec.autoscale() {
                out.indented("Range", &format!("{}..{}", range.min, range.max));
                out.indented(
                    "Target",
                    &super::autoscale::show_target(range.target.unwrap_or_default()),
                );
            }
        }
    }
}

/// Adds the state of the service's current run and of its update.
fn progress(out: &mut Pretty, service: &Service) {
    if let Some(run) = service.current_run() {
        let began = ago(run.started_at.as_ref(), now());
        let text = format!(
            "{}, {} {began}",
            run.number,
            super::runs::state(run.state())
        );
        out.put("Run", &text);
    }
    if let Some(update) = &service.update_status
        && update.state() != UpdateState::Unspecified
    {
        out.head("UpdateStatus");
        out.indented("State", update.state().word());
        if update.started_at.is_some() {
            out.indented("Started", &ago(update.started_at.as_ref(), now()));
        }
        if update.completed_at.is_some() {
            out.indented("Completed", &ago(update.completed_at.as_ref(), now()));
        }
        out.indented("Message", &update.message);
    }
}

fn placement(out: &mut Pretty, placement: &Placement) {
    out.head("Placement");

    out.indented_some("Constraints", &placement.constraints.join(", "));
    let preferences: Vec<_> = placement
        .preferences
        .iter()
        .filter_map(|one| one.preference.as_ref())
        .map(|placement_preference::Preference::Spread(spread)| {
            format!("spread={}", spread.spread_descriptor)
        })
        .collect();
    out.indented_some("Preferences", &preferences.join(", "));
    if placement.max_replicas > 0 {
        out.indented("Max Replicas Per Node", &placement.max_replicas.to_string());
    }
}

fn container_spec(out: &mut Pretty, container: &ContainerSpec) {
    out.head("ContainerSpec");
    out.indented("Image", &container.image);
    out.indented_some("Pull policy", container.pull_policy().word());
    out.indented_some("Command", &container.command.join(" "));
    out.indented_some("Args", &container.args.join(" "));
    out.indented_some("Env", &container.env.join(" "));
    out.indented_some("Dir", &container.dir);
    out.indented_some("User", &container.user);
    out.indented_some("Hostname", &container.hostname);
    out.indented("Init", if container.init { "true" } else { "false" });
    if let Some(grace) = span(container.stop_grace_period.as_ref()) {
        out.indented("StopGracePeriod", &grace);
    }
    if !container.mounts.is_empty() {
        out.head("Mounts");
        for mount in &container.mounts {
            out.indented("Target", &mount.target);
            out.indented_some("\tSource", &mount.source);
            out.indented("\tReadOnly", if mount.read_only { "true" } else { "false" });
            out.indented("\tType", mount.r#type().word());
        }
    }
    for (head, kind, files) in [
        ("Configs", ObjectKind::Config, &container.configs),
        ("Secrets", ObjectKind::Secret, &container.secrets),
    ] {
        if !files.is_empty() {
            out.head(head);
        }
        for file in files {
            match file.variable() {
                Some(name) => out.indented("Variable", name),
                None => out.indented("Target", &file_path(kind, file)),
            }
            out.indented("\tSource", &file.name);
        }
    }
}

fn requirements(out: &mut Pretty, wanted: ResourceRequirements) {
    // The PID limit is printed under "Limits", so it needs that heading even without other limits.
    let has_pids = wanted.pids_limit > 0;
    let limits = wanted.limits.or_else(|| has_pids.then(Resources::default));
    if limits.is_some() || wanted.reservations.is_some() {
        out.head("Resources");
        resources(out, "Reservations", wanted.reservations.as_ref());
        resources(out, "Limits", limits.as_ref());
    }
    if has_pids {
        out.indented("\tPIDs", &wanted.pids_limit.to_string());
    }
}

/// Adds how clients reach the service: its ports and routes.
fn endpoint(out: &mut Pretty, service: &Service, spec: &ServiceSpec) {
    let endpoint = spec.endpoint.clone().unwrap_or_default();
    out.put("Endpoint Mode", endpoint.mode().word());
    if spec.backend_preference() != BackendPreference::Any {
        out.put("Prefer Backends", spec.backend_preference().word());
    }
    // Prefer the endpoint's ports, which include the numbers assigned by the cluster.
    let given = service.endpoint.as_ref();
    let ports = given.map_or(&endpoint.ports, |given| &given.ports);
    if !ports.is_empty() {
        out.head("Ports");
        for port in ports {
            out.line(&format!(" PublishedPort = {}", port.published_port));
            out.line(&format!("  Protocol = {}", port.protocol().word()));
            out.line(&format!("  TargetPort = {}", port.target_port));
            let mode = port.publish_mode().word();
            out.line(&format!("  PublishMode = {mode}"));
            if !port.address.is_empty() {
                out.line(&format!("  Address = {}", port.address));
            } else if !port.dual_stack {
                out.line(&format!(
                    "  IPv6 = only on IPv6 networks; set the label {IPV6_LABEL}=true to open it"
                ));
            }
        }
    }
    if !spec.routes().is_empty() {
        out.head("Routes");
    }
    for line in spec.routes().iter().flat_map(route_lines) {
        out.line(&line);
    }
}

/// Appends the host options: sysctls, ulimits, devices, privileges and network mode.
fn host_options(out: &mut Pretty, host: &HostOptions) {
    out.labels("SysCtls", &host.sysctls);
    let limits = host.ulimits.iter();
    let limits = limits.map(|one| (one.name.clone(), format!("{}:{}", one.soft, one.hard)));
    out.labels("Ulimits", &limits.collect());
    let devices = host
        .devices
        .iter()
        .map(|device| device.path_on_host.as_str());
    let devices: Vec<_> = devices.collect();
    if !devices.is_empty() {
        out.put("Devices", &devices.join(" "));
    }
    if host.privileged {
        out.put("Privileged", "true");
    }
    if !host.network_mode.is_empty() {
        out.put("Networks", &host.network_mode);
    }
}

/// Appends the health check in Docker's format.
fn health_check(out: &mut Pretty, health: &HealthConfig) {
    let time = |time: &Option<prost_types::Duration>| {
        span(time.as_ref()).unwrap_or_else(|| "0s".to_owned())
    };
    out.line(" Healthcheck:");
    out.line(&format!("  Interval = {}", time(&health.interval)));
    out.line(&format!("  Retries = {}", health.retries));
    out.tabbed(&["  StartPeriod =", &time(&health.start_period)]);
    out.tabbed(&["  Timeout =", &time(&health.timeout)]);
    if !health.test.is_empty() {
        out.line("  Tests:");
    }
    for test in &health.test {
        out.tabbed(&["", &format!(" Test = {test}")]);
    }
}

fn update_config(out: &mut Pretty, name: &str, config: &UpdateConfig) {
    out.head(name);
    out.indented("Parallelism", &config.parallelism.to_string());
    if let Some(delay) = span(config.delay.as_ref()) {
        out.indented("Delay", &delay);
    }
    out.indented("On failure", config.failure_action().word());
    if let Some(monitor) = span(config.monitor.as_ref()) {
        out.indented("Monitoring Period", &monitor);
    }
    out.indented("Max failure ratio", &config.max_failure_ratio.to_string());
    out.indented("Update order", config.order().word());
}

fn resources(out: &mut Pretty, name: &str, resources: Option<&Resources>) {
    let Some(resources) = resources else { return };
    out.line(&format!(" {name}:"));
    if resources.nano_cpus > 0 {
        out.indented("\tCPU", &(resources.nano_cpus as f64 / 1e9).to_string());
    }
    if resources.memory_bytes > 0 {
        out.indented("\tMemory", &show_size(resources.memory_bytes));
    }
}

fn route_lines(route: &Route) -> Vec<String> {
    let mut lines = vec![format!(" URL = https://{}", route.address())];
    let mut put = |name: &str, value: &str| {
        lines.extend((!value.is_empty()).then(|| format!("  {name} = {value}")));
    };
    match route.task_port() {
        Some(port) => put("TargetPort", &port.to_string()),
        None => put("Redirect", &format!("https://{}", route.redirect)),
    }
    match route.tls_secret.as_str() {
        "" => put(
            "Certificate",
            "ACME, unless another route of the host has a secret",
        ),
        secret => put("Certificate", &format!("secret {secret}")),
    }
    if route.max_body > 0 {
        put("MaxBody", &output::human::show_bytes(route.max_body));
    }
    put("Allow", &route.allow.join(", "));
    put("BasicAuth", &route.basic_auth);
    if let Some(auth) = &route.forward_auth {
        let (service, port, path) = (&auth.service, auth.port, &auth.path);
        put("ForwardAuth", &format!("{service}:{port}{path}"));
        put("ForwardAuthHeaders", &auth.headers.join(", "));
    }
    for (name, value) in &route.response_headers {
        if value.is_empty() {
            put("RemovedHeader", name)
        } else {
            put("Header", &format!("{name}: {value}"))
        }
    }
    put(
        "AllowPreflight",
        if route.allow_preflight { "true" } else { "" },
    );
    put("StripPrefix", if route.strip_prefix { "true" } else { "" });
    put("Affinity", if route.affinity { "true" } else { "" });
    if let Some(timeout) = route.timeout.and_then(|it| Duration::try_from(it).ok()) {
        put("Timeout", &show_duration(timeout));
    }
    lines
}
