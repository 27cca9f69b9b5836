//! `swarm status`: findings that need an operator's attention. A healthy cluster has none. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use swarm_identity::Validity;
use swarm_manager::clock::{since_epoch, span as span_of};
use swarm_manager::orchestrator::view::{availability, is_lost};
use swarm_proto::NodeId;
use swarm_proto::defaults::NODE_CERT_LIFE;
use swarm_proto::v1::{
    DiskUse, Finding, Hop, HopState, InfoResponse, NodeAvailability, Report, Severity,
};
use swarm_store::{Member, is_older_than};

use crate::display::{self, format_duration};
use crate::why::{self, Replica, View, service_health};

/// Usage of a disk or address pool, in percent, at which a warning is reported.
const WARNING_PERCENT: u128 = 80;
/// Disk usage, in percent, at which an error is reported.
const ERROR_PERCENT: u128 = 95;
/// Largest clock skew that is not reported.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(2);
/// A node certificate's renewal is overdue when less than this fraction of its lifetime remains.
const OVERDUE: f64 = 0.15;
/// How long before expiry a client certificate is reported.
const CLIENT_CERT_NOTICE: Duration = Duration::from_secs(14 * 24 * 3600);
/// How long before expiry the root certificate is reported.
const ROOT_CERT_NOTICE: Duration = Duration::from_secs(90 * 24 * 3600);

/// The information that each node reported, or the error from querying it, by node ID.
pub type Hosts = BTreeMap<String, Result<HostFacts, String>>;

/// Inputs to the status report that are not part of the replicated state.
#[derive(Debug, Default)]
pub struct Facts {
    /// The Raft members, with their reachability as seen by the leader.
    pub members: Vec<Member>,
    /// The current leader.
    pub leader: Option<NodeId>,
    /// The result of querying each node.
    pub hosts: Hosts,
    /// The reason why the managers cannot commit changes; empty if they can.
    pub outdated: String,
}

/// Information that a node reports about itself.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct HostFacts {
    /// Absolute skew between the node's clock and the local one, excluding request latency.
    pub clock_skew: Duration,
    /// Whether the node's clock is ahead of the local one.
    pub clock_ahead: bool,
    /// Expiry time of the node's certificate, as a duration since the Unix epoch.
    pub certificate_expiry: Option<Duration>,
    /// Usage of the disks that the node writes to.
    pub disks: Vec<DiskUse>,
    /// Faults found by the node's network checks.
    pub network_faults: Vec<Hop>,
    /// The error of the last scheduled backup; empty if there was none.
    pub backup_error: String,
}

impl HostFacts {
    /// Extracts the host information from a node's `Info` response. `sent` and `received` are the
    /// local times at which the request was sent and the response arrived.
    #[must_use]
    pub fn of(info: InfoResponse, sent: Duration, received: Duration) -> Self {
        let theirs = info.now.as_ref().map(since_epoch);
        let (off, ahead) = match theirs {
            Some(theirs) if theirs > received => (theirs - received, true),
            Some(theirs) => (sent.saturating_sub(theirs), false),
            None => (Duration::ZERO, false),
        };
        Self {
            clock_skew: off,
            clock_ahead: ahead,
            certificate_expiry: info.certificate_expires.as_ref().map(since_epoch),
            disks: info.disks,
            network_faults: info.network_faults,
            backup_error: info.backup_error,
        }
    }
}

/// A collector of findings.
#[derive(Default)]
struct Findings(Vec<Finding>);

impl Findings {
    fn add(
        &mut self,
        severity: Severity,
        subject: String,
        text: impl Into<String>,
        advice: impl Into<String>,
    ) {
        self.0.push(Finding {
            severity: severity.into(),
            subject,
            text: text.into(),
            advice: advice.into(),
            ..Finding::default()
        });
    }
}

