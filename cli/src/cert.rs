//! `swarm cert …`: client certificates for the Docker API over TLS.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use swarm_proto::v1::{
    ClientCertificate, CreateClientCertificateRequest, PersonRole, RevokeClientCertificateRequest,
    Rights,
};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;
use crate::output::fit::{self, Step};
use crate::output::human;
use crate::output::list::{self, Columns, Format, Row};

const COLUMNS: Columns = &[
    ("Name", "NAME"),
    ("Role", "ROLE"),
    ("Created", "CREATED"),
    ("Expires", "EXPIRES"),
    ("Fingerprint", "FINGERPRINT"),
];
const NARROWING: &[Step] = &[Step::Below("Fingerprint"), Step::Below("Role")];

/// Number of fingerprint characters shown in a table.
const FINGERPRINT_SHOWN: usize = 16;

/// Manage client certificates for remote access over TLS
#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Create(Create),
    #[command(alias = "list")]
    Ls(Ls),
    Revoke(Revoke),
}

/// Create a client certificate and write ca.pem, cert.pem and key.pem for DOCKER_CERT_PATH
#[derive(clap::Args, Clone, Debug)]
pub struct Create {
    /// Validity period (e.g. "720h"; default one year)
    #[arg(long, value_parser = human::parse_duration)]
    expiry: Option<Duration>,
    /// Output directory; must not contain a key (default "./NAME")
    #[arg(short, long)]
    out: Option<PathBuf>,
    /// Role of the user ("read", "deploy", "admin")
    #[arg(long, default_value = "admin", value_parser = role)]
    role: PersonRole,
    /// Limit access to services, networks, secrets and configs with this label ("key=value")
    #[arg(long, visible_alias = "label", value_parser = limit)]
    limit: Vec<(String, String)>,
    /// User name
    name: String,
}

/// List client certificates
#[derive(clap::Args, Clone, Debug)]
pub struct Ls {
    /// Don't truncate output
    #[arg(long)]
    no_trunc: bool,
    #[command(flatten)]
    format: Format,
}

/// Revoke client certificates on all nodes, including for open connections
#[derive(clap::Args, Clone, Debug)]
pub struct Revoke {
    /// User names
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
}

/// Parses the name of a role.
pub fn role(text: &str) -> std::result::Result<PersonRole, &'static str> {
    [PersonRole::Read, PersonRole::Deploy, PersonRole::Admin]
        .into_iter()
        .find(|role| role.word() == text)
        .ok_or("the role must be read, deploy or admin")
}

fn limit(text: &str) -> std::result::Result<(String, String), &'static str> {
    let (key, value) = text
        .split_once('=')
        .ok_or("the limit must be a label in the form key=value")?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Runs the subcommand.
pub async fn run(command: Command, daemon: &Daemon) -> Result {
    match command {
        Command::Create(flags) => create(flags, daemon).await,
        Command::Ls(flags) => ls(&flags, daemon).await,
        Command::Revoke(flags) => {
            list::each(&flags.names, async |name| {
                let request = RevokeClientCertificateRequest { name: name.into() };
                Ok(daemon.control().revoke_client_certificate(request).await?)
            })
            .await
        }
    }
}

async fn create(flags: Create, daemon: &Daemon) -> Result {
    if flags.out.is_none() && flags.name.contains('/') {
        return Err(format!(
            "invalid name {:?}: a user name must not contain a slash",
            flags.name
        )
        .into());
    }
    let directory = flags.out.unwrap_or_else(|| PathBuf::from(&flags.name));
    let about = |error: io::Error| format!("cannot write to {}: {error}", directory.display());
    // Check the directory before creating the key, because a key that cannot be saved is lost.
    let made = !directory.exists();
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&directory)
        .map_err(about)?;
    let undo = || {
        if made {
            let _ = fs::remove_dir(&directory);
        }
    };
    if directory.join("key.pem").exists() {
        return Err(format!(
            "{} already contains a key: choose another directory with --out",
            directory.display()
        )
        .into());
    }
    let expiry = flags
        .expiry
        .map(prost_types::Duration::try_from)
        .transpose();
    let request = CreateClientCertificateRequest {
        name: flags.name.clone(),
        rights: Some(Rights {
            role: flags.role.into(),
            labels: flags.limit.into_iter().collect(),
        }),
        expiry: expiry.map_err(|error| format!("invalid expiry: {error}"))?,
    };
    let response = match daemon.control().create_client_certificate(request).await {
        Ok(response) => response.into_inner(),
        Err(status) => {
            undo();
            return Err(status.into());
        }
    };
    for (name, text, mode) in [
        ("ca.pem", &response.ca_pem, 0o644),
        ("cert.pem", &response.cert_pem, 0o644),
        ("key.pem", &response.key_pem, 0o600),
    ] {
        write(&directory.join(name), text, mode).map_err(about)?;
    }
    let certificate = response.certificate.unwrap_or_default();
    let until = human::rfc3339(certificate.expires_at.as_ref());
    let absolute = std::path::absolute(&directory).unwrap_or(directory.clone());
    output::lines([
        format!(
            "Certificate for {} created, valid until {until}. To use it, copy {} to the client and run:",
            flags.name,
            directory.display()
        )
        .as_str(),
        "",
        &format!(
            "    export DOCKER_TLS_VERIFY=1 DOCKER_CERT_PATH={} DOCKER_HOST=tcp://NODE:2376 SWARM_HOST=tcp://NODE:2376",
            absolute.display()
        ),
        "",
        "Replace NODE with the address of a manager that has docker-listen set in /etc/swarm/swarmd.toml.",
    ])
}

/// Writes a file, setting `mode` when it is created, so that a key is never world-readable.
fn write(path: &Path, text: &[u8], mode: u32) -> io::Result<()> {
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(path)?;
    file.write_all(text)?;
    file.sync_all()
}

async fn ls(flags: &Ls, daemon: &Daemon) -> Result {
    let mut known = daemon.cluster().await?.client_certificates;
    known.sort_by(|a, b| a.name.cmp(&b.name));
    let rows: Vec<Row> = known.iter().map(|one| row(one, flags.no_trunc)).collect();
    list::show_fitted(
        &flags.format,
        COLUMNS,
        fit::unless(flags.no_trunc, NARROWING),
        &rows,
    )
}

fn row(one: &ClientCertificate, no_trunc: bool) -> Row {
    let now = human::now();
    let end = one
        .expires_at
        .as_ref()
        .map(human::since_epoch)
        .unwrap_or_default();
    let expires = match end.checked_sub(now) {
        Some(left) => format!("in {}", human::duration(left).to_lowercase()),
        None => "expired".to_owned(),
    };
    let mut fingerprint = hex::encode(&one.fingerprint);
    if !no_trunc {
        fingerprint.truncate(FINGERPRINT_SHOWN);
    }
    Row::new([
        // Put the name in the ID field, so that `--quiet`, which prints IDs, lists names.
        ("ID", one.name.clone()),
        ("Name", one.name.clone()),
        ("Role", one.rights.clone().unwrap_or_default().to_string()),
        ("Created", human::ago(one.created_at.as_ref(), now)),
        ("Expires", expires),
        ("ExpiresAt", human::rfc3339(one.expires_at.as_ref())),
        ("Fingerprint", fingerprint),
    ])
}
