//! A service's spec.
//!
//! Unset fields are omitted, because clients compare specs and send them back.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use swarm_proto::defaults;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{self, FailureAction, UpdateOrder};

use super::endpoint::EndpointSpec;
use super::extra;
use super::keyword::parse;
use super::meta::Empty;
use super::task_spec::{NetworkAttachmentConfig, TaskSpec};
use crate::common::{ConvertError, read};
use crate::serialize::is_default;
use crate::time::{nanos, nonzero_span, span, std_nanos};

/// The part of a service's spec that protobuf can represent. The rest is kept in `docker_extra`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceSpec {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub task_template: TaskSpec,
    pub mode: ServiceMode,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub update_config: Option<UpdateConfig>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollback_config: Option<UpdateConfig>,
    /// Deprecated by Docker. Moved into the task template, unless the template has its own
    /// networks.
    #[serde(skip_serializing)]
    pub networks: Vec<NetworkAttachmentConfig>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint_spec: Option<EndpointSpec>,
    /// Extension: when a job runs.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<Schedule>,
    /// Extension: the services that this one waits for.
    #[serde(skip_deserializing, skip_serializing_if = "is_default")]
    pub depends_on: Vec<Dependency>,
    /// Extension: where the service is reached by HTTPS.
    #[serde(skip_deserializing, skip_serializing_if = "is_default")]
    pub routes: Vec<Route>,
    /// Extension: "node" or "site", if nearby backends are preferred.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub prefer_backends: Option<String>,
}

/// The schedule of a job.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Schedule {
    pub cron: String,
    pub time_zone: String,
    pub overlap: &'static str,
}

/// A service that another one waits for.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Dependency {
    pub service: String,
    pub condition: &'static str,
}

/// Converts a request body. Fields without a protobuf equivalent go into `docker_extra`.
///
/// # Errors
/// Fails if a field has the wrong type or requests an unsupported feature.
pub fn from_request(mut body: Value) -> Result<v1::ServiceSpec, ConvertError> {
    let given = read::<ServiceSpec>(body.clone())?;
    let container = given.task_template.container_spec.as_ref();
    let hosts = container.map(|container| container.hosts.clone());
    let mut spec = v1::ServiceSpec::try_from(given)?;
    // The deprecated top-level `Networks` is stored in the task template instead.
    if let Some(body) = body.as_object_mut() {
        body.retain(|key, _| !key.eq_ignore_ascii_case("Networks"));
    }
    // Hooks cannot be set here, and `docker_extra` would show their variables to every reader.
    if let Some(template) = body.get_mut("TaskTemplate").and_then(Value::as_object_mut) {
        template.remove("PreStart");
    }
    let written = ServiceSpec::from(&spec);
    spec.docker_extra = extra::extract(&body, &written);
    // Protobuf has one entry per host name, which loses the layout of the lines.
    if hosts
        != written
            .task_template
            .container_spec
            .map(|container| container.hosts)
    {
        let mut extra = extra::parse(&spec.docker_extra);
        extra::merge(
            &mut extra,
            json!({"TaskTemplate": {"ContainerSpec": {"Hosts": hosts}}}),
        );
        spec.docker_extra = extra.to_string();
    }
    Ok(spec)
}

/// Fills unset fields with their defaults, as `service inspect` shows them.
pub fn insert_defaults(spec: &mut v1::ServiceSpec) {
    let duration = |duration| span(std_nanos(duration));
    for config in [&mut spec.update, &mut spec.rollback] {
        let config = config.get_or_insert_with(|| v1::UpdateConfig {
            parallelism: defaults::UPDATE_PARALLELISM,
            ..v1::UpdateConfig::default()
        });
        config
            .monitor
            .get_or_insert(duration(defaults::UPDATE_MONITOR));
    }
    spec.endpoint.get_or_insert_default();
    let task = spec.task.get_or_insert_default();
    let resources = task.resources.get_or_insert_default();
    resources.limits.get_or_insert_default();
    resources.reservations.get_or_insert_default();
    task.placement.get_or_insert_default();
    let restart = task.restart.get_or_insert_default();
    restart
        .delay
        .get_or_insert(duration(defaults::RESTART_DELAY));
    if let Some(container) = &mut task.container {
        container
            .stop_grace_period
            .get_or_insert(duration(defaults::STOP_GRACE));
    }
}

