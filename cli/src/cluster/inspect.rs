//! `swarm cluster inspect`

use serde_json::{Value, json};
use swarm_docker_api::swarm::cluster;
use swarm_proto::v1::Cluster;

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output::list;

/// Display the settings of the swarm
#[derive(clap::Args, Debug)]
pub struct Inspect {
    /// Format output using a Go template, or 'json'
    #[arg(short, long)]
    format: Option<String>,
}

pub async fn run(flags: Inspect, daemon: &Daemon) -> Result {
    let cluster = value(daemon.cluster().await?);
    list::inspected(flags.format.as_deref(), &[cluster], &[])
}

/// Returns Docker's object with the settings that Docker lacks, and without tokens or keys.
fn value(cluster: Cluster) -> Value {
    let mut value = json!(cluster::Cluster::from(&cluster));
    let spec = cluster.spec.unwrap_or_default();
    let (acme, proxies) = (
        spec.acme.unwrap_or_default(),
        spec.trusted_proxies.unwrap_or_default(),
    );
    let shown = &mut value["Spec"];
    shown["Allowed"] = json!(spec.allowed);
    shown["EncryptOverlays"] = json!(spec.encrypt_overlays.unwrap_or_default());
    shown["RebalancePerHour"] = json!(spec.rebalance_per_hour);
    shown["TrustedProxies"] =
        json!({"Networks": proxies.networks, "TerminateTLS": proxies.terminate_tls});
    shown["ACME"] = json!({
        "Directory": acme.url(),
        "Email": acme.email,
        "CA": acme.trusted_pem,
        "ExternalAccount": acme.external_account.map(|account| account.kid),
    });
    value
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{ClusterSpec, ExternalAccount};

    use super::*;

    #[test]
    fn settings_are_shown_with_their_defaults_and_without_keys() {
        let mut spec = ClusterSpec {
            allowed: vec!["gpus".into()],
            encrypt_overlays: Some(true),
            ..ClusterSpec::default()
        };
        spec.acme.get_or_insert_default().external_account = Some(ExternalAccount {
            kid: "account".into(),
            key: "hunter2".into(),
        });
        let shown = value(Cluster {
            spec: Some(spec),
            ..Cluster::default()
        });
        let spec = &shown["Spec"];
        assert_eq!(spec["Orchestration"]["TaskHistoryRetentionLimit"], 5);
        assert_eq!(spec["Allowed"], json!(["gpus"]));
        assert_eq!(spec["EncryptOverlays"], true);
        assert_eq!(spec["ACME"]["ExternalAccount"], "account");
        assert!(shown.get("JoinTokens").is_none() && !shown.to_string().contains("hunter2"));
    }
}
