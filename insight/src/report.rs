//! What somebody should look at. Nearly empty when all is well. Pure.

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

use crate::why::{self, Place, View, standing};
use crate::words::{self, span};

/// Of a disk, or of a network's addresses: so many hundredths in use are told,
const FULL: u128 = 80;
/// and so many are an error.
const NO_ROOM: u128 = 95;
/// Clocks that are right differ by less.
const CLOCKS_DIFFER: Duration = Duration::from_secs(2);
/// A certificate with less than this part of its life left should have been renewed.
const OVERDUE: f64 = 0.15;
/// People need so long to make new ones.
const PEOPLE_NEED: Duration = Duration::from_secs(14 * 24 * 3600);
/// And so long for a new root.
const ROOT_NEEDS: Duration = Duration::from_secs(90 * 24 * 3600);

/// By the ID of the node.
pub type Hosts = BTreeMap<String, Result<HostFacts, String>>;

/// What is known beside the state.
#[derive(Debug, Default)]
pub struct Facts {
    /// The raft group, as the leader hears it.
    pub members: Vec<Member>,
    /// Who leads.
    pub leader: Option<NodeId>,
    /// What each node says of itself, by ID; or why it does not.
    pub hosts: Hosts,
    /// Why nothing can be decided; empty if that is not so.
    pub outdated: String,
}

/// What a node says of itself.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct HostFacts {
    /// How far its clock is from ours, either way, less what the question took.
    pub clock_off: Duration,
    /// Its clock is ahead of ours.
    pub clock_ahead: bool,
    /// When its certificate ends, since the Unix epoch.
    pub certificate_ends: Option<Duration>,
    /// What it writes to.
    pub disks: Vec<DiskUse>,
    /// What the checks of its networks have found.
    pub network_faults: Vec<Hop>,
    /// Why its last scheduled backup was not written.
    pub backup_error: String,
}

impl HostFacts {
    /// From an answer that came between these times of our clock.
    #[must_use]
    pub fn of(info: InfoResponse, asked: Duration, answered: Duration) -> Self {
        let theirs = info.now.as_ref().map(since_epoch);
        let (off, ahead) = match theirs {
            Some(theirs) if theirs > answered => (theirs - answered, true),
            Some(theirs) => (asked.saturating_sub(theirs), false),
            None => (Duration::ZERO, false),
        };
        Self {
            clock_off: off,
            clock_ahead: ahead,
            certificate_ends: info.certificate_expires.as_ref().map(since_epoch),
            disks: info.disks,
            network_faults: info.network_faults,
            backup_error: info.backup_error,
        }
    }
}

/// Collects what is found.
#[derive(Default)]
struct Found(Vec<Finding>);

impl Found {
    fn tell(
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
        });
    }
}

/// All that is to be said now. Whether any one node may be lost is put in by the caller: it takes longer.
#[must_use]
pub fn report(view: &View<'_>, facts: &Facts) -> Report {
    let state = view.state;
    let mut found = Found::default();
    if !facts.outdated.is_empty() {
        found.tell(
            Severity::Error,
            "managers".to_owned(),
            &facts.outdated,
            why::advice_for(why::QUORUM_LOST, "", ""),
        );
    }
    managers(view, facts, &mut found);
    let running = services(view, &mut found);
    // No node has a session before the recovery is finished.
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
        leader: leader.map_or_else(String::new, |id| words::host(state, id).to_owned()),
        outdated: facts.outdated.clone(),
        ..Report::default()
    }
}