/// A host name and path prefix under which a service is reached by HTTPS.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Route {
    /// The host name.
    pub host: String,
    /// The path prefix; empty for every path.
    pub path: String,
    /// The tasks' port.
    pub port: u32,
    /// The secret with the certificate; empty if it comes by ACME.
    #[serde(rename = "TLSSecret")]
    pub tls_secret: String,
    /// Maximum size of a request body in bytes; 0 is the default.
    pub max_body: u64,
    /// The host name and path to which clients are redirected.
    #[serde(skip_serializing_if = "is_default")]
    pub redirect: String,
    /// The secret with the users who have access.
    #[serde(skip_serializing_if = "is_default")]
    pub basic_auth: String,
    /// The service that decides on each request, as "SERVICE:PORT[/PATH]".
    #[serde(skip_serializing_if = "is_default")]
    pub forward_auth: String,
    /// The headers of that service's response that the tasks get.
    #[serde(skip_serializing_if = "is_default")]
    pub forward_auth_headers: Vec<String>,
    /// The addresses and networks that have access.
    #[serde(skip_serializing_if = "is_default")]
    pub allow: Vec<String>,
    /// Whether CORS preflight requests need no login.
    #[serde(skip_serializing_if = "is_default")]
    pub allow_preflight: bool,
    /// The headers of every response; an empty value removes one.
    #[serde(skip_serializing_if = "is_default")]
    pub headers: BTreeMap<String, String>,
    /// Whether the path prefix is removed from requests.
    #[serde(skip_serializing_if = "is_default")]
    pub strip_prefix: bool,
    /// Whether a cookie keeps each client on one task.
    #[serde(skip_serializing_if = "is_default")]
    pub affinity: bool,
    /// Time until a response must begin, in nanoseconds.
    #[serde(skip_serializing_if = "is_default")]
    pub timeout: i64,
}

impl From<&v1::Route> for Route {
    fn from(route: &v1::Route) -> Self {
        let auth = route.forward_auth.as_ref();
        let target = auth.map(|it| format!("{}:{}{}", it.service, it.port, it.path));
        Self {
            host: route.host.clone(),
            path: route.path.clone(),
            port: route.port,
            tls_secret: route.tls_secret.clone(),
            max_body: route.max_body,
            redirect: route.redirect.clone(),
            basic_auth: route.basic_auth.clone(),
            forward_auth: target.unwrap_or_default(),
            forward_auth_headers: auth.map(|it| it.headers.clone()).unwrap_or_default(),
            allow: route.allow.clone(),
            allow_preflight: route.allow_preflight,
            headers: route.response_headers.clone(),
            strip_prefix: route.strip_prefix,
            affinity: route.affinity,
            timeout: route.timeout.as_ref().map_or(0, nanos),
        }
    }
}

impl From<&v1::ServiceSpec> for ServiceSpec {
    fn from(spec: &v1::ServiceSpec) -> Self {
        let v1::Annotations { name, labels } = spec.annotations.clone().unwrap_or_default();
        Self {
            name,
            labels,
            task_template: spec
                .task
                .as_deref()
                .unwrap_or(&v1::TaskSpec::default())
                .into(),
            mode: spec
                .mode
                .as_ref()
                .unwrap_or(&v1::ServiceMode::default())
                .into(),
            update_config: spec.update.as_ref().map(Into::into),
            rollback_config: spec.rollback.as_ref().map(Into::into),
            endpoint_spec: spec.endpoint.as_ref().map(Into::into),
            ..Self::default()
        }
    }
}

impl ServiceSpec {
    /// Converts a spec, with [extensions](super#extensions).
    #[must_use]
    pub fn extended(spec: &v1::ServiceSpec) -> Self {
        let depends_on = spec.depends_on.iter().map(|dependency| Dependency {
            service: dependency.service.clone(),
            condition: dependency.condition().word(),
        });
        let mut extended = Self {
            task_template: TaskSpec::extended(
                spec.task.as_deref().unwrap_or(&v1::TaskSpec::default()),
            ),
            endpoint_spec: Some(EndpointSpec::extended(
                &spec.endpoint.clone().unwrap_or_default(),
            )),
            schedule: spec.schedule.as_ref().map(|schedule| Schedule {
                cron: schedule.cron.clone(),
                time_zone: schedule.time_zone.clone(),
                overlap: schedule.overlap().word(),
            }),
            depends_on: depends_on.collect(),
            prefer_backends: match spec.backend_preference() {
                v1::BackendPreference::Any => None,
                nearby => Some(nearby.word().to_owned()),
            },
            routes: spec.routes().iter().map(Into::into).collect(),
            ..spec.into()
        };
        if let Some(replicated) = &mut extended.mode.replicated {
            replicated.autoscale = spec.autoscale().map(Into::into);
        }
        extended
    }
}

impl TryFrom<ServiceSpec> for v1::ServiceSpec {
    type Error = ConvertError;

    fn try_from(spec: ServiceSpec) -> Result<Self, ConvertError> {
        let mut template = spec.task_template;
        if template.networks.is_empty() {
            template.networks = spec.networks;
        }
        Ok(Self {
            annotations: Some(v1::Annotations {
                name: spec.name,
                labels: spec.labels,
            }),
            task: Some(v1::TaskSpec::try_from(template)?.into()),
            mode: Some(spec.mode.try_into()?),
            update: spec.update_config.map(TryInto::try_into).transpose()?,
            rollback: spec.rollback_config.map(TryInto::try_into).transpose()?,
            endpoint: spec.endpoint_spec.map(TryInto::try_into).transpose()?,
            ..Self::default()
        })
    }
}

