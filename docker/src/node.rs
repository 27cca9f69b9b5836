//! Endpoints for this node's local objects: standalone containers, images, volumes and bridges.

pub mod attach;
mod changes;
pub mod containers;
pub mod create;
pub mod files;
pub mod images;
pub mod network_names;
pub mod networks;
pub mod prune_event;
pub mod sessions;
pub mod show;
pub mod stats;
pub mod status;
pub mod tasks;
pub mod volume_owners;
pub mod volumes;
pub mod warnings;

use http::StatusCode;
use swarm_engine::{ContainerError, ErrorKind};
use swarm_proto::image::ImageRef;
use swarm_runtime::RuntimeError;

use crate::response::ApiError;

impl From<ContainerError> for ApiError {
    fn from(error: ContainerError) -> Self {
        let status = match error.kind {
            ErrorKind::Invalid => StatusCode::BAD_REQUEST,
            ErrorKind::Forbidden => StatusCode::FORBIDDEN,
            ErrorKind::NotFound => StatusCode::NOT_FOUND,
            ErrorKind::Conflict => StatusCode::CONFLICT,
            ErrorKind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            ErrorKind::Failed => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, error.message).with_cause(error.cause)
    }
}

impl From<RuntimeError> for ApiError {
    fn from(error: RuntimeError) -> Self {
        let status = match &error {
            RuntimeError::NoSuchImage { .. }
            | RuntimeError::NotFound(_)
            | RuntimeError::NoSuchPath(_) => StatusCode::NOT_FOUND,
            RuntimeError::InvalidConfig(_) | RuntimeError::ServiceDown(_) => {
                StatusCode::BAD_REQUEST
            }
            RuntimeError::Conflict(_) => StatusCode::CONFLICT,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let message = match &error {
            RuntimeError::NoSuchImage { image } => format!("No such image: {}", with_tag(image)),
            _ => error.to_string(),
        };
        Self::new(status, message).with_cause(error.cause())
    }
}

/// Adds the implied tag for error messages: "nginx" becomes "nginx:latest".
fn with_tag(image: &str) -> String {
    let tag = ImageRef::parse(image).ok();
    let tag = tag.filter(|_| !image.contains('@'));
    match tag.as_ref().and_then(ImageRef::tag) {
        Some(tag) if !image.ends_with(&format!(":{tag}")) => format!("{image}:{tag}"),
        _ => image.to_owned(),
    }
}
