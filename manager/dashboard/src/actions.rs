//! Changes made from the dashboard. They use the same requests and checks as the CLI.
//!
//! `confirmed` is the fingerprint of what the dialog showed; see [`crate::plans`]. An action checks it
//! against the object that it reads, and makes its write conditional on that object's version.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};
use swarm_docker_http::Services;
use swarm_proto::confirmation;
use swarm_proto::defaults::MESSAGE_MAX;
use swarm_proto::image::ImageRef;
use swarm_proto::keyword::Keyword as _;
use swarm_proto::metadata::warnings;
use swarm_proto::v1::control_client::ControlClient;
use swarm_proto::v1::node_local_client::NodeLocalClient;
use swarm_proto::v1::{
    GetNodeRequest, GetServiceRequest, NodeAvailability, RegistryAuth, RemoveServiceRequest,
    ResolveImageRequest, RollbackServiceRequest, Service, ServiceSpec, UndoStackRequest,
    UpdateNodeRequest, UpdateServiceRequest,
};
use swarm_store::{State, Store};
use tonic::{Code, Status};

use crate::plans;

/// Timeout for resolving a tag to a digest.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum attempts of a write that conflicts with other changes, such as the progress of an update.
const ATTEMPTS: usize = 10;

/// Returns a client of the managers' Control API.
pub fn control(services: &Services) -> ControlClient<Services> {
    ControlClient::new(services.clone()).max_decoding_message_size(MESSAGE_MAX)
}

/// Repeats a conditional write while the object's version changes under it.
async fn retrying<T, F: Future<Output = Result<T, Status>>>(
    attempt: impl Fn() -> F,
) -> Result<T, Status> {
    for _ in 1..ATTEMPTS {
        match attempt().await {
            Err(status) if status.code() == Code::Aborted => {}
            result => return result,
        }
    }
    attempt().await
}

/// Reads a service. Fails if it has changed since its dialog was shown.
async fn confirmed_service(
    services: &Services,
    id: &str,
    confirmed: &str,
) -> Result<Service, Status> {
    let request = GetServiceRequest {
        r#ref: id.to_owned(),
    };
    let service = control(services).get_service(request).await?.into_inner();
    let subject = format!("service {}", service.name());
    confirmation::check(confirmed, &confirmation::of_service(&service), &subject)?;
    Ok(service)
}

/// Changes a service's spec, and returns the managers' warnings.
async fn change(
    services: &Services,
    id: &str,
    confirmed: &str,
    change: impl Fn(&mut ServiceSpec) -> Result<(), Status>,
) -> Result<Vec<String>, Status> {
    retrying(|| async {
        let service = confirmed_service(services, id, confirmed).await?;
        let version = service.version();
        let mut spec = service.spec.unwrap_or_default();
        change(&mut spec)?;
        let request = UpdateServiceRequest {
            replace_route_options: true,
            service_id: service.id,
            version,
            spec: Some(spec),
        };
        Ok(warnings(&control(services).update_service(request).await?))
    })
    .await
}

/// Sets a fixed number of replicas, which turns autoscaling off. `from` is the number that the dialog
/// showed, which the autoscaler changes without changing the fingerprint.
pub async fn scale(
    services: &Services,
    id: &str,
    confirmed: &str,
    from: Option<u64>,
    replicas: u64,
) -> Result<(), Status> {
    change(services, id, confirmed, |spec| {
        if spec.replicated().is_none() {
            return Err(Status::invalid_argument(
                "scale can only be used with replicated mode",
            ));
        }
        if from.is_some() && from != plans::replicas(spec) {
            return Err(confirmation::outdated(&format!("service {}", spec.name())));
        }
        spec.replicate(replicas, None);
        Ok(())
    })
    .await
    .map(drop)
}

/// Returns the credentials stored in `spec`, if `image` is in the registry that they are for.
fn credentials(spec: &ServiceSpec, image: &str) -> Option<RegistryAuth> {
    let container = spec.container()?;
    let old = ImageRef::parse(&container.image).ok()?;
    let is_same = old.registry() == ImageRef::parse(image).ok()?.registry();
    container.pull_auth.clone().filter(|_| is_same)
}

/// Sets a service's image, pinned to the registry's current digest. Returns the managers' warnings.
pub async fn update(
    services: &Services,
    state: &State,
    id: &str,
    confirmed: &str,
    image: &str,
) -> Result<Vec<String>, Status> {
    if image.is_empty() {
        return Err(Status::invalid_argument("an image name is required"));
    }
    // The API never returns a service's credentials, so they come from the replica.
    let stored = state.service(id).and_then(|service| service.spec.as_ref());
    let request = ResolveImageRequest {
        image: image.to_owned(),
        auth: stored.and_then(|spec| credentials(spec, image)),
        service: stored.map(|spec| spec.name().to_owned()),
        ..ResolveImageRequest::default()
    };
    let mut local = NodeLocalClient::new(services.clone());
    let found = tokio::time::timeout(REGISTRY_TIMEOUT, local.resolve_image(request)).await;
    let found = found.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response")));
    let mut wanted = stored.cloned().unwrap_or_default();
    let task = wanted.task.get_or_insert_default();
    image.clone_into(&mut task.container.get_or_insert_default().image);
    let mut warnings = Vec::new();
    match found.map(tonic::Response::into_inner) {
        Ok(resolved) => {
            task.container.get_or_insert_default().image = resolved.image;
            if !resolved.platforms.is_empty() {
                task.placement.get_or_insert_default().platforms = resolved.platforms;
            }
        }
        // Another user has pushed the tag, so the managers choose the image.
        Err(status) if status.code() == Code::FailedPrecondition => {}
        Err(status) => match stored.and_then(|old| wanted.keep_deployed_image(old)) {
            Some(warning) => warnings.push(warning),
            None if status.code() == Code::NotFound => return Err(status),
            // As in the CLI, each node resolves a new tag itself.
            None => {}
        },
    }
    let wanted = wanted.task.unwrap_or_default();
    let changed = change(services, id, confirmed, |spec| {
        let task = spec.task.get_or_insert_default();
        if let Some(container) = &wanted.container {
            let own = task.container.get_or_insert_default();
            own.image.clone_from(&container.image);
        }
        if let Some(placement) = &wanted.placement {
            let own = task.placement.get_or_insert_default();
            own.platforms.clone_from(&placement.platforms);
        }
        Ok(())
    });
    warnings.extend(changed.await?);
    Ok(warnings)
}

