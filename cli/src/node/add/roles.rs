//! Chooses the roles of the machines that are added. Pure.

use swarm_proto::v1::NodeRole;

/// The smallest number of managers that survives the loss of one.
const MANAGERS: usize = 3;

/// Returns the role of each listed machine. `current` has the roles of those that are nodes already,
/// and `managers` is the number of managers in the cluster, which is 0 if it is yet to be created.
///
/// A list that starts with a manager describes the cluster, so it gets three managers if it is long
/// enough. A command that is repeated after an interruption thus gives the same roles.
pub fn roles(
    current: &[Option<NodeRole>],
    mut managers: usize,
    asked: Option<NodeRole>,
) -> Vec<NodeRole> {
    let starts_with_manager = managers == 0 || current.first() == Some(&Some(NodeRole::Manager));
    let wanted = match asked {
        Some(NodeRole::Manager) => usize::MAX,
        None if starts_with_manager && current.len() >= MANAGERS => MANAGERS,
        _ => 1,
    };
    let mut choose = |index: usize| {
        let is_manager = managers < wanted && (index < MANAGERS || asked.is_some());
        managers += usize::from(is_manager);
        if is_manager {
            NodeRole::Manager
        } else {
            NodeRole::Worker
        }
    };
    let all = current.iter().enumerate();
    all.map(|(index, role)| role.unwrap_or_else(|| choose(index)))
        .collect()
}

#[cfg(test)]
mod tests {
    use NodeRole::{Manager, Worker};

    use super::*;

    #[test]
    fn a_list_that_describes_the_cluster_gets_three_managers() {
        // "M" and "W" are nodes, and "-" is a new machine.
        for (listed, managers, asked, expected) in [
            ("-", 0, None, "M"),
            ("--", 0, None, "MW"),
            ("----", 0, None, "MMMW"),
            ("MM--", 2, None, "MMMW"),
            ("M--", 3, None, "MWW"),
            ("MWW-", 1, None, "MWWW"),
            ("---", 1, None, "WWW"),
            ("---", 0, Some(Worker), "MWW"),
            ("W----", 3, Some(Manager), "WMMMM"),
        ] {
            let role = |letter| {
                [('M', Manager), ('W', Worker)]
                    .into_iter()
                    .find(|it| it.0 == letter)
                    .map(|it| it.1)
            };
            let current: Vec<_> = listed.chars().map(role).collect();
            let wanted: Vec<_> = expected.chars().filter_map(role).collect();
            assert_eq!(roles(&current, managers, asked), wanted, "{listed}");
        }
    }
}
