//! `swarm cluster update`

use std::io::Read as _;
use std::time::Duration;

use swarm_flag_values as flag_values;
use swarm_proto::v1::{AcmeConfig, ClusterSpec, ExternalAccount, UpdateClusterRequest};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;
use crate::output::human::parse_duration;

/// Maximum attempts of an update that conflicts with another.
const ATTEMPTS: usize = 5;
/// Bytes of a key that are read from standard input; more than the managers accept.
const KEY_INPUT_MAX: u64 = 16 << 10;

/// Update the settings of the swarm
#[derive(clap::Args, Clone, Debug, Default)]
pub struct Update {
    /// Task history retention limit
    #[arg(long)]
    task_history_limit: Option<u64>,
    /// Validity period for node certificates (ns|us|ms|s|m|h)
    #[arg(long, value_parser = parse_duration)]
    cert_expiry: Option<Duration>,
    /// Dispatcher heartbeat period (ns|us|ms|s|m|h)
    #[arg(long, value_parser = parse_duration)]
    dispatcher_heartbeat: Option<Duration>,
    /// Number of log entries between Raft snapshots
    #[arg(long)]
    snapshot_interval: Option<u64>,
    /// Allow services to use a host privilege ("privileged", "device", "gpus", "security-opt",
    /// "host-namespaces")
    #[arg(long)]
    allow: Vec<String>,
    /// Withdraw a host privilege; running tasks are not affected
    #[arg(long)]
    disallow: Vec<String>,
    /// Change manager autolocking setting (true|false)
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    autolock: Option<bool>,
    /// Encrypt all overlay networks, or stop that, and wait until the nodes have switched
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    encrypt_overlays: Option<bool>,
    /// Maximum number of tasks moved per hour by automatic rebalancing (default 0 = disabled)
    #[arg(long, value_name = "MOVES")]
    rebalance_per_hour: Option<u32>,
    #[command(flatten)]
    proxies: super::proxies::ProxyFlags,
    /// ACME directory of the CA for the certificates of routes (default Let's Encrypt)
    #[arg(long, value_name = "URL")]
    acme_directory: Option<String>,
    /// Contact address for the ACME account
    #[arg(long, value_name = "ADDRESS")]
    acme_email: Option<String>,
    /// PEM file with a root certificate to trust when connecting to the ACME directory
    #[arg(long, value_name = "FILE", value_parser = contents)]
    acme_ca: Option<String>,
    /// Key ID of your account at a CA that requires external account binding ("" removes it)
    #[arg(long, value_name = "ID")]
    acme_eab_kid: Option<String>,
    /// File with the Base64 key of that account ("-" for standard input)
    #[arg(long, value_name = "FILE", requires = "acme_eab_kid")]
    acme_eab_key_file: Option<String>,
    /// The content of that file.
    #[arg(skip)]
    acme_eab_key: String,
}

/// Reads a file. An empty path gives no text, which resets the setting.
fn contents(path: &str) -> std::result::Result<String, String> {
    if path.is_empty() {
        return Ok(String::new());
    }
    let text = flag_values::text_file(path)?;
    if text.trim().is_empty() {
        return Err(format!(
            "{path} is empty: to reset the setting, pass \"\" instead of a file"
        ));
    }
    Ok(text)
}

/// Reads the key of an external account from a file or from standard input.
fn external_key(path: &str) -> Result<String> {
    let text = if path == "-" {
        let mut data = Vec::new();
        let read = std::io::stdin().take(KEY_INPUT_MAX).read_to_end(&mut data);
        read.map_err(|error| format!("cannot read the key from standard input: {error}"))?;
        flag_values::Decoded::new(&data).text
    } else {
        flag_values::secret_file(path)?
    };
    match text.trim() {
        "" => Err("the key of the external account is empty: copy it from the CA".into()),
        key => Ok(key.to_owned()),
    }
}

