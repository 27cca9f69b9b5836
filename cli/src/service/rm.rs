//! `swarm service rm`

use swarm_proto::v1::RemoveServiceRequest;

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output::{list, warned};

/// Remove one or more services
#[derive(clap::Args, Debug)]
pub struct Rm {
    /// Service names or IDs
    #[arg(required = true)]
    services: Vec<String>,
}

/// Removes each service, continuing after errors.
pub async fn run(flags: Rm, daemon: &Daemon) -> Result {
    list::each(&flags.services, async |name| {
        let request = RemoveServiceRequest {
            r#ref: name.into(),
            version: 0,
        };
        Ok(warned(daemon.control().remove_service(request).await?))
    })
    .await
}
