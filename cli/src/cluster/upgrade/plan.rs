//! Decides whether an upgrade may begin, and in which order the nodes take part. Pure.

use swarm_proto::level::{LEVEL, PREVIOUS_RELEASE, jump_advice};
use swarm_proto::v1::{Node, NodeRole};

/// A node to upgrade, with the feature level that its new build declares.
pub type Target<'a> = (&'a Node, Option<u32>);

fn is_manager(node: &Node) -> bool {
    node.role() == NodeRole::Manager
}

/// Sorts `items` by their nodes: one canary worker, the followers, the other workers, and the leader.
/// Without the leader, another manager goes last. The cluster's level rises once all managers are
/// upgraded, and until then every node can be rolled back.
pub fn sort<T>(items: &mut [T], node_of: impl Fn(&T) -> &Node) {
    let is_leader = |node: &Node| node.manager_status.iter().any(|status| status.leader);
    let nodes = || items.iter().map(&node_of);
    let canary = nodes().find(|node| !is_manager(node));
    let canary = canary.map(|node| node.id.clone());
    let managers = nodes().filter(|node| is_manager(node));
    let last = managers.max_by_key(|node| is_leader(node));
    let last = last.map(|node| node.id.clone());
    items.sort_by_key(|item| {
        let node = node_of(item);
        (
            Some(&node.id) != canary.as_ref(),
            Some(&node.id) == last.as_ref(),
            !is_manager(node),
        )
    });
}

/// Why an upgrade cannot begin. Each variant has the hostname of the node concerned.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error(
        "manager {0} is older than {PREVIOUS_RELEASE}, and a live upgrade cannot skip a release: {advice}",
        advice = jump_advice()
    )]
    ManagerTooOld(String),
    #[error(
        "this build is more than one release ahead of manager {0}: install its `swarm` command, which explains the steps"
    )]
    BuildTooNew(String),
    #[error(
        "swarmd on {0} is too old for this command: replace its binary manually and restart it"
    )]
    NoUpgradeApi(String),
    #[error(
        "manager {name} cannot run this build, because its feature level {level} is below the cluster's ({cluster_level}): install a later release"
    )]
    Downgrade {
        name: String,
        level: u32,
        cluster_level: u32,
    },
}

/// Fails if a new build cannot run in the cluster of `all` nodes, or a node cannot install it.
pub fn check(all: &[Node], targets: &[Target<'_>], cluster_level: u32) -> Result<(), Refusal> {
    if targets.iter().any(|(_, level)| *level >= Some(LEVEL))
        && let Some(old) = all.iter().find(|it| is_manager(it) && it.is_too_old())
    {
        return Err(Refusal::ManagerTooOld(old.hostname().to_owned()));
    }
    let newest = targets.iter().filter_map(|(_, level)| *level).max();
    let is_skipped = |it: &&Node| {
        it.reported_level()
            .is_some_and(|own| Some(own + 1) < newest)
    };
    if let Some(old) = all.iter().filter(|it| is_manager(it)).find(is_skipped) {
        return Err(Refusal::BuildTooNew(old.hostname().to_owned()));
    }
    for &(node, level) in targets {
        let name = node.hostname();
        // The first release reports no level, and has no upgrade API.
        if node.is_too_old() && node.description.iter().any(|it| it.feature_level == 0) {
            return Err(Refusal::NoUpgradeApi(name.to_owned()));
        }
        // The node itself checks a build that declares no level, when it is uploaded.
        if let Some(level) = level.filter(|level| is_manager(node) && *level < cluster_level) {
            return Err(Refusal::Downgrade {
                name: name.to_owned(),
                level,
                cluster_level,
            });
        }
    }
    Ok(())
}

/// Returns the lowest level of the managers after the upgrade, if each one's is known.
pub fn level_afterwards(all: &[Node], targets: &[Target<'_>]) -> Option<u32> {
    let level_of = |node: &Node| match targets.iter().find(|(it, _)| it.id == node.id) {
        Some((_, level)) => *level,
        None => node.reported_level(),
    };
    all.iter().filter(|it| is_manager(it)).map(level_of).min()?
}

#[cfg(test)]
mod tests {
    use swarm_proto::level::PREVIOUS;
    use swarm_proto::v1::ManagerStatus;

    use super::*;

    /// Returns a worker if the name starts with "w", and otherwise a manager.
    fn node(name: &str, level: u32) -> Node {
        let mut node = Node {
            id: name.to_owned(),
            ..Node::default()
        };
        let description = node.description.get_or_insert_default();
        description.hostname = name.to_owned();
        description.engine_version = "0.1.0".to_owned();
        description.feature_level = level;
        if name.starts_with('w') {
            node.set_role(NodeRole::Worker);
        } else {
            node.set_role(NodeRole::Manager);
            node.manager_status = Some(ManagerStatus {
                leader: name == "leader",
                ..ManagerStatus::default()
            });
        }
        node
    }

    fn order(names: &str) -> String {
        let mut nodes: Vec<Node> = names.split(' ').map(|it| node(it, LEVEL)).collect();
        sort(&mut nodes, |node| node);
        Vec::from_iter(nodes.iter().map(Node::hostname)).join(" ")
    }

    #[test]
    fn one_worker_goes_first_and_a_manager_last() {
        assert_eq!(order("leader w1 w2 f1 w3 f2"), "w1 f1 f2 w2 w3 leader");
        assert_eq!(order("f1 f2 w1 w2"), "w1 f1 w2 f2");
        assert_eq!(order("leader f1"), "f1 leader");
        assert_eq!(order("w1 w2"), "w1 w2");
    }

    #[test]
    fn a_manager_that_is_too_old_prevents_only_a_jump() {
        let all = [node("leader", PREVIOUS - 1), node("w1", PREVIOUS - 1)];
        for target in &all {
            let refusal = check(&all, &[(target, Some(LEVEL))], PREVIOUS - 1)
                .unwrap_err()
                .to_string();
            assert!(refusal.ends_with(&jump_advice()), "{refusal}");
            assert_eq!(check(&all, &[(target, None)], PREVIOUS - 1), Ok(()));
        }
    }

    #[test]
    fn a_worker_may_skip_releases_unless_it_has_the_first() {
        let check_worker = |level| {
            let all = [node("leader", PREVIOUS), node("w1", level)];
            check(&all, &[(&all[1], Some(LEVEL))], PREVIOUS)
        };
        assert_eq!(check_worker(PREVIOUS - 3), Ok(()));
        assert!(
            check_worker(0)
                .unwrap_err()
                .to_string()
                .contains("manually")
        );
    }

    #[test]
    fn only_a_worker_may_get_a_build_below_the_clusters_level() {
        let all = [node("leader", LEVEL + 1), node("w1", LEVEL + 1)];
        let check_node = |node| check(&all, &[(node, Some(LEVEL))], LEVEL + 1);
        assert!(
            check_node(&all[0])
                .unwrap_err()
                .to_string()
                .contains("below")
        );
        assert_eq!(check_node(&all[1]), Ok(()));
    }

    #[test]
    fn the_level_rises_with_the_last_manager() {
        let all = [
            node("leader", PREVIOUS),
            node("f1", LEVEL),
            node("w1", PREVIOUS),
        ];
        let after = |index: usize, level| level_afterwards(&all, &[(&all[index], level)]);
        assert_eq!(after(0, Some(LEVEL)), Some(LEVEL));
        assert_eq!(after(1, Some(LEVEL)), Some(PREVIOUS));
        assert_eq!(after(0, None), None);
    }
}
