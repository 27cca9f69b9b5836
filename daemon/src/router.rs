//! Routes gRPC requests on the local socket to the node's own services or to the manager's. Without
//! a running manager, requests for its services fail with a message that explains why.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use swarm_docker::EventLog;
use tokio::sync::{RwLock, RwLockWriteGuard};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::service::Routes;
use tonic::{Code, Status};

/// Error for manager requests on a node that is not in a swarm.
pub const NOT_IN_A_SWARM: &str = "This node is not a swarm manager. Use \"swarm init\" or \"swarm join\" to connect this node to swarm and try again.";
/// Error for manager requests on a worker.
pub const WORKER: &str = "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. Please run this command on a manager node or promote the current node to a manager.";
/// Error for manager requests on a manager that is waiting for its unlock key.
pub const LOCKED: &str = "Swarm is encrypted and needs to be unlocked before it can be used. Please use \"swarm unlock\" to unlock it.";
/// Error for requests on a machine that has the identity of a node on another machine.
pub const COPY: &str = "This machine is a copy of a node, and runs no tasks; \"swarm info\" names the other machine. Use \"swarm leave --force\" here, which keeps named volumes and does not affect the node, and then \"swarm join\". To continue with this machine's data instead, shut down the other and use \"swarm node set-address\" here.";
/// Error for requests on a node whose data directory does not hold the state that swarmd loaded.
pub const REPLACED: &str = "The data directory was replaced or changed after swarmd started, and swarmd leaves it alone. Once it is mounted or completely copied, restart swarmd (\"systemctl restart swarmd\") to continue with the state in it. A copy over the files of a running swarm member must be repeated while swarmd is stopped.";
/// Error for manager requests on a manager that is still starting.
pub const PREPARING: &str = "This node is not a swarm manager. Manager is being prepared or has trouble connecting to the cluster.";
/// How long a request waits for the manager of a node that was just promoted.
const PROMOTION_WAIT: Duration = Duration::from_secs(10);

/// Holds the manager's gRPC services, or the reason why they are unavailable. The node updates it
/// as the manager starts and stops.
#[derive(Clone, Default)]
pub struct ManagerSlot {
    routes: Arc<ArcSwapOption<Routes>>,
    reason: Arc<ArcSwap<&'static str>>,
    events: Arc<EventLog>,
    promotion: Arc<RwLock<()>>,
}

impl ManagerSlot {
    /// Makes the manager's services unavailable. Requests for them then fail with `reason`.
    pub fn close(&self, reason: &'static str) {
        self.reason.store(Arc::new(reason));
        self.routes.store(None);
    }

    /// Makes requests wait for the manager's services, until the result is dropped.
    pub(crate) async fn hold_requests(&self) -> RwLockWriteGuard<'_, ()> {
        self.promotion.write().await
    }

    /// Starts serving `routes`.
    pub fn open(&self, routes: Routes) {
        self.routes.store(Some(Arc::new(routes)));
    }

    /// Returns why the manager's services are unavailable. Meaningless while [`Self::is_open`] is
    /// true.
    #[must_use]
    pub fn unavailable_reason(&self) -> &'static str {
        **self.reason.load()
    }

    /// Returns the log to which the manager publishes cluster events for the Docker API.
    #[must_use]
    pub fn events(&self) -> Arc<EventLog> {
        Arc::clone(&self.events)
    }

    /// Returns whether the manager's services are available.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.routes.load().is_some()
    }
}

/// Routes each request to the node's own services or to the manager's.
#[derive(Clone)]
pub struct LocalRouter {
    own: Routes,
    own_prefixes: &'static [&'static str],
    manager: ManagerSlot,
}

impl LocalRouter {
    /// Adds services to those that the node serves without a manager.
    #[must_use]
    pub fn with(self, add: impl FnOnce(Routes) -> Routes) -> Self {
        Self {
            own: add(self.own),
            ..self
        }
    }

    /// Creates a router. Requests whose path starts with one of `own_prefixes`, such as
    /// "/swarm.v1.NodeLocal/", go to the node's own services; all others go to the manager's.
    #[must_use]
    pub fn new(own: Routes, own_prefixes: &'static [&'static str], manager: ManagerSlot) -> Self {
        Self {
            own,
            own_prefixes,
            manager,
        }
    }
}

impl Service<Request<Body>> for LocalRouter {
    type Response = Response<Body>;
    type Error = !;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, !>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let path = request.uri().path();
        let routes = if self.own_prefixes.iter().any(|p| path.starts_with(p)) {
            self.own.clone()
        } else if let Some(routes) = self.manager.routes.load_full() {
            (*routes).clone()
        } else {
            let slot = self.manager.clone();
            return Box::pin(async move {
                drop(tokio::time::timeout(PROMOTION_WAIT, slot.promotion.read()).await);
                match slot.routes.load_full() {
                    Some(routes) => dispatch(Routes::clone(&routes), request).await,
                    None => Ok(Status::unavailable(slot.unavailable_reason()).into_http()),
                }
            });
        };
        Box::pin(dispatch(routes, request))
    }
}

/// Calls the requested method. Explains the error for an unknown one, to which tonic gives no message.
async fn dispatch(mut routes: Routes, request: Request<Body>) -> Result<Response<Body>, !> {
    let uri = request.uri().clone();
    // `Routes` is always ready, so `poll_ready` can be skipped.
    let response = Service::call(&mut routes, request).await?;
    let status = Status::from_header_map(response.headers());
    if status.is_some_and(|it| it.code() == Code::Unimplemented && it.message().is_empty()) {
        let message = format!(
            "method {} is unknown to this swarmd ({}), so the command and the daemon are different releases: upgrade the older one",
            uri.path(),
            env!("CARGO_PKG_VERSION")
        );
        return Ok(Status::unimplemented(message).into_http());
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_request_waits_for_the_manager_of_a_promoted_node() {
        let slot = ManagerSlot::default();
        let mut router = LocalRouter::new(Routes::default(), &[], slot.clone());
        let held = slot.hold_requests().await;
        let response = tokio::spawn(router.call(Request::default()));
        tokio::task::yield_now().await;
        slot.open(Routes::default());
        drop(held);
        let status = Status::from_header_map(response.await.unwrap().unwrap().headers());
        assert_eq!(status.unwrap().code(), Code::Unimplemented);
    }

    #[tokio::test]
    async fn an_unknown_method_is_explained() {
        let (_, health) = tonic_health::server::health_reporter();
        let slot = ManagerSlot::default();
        slot.open(Routes::default());
        let mut router = LocalRouter::new(Routes::new(health), &["/grpc.health.v1.Health/"], slot);
        for path in ["/grpc.health.v1.Health/Gone", "/swarm.v1.Gone/Method"] {
            let request = Request::post(path).body(Body::empty()).unwrap();
            let response = router.call(request).await.unwrap();
            let status = Status::from_header_map(response.headers()).unwrap();
            assert_eq!(status.code(), Code::Unimplemented);
            let message = status.message();
            assert!(message.contains(path), "{message}");
            assert!(message.ends_with("upgrade the older one"), "{message}");
        }
    }
}
