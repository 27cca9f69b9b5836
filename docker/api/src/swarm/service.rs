//! Services.

use serde::Serialize;
use swarm_proto::v1::{self, UpdateState};
use swarm_text::escape;

use super::endpoint::Endpoint;
use super::extra::WithExtra;
use super::meta::{Meta, Version};
use super::service_spec::{ServiceSpec, insert_defaults};
use super::shown;
use crate::time::time;

/// A service.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Service {
    #[serde(flatten)]
    pub meta: Meta,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spec: Option<WithExtra<ServiceSpec>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous_spec: Option<WithExtra<ServiceSpec>>,
    pub endpoint: Endpoint,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub update_status: Option<UpdateStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_status: Option<ServiceStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job_status: Option<JobStatus>,
    /// Extension: why the service cannot reach its desired state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<Reason>,
}

/// The progress of a rolling update or rollback.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct UpdateStatus {
    pub state: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub completed_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

/// A service's task counts.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceStatus {
    pub running_tasks: u64,
    pub desired_tasks: u64,
    pub completed_tasks: u64,
}

/// A job's latest run.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct JobStatus {
    pub job_iteration: Version,
    pub last_execution: String,
}

/// The cause of a service's problem.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Reason {
    pub code: String,
    pub object: String,
    pub message: String,
}

/// The response to `service create`.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceCreated {
    #[serde(rename = "ID")]
    pub id: String,
    pub warnings: Option<Vec<String>>,
}

/// The response to `service update`.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceUpdated {
    pub warnings: Option<Vec<String>>,
}

/// Returns a service's ID, version and times. The progress of a job is stored in the service, but
/// in Docker it changes neither the version nor the time of the last update.
fn meta(service: &v1::Service) -> Meta {
    let mut meta = service.meta.unwrap_or_default();
    if service.spec.iter().any(v1::ServiceSpec::is_job)
        && let Some(index) = service.version_of_spec()
    {
        meta.version = Some(v1::Version { index });
        meta.updated_at = service.revised_at.or(meta.updated_at);
    }
    Meta::new(&service.id, Some(&meta))
}

fn update_status(service: &v1::Service) -> Option<UpdateStatus> {
    // A rollback starts no run of a job, and only this status ends a Docker client's wait for one.
    if service.is_job() && service.restored_revision != 0 {
        let at = Some(time(service.revised_at.as_ref()));
        return Some(UpdateStatus {
            state: UpdateState::Completed.word(),
            started_at: at.clone(),
            completed_at: at,
            message: Some("rolled back without a run".to_owned()),
        });
    }
    let update = service.update_status.as_ref()?;
    // A waiting Docker client would take the previous version's completion for its own.
    let is_stale = update.state() == UpdateState::Completed
        && update.spec_version.is_some()
        && update.spec_version != service.spec_version;
    (update.state() != UpdateState::Unspecified && !is_stale).then(|| UpdateStatus {
        state: update.state().word(),
        started_at: update.started_at.map(|at| time(Some(&at))),
        completed_at: update.completed_at.map(|at| time(Some(&at))),
        message: (!update.message.is_empty()).then(|| escape(&update.message).into_owned()),
    })
}

impl From<&v1::Service> for Service {
    fn from(service: &v1::Service) -> Self {
        let spec = |spec: &v1::ServiceSpec| shown::spec(spec.into(), spec);
        let mut endpoint = service.endpoint.clone().unwrap_or_default();
        if service.spec.iter().any(shown::is_native) {
            endpoint.spec.get_or_insert_default();
        }
        Self {
            meta: meta(service),
            spec: service.spec.as_ref().map(spec),
            previous_spec: if service.updated_unchanged {
                service.spec.as_ref().map(spec)
            } else {
                service.previous_spec.as_ref().map(spec)
            },
            endpoint: (&endpoint).into(),
            update_status: update_status(service),
            service_status: service.status.as_ref().map(|status| ServiceStatus {
                running_tasks: status.running_tasks,
                desired_tasks: status.desired_tasks,
                completed_tasks: status.completed_tasks,
            }),
            job_status: service.current_run().map(|run| JobStatus {
                job_iteration: Version { index: run.number },
                last_execution: time(run.started_at.as_ref()),
            }),
            reason: None,
        }
    }
}

impl Service {
    /// Converts a service as `swarm service inspect` prints it: with defaults and extensions.
    #[must_use]
    pub fn inspected(mut service: v1::Service) -> Self {
        if let Some(spec) = &mut service.spec {
            insert_defaults(spec);
        }
        Self::extended(&service)
    }

    /// Converts a service, with [extensions](super#extensions).
    #[must_use]
    pub fn extended(service: &v1::Service) -> Self {
        let spec = |spec: &v1::ServiceSpec| shown::spec(ServiceSpec::extended(spec), spec);
        let mut extended = Self {
            spec: service.spec.as_ref().map(spec),
            previous_spec: service.previous_spec.as_ref().map(spec),
            endpoint: Endpoint::extended(&service.endpoint.clone().unwrap_or_default()),
            reason: service.reason.clone().map(|reason| Reason {
                code: reason.code,
                object: reason.object,
                message: reason.message,
            }),
            ..service.into()
        };
        if let Some(update) = &mut extended.update_status {
            update.message.get_or_insert_default();
        }
        extended
    }
}