/// The service mode. At most one field is set.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceMode {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replicated: Option<Replicated>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub global: Option<Empty>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replicated_job: Option<ReplicatedJob>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub global_job: Option<Empty>,
}

/// Settings of a replicated service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Replicated {
    pub replicas: Option<u64>,
    /// Extension: autoscaling.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub autoscale: Option<Autoscale>,
}

/// Settings of a replicated job.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ReplicatedJob {
    pub max_concurrent: Option<u64>,
    pub total_completions: Option<u64>,
}

/// The range of an autoscaled service's replica count, and the usage per task to aim for.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Autoscale {
    pub min: u64,
    pub max: u64,
    pub target: Usage,
    pub down_delay: Option<i64>,
}

/// A task's CPU, memory and request usage. `requests` is the number of requests per second.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Usage {
    #[serde(rename = "NanoCPUs")]
    pub nano_cpus: u64,
    pub memory_bytes: u64,
    pub requests: u64,
}

impl From<v1::Autoscale> for Autoscale {
    fn from(autoscale: v1::Autoscale) -> Self {
        let [nano_cpus, memory_bytes, requests] = autoscale.target.unwrap_or_default().parts();
        Self {
            min: autoscale.min,
            max: autoscale.max,
            target: Usage {
                nano_cpus,
                memory_bytes,
                requests,
            },
            down_delay: autoscale.down_delay.as_ref().map(nanos),
        }
    }
}

impl From<&v1::ServiceMode> for ServiceMode {
    fn from(mode: &v1::ServiceMode) -> Self {
        let replicated = |replicas: Option<u64>| Replicated {
            replicas: replicas.or(Some(1)),
            autoscale: None,
        };
        let mut converted = Self::default();
        match &mode.mode {
            None => converted.replicated = Some(replicated(None)),
            Some(Mode::Replicated(mode)) => converted.replicated = Some(replicated(mode.replicas)),
            Some(Mode::Global(_)) => converted.global = Some(Empty {}),
            Some(Mode::ReplicatedJob(job)) => {
                converted.replicated_job = Some(ReplicatedJob {
                    max_concurrent: Some(job.at_once()),
                    total_completions: Some(job.total()),
                });
            }
            Some(Mode::GlobalJob(_)) => converted.global_job = Some(Empty {}),
        }
        converted
    }
}

impl TryFrom<ServiceMode> for v1::ServiceMode {
    type Error = ConvertError;

    fn try_from(mode: ServiceMode) -> Result<Self, ConvertError> {
        let mode = match (
            mode.replicated,
            mode.global,
            mode.replicated_job,
            mode.global_job,
        ) {
            (replicated, None, None, None) => Mode::Replicated(v1::ReplicatedMode {
                replicas: replicated.and_then(|mode| mode.replicas).or(Some(1)),
                autoscale: None,
            }),
            (None, Some(_), None, None) => Mode::Global(v1::GlobalMode {}),
            (None, None, Some(job), None) => Mode::ReplicatedJob(v1::ReplicatedJob {
                total_completions: job.total_completions,
                max_concurrent: job.max_concurrent,
            }),
            (None, None, None, Some(_)) => Mode::GlobalJob(v1::GlobalJob {}),
            _ => return Err(ConvertError::invalid("must specify only one service mode")),
        };
        Ok(Self { mode: Some(mode) })
    }
}

/// Settings of a rolling update or rollback. Durations are in nanoseconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateConfig {
    pub parallelism: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delay: Option<i64>,
    pub failure_action: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub monitor: Option<i64>,
    #[serde(serialize_with = "crate::serialize::float")]
    pub max_failure_ratio: f64,
    pub order: String,
}

impl From<&v1::UpdateConfig> for UpdateConfig {
    fn from(config: &v1::UpdateConfig) -> Self {
        Self {
            parallelism: config.parallelism,
            delay: config.delay.as_ref().map(nanos),
            failure_action: config.failure_action().word().to_owned(),
            monitor: config.monitor.as_ref().map(nanos),
            // Convert through text, because `f64::from` turns 0.1 into 0.10000000149011612.
            max_failure_ratio: config
                .max_failure_ratio
                .to_string()
                .parse()
                .unwrap_or_default(),
            order: config.order().word().to_owned(),
        }
    }
}

impl TryFrom<UpdateConfig> for v1::UpdateConfig {
    type Error = ConvertError;

    fn try_from(config: UpdateConfig) -> Result<Self, ConvertError> {
        Ok(Self {
            parallelism: config.parallelism,
            delay: config.delay.and_then(nonzero_span),
            failure_action: parse::<FailureAction>(
                "update failure action",
                &config.failure_action,
            )?
            .into(),
            monitor: config.monitor.and_then(nonzero_span),
            max_failure_ratio: config.max_failure_ratio as f32,
            order: parse::<UpdateOrder>("update order", &config.order)?.into(),
            order_is_default: config.order.is_empty(),
        })
    }
}