fn managers(view: &View<'_>, facts: &Facts, found: &mut Found) {
    if !facts.outdated.is_empty() {
        return;
    }
    let voters: Vec<&Member> = facts.members.iter().filter(|member| member.voter).collect();
    for member in voters.iter().filter(|member| !member.reachable) {
        let left = voters.iter().filter(|member| member.reachable).count();
        let spare = left.saturating_sub(voters.len() / 2 + 1);
        let text = match spare {
            0 => {
                "the leader does not reach it: if one more is lost, nothing can be changed any more"
                    .to_owned()
            }
            spare => format!("the leader does not reach it: {spare} more may be lost"),
        };
        let name = words::host(view.state, &member.node_id);
        let subject = format!("manager {name}");
        found.tell(
            Severity::Error,
            subject,
            text,
            why::advice_for("node-down", "", "").replace("NODE", name),
        );
    }
}

/// Recoveries, rotations and backups that wait for somebody.
fn operations(view: &View<'_>, facts: &Facts, found: &mut Found) {
    let state = view.state;
    if state.is_gathering() {
        found.tell(
            Severity::Error,
            "swarm".to_owned(),
            swarm_manager::adoption::GATHERING,
            "`swarm recover`",
        );
    }
    let next = state
        .cluster()
        .and_then(|cluster| cluster.root_ca.as_ref()?.next.as_ref());
    for node in state.nodes() {
        let subject = || format!("node {}", node.hostname());
        if next.is_some_and(|next| node.roots()[0] != next.digest) {
            found.tell(
                Severity::Warning,
                subject(),
                "the rotation of the root waits for it",
                "if it is gone for good: `swarm node rm`",
            );
        }
        if let Some(Ok(host)) = facts.hosts.get(&node.id)
            && !host.backup_error.is_empty()
        {
            found.tell(
                Severity::Error,
                subject(),
                format!("no backup is written: {}", host.backup_error),
                "",
            );
        }
    }
}

/// Returns how many tasks run.
fn services(view: &View<'_>, found: &mut Found) -> usize {
    let mut all = 0;
    for service in view.state.services() {
        let subject = format!("service {}", service.name());
        let standing = standing(view, service);
        all += standing.running;
        let why = format!("`swarm why service {}`", service.name());
        if let Some(reason) = &service.reason {
            found.tell(Severity::Error, subject.clone(), &reason.message, &why);
        }
        if let Some(Place {
            name: task, now, ..
        }) = standing.worst()
        {
            let severity = match now.runs {
                _ if now.passes() => Severity::Note,
                true => Severity::Warning,
                false => Severity::Error,
            };
            let text = format!(
                "{} of {} run; {task}: {}",
                standing.running, standing.wanted, now.brief
            );
            found.tell(severity, subject.clone(), text, &why);
        }
        for closed in why::closed_ports(view, service) {
            found.tell(
                Severity::Warning,
                subject.clone(),
                closed,
                why::advice_for("port-taken", "", ""),
            );
        }
        if let Some(stopped) = why::stopped(view, service) {
            let severity = match stopped.taken_back {
                true => Severity::Note,
                false => Severity::Warning,
            };
            found.tell(severity, subject, stopped.text, &why);
        }
    }
    all
}

fn nodes(view: &View<'_>, facts: &Facts, found: &mut Found) {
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
            found.tell(Severity::Error, subject, text, advice);
            continue;
        }
        let availability = match availability(node) {
            NodeAvailability::Active => "",
            NodeAvailability::Pause => "paused: it gets no new tasks",
            NodeAvailability::Drain => "drained: it gets no tasks",
        };
        if !availability.is_empty() {
            let advice =
                format!("`swarm node update --availability active {name}` when its work is done");
            found.tell(Severity::Note, subject.clone(), availability, advice);
        }
        for problem in &known.problems {
            found.tell(Severity::Warning, subject.clone(), problem, "");
        }
        if is_older_than(&known, newest) {
            let text = format!("runs an older swarmd ({})", known.engine_version);
            found.tell(
                Severity::Note,
                subject.clone(),
                text,
                "upgrade it: what is new waits for it",
            );
        }
        match facts.hosts.get(&node.id) {
            Some(Ok(host)) => hosts(view, &subject, host, found),
            Some(Err(reason)) => {
                let text = format!("does not answer questions: {reason}");
                found.tell(
                    Severity::Warning,
                    subject,
                    text,
                    "is swarmd running there? Its log says more",
                );
            }
            None => {}
        }
    }
}

