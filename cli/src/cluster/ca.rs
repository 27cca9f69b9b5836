//! `swarm ca`

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;
use swarm_proto::v1::{ListNodesRequest, NodeState, ObjectKind, RotateRootRequest};
use tonic::Code;

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output::human::parse_duration;
use crate::output::{self, JsonFlag};

/// Display and rotate the root CA
#[derive(clap::Args, Debug)]
pub struct Ca {
    /// Rotate the swarm CA - if no certificate or key are provided, new ones will be generated
    #[arg(long)]
    rotate: bool,
    /// Path to the PEM-formatted root CA certificate to use
    #[arg(long, requires_all = ["rotate", "ca_key"])]
    ca_cert: Option<PathBuf>,
    /// Path to the PEM-formatted root CA key to use
    #[arg(long, requires = "ca_cert")]
    ca_key: Option<PathBuf>,
    /// Validity period for node certificates (ns|us|ms|s|m|h)
    #[arg(long, requires = "rotate", value_parser = parse_duration)]
    cert_expiry: Option<Duration>,
    /// Exit immediately instead of waiting for the root rotation to converge
    #[arg(short, long, requires = "rotate")]
    detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    json: JsonFlag,
}

/// Prints the root CA certificate, after rotating it if `--rotate` is given.
pub async fn run(flags: Ca, daemon: &Daemon) -> Result {
    let quiet = flags.quiet || flags.json.is_set();
    if flags.rotate {
        let (cert, key) = (flags.ca_cert.as_deref(), flags.ca_key.as_deref());
        let request = RotateRootRequest {
            cert_pem: read(cert)?.into(),
            key_pem: read(key)?.into(),
        };
        if let Some(expiry) = flags.cert_expiry {
            super::update::set_cert_expiry(expiry, daemon).await?;
        }
        if let Err(status) = daemon.control().rotate_root(request.clone()).await {
            // The manager does not know the names of the files.
            if let (Code::InvalidArgument, Some(cert), Some(key)) = (status.code(), cert, key) {
                let named = |path: &Path, error| format!("{} {error}", path.display());
                swarm_pem::certificates(&request.cert_pem).map_err(|error| named(cert, error))?;
                swarm_pem::private_key(&request.key_pem).map_err(|error| named(key, error))?;
            }
            return Err(status.into());
        }
        if flags.detach {
            return Ok(());
        }
        daemon
            .follow(
                &[ObjectKind::Cluster, ObjectKind::Node],
                quiet,
                async || progress(daemon).await,
            )
            .await?;
        if !quiet {
            output::line("All nodes trust the new root CA. The join tokens were rotated as well.")?;
        }
    }
    let root = daemon.cluster().await?.root_ca.unwrap_or_default();
    let pem = String::from_utf8_lossy(&root.cert_pem);
    if flags.json.is_set() {
        output::json(&json!({"Certificate": pem, "Digest": root.digest}))
    } else {
        output::lines(pem.trim().lines())
    }
}

fn read(path: Option<&Path>) -> Result<Vec<u8>> {
    let Some(path) = path else {
        return Ok(Vec::new());
    };
    let text = swarm_flag_values::secret_file(path)?;
    // The managers would take that for a request to generate a CA.
    if text.is_empty() {
        return Err(format!(
            "{} is empty: pass a PEM file, or omit --ca-cert and --ca-key to generate a CA",
            path.display()
        )
        .into());
    }
    Ok(text.into_bytes())
}

/// Returns the progress lines of a root CA rotation, or no lines once all nodes trust the new CA.
async fn progress(daemon: &Daemon) -> Result<Vec<String>> {
    let root = daemon.cluster().await?.root_ca.unwrap_or_default();
    let digest = root.next.map_or(root.digest, |next| next.digest);
    let nodes = daemon.nodes(ListNodesRequest::default()).await?;
    let [issued, trusting] = [0, 1].map(|which| {
        nodes
            .iter()
            .filter(|node| node.roots()[which] == digest)
            .count()
    });
    if trusting == nodes.len() {
        return Ok(Vec::new());
    }
    let mut lines = vec![
        format!("desired root digest: {digest}"),
        format!("  rotated TLS certificates: {issued}/{} nodes", nodes.len()),
        format!(
            "  rotated CA certificates:  {trusting}/{} nodes",
            nodes.len()
        ),
    ];
    let down = nodes
        .iter()
        .filter(|node| node.roots()[1] != digest && node.state() == NodeState::Down);
    lines.extend(down.map(|node| {
        format!(
            "  waiting for {}, which is down: restart it, or remove it with `swarm node rm`. The rotation \
             continues after Ctrl-C",
            node.hostname()
        )
    }));
    Ok(lines)
}
