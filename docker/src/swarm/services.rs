//! `docker service`

mod restrictions;
mod warnings;

use http::StatusCode;
use swarm_docker_api::swarm::service::{self, ServiceCreated, ServiceUpdated};
use swarm_docker_api::swarm::{service_spec, shown};
use swarm_proto::metadata;
use swarm_proto::v1::{
    CreateServiceRequest, GetServiceRequest, ListServicesRequest, PortConfig, RemoveServiceRequest,
    RollbackServiceRequest, Service, ServiceSpec, UpdateServiceRequest,
};
use tonic::{Code, Status};

use super::registry_auth;
use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult, created, empty, ok};

/// Maximum attempts of an update that conflicts with the progress of a job or a rolling update.
const ATTEMPTS: u32 = 5;

/// `service ls`
pub async fn list(req: ApiRequest) -> ApiResult {
    let filters = req.filters()?;
    filters.only(&["name", "id", "label", "mode", "runtime"])?;
    let modes = filters.of("mode");
    // Unknown modes match no service.
    let known: Vec<String> = modes
        .iter()
        .filter(|mode| {
            let known = ["replicated", "global", "replicated-job", "global-job"];
            known.contains(&mode.as_str())
        })
        .cloned()
        .collect();
    let nothing = known.is_empty() && !modes.is_empty();
    let request = ListServicesRequest {
        filters: Some(filters.common()),
        modes: known,
        with_status: req.query.strict_flag("status")?,
        ..ListServicesRequest::default()
    };
    let mut services = req.api.services(request).await?;
    if nothing || !filters.any("runtime", |runtime| runtime == "container") {
        services.clear();
    }
    ok(&services
        .iter()
        .map(service::Service::from)
        .collect::<Vec<_>>())
}