/// Builds the status report, except for `survives_any_node`. The caller computes that slow check.
#[must_use]
pub fn report(view: &View<'_>, facts: &Facts) -> Report {
    let state = view.state;
    let mut found = Findings::default();
    if !facts.outdated.is_empty() {
        found.add(
            Severity::Error,
            "managers".to_owned(),
            &facts.outdated,
            why::advice_for(why::QUORUM_LOST, "", ""),
        );
    }
    managers(view, facts, &mut found);
    let running = services(view, &mut found);
    // Skip the node checks while `swarm recover` is in progress, because no agent can have a
    // session with the managers until it finishes.
    if !state.is_gathering() {
        nodes(view, facts, &mut found);
        shared_hostnames(view, &mut found);
    }
    networks(view, &mut found);
    certificates(view, &mut found);
    operations(view, facts, &mut found);
    found
        .0
        .sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    let number = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    let managers = state.nodes().filter(|node| node.manager_status.is_some());
    let leader = facts.leader.as_ref().filter(|_| facts.outdated.is_empty());
    Report {
        findings: found.0,
        managers: number(managers.count()),
        nodes: number(state.nodes().count()),
        services: number(state.services().count()),
        tasks_running: number(running),
        leader: leader.map_or_else(String::new, |id| display::host(state, id).to_owned()),
        outdated: facts.outdated.clone(),
        ..Report::default()
    }
}

fn managers(view: &View<'_>, facts: &Facts, found: &mut Findings) {
    if !facts.outdated.is_empty() {
        return;
    }
    let voters: Vec<&Member> = facts.members.iter().filter(|member| member.voter).collect();
    for member in voters.iter().filter(|member| !member.reachable) {
        let left = voters.iter().filter(|member| member.reachable).count();
        let spare = left.saturating_sub(voters.len() / 2 + 1);
        let text = match spare {
            0 => {
                "unreachable from the leader: losing one more manager would break quorum".to_owned()
            }
            spare => format!(
                "unreachable from the leader: the swarm can lose {spare} more of its managers and keep its quorum"
            ),
        };
        let name = display::host(view.state, &member.node_id);
        let subject = format!("manager {name}");
        found.add(
            Severity::Error,
            subject,
            text,
            why::advice_for("node-down", "", "").replace("NODE", name),
        );
    }
}

/// Reports recoveries, root rotations and backups that need an operator's action.
fn operations(view: &View<'_>, facts: &Facts, found: &mut Findings) {
    let state = view.state;
    if state.is_gathering() {
        found.add(
            Severity::Error,
            "swarm".to_owned(),
            swarm_manager::ca::GATHERING,
            "`swarm recover`",
        );
    }
    let next = state
        .cluster()
        .and_then(|cluster| cluster.root_ca.as_ref()?.next.as_ref());
    for node in state.nodes() {
        let subject = || format!("node {}", node.hostname());
        if next.is_some_and(|next| node.roots()[0] != next.digest) {
            found.add(
                Severity::Warning,
                subject(),
                "the root CA rotation is waiting for this node",
                "if the node is permanently lost, remove it with `swarm node rm`",
            );
        }
        if let Some(Ok(host)) = facts.hosts.get(&node.id)
            && !host.backup_error.is_empty()
        {
            found.add(
                Severity::Error,
                subject(),
                format!("scheduled backup failed: {}", host.backup_error),
                "",
            );
        }
    }
}

/// Reports unhealthy services. Returns the total number of running tasks.
fn services(view: &View<'_>, found: &mut Findings) -> usize {
    let mut all = 0;
    for service in view.state.services() {
        let subject = format!("service {}", service.name());
        let health = service_health(view, service);
        all += health.running;
        let why = format!("`swarm why service {}`", service.name());
        if let Some(reason) = &service.reason {
            found.add(Severity::Error, subject.clone(), &reason.message, &why);
        }
        if let Some(Replica {
            name: task,
            state: current_state,
            ..
        }) = health.worst()
        {
            let severity = match current_state.runs {
                _ if current_state.is_transient() => Severity::Note,
                true => Severity::Warning,
                false => Severity::Error,
            };
            let text = format!(
                "{} of {} running; {task}: {}",
                health.running, health.wanted, current_state.brief
            );
            found.add(severity, subject.clone(), text, &why);
        }
        for copy in why::doubtful_copies(view.state, service) {
            found.add(Severity::Warning, subject.clone(), copy.text, copy.advice);
        }
        for closed in why::closed_ports(view, service) {
            found.add(
                Severity::Warning,
                subject.clone(),
                closed,
                why::advice_for("port-taken", "", ""),
            );
        }
        if let Some(stopped) = why::stopped(view, service) {
            let severity = match stopped.rolled_back {
                true => Severity::Note,
                false => Severity::Warning,
            };
            found.add(severity, subject, stopped.text, &why);
        }
    }
    all
}

