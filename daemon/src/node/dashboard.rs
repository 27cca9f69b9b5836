//! Starts and stops this node's dashboard.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use swarm_dashboard::{Dashboard, Login};
use swarm_identity::Principal;
use swarm_proto::defaults::DASHBOARD_PORT;
use swarm_proto::v1::{OpenDashboardRequest, OpenDashboardResponse};
use tonic::Status;

use super::{NOT_A_MEMBER, Node};

impl Node {
    /// Registers the dashboard that [`Node::open_dashboard`] starts.
    pub fn set_dashboard(&self, dashboard: &Arc<Dashboard>) {
        // `main` calls this only once, so `set` cannot fail.
        let _ = self.dashboard.set(Arc::downgrade(dashboard));
    }

    pub(super) fn dashboard(&self) -> Result<Arc<Dashboard>, Status> {
        let dashboard = self.dashboard.get().and_then(Weak::upgrade);
        dashboard.ok_or_else(|| Status::unavailable("the dashboard is not available on this node"))
    }

    /// Starts the dashboard and returns a single-use login link.
    ///
    /// # Errors
    /// Fails if this node is not a manager, cannot listen on the address, or may not grant the
    /// requested login to `caller`.
    pub async fn open_dashboard(
        &self,
        caller: &Principal,
        request: OpenDashboardRequest,
    ) -> Result<OpenDashboardResponse, Status> {
        if !self.slot.is_open() {
            return Err(Status::unavailable(self.slot.unavailable_reason()));
        }
        let login = Login::new(caller, &request.name, &request.rights.unwrap_or_default())?;
        let listen = match request.listen_addr.as_str() {
            "" => self.dashboard()?.address().await
                .unwrap_or_else(|| SocketAddr::from(([0, 0, 0, 0], DASHBOARD_PORT))),
            text => text.parse().map_err(|_| {
                Status::invalid_argument(format!(
                    "invalid listen address {text:?}: expected an IP address with a port, such as 0.0.0.0:{DASHBOARD_PORT}"
                ))
            })?,
        };
        let host = match listen.ip() {
            ip if ip.is_unspecified() => {
                let member = self.member.read().await;
                let member = member
                    .as_ref()
                    .ok_or_else(|| Status::unavailable(NOT_A_MEMBER))?;
                member.location.settings.advertise_addr.ip().to_string()
            }
            ip => ip.to_string(),
        };
        let dashboard = self.dashboard()?;
        let link = dashboard.open(listen, &host, login.clone(), &caller.author);
        let link = link.await.map_err(Status::failed_precondition)?;
        let (name, rights) = (login.name(), login.rights());
        caller.log(&format!(
            "dashboard login for {name} with the role {rights}"
        ));
        Ok(OpenDashboardResponse {
            url: link.url,
            fingerprint: link.fingerprint,
            rights: Some(rights),
        })
    }

    /// Stops the dashboard.
    ///
    /// # Errors
    /// Fails if the change cannot be persisted, in which case a restart reopens the dashboard.
    pub async fn close_dashboard(&self) -> Result<(), Status> {
        let closed = self.dashboard()?.close().await;
        closed.map_err(Status::internal)
    }
}
