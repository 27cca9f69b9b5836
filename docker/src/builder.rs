//! Refuses builds that have no builder of their own, with the command that creates one.
//!
//! If `/grpc` fails, buildx falls back on a container that it creates implicitly. That one discards its
//! images and reports success. So the endpoint is served, as a BuildKit that has no cache and builds nothing.

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::json;
use swarm_docker_api::engine::create::CreateRequest;
use swarm_proto::docker_paths::CREATE_BUILDER;
use tonic::Status;
use tonic::body::Body;

use crate::hijack;
use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult, ok};

/// The cgroup that buildx asks for by itself. It only groups the builders, so it is ignored.
pub const CGROUP_PARENT: &str = "/docker/buildx";

fn remedy() -> String {
    format!(
        "building images needs a builder in a container: {CREATE_BUILDER}; or build elsewhere, and push or load the image"
    )
}

/// `build` with the classic builder
pub async fn build(_: ApiRequest) -> ApiResult {
    Err(ApiError::unsupported(remedy()))
}

/// `builder prune` with the classic builder, and `system prune`
pub async fn prune(_: ApiRequest) -> ApiResult {
    ok(&json!({"CachesDeleted": null, "SpaceReclaimed": 0}))
}

/// Refuses buildx's implicit builder. One that a user has created has flags for `buildkitd`.
pub fn check_container(name: &str, request: &CreateRequest) -> Result<(), ApiError> {
    let name = name.trim_start_matches('/');
    let has_flags = request.config.cmd.iter().any(|it| !it.is_empty());
    if name == "buildx_buildkit_default" || name.starts_with("buildx_buildkit_") && !has_flags {
        Err(ApiError::unsupported(remedy()))
    } else {
        Ok(())
    }
}

/// BuildKit's control API, on an upgraded connection.
pub async fn control(req: ApiRequest) -> ApiResult {
    if req.upgrade.is_none() {
        return build(req).await;
    }
    Ok(hijack::stream(req, "application/grpc", async |client| {
        let service = service_fn(|request: Request<Incoming>| {
            std::future::ready(Ok::<_, !>(respond(request.uri().path())))
        });
        let server = http2::Builder::new(TokioExecutor::new());
        if let Err(error) = server.serve_connection(TokioIo::new(client), service).await {
            tracing::debug!(%error, "a BuildKit client's connection closed");
        }
    }))
}

fn respond(method: &str) -> Response<Body> {
    match method {
        // A stream of the deleted records.
        "/moby.buildkit.v1.Control/Prune" => Status::ok("").into_http(),
        _ => Status::failed_precondition(remedy()).into_http(),
    }
}
