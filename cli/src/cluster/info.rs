//! `swarm info`

use std::time::Duration;

use serde_json::{Value, json};
use swarm_docker_api::swarm::info::SwarmInfo;
use swarm_proto::v1::{InfoResponse, ListNodesRequest, NodeRole};
use tokio::time::timeout;

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;
use crate::output::human::rfc3339;
use crate::output::template::Template;

/// Timeout for fetching the cluster's state, so that `swarm info` does not hang without a quorum.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns [`CLUSTER_TIMEOUT`], extended for the cluster's distances.
fn cluster_timeout(allowance_ms: u32) -> Duration {
    CLUSTER_TIMEOUT + swarm_proto::liveness::allowance_of(allowance_ms) / 2
}

/// Display information about this node and its swarm
#[derive(clap::Args, Debug)]
pub struct Info {
    /// Format output using a Go template, or 'json'
    #[arg(short, long)]
    format: Option<String>,
}

/// Prints the node's information in the requested format.
pub async fn run(flags: Info, daemon: &Daemon) -> Result {
    let info = daemon.info().await?;
    match flags.format.as_deref() {
        None | Some("") => {
            output::print(&text(&info))?;
            if info.control_available
                && let Err(failure) = daemon
                    .check_quorum(cluster_timeout(info.cluster_allowance_ms))
                    .await
            {
                output::warn(&format!("WARNING: {}", failure.text().unwrap_or_default()));
            } else if info.control_available
                && let Ok(Ok(cluster)) =
                    timeout(cluster_timeout(info.cluster_allowance_ms), daemon.cluster()).await
            {
                output::line(&format!(
                    " Overlay Encryption: {}",
                    cluster.encryption_word()
                ))?;
                for proxies in cluster.spec.iter().flat_map(|spec| &spec.trusted_proxies) {
                    let (networks, terminates) =
                        (proxies.networks.join(", "), proxies.terminate_tls);
                    output::line(&format!(" Trusted Proxies: {networks}"))?;
                    output::line(&format!(" Proxies Terminate TLS: {terminates}"))?;
                }
                if let Some(acme) = cluster.spec.and_then(|spec| spec.acme) {
                    output::line(&format!(" ACME Directory: {}", acme.url()))?;
                    output::line(&format!(" ACME Email: {}", acme.email))?;
                    if let Some(account) = acme.external_account {
                        output::line(&format!(" ACME External Account: {}", account.kid))?;
                    }
                }
            }
            Ok(())
        }
        Some("json") => output::line(&value(&info, daemon).await.to_string()),
        Some(template) => {
            let template = Template::parse(template, false)?;
            output::value(&template.render(&value(&info, daemon).await)?)
        }
    }
}

/// Returns the data for `--format`. Omits the fields whose query to the manager fails.
async fn value(info: &InfoResponse, daemon: &Daemon) -> Value {
    let (mut managers, mut cluster) = (Vec::new(), None);
    if info.control_available {
        let request = ListNodesRequest {
            roles: vec![NodeRole::Manager.into()],
            ..ListNodesRequest::default()
        };
        let queries = async { tokio::join!(daemon.nodes(request), daemon.cluster()) };
        if let Ok(responses) = timeout(cluster_timeout(info.cluster_allowance_ms), queries).await {
            (managers, cluster) = (responses.0.unwrap_or_default(), responses.1.ok());
        }
    }
    json!({
        "Name": info.hostname,
        "ServerVersion": info.version,
        "ContainersRunning": info.containers_running,
        "OverlayEncryption": cluster.as_ref().map(|cluster| cluster.encryption_word()),
        "Swarm": SwarmInfo::extended(info, &managers, cluster.as_ref()),
    })
}

fn text(info: &InfoResponse) -> output::Text {
    let mut text = output::Text::from_iter([
        format!("Name: {}", info.hostname),
        format!("Server Version: {}", info.version),
        format!("Containers Running: {}", info.containers_running),
        format!("Swarm: {}", info.state().word()),
    ]);
    let mut put = |label: &str, value: &str| text.line(&format!(" {label}: {value}"));
    if !info.error.is_empty() {
        put("Error", &info.error);
    }
    if info.node_id.is_empty() {
        return text;
    }
    put("NodeID", &info.node_id);
    let manager = info.role() == NodeRole::Manager;
    put("Is Manager", &manager.to_string());
    put("ClusterID", &info.cluster_id);
    if manager {
        put("Control Available", &info.control_available.to_string());
    }
    if info.control_available {
        put("Managers", &info.manager_count.to_string());
        put("Nodes", &info.node_count.to_string());
        put("Feature Level", &info.feature_level.to_string());
    }
    put("Node Address", &info.advertise_addr);
    put("Data Path Address", &info.data_path_addr);
    if let Some(at) = &info.certificate_expires {
        put("Certificate Expires", &rfc3339(Some(at)));
    }
    text.line(" Manager Addresses:");
    for manager in &info.managers {
        text.line(&format!("  {manager}"));
    }
    text
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::LocalState;

    use super::*;

    #[test]
    fn a_node_in_no_swarm_shows_only_inactive() {
        let info = InfoResponse {
            hostname: "h1".to_owned(),
            version: "0.1.0".to_owned(),
            ..InfoResponse::default()
        };
        assert_eq!(
            text(&info),
            "Name: h1\nServer Version: 0.1.0\nContainers Running: 0\nSwarm: inactive\n"
        );
    }

    #[test]
    fn a_manager_counts_its_cluster() {
        let info = InfoResponse {
            state: LocalState::Active.into(),
            node_id: "n1".to_owned(),
            role: NodeRole::Manager.into(),
            control_available: true,
            node_count: 3,
            manager_count: 1,
            managers: vec!["10.0.0.1:2377".to_owned()],
            ..InfoResponse::default()
        };
        let text = text(&info);
        for line in [
            "Swarm: active",
            " Is Manager: true",
            " Nodes: 3",
            "  10.0.0.1:2377",
        ] {
            assert!(text.lines().any(|have| have == line), "{line} in {text}");
        }
    }
}
