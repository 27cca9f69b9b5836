//! `swarm certificate …`: the HTTPS certificates of routes.

use prost_types::Timestamp;
use swarm_proto::v1::{ListCertificatesRequest, RenewCertificateRequest, RouteCertificate};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output::fit::Step;
use crate::output::list::{self, Columns, Format, Row};
use crate::output::{self, human};

const COLUMNS: Columns = &[
    ("Host", "HOST"),
    ("Source", "SOURCE"),
    ("Issuer", "ISSUER"),
    ("NotAfter", "EXPIRES"),
    ("RenewAt", "RENEWAL"),
    ("Problem", "PROBLEM"),
];
const NARROWING: &[Step] = &[
    Step::Below("Problem"),
    Step::Below("Issuer"),
    Step::Below("RenewAt"),
];

/// The commands for the certificates of routes.
#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// List the certificate of each routed host name (`swarm cert ls` lists those of users)
    #[command(alias = "list")]
    Ls {
        #[command(flatten)]
        format: Format,
    },
    /// Order a certificate with a new key now, and wait for it
    Renew {
        /// Host name of a route
        #[arg(value_name = "HOST")]
        host_name: String,
    },
    /// Replace a certificate, and then have the CA revoke the old one
    ///
    /// If the CA issues no new certificate, the command fails, and the old one stays valid and in
    /// use. The cluster keeps trying, and revokes it once it is replaced.
    Revoke {
        /// Host name of a present or former route
        #[arg(value_name = "HOST")]
        host_name: String,
    },
}

/// Runs the subcommand.
pub async fn run(command: Command, daemon: &Daemon) -> Result {
    match command {
        Command::Ls { format } => ls(&format, daemon).await,
        Command::Renew { host_name } => renew(host_name, false, daemon).await,
        Command::Revoke { host_name } => renew(host_name, true, daemon).await,
    }
}

async fn ls(format: &Format, daemon: &Daemon) -> Result {
    let found = daemon
        .control()
        .list_certificates(ListCertificatesRequest {})
        .await?;
    let certificates = found.into_inner().certificates;
    if format.quiet {
        return output::lines(certificates.iter().map(|it| &it.host));
    }
    let rows: Vec<Row> = certificates.into_iter().map(row).collect();
    list::show_fitted(format, COLUMNS, NARROWING, &rows)
}

async fn renew(host: String, revoke: bool, daemon: &Daemon) -> Result {
    let request = RenewCertificateRequest { host, revoke };
    let now = daemon
        .control()
        .renew_certificate(request)
        .await?
        .into_inner();
    if now.renew_at.is_some() && now.not_after.is_some() {
        let (host, serial, end) = (&now.host, &now.serial, time(now.not_after));
        output::line(&format!(
            "{host} has the new certificate {serial}, valid until {end}."
        ))?;
    }
    if revoke {
        output::line("The old certificate is revoked.")
    } else {
        Ok(())
    }
}

/// Formats a time in whole seconds; empty if there is none.
fn time(at: Option<Timestamp>) -> String {
    at.map_or_else(String::new, |at| {
        human::rfc3339(Some(&Timestamp { nanos: 0, ..at }))
    })
}

fn row(certificate: RouteCertificate) -> Row {
    let source = match (certificate.secret.as_str(), certificate.at_proxy) {
        ("", false) => "ACME".to_owned(),
        ("", true) => "trusted proxy".to_owned(),
        (secret, _) => format!("secret {secret}"),
    };
    Row::new([
        ("Host", certificate.host),
        ("Source", source),
        ("Secret", certificate.secret),
        ("Issuer", certificate.issuer),
        ("Serial", certificate.serial),
        ("NotBefore", time(certificate.not_before)),
        ("NotAfter", time(certificate.not_after)),
        ("RenewAt", time(certificate.renew_at)),
        ("Problem", certificate.problem),
    ])
}
