//! Checks that a session is still valid: on each request, and while a response streams.

use std::sync::Arc;
use std::time::{Duration, Instant};

use swarm_proto::v1::ClientCertificate;
use swarm_store::State;
use tonic::Status;

use crate::{Dashboard, Login};

/// Interval at which a streaming response checks its session.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the client certificates that have not been revoked.
pub fn certificates(state: &State) -> &[ClientCertificate] {
    state
        .cluster()
        .map_or(&[], |cluster| &cluster.client_certificates)
}

impl Dashboard {
    /// Returns the login of the session with this secret, or why the session is not valid.
    pub(crate) async fn login(&self, secret: &str) -> Result<Login, Status> {
        let login = self.auth.lock().session(secret, Instant::now());
        let login = login.ok_or_else(|| {
            Status::unauthenticated(
                "not logged in: open the link that `swarm dashboard` prints on this node",
            )
        })?;
        if let Some(fingerprint) = login.certificate() {
            let state = self.state().await?;
            let mut known = certificates(&state).iter();
            if !known.any(|known| known.fingerprint == fingerprint) {
                return Err(Status::unauthenticated(
                    "not logged in: the certificate that created this login was revoked; ask an admin for a new link",
                ));
            }
        }
        Ok(login)
    }

    /// Waits until the session with this secret is no longer valid.
    pub(crate) async fn session_ended(self: Arc<Self>, secret: String) {
        while self.login(&secret).await.is_ok() {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}