/// Reports nodes that joined with the same hostname. Constraints ignore case.
fn shared_hostnames(view: &View<'_>, found: &mut Found) {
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
        found.tell(
            Severity::Warning,
            format!("node {name}"),
            text,
            "rename a host and restart its swarmd, or `swarm node rm` the ID of a node that is gone",
        );
    }
}

fn hosts(view: &View<'_>, subject: &str, host: &HostFacts, found: &mut Found) {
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
        found.tell(severity, subject(), &fault.text, &fault.advice);
    }
    if host.clock_off > CLOCKS_DIFFER {
        let way = if host.clock_ahead {
            "ahead of"
        } else {
            "behind"
        };
        let text = format!("its clock is {} {way} this manager's", span(host.clock_off));
        found.tell(
            Severity::Warning,
            subject(),
            text,
            "let a time service (chrony, systemd-timesyncd) set both",
        );
    }
    for disk in &host.disks {
        let used = u128::from(disk.total_bytes.saturating_sub(disk.free_bytes)) * 100;
        let share = used.checked_div(disk.total_bytes.into()).unwrap_or(0);
        if share >= FULL {
            let severity = if share >= NO_ROOM {
                Severity::Error
            } else {
                Severity::Warning
            };
            let text = format!("the disk with {} is {share} % full", disk.path);
            found.tell(
                severity,
                subject(),
                text,
                "`docker image prune -a` there frees images that nothing uses",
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
    if let Some(ends) = host.certificate_ends {
        let left = ends.saturating_sub(view.now);
        if left < life.mul_f64(OVERDUE) {
            let text = match left.is_zero() {
                true => "its certificate has ended".to_owned(),
                false => format!(
                    "its certificate ends in {}, and should have been renewed",
                    span(left)
                ),
            };
            found.tell(
                Severity::Error,
                subject(),
                text,
                "swarmd's log there says why it gets no new one",
            );
        }
    }
}

fn networks(view: &View<'_>, found: &mut Found) {
    for network in view.state.networks().filter(|network| !network.removing) {
        if let Some((text, advice)) = why::overlap(view, network) {
            found.tell(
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
                let text = format!("its policy names {name}, and no such service is on it");
                found.tell(
                    Severity::Note,
                    format!("network {}", network.name()),
                    text,
                    "`swarm net check` lists what is refused",
                );
            }
        }
        let (used, all) = view.state.address_usage(&network.id);
        let share = (used * 100).checked_div(all).unwrap_or(0);
        if share >= FULL {
            let severity = if used >= all {
                Severity::Error
            } else {
                Severity::Warning
            };
            let text = format!("{used} of its {all} addresses are in use");
            found.tell(
                severity,
                format!("network {}", network.name()),
                text,
                why::advice_for("address-pool-exhausted", "", ""),
            );
        }
    }
}

fn certificates(view: &View<'_>, found: &mut Found) {
    let Some(cluster) = view.state.cluster() else {
        return;
    };
    for certificate in &cluster.client_certificates {
        let ends = certificate
            .expires_at
            .as_ref()
            .map_or(Duration::ZERO, since_epoch);
        let left = ends.saturating_sub(view.now);
        if left < PEOPLE_NEED {
            let text = match left.is_zero() {
                true => "has ended".to_owned(),
                false => format!("ends in {}", span(left)),
            };
            let advice = format!(
                "`swarm cert revoke {0}`, then `swarm cert create {0}`",
                certificate.name
            );
            found.tell(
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
        if left < ROOT_NEEDS {
            let text = format!("ends in {}: then no node trusts another", span(left));
            found.tell(Severity::Error, "root certificate".to_owned(), text, "");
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
        let mut found = Found::default();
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
