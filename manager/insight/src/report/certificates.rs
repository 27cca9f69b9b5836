//! Findings about certificates that expire, and about the rotation of the root certificate.

use std::time::{Duration, UNIX_EPOCH};

use swarm_identity::Validity;
use swarm_proto::defaults::NODE_CERT_LIFE;
use swarm_proto::time::{since_epoch, span};
use swarm_proto::v1::Cluster;
use swarm_store::State;

use super::code::Code;
use super::findings::Findings;
use super::objects;
use crate::display::format_duration;
use crate::facts::Facts;
use crate::view::View;

/// A node certificate's renewal is overdue when less than this fraction of its lifetime remains.
const OVERDUE: f64 = 0.15;
/// How long before expiry a client certificate is reported.
const CLIENT_CERT_NOTICE: Duration = Duration::from_secs(14 * 24 * 3600);
/// How long before expiry the root certificate is reported.
const ROOT_CERT_NOTICE: Duration = Duration::from_secs(90 * 24 * 3600);

pub(super) fn check(view: &View<'_>, facts: &Facts, found: &mut Findings) {
    let Some(cluster) = view.state.cluster() else {
        return;
    };
    of_nodes(view, cluster, facts, found);
    of_clients(view, cluster, found);
    of_root(view, cluster, found);
    rotation(view.state, cluster, found);
}

fn expiry(left: Duration) -> String {
    if left.is_zero() {
        "has expired".to_owned()
    } else {
        format!("expires in {}", format_duration(left))
    }
}

fn of_nodes(view: &View<'_>, cluster: &Cluster, facts: &Facts, found: &mut Findings) {
    let life = cluster.spec.as_ref().and_then(|spec| spec.node_cert_expiry);
    let overdue = span(life.as_ref(), NODE_CERT_LIFE).mul_f64(OVERDUE);
    for node in view.state.nodes() {
        let ends = facts
            .host(&node.id)
            .and_then(|host| host.certificate_expiry);
        let left = ends.map(|ends| ends.saturating_sub(view.now));
        if let Some(left) = left.filter(|left| *left < overdue) {
            let text = format!(
                "the node's certificate {}, and should have been renewed",
                expiry(left)
            );
            let advice = format!(
                "look for the renewal error in `ssh root@{} journalctl -u swarmd`",
                node.hostname()
            );
            found.add(
                Code::NodeCertificateExpiring,
                objects::node(node),
                text,
                advice,
            );
        }
    }
}

fn of_clients(view: &View<'_>, cluster: &Cluster, found: &mut Findings) {
    for certificate in &cluster.client_certificates {
        let ends = certificate.expires_at.as_ref().map(since_epoch);
        let left = ends.unwrap_or_default().saturating_sub(view.now);
        if left < CLIENT_CERT_NOTICE {
            let name = &certificate.name;
            let subject = format!("certificate of {name}");
            let advice = format!(
                "replace it: (1) run `swarm cert revoke {name}`; (2) run `swarm cert create {name}`"
            );
            found.add_general(
                Code::ClientCertificateExpiring,
                subject,
                expiry(left),
                advice,
            );
        }
    }
}

fn of_root(view: &View<'_>, cluster: &Cluster, found: &mut Findings) {
    let root = cluster.root_ca.as_ref();
    let Some(root) = root.and_then(|root| Validity::of_pem(&root.cert_pem).ok()) else {
        return;
    };
    let ends = root.not_after.duration_since(UNIX_EPOCH);
    let left = ends.unwrap_or_default().saturating_sub(view.now);
    if left < ROOT_CERT_NOTICE {
        let text = format!(
            "{}; without it, nodes cannot authenticate each other",
            expiry(left)
        );
        let advice = "run `swarm ca --rotate`";
        found.add_general(
            Code::RootCertificateExpiring,
            "root certificate",
            text,
            advice,
        );
    }
}

/// Reports the nodes that a rotation is waiting for. For a node that is down, the outage is the cause.
fn rotation(state: &State, cluster: &Cluster, found: &mut Findings) {
    let Some(next) = cluster.root_ca.as_ref().and_then(|root| root.next.as_ref()) else {
        return;
    };
    for node in state.nodes().filter(|node| node.roots()[0] != next.digest) {
        let finding = found.outage(&node.id).unwrap_or_else(|| {
            found.get_or_add((Code::RootRotation, String::new()), |found| {
                let text = "a rotation is in progress";
                let advice = "wait; if this persists, check that those nodes reach a manager";
                found.add_general(Code::RootRotation, "root certificate", text, advice)
            })
        });
        found[finding].affects(objects::node(node));
        found[finding].detail(format!(
            "the root CA rotation is waiting for {}",
            node.hostname()
        ));
    }
}
