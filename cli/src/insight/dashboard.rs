//! `swarm dashboard`

use swarm_proto::v1::{CloseDashboardRequest, OpenDashboardRequest};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;

/// Serve a web page of the swarm from this manager, and print a link that logs in once
#[derive(clap::Args, Debug)]
pub struct Dashboard {
    /// Where it is served (default where it is now, or else 0.0.0.0:2378)
    #[arg(long, value_name = "ADDRESS:PORT")]
    listen: Option<String>,
    /// Serve it no longer; whoever is logged in is logged out
    #[arg(long)]
    off: bool,
}

/// Prints the link, and what the browser will say of the certificate.
pub async fn run(flags: Dashboard, daemon: &Daemon) -> Result {
    let mut local = daemon.local();
    if flags.off {
        local.close_dashboard(CloseDashboardRequest {}).await?;
        return output::line("The page is not served any more.");
    }
    let request = OpenDashboardRequest {
        listen_addr: flags.listen.unwrap_or_default(),
    };
    let opened = local.open_dashboard(request).await?.into_inner();
    output::lines([
        opened.url.as_str(),
        "",
        "It logs in once, within ten minutes. Your browser may not know the certificate; its SHA-256 fingerprint is",
        &opened.fingerprint,
    ])
}
