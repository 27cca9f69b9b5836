//! Converts one Compose service into a `ServiceSpec`.

use swarm_flag_values as flag_values;
use swarm_proto::defaults::STACK_IMAGE_LABEL;
use swarm_proto::names::is_service_name;
use swarm_proto::v1::{
    Annotations, ContainerSpec, EndpointMode, EndpointSpec, HostOptions, PullPolicy, ServiceSpec,
    TaskSpec,
};
use swarm_proto::validate::{container as validate, text};

use super::depends::{self, PendingService};
use super::deploy::Deploy;
use super::fields::{Field, Fields};
use super::objects::{Objects, with_stack};
use super::{
    attachments, build, command, environment, hooks, host, keys, mounts, ports, references, routes,
    unset_restrictions,
};

/// Converts a service. Also returns the names of its networks, as written in the Compose file.
/// `services` are the names of all services in that file.
pub fn service<'a>(
    name: &str,
    fields: &Fields<'a>,
    objects: &Objects<'_>,
    services: &[&str],
) -> (PendingService<'a>, Vec<String>) {
    let field = &fields.field;
    keys::report(fields);
    unset_restrictions::report(fields);
    let full_name = format!("{}_{name}", field.context.stack);
    if !is_service_name(&full_name) {
        field.problem(format!(
            "the name must consist of letters, digits, - and _ only, at most 63 characters (the full name is {full_name:?})"
        ));
    }
    let deploy = Deploy::of(fields);
    let image = build::image(fields, &full_name);
    let mut labels = with_stack(field.context, deploy.deploy.labels("labels"));
    labels.insert(STACK_IMAGE_LABEL.to_owned(), image.clone());
    let (short, networks) = attachments::attachments(name, &deploy, &objects.networks);
    let mut host = host::host(fields);
    host.devices.extend(deploy.devices());
    let mode = deploy.endpoint_mode();
    let replication = deploy.mode();
    let mut task = TaskSpec {
        container: Some(container(fields, image, objects)),
        resources: deploy.resources(),
        restart: deploy.restart(),
        placement: deploy.placement(),
        networks,
        host: (host != HostOptions::default()).then_some(host),
        log_driver: host::log_driver(fields),
        generic_resources: deploy.generic_resources(),
        silence: deploy.silence(),
        pre_start: hooks::pre_start(fields, replication),
        ..TaskSpec::default()
    };
    task.settle_network_mode();
    let ports = ports::ports(fields, task.network_mode());
    let spec = ServiceSpec {
        annotations: Some(Annotations {
            name: full_name,
            labels,
        }),
        task: Some(task.into()),
        mode: Some(replication),
        update: deploy.rolling("update_config"),
        rollback: deploy.rolling("rollback_config"),
        endpoint: (!ports.is_empty() || mode != EndpointMode::Vip).then(|| EndpointSpec {
            mode: mode.into(),
            ports,
        }),
        schedule: deploy.schedule(),
        prefer_backends: deploy.prefer_backends().into(),
        routes: routes::routes(fields, &objects.secrets, services),
        ..ServiceSpec::default()
    };
    let pending = PendingService {
        spec,
        field: field.clone(),
        dependencies: depends::dependencies(fields),
        has_default_mode: deploy.deploy.get("mode").is_none(),
    };
    (pending, short)
}

fn pull_policy(field: &Field<'_>) -> Option<PullPolicy> {
    let text = field.text()?;
    if matches!(text, "daily" | "weekly" | "refresh") || text.starts_with("every_") {
        field.warn("images are not refreshed periodically: the tag is resolved at each deployment");
        return None;
    }
    if text == "build" {
        return Some(PullPolicy::Missing);
    }
    field.keyword(&[
        ("always", PullPolicy::Always),
        ("missing", PullPolicy::Missing),
        ("if_not_present", PullPolicy::Missing),
        ("never", PullPolicy::Never),
    ])
}

fn container(fields: &Fields<'_>, image: String, objects: &Objects<'_>) -> ContainerSpec {
    fields.keyword("runtime", &[("runc", ())]);
    let policy = fields.non_empty("pull_policy");
    let policy = policy.and_then(|field| pull_policy(&field));
    let context = fields.field.context;
    let (command, args) = command::program(fields);
    let (add, drop) = flag_values::capabilities(
        &fields.validated_texts("cap_add", validate::capability),
        &fields.validated_texts("cap_drop", validate::capability),
    );
    let labels = environment::labels(fields);
    let grace = fields
        .get("stop_grace_period")
        .and_then(|field| field.duration());
    ContainerSpec {
        image,
        pull_policy: policy.unwrap_or_default().into(),
        labels: with_stack(context, labels),
        command,
        args,
        hostname: fields.text("hostname"),
        env: environment::lines(fields),
        dir: fields.validated_text("working_dir", validate::working_dir),
        user: user(fields),
        groups: fields.texts("group_add"),
        tty: fields.boolean("tty"),
        read_only: fields.boolean("read_only"),
        mounts: mounts::mounts(fields, &objects.volumes),
        stop_signal: fields.validated_text("stop_signal", validate::stop_signal),
        stop_grace_period: grace,
        healthcheck: fields
            .get("healthcheck")
            .and_then(|field| command::health(&field)),
        init: fields.boolean("init"),
        capability_add: add,
        capability_drop: drop,
        hosts: hosts(fields),
        dns_nameservers: name_servers(fields),
        dns_search: fields.valid_texts("dns_search", validate::search_domain),
        dns_options: fields.validated_texts("dns_opt", validate::resolver_option),
        secrets: references::files(fields, "secrets", &objects.secrets),
        configs: references::files(fields, "configs", &objects.configs),
        ..ContainerSpec::default()
    }
}

/// Reads `dns`. An invalid entry is an error, because the queries would go to the node's servers.
fn name_servers(fields: &Fields<'_>) -> Vec<String> {
    let items = fields.get("dns").map(|field| field.one_or_more());
    let given = items
        .iter()
        .flatten()
        .filter(|it| it.node.text() != Some(""));
    given
        .filter_map(|item| item.validated(validate::name_server))
        .collect()
}

/// Reads `user`. If the variables of "${UID}:${GID}" are unset, the rest would mean root.
fn user(fields: &Fields<'_>) -> String {
    let user = fields.text("user");
    if let Some(field) = fields.get("user").filter(|_| user.starts_with(':')) {
        field.problem("has no user before the colon: set its variable, or write 0 there for root");
    }
    user
}

/// Converts `extra_hosts` into "name:address" entries. Ignores invalid ones.
fn hosts(fields: &Fields<'_>) -> Vec<String> {
    let Some(given) = fields.get("extra_hosts") else {
        return Vec::new();
    };
    let entry = |field: &Field<'_>, prefix: &str| {
        field.or_ignore(|field| {
            field.read("must be NAME:ADDRESS, e.g. db:10.0.0.5", |text| {
                let text = format!("{prefix}{text}");
                let (name, address) = text.split_once(['=', ':']).ok_or(())?;
                text::domain("host", name.trim()).map_err(drop)?;
                flag_values::extra_host(&format!("{}={}", name.trim(), address.trim()))
                    .map_err(drop)
            })
        })
    };
    if !given.is_map() {
        return given
            .items()
            .iter()
            .filter_map(|line| entry(line, ""))
            .collect();
    }
    let mut all = Vec::new();
    for (name, field) in given.entries() {
        let addresses = field.one_or_more();
        all.extend(
            addresses
                .iter()
                .filter_map(|address| entry(address, &format!("{name}="))),
        );
    }
    all
}