/// `service inspect`
pub async fn inspect(req: ApiRequest) -> ApiResult {
    let r#ref = req.variable("id").to_owned();
    let service = req
        .api
        .control()
        .get_service(GetServiceRequest { r#ref })
        .await?;
    let mut service = service.into_inner();
    if let Some(spec) = &mut service.spec
        && req.query.strict_flag("insertDefaults")?
    {
        service_spec::insert_defaults(spec);
    }
    ok(&service::Service::from(&service))
}

/// Reads the spec from the request and attaches the registry credentials.
async fn spec(req: &mut ApiRequest) -> Result<ServiceSpec, ApiError> {
    let mut spec = service_spec::from_request(req.value().await?)?;
    let auth = registry_auth(&req.headers)?;
    if let Some(container) = spec.task.as_mut().and_then(|task| task.container.as_mut()) {
        container.pull_auth = auth;
    }
    shown::mark_as_sent(&mut spec);
    Ok(spec)
}

/// Converts the error of a failed service create or update. If the service names a node-local
/// bridge, the managers report it as missing; Docker's error that services need swarm-scoped
/// networks is returned instead. A missing secret or config makes the request invalid.
async fn write_error(req: &ApiRequest, status: Status) -> ApiError {
    let [field, missing] = [metadata::FIELD, metadata::MISSING]
        .map(|key| metadata::values(status.metadata(), key).concat());
    let is_of_network = field == "task.networks";
    if is_of_network
        && !missing.is_empty()
        && let Some(handle) = req.api.containers()
        && let Ok(bridge) = handle.network(&missing).await
    {
        let text = format!(
            "The network {} cannot be used with services. Only networks scoped to the swarm can be used, \
             such as those created with the overlay driver.",
            bridge.network.name
        );
        return ApiError::forbidden(text);
    }
    // Clients take status 404 to mean that the service is missing.
    if status.code() == Code::NotFound && !field.is_empty() && !is_of_network {
        return ApiError::bad_request(status.message());
    }
    ApiError::from_write_status(status)
}

/// `service create`
pub async fn create(mut req: ApiRequest) -> ApiResult {
    let spec = spec(&mut req).await?;
    let request = CreateServiceRequest { spec: Some(spec) };
    let made = match req.api.control().create_service(request).await {
        Ok(made) => made.into_inner(),
        Err(status) => return Err(write_error(&req, status).await),
    };
    let service = made.service.unwrap_or_default();
    let warnings = warnings::collect(&req.api, &service, made.warnings).await;
    let id = service.id;
    created(&ServiceCreated { id, warnings })
}

/// `service update`, `scale` and `rollback`
pub async fn update(mut req: ApiRequest) -> ApiResult {
    let spec = spec(&mut req).await?;
    let seen = req.query.object_version("service")?;
    let is_rollback = match req.query.get("rollback") {
        "" | "none" => false,
        "previous" => true,
        other => {
            return Err(ApiError::bad_request(format!(
                "unrecognized rollback option {other}"
            )));
        }
    };
    let failures = req.api.failed_lookups();
    let is_unresolved = spec
        .container()
        .is_some_and(|it| failures.contains(&it.image));
    let mut kept_image = None;
    let mut control = req.api.control();
    let mut attempt = 1;
    let written = loop {
        let r#ref = req.variable("id").to_owned();
        let service = control.get_service(GetServiceRequest { r#ref }).await?;
        let service = service.into_inner();
        let version = expected_version(&service, seen);
        let is_current = version == service.version();
        if is_rollback && service.updated_unchanged && service.previous_spec.is_none() {
            return ok(&ServiceUpdated::default());
        }
        let written = if is_rollback {
            let request = RollbackServiceRequest {
                r#ref: service.id,
                version,
                to: 0,
            };
            control.rollback_service(request).await
        } else {
            let mut spec = spec.clone();
            if let Some(old) = service.spec.as_ref().filter(|_| is_unresolved) {
                kept_image = spec.keep_deployed_image(old);
            }
            let spec = merged(&service, spec);
            restrictions::check_kept(&service, &spec)?;
            let request = UpdateServiceRequest {
                replace_route_options: true,
                service_id: service.id,
                version,
                spec: Some(spec),
            };
            control.update_service(request).await
        };
        match written {
            Err(status) if status.code() == Code::Aborted && is_current && attempt < ATTEMPTS => {
                attempt += 1
            }
            written => break written,
        }
    };
    match written {
        Ok(response) => {
            let mut warnings = metadata::warnings(&response);
            warnings.extend(kept_image);
            let warnings = warnings::collect(&req.api, response.get_ref(), warnings).await;
            ok(&ServiceUpdated { warnings })
        }
        Err(status) => Err(write_error(&req, status).await),
    }
}

/// Returns the version on which to make an update conditional. That is the current version if the
/// spec has not changed since the client read `seen`, whatever progress a job or update has made.
fn expected_version(service: &Service, seen: u64) -> u64 {
    match service.version_of_spec() {
        Some(changed) if (changed..service.version()).contains(&seen) => service.version(),
        _ => seen,
    }
}

/// Returns the spec that a client has sent, with the settings of `old` that Docker's API lacks.
fn merged(old: &Service, mut new: ServiceSpec) -> ServiceSpec {
    keep_addresses(old, &mut new);
    keep_policies(old, &mut new);
    if let Some(old) = &old.spec {
        shown::keep_unchanged(old, &mut new);
        rerun_relabelled_job(old, &mut new);
    }
    new
}

/// Docker's schedulers run a job again by changing one of its labels.
fn rerun_relabelled_job(old: &ServiceSpec, new: &mut ServiceSpec) {
    let is_relabelled = old.annotations != new.annotations && old.task == new.task;
    if is_relabelled && new.is_job() && old.schedule.is_none() && new.schedule.is_none() {
        let task = new.task.get_or_insert_default();
        task.force_update = task.force_update.wrapping_add(1);
    }
}

/// Copies the bind address of each unchanged published port from `old` to `new`. Docker's API has
/// no field for that address, so an update would otherwise erase it.
///
/// A port on several addresses looks like a duplicate to Docker's clients, which may send it only
/// once. It keeps all its addresses.
fn keep_addresses(old: &Service, new: &mut ServiceSpec) {
    let old = old.spec.as_ref().and_then(|spec| spec.endpoint.as_ref());
    let (Some(old), Some(new)) = (old, new.endpoint.as_mut()) else {
        return;
    };
    let as_sent = |port: &PortConfig| PortConfig {
        address: String::new(),
        ..port.as_requested()
    };
    let sent = new.ports.clone();
    let mut unused: Vec<&PortConfig> = old.ports.iter().collect();
    for port in &mut new.ports {
        if let Some(index) = unused.iter().position(|old| as_sent(old) == *port) {
            port.address.clone_from(&unused.remove(index).address);
        }
    }
    unused.retain(|old| !old.address.is_empty() && sent.contains(&as_sent(old)));
    new.ports
        .extend(unused.into_iter().map(PortConfig::as_requested));
}

/// Copies the autoscaling range, schedule, dependencies, backend preference, pull policy and
/// `--on-silence` from `old` to `new`. Docker's API has no fields for them, so an update would
/// otherwise erase them.
fn keep_policies(old: &Service, new: &mut ServiceSpec) {
    let Some(old) = &old.spec else { return };
    if let (Some(range), Some(mode)) = (old.autoscale(), new.replicated()) {
        // A replica count outside the range turns autoscaling off.
        let replicas = mode.replicas.unwrap_or(1);
        new.replicate(
            replicas,
            (range.min..=range.max).contains(&replicas).then_some(range),
        );
    }
    new.schedule.clone_from(&old.schedule);
    new.depends_on.clone_from(&old.depends_on);
    new.prefer_backends = old.prefer_backends;
    if let (Some(old), Some(new)) = (&old.task, &mut new.task) {
        new.silence = old.silence;
        if let (Some(old), Some(new)) = (&old.container, &mut new.container) {
            new.pull_policy = old.pull_policy;
        }
    }
}

/// `service rm`
pub async fn remove(req: ApiRequest) -> ApiResult {
    let r#ref = req.variable("id").to_owned();
    req.api
        .control()
        .remove_service(RemoveServiceRequest { r#ref, version: 0 })
        .await
        .map_err(ApiError::from_write_status)?;
    Ok(empty(StatusCode::OK))
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{EndpointSpec, Meta, PullPolicy, Version};

    use super::*;

    #[test]
    fn a_version_is_valid_until_the_spec_changes() {
        let version = |index| Some(Version { index });
        let mut service = Service {
            meta: Some(Meta {
                version: version(9),
                ..Meta::default()
            }),
            spec_version: version(5),
            previous_spec_version: version(2),
            ..Service::default()
        };
        assert_eq!(
            [4, 5, 7, 9, 10].map(|seen| expected_version(&service, seen)),
            [4, 9, 9, 9, 10]
        );
        // The service was scaled at an unknown version.
        service.previous_spec_version = version(5);
        assert_eq!(expected_version(&service, 7), 7);
    }

    #[test]
    fn an_update_keeps_the_pull_policy() {
        let body = serde_json::json!({"TaskTemplate": {"ContainerSpec": {"Image": "nginx"}}});
        let sent = service_spec::from_request(body).unwrap();
        let mut stored = sent.clone();
        let container = stored.task.as_mut().unwrap().container.as_mut().unwrap();
        container.set_pull_policy(PullPolicy::Never);
        let old = Service {
            spec: Some(stored.clone()),
            ..Service::default()
        };
        assert_eq!(merged(&old, sent), stored);
    }

    #[test]
    fn a_port_keeps_the_address_that_dockers_clients_do_not_know() {
        let port = |published_port, address: &str| PortConfig {
            published_port,
            target_port: 80,
            address: address.to_owned(),
            ..PortConfig::default()
        };
        let spec = |ports: Vec<PortConfig>| ServiceSpec {
            endpoint: Some(EndpointSpec { mode: 0, ports }),
            ..ServiceSpec::default()
        };
        let old = Service {
            spec: Some(spec(vec![port(1, "10.0.0.1"), port(2, "10.0.0.2")])),
            ..Service::default()
        };
        let mut new = spec(vec![port(2, ""), port(3, "")]);
        keep_addresses(&old, &mut new);
        assert_eq!(new, spec(vec![port(2, "10.0.0.2"), port(3, "")]));

        let both = spec(vec![port(1, "0.0.0.0"), port(1, "::")]);
        let old = Service {
            spec: Some(both.clone()),
            ..Service::default()
        };
        for copies in [1, 2] {
            let mut new = spec(vec![port(1, ""); copies]);
            keep_addresses(&old, &mut new);
            assert_eq!(new, both);
        }
    }
}
