//! What people do by the page: the same requests as those of the command, with the same checks.

use swarm_docker::Services;
use swarm_docker::answer::Refusal;
use swarm_proto::defaults::MESSAGE_MAX;
use swarm_proto::v1::control_client::ControlClient;
use swarm_proto::v1::node_local_client::NodeLocalClient;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    GetNodeRequest, GetServiceRequest, NodeAvailability, ReplicatedMode, ResolveImageRequest,
    RollbackServiceRequest, ServiceMode, ServiceSpec, UpdateNodeRequest, UpdateServiceRequest,
};

/// The managers' API.
pub fn control(services: &Services) -> ControlClient<Services> {
    ControlClient::new(services.clone()).max_decoding_message_size(MESSAGE_MAX)
}

async fn change(
    services: &Services,
    id: &str,
    change: impl FnOnce(&mut ServiceSpec) -> Result<(), Refusal>,
) -> Result<(), Refusal> {
    let mut control = control(services);
    let request = GetServiceRequest {
        r#ref: id.to_owned(),
    };
    let service = control.get_service(request).await?.into_inner();
    let version = service.version();
    let mut spec = service.spec.unwrap_or_default();
    change(&mut spec)?;
    let request = UpdateServiceRequest {
        service_id: service.id,
        version,
        spec: Some(spec),
    };
    control.update_service(request).await?;
    Ok(())
}

/// So many replicas from now on.
pub async fn scale(services: &Services, id: &str, replicas: u64) -> Result<(), Refusal> {
    change(services, id, |spec| {
        let mode = spec.mode.and_then(|mode| mode.mode);
        if !matches!(mode, None | Some(Mode::Replicated(_))) {
            return Err(Refusal::bad("scale can only be used with replicated mode"));
        }
        spec.mode = Some(ServiceMode {
            mode: Some(Mode::Replicated(ReplicatedMode {
                replicas: Some(replicas),
                autoscale: None,
            })),
        });
        Ok(())
    })
    .await
}

/// Another image, with the digest that its registry has now.
pub async fn update(services: &Services, id: &str, image: &str) -> Result<(), Refusal> {
    if image.is_empty() {
        return Err(Refusal::bad("name an image"));
    }
    let request = ResolveImageRequest {
        image: image.to_owned(),
        auth: None,
    };
    let mut local = NodeLocalClient::new(services.clone());
    let resolved = match local.resolve_image(request).await {
        Ok(resolved) => resolved.into_inner(),
        Err(status) if status.code() == tonic::Code::NotFound => return Err(status.into()),
        // As with the command: each node asks for itself.
        Err(_) => Default::default(),
    };
    change(services, id, |spec| {
        let task = spec.task.get_or_insert_default();
        let container = task.container.get_or_insert_default();
        match resolved.image.as_str() {
            "" => image.clone_into(&mut container.image),
            pinned => pinned.clone_into(&mut container.image),
        }
        if !resolved.platforms.is_empty() {
            task.placement.get_or_insert_default().platforms = resolved.platforms;
        }
        Ok(())
    })
    .await
}

/// New tasks for the same spec.
pub async fn restart(services: &Services, id: &str) -> Result<(), Refusal> {
    change(services, id, |spec| {
        spec.task.get_or_insert_default().force_update += 1;
        Ok(())
    })
    .await
}

/// The version before.
pub async fn roll_back(services: &Services, id: &str) -> Result<(), Refusal> {
    let request = RollbackServiceRequest {
        r#ref: id.to_owned(),
        ..RollbackServiceRequest::default()
    };
    control(services).rollback_service(request).await?;
    Ok(())
}

/// Sets a node to "active", "pause" or "drain". A drain is rolling, like `swarm node drain`.
pub async fn set_availability(services: &Services, id: &str, wish: &str) -> Result<(), Refusal> {
    let wish = match wish {
        "active" => NodeAvailability::Active,
        "pause" => NodeAvailability::Pause,
        "drain" => NodeAvailability::Drain,
        _ => return Err(Refusal::bad("availability is active, pause or drain")),
    };
    let mut control = control(services);
    let request = GetNodeRequest {
        r#ref: id.to_owned(),
    };
    let node = control.get_node(request).await?.into_inner();
    let version = node.version();
    let mut spec = node.spec.unwrap_or_default();
    spec.set_availability(wish);
    spec.rolling_drain = wish == NodeAvailability::Drain;
    let request = UpdateNodeRequest {
        node_id: node.id,
        version,
        spec: Some(spec),
    };
    control.update_node(request).await?;
    Ok(())
}
