//! `swarm dashboard`

use swarm_proto::v1::{CloseDashboardRequest, OpenDashboardRequest, PersonRole, Rights};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::{cert, output};

/// Serve the web dashboard from this manager and print a one-time login link
#[derive(clap::Args, Debug)]
pub struct Dashboard {
    /// Listen address (default: the current address, or 0.0.0.0:2378)
    #[arg(long, value_name = "ADDRESS:PORT")]
    listen: Option<String>,
    /// Role of the login ("read", "deploy", "admin")
    #[arg(long, default_value = "admin", value_parser = cert::role, conflicts_with = "off")]
    role: PersonRole,
    /// Name of the login in the audit log (default: your own)
    #[arg(long, conflicts_with = "off")]
    name: Option<String>,
    /// Stop the dashboard and end all its sessions
    #[arg(long)]
    off: bool,
}

/// Starts the dashboard and prints the login link and certificate fingerprint, or stops it.
pub async fn run(flags: Dashboard, daemon: &Daemon) -> Result {
    let mut local = daemon.local();
    if flags.off {
        local.close_dashboard(CloseDashboardRequest {}).await?;
        return output::line("Dashboard stopped.");
    }
    if flags.role != PersonRole::Admin || flags.name.is_some() {
        daemon.check_level().await?;
    }
    let request = OpenDashboardRequest {
        listen_addr: flags.listen.unwrap_or_default(),
        rights: Some(Rights {
            role: flags.role.into(),
            ..Rights::default()
        }),
        name: flags.name.unwrap_or_default(),
    };
    let opened = local.open_dashboard(request).await?.into_inner();
    output::lines([
        opened.url.as_str(),
        "",
        "The link is valid for one login within ten minutes. Your browser may not trust the certificate; its SHA-256 fingerprint is",
        &opened.fingerprint,
    ])
}
