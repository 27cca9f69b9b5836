//! The standard gRPC services that both the local socket and the managers' port offer.

use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use tonic::server::NamedService;
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};
use tonic_reflection::server::Builder;
use tower::util::Oneshot;
use tower::{Service, ServiceExt as _};

/// Adds the gRPC health and reflection services. With reflection, clients need no .proto files.
pub(crate) fn with_reflection(routes: Routes, health: HealthReporter) -> Routes {
    const VALID: &str = "the descriptors are compiled in";
    routes
        .add_service(Lazy::new(|| reflection().build_v1().expect(VALID)))
        .add_service(Lazy::new(|| reflection().build_v1alpha().expect(VALID)))
        .add_service(HealthServer::new(HealthService::from_health_reporter(
            health,
        )))
}

fn reflection() -> Builder<'static> {
    Builder::configure().register_encoded_file_descriptor_set(swarm_proto::FILE_DESCRIPTOR_SET)
}

/// A service that is built for its first request. A reflection service takes over a megabyte, and
/// most nodes never use theirs.
#[derive(Clone)]
struct Lazy<S> {
    build: fn() -> S,
    service: Arc<OnceLock<S>>,
}

impl<S> Lazy<S> {
    fn new(build: fn() -> S) -> Self {
        let service = Arc::default();
        Self { build, service }
    }
}

impl<S: NamedService> NamedService for Lazy<S> {
    const NAME: &'static str = S::NAME;
}

impl<S: Service<R> + Clone, R> Service<R> for Lazy<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = Oneshot<S, R>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: R) -> Self::Future {
        let service = self.service.get_or_init(self.build);
        service.clone().oneshot(request)
    }
}
