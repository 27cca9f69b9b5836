//! The standard gRPC services that both the local socket and the managers' port offer.

use anyhow::Result;
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};

/// Adds the gRPC health and reflection services. With reflection, clients need no .proto files.
pub(crate) fn with_reflection(routes: Routes, health: HealthReporter) -> Result<Routes> {
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(swarm_proto::FILE_DESCRIPTOR_SET)
    };
    Ok(routes
        .add_service(reflection().build_v1()?)
        .add_service(reflection().build_v1alpha()?)
        .add_service(HealthServer::new(HealthService::from_health_reporter(
            health,
        ))))
}