/// Replaces a service's tasks without changing their configuration.
pub async fn restart(services: &Services, id: &str, confirmed: &str) -> Result<(), Status> {
    change(services, id, confirmed, |spec| {
        spec.task.get_or_insert_default().force_update += 1;
        Ok(())
    })
    .await
    .map(drop)
}

/// Rolls a service back to revision `to`, or to the previous one if that is 0.
pub async fn roll_back(
    services: &Services,
    id: &str,
    confirmed: &str,
    to: u64,
) -> Result<(), Status> {
    retrying(|| async {
        let service = confirmed_service(services, id, confirmed).await?;
        let request = RollbackServiceRequest {
            version: service.version(),
            r#ref: service.id,
            to,
        };
        control(services).rollback_service(request).await.map(drop)
    })
    .await
}

/// Removes a service. Its volumes stay.
pub async fn remove(services: &Services, id: &str, confirmed: &str) -> Result<(), Status> {
    retrying(|| async {
        let service = confirmed_service(services, id, confirmed).await?;
        let request = RemoveServiceRequest {
            version: service.version(),
            r#ref: service.id,
        };
        control(services).remove_service(request).await.map(drop)
    })
    .await
}

/// Returns the plan that reverts a stack's last deployment. Carries it out only if it is `confirmed`.
pub async fn undo_stack(services: &Services, name: &str, confirmed: &str) -> Result<Value, Status> {
    let request = UndoStackRequest {
        name: name.to_owned(),
        dry_run: confirmed.is_empty(),
        confirmed: confirmed.to_owned(),
        ..UndoStackRequest::default()
    };
    let plan = control(services).undo_stack(request).await?.into_inner();
    let steps = plan.steps.iter().map(|step| {
        let action = step.action().as_str_name().trim_start_matches("STACK_ACTION_");
        json!({"action": action.to_lowercase(), "kind": step.kind().word(), "name": step.name, "detail": step.detail})
    });
    Ok(json!({
        "steps": steps.collect::<Value>(),
        "warnings": plan.warnings,
        "undoes": plan.undoes,
        "fingerprint": plan.fingerprint,
    }))
}

/// Sets a node's availability to "active", "pause" or "drain". As with `swarm node drain`, a drain
/// moves the tasks gradually. A confirmed request fails if the node has a task that is not `listed`.
pub async fn set_availability(
    services: &Services,
    store: &Store,
    id: &str,
    confirmed: &str,
    listed: &BTreeSet<String>,
    availability: &str,
) -> Result<(), Status> {
    let availability = NodeAvailability::from_word(availability)
        .ok_or_else(|| Status::invalid_argument("availability must be active, pause or drain"))?;
    retrying(|| async {
        let request = GetNodeRequest {
            r#ref: id.to_owned(),
        };
        // This read also brings the local replica up to date.
        let node = control(services).get_node(request).await?.into_inner();
        let subject = format!("node {}", node.hostname());
        confirmation::check(confirmed, &plans::node_fingerprint(&node), &subject)?;
        if !confirmed.is_empty() && !plans::tasks_on(&store.state(), &node.id).is_subset(listed) {
            return Err(confirmation::outdated(&subject));
        }
        let version = node.version();
        let mut spec = node.spec.unwrap_or_default();
        spec.set_availability(availability);
        spec.rolling_drain = availability == NodeAvailability::Drain;
        let request = UpdateNodeRequest {
            node_id: node.id,
            version,
            spec: Some(spec),
        };
        control(services).update_node(request).await.map(drop)
    })
    .await
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::ContainerSpec;

    use super::*;

    #[test]
    fn stored_credentials_are_used_only_for_their_registry() {
        let mut spec = ServiceSpec::default();
        spec.task.get_or_insert_default().container = Some(ContainerSpec {
            image: "registry.example/shop/web:1".to_owned(),
            pull_auth: Some(RegistryAuth::default()),
            ..ContainerSpec::default()
        });
        assert!(credentials(&spec, "registry.example/shop/web:2").is_some());
        for other in ["other.example/shop/web:2", "shop/web:2", "not an image"] {
            assert_eq!(credentials(&spec, other), None, "{other}");
        }
    }
}