fn nodes(view: &View<'_>, facts: &Facts, found: &mut Findings) {
    let levels = view
        .state
        .nodes()
        .filter_map(|node| node.description.as_ref());
    let newest = levels.map(|known| known.feature_level).max().unwrap_or(0);
    for node in view.state.nodes() {
        let name = node.hostname();
        let subject = format!("node {name}");
        let known = node.description.clone().unwrap_or_default();
        if is_lost(node) {
            let text = format!("down: {}", why::why_down(node));
            let advice = why::advice_for("node-down", "", "").replace("NODE", name);
            found.add(Severity::Error, subject, text, advice);
            continue;
        }
        let availability = match availability(node) {
            NodeAvailability::Active => "",
            NodeAvailability::Pause => "paused: no new tasks are scheduled on this node",
            NodeAvailability::Drain => "drained: no tasks are scheduled on this node",
        };
        if let Some(draining) = why::draining(view, node) {
            let severity = match draining.advice {
                Some(_) => Severity::Warning,
                None => Severity::Note,
            };
            let advice = draining.advice.unwrap_or_default();
            found.add(severity, subject.clone(), draining.text, advice);
        } else if !availability.is_empty() {
            let advice = format!(
                "run `swarm node update --availability active {name}` when maintenance is finished"
            );
            found.add(Severity::Note, subject.clone(), availability, advice);
        }
        for problem in &known.problems {
            found.add(Severity::Warning, subject.clone(), problem, "");
        }
        if is_older_than(&known, newest) {
            let text = format!("runs an older swarmd ({})", known.engine_version);
            found.add(
                Severity::Note,
                subject.clone(),
                text,
                "upgrade swarmd on this node: new features are unavailable until all nodes support them",
            );
        }
        match facts.hosts.get(&node.id) {
            Some(Ok(host)) => hosts(view, &subject, host, found),
            Some(Err(reason)) => {
                let text = format!("unreachable: {reason}");
                found.add(
                    Severity::Warning,
                    subject,
                    text,
                    "check that swarmd is running on that node, and read its log",
                );
            }
            None => {}
        }
    }
}

/// Reports nodes that share a hostname. The comparison ignores case, as placement constraints do.
fn shared_hostnames(view: &View<'_>, found: &mut Findings) {
    let mut by_name: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for node in view.state.nodes() {
        let ids = by_name.entry(node.hostname().to_lowercase()).or_default();
        ids.push(&node.id);
    }
    for (name, ids) in by_name.into_iter().filter(|(_, ids)| ids.len() > 1) {
        let text = format!(
            "{} nodes have the same hostname, and a `node.hostname` constraint matches all of them: {}",
            ids.len(),
            ids.join(", ")
        );
        found.add(
            Severity::Warning,
            format!("node {name}"),
            text,
            "rename one host and restart its swarmd, or remove a stale node by ID with `swarm node rm`",
        );
    }
}

fn hosts(view: &View<'_>, subject: &str, host: &HostFacts, found: &mut Findings) {
    let subject = || subject.to_owned();
    for fault in host
        .network_faults
        .iter()
        .filter(|hop| crate::paths::matters(view.state, hop))
    {
        let severity = if fault.state() == HopState::Broken {
            Severity::Error
        } else {
            Severity::Note
        };
        found.add(severity, subject(), &fault.text, &fault.advice);
    }
    if host.clock_skew > CLOCK_SKEW_MAX {
        let way = if host.clock_ahead {
            "ahead of"
        } else {
            "behind"
        };
        let text = format!(
            "the node's clock is {} {way} this manager's clock",
            format_duration(host.clock_skew)
        );
        found.add(
            Severity::Warning,
            subject(),
            text,
            "synchronise both clocks with NTP (chrony, systemd-timesyncd)",
        );
    }
    for disk in &host.disks {
        let used = u128::from(disk.total_bytes.saturating_sub(disk.free_bytes)) * 100;
        let share = used.checked_div(disk.total_bytes.into()).unwrap_or(0);
        if share >= WARNING_PERCENT {
            let severity = if share >= ERROR_PERCENT {
                Severity::Error
            } else {
                Severity::Warning
            };
            let text = format!("the disk that contains {} is {share} % full", disk.path);
            found.add(
                severity,
                subject(),
                text,
                "run `docker image prune -a` on that node to remove unused images",
            );
        }
    }
    let cluster = view
        .state
        .cluster()
        .and_then(|cluster| cluster.spec.as_ref());
    let life = span_of(
        cluster.and_then(|spec| spec.node_cert_expiry.as_ref()),
        NODE_CERT_LIFE,
    );
    if let Some(ends) = host.certificate_expiry {
        let left = ends.saturating_sub(view.now);
        if left < life.mul_f64(OVERDUE) {
            let text = match left.is_zero() {
                true => "the node's certificate has expired".to_owned(),
                false => format!(
                    "the node's certificate expires in {}, and should have been renewed",
                    format_duration(left)
                ),
            };
            found.add(
                Severity::Error,
                subject(),
                text,
                "see swarmd's log on that node for the renewal error",
            );
        }
    }
}