/// Updates the settings named by the flags.
pub async fn run(mut flags: Update, daemon: &Daemon) -> Result {
    if let Some(path) = &flags.acme_eab_key_file {
        flags.acme_eab_key = external_key(path)?;
    }
    let encrypt = flags.encrypt_overlays;
    let locks = write(flags, daemon).await?;
    output::line("Swarm updated.")?;
    if locks {
        super::lock::key(Default::default(), daemon).await?;
    }
    match encrypt {
        Some(on) => super::encryption::wait(on, daemon).await,
        None => Ok(()),
    }
}

/// Turns autolock on, and prints the unlock key.
pub(super) async fn lock(daemon: &Daemon) -> Result {
    let flags = Update {
        autolock: Some(true),
        ..Update::default()
    };
    write(flags, daemon).await?;
    super::lock::key(Default::default(), daemon).await
}

/// Sets the validity period of node certificates issued from now on.
pub(super) async fn set_cert_expiry(expiry: Duration, daemon: &Daemon) -> Result {
    write(
        Update {
            cert_expiry: Some(expiry),
            ..Update::default()
        },
        daemon,
    )
    .await
    .map(drop)
}

/// Applies the flags to the cluster spec. Returns whether autolock changed from off to on.
async fn write(flags: Update, daemon: &Daemon) -> Result<bool> {
    // The managers change the cluster's object too, for example to record a backup.
    for _ in 1..ATTEMPTS {
        match write_once(flags.clone(), daemon).await {
            Err(failure) if failure.has_code(tonic::Code::Aborted) => {}
            result => return result,
        }
    }
    write_once(flags, daemon).await
}

async fn write_once(flags: Update, daemon: &Daemon) -> Result<bool> {
    let (cluster, _) = tokio::try_join!(daemon.cluster(), daemon.check_level())?;
    let version = cluster.version();
    let mut spec = cluster.spec.unwrap_or_default();
    let locks = flags.autolock == Some(true) && !spec.autolock;
    flags.proxies.change(&mut spec.trusted_proxies)?;
    change(&mut spec, flags);
    let request = UpdateClusterRequest {
        version,
        spec: Some(spec),
    };
    daemon.control().update_cluster(request).await?;
    Ok(locks)
}

fn change(spec: &mut ClusterSpec, flags: Update) {
    let span = |given: Duration| prost_types::Duration::try_from(given).ok();
    if flags.task_history_limit.is_some() {
        spec.task_history_limit = flags.task_history_limit;
    }
    if let Some(expiry) = flags.cert_expiry {
        spec.node_cert_expiry = span(expiry);
    }
    if let Some(period) = flags.dispatcher_heartbeat {
        spec.heartbeat_period = span(period);
    }
    if flags.snapshot_interval.is_some() {
        spec.snapshot_interval = flags.snapshot_interval;
    }
    spec.encrypt_overlays = flags.encrypt_overlays;
    spec.autolock = flags.autolock.unwrap_or(spec.autolock);
    spec.rebalance_per_hour = flags.rebalance_per_hour.unwrap_or(spec.rebalance_per_hour);
    let acme = [
        &flags.acme_directory,
        &flags.acme_email,
        &flags.acme_ca,
        &flags.acme_eab_kid,
    ];
    if acme.iter().any(|flag| flag.is_some()) {
        let key = flags.acme_eab_key;
        let old = spec.acme.take().unwrap_or_default();
        spec.acme = Some(AcmeConfig {
            directory: flags.acme_directory.unwrap_or(old.directory),
            email: flags.acme_email.unwrap_or(old.email),
            trusted_pem: flags.acme_ca.unwrap_or(old.trusted_pem),
            external_account: flags.acme_eab_kid.map(|kid| ExternalAccount { kid, key }),
        });
    }
    spec.allowed.retain(|name| !flags.disallow.contains(name));
    for name in flags.allow {
        if !spec.allowed.contains(&name) {
            spec.allowed.push(name);
        }
    }
}