fn networks(view: &View<'_>, found: &mut Findings) {
    for network in view.state.networks().filter(|network| !network.removing) {
        if let Some((text, advice)) = why::overlap(view, network) {
            found.add(
                Severity::Warning,
                format!("network {}", network.name()),
                text,
                advice,
            );
        }
        let rules: Vec<_> = network
            .policy()
            .into_iter()
            .flat_map(|policy| policy.rules())
            .collect();
        for name in rules
            .iter()
            .flat_map(|rule| rule.services())
            .collect::<BTreeSet<_>>()
        {
            if !view
                .state
                .services_on_network(&network.id)
                .any(|service| service.name().eq_ignore_ascii_case(name))
            {
                let text =
                    format!("the network policy refers to {name}, but no such service is attached");
                found.add(
                    Severity::Note,
                    format!("network {}", network.name()),
                    text,
                    "`swarm net check` lists denied connections",
                );
            }
        }
        let (used, all) = view.state.address_usage(&network.id);
        let share = (used * 100).checked_div(all).unwrap_or(0);
        if share >= WARNING_PERCENT {
            let severity = if used >= all {
                Severity::Error
            } else {
                Severity::Warning
            };
            let text = format!("{used} of its {all} addresses are in use");
            found.add(
                severity,
                format!("network {}", network.name()),
                text,
                why::advice_for("address-pool-exhausted", "", ""),
            );
        }
    }
}

fn certificates(view: &View<'_>, found: &mut Findings) {
    let Some(cluster) = view.state.cluster() else {
        return;
    };
    for certificate in &cluster.client_certificates {
        let ends = certificate
            .expires_at
            .as_ref()
            .map_or(Duration::ZERO, since_epoch);
        let left = ends.saturating_sub(view.now);
        if left < CLIENT_CERT_NOTICE {
            let text = match left.is_zero() {
                true => "has expired".to_owned(),
                false => format!("expires in {}", format_duration(left)),
            };
            let advice = format!(
                "run `swarm cert revoke {0}`, then `swarm cert create {0}`",
                certificate.name
            );
            found.add(
                Severity::Warning,
                format!("certificate of {}", certificate.name),
                text,
                advice,
            );
        }
    }
    let root = cluster.root_ca.as_ref();
    let root = root.and_then(|root| Validity::of_pem(&root.cert_pem).ok());
    if let Some(root) = root {
        let ends = root
            .not_after
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        let left = ends.saturating_sub(view.now);
        if left < ROOT_CERT_NOTICE {
            let text = format!(
                "expires in {}, after which nodes cannot authenticate each other",
                format_duration(left)
            );
            found.add(Severity::Error, "root certificate".to_owned(), text, "");
        }
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::level::LEVEL;
    use swarm_store::State;
    use swarm_store::testing::{cluster, create, node, transaction};

    use super::*;

    #[test]
    fn a_node_of_the_first_release_is_reported_as_older() {
        let described = |id: &str, level: u32, version: &str| {
            let mut node = node(id, "192.0.2.1");
            let description = node.description.get_or_insert_default();
            description.feature_level = level;
            description.engine_version = version.to_owned();
            create(node)
        };
        let made = transaction([
            create(cluster("c")),
            described("current", LEVEL, "0.1.0"),
            described("first", 0, "0.1.0"),
            described("joining", 0, ""),
        ]);
        let state = State::default().apply(1, &made).unwrap().state;
        let mut found = Findings::default();
        nodes(
            &View::new(&state, Duration::ZERO),
            &Facts::default(),
            &mut found,
        );
        let older = found
            .0
            .iter()
            .filter(|one| one.text.contains("older swarmd"));
        let older: Vec<&str> = older.map(|one| one.subject.as_str()).collect();
        assert_eq!(older, ["node first"]);
    }
}
