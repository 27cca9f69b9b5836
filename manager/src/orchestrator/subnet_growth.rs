//! Adds a subnet from the cluster's pool to a network before it is full. [`decide`] is pure;
//! [`run`] is the leader loop.

use std::collections::BTreeSet;

use swarm_proto::actions::update;
use swarm_proto::network::is_ipv6;
use swarm_proto::v1::{Network, SubnetState, Transaction};
use swarm_store::{Event, State};

use crate::leader::{ActionGroup, Feed, LoopContext};
use crate::timing::RETRY;

/// Percentage of used addresses at which a network gets another subnet. Lower than the 80 % at
/// which users are warned that the network is nearly full.
const GROWS_AT: u128 = 75;

/// Returns the update that adds a subnet, if the network needs one and the pool has room. A network
/// with user-chosen IPv4 subnets never grows automatically.
fn decide(state: &State, network: &Network) -> Option<ActionGroup> {
    let is_from_pool = network.is(|spec| {
        let mut given = spec.ipam.iter().flat_map(|ipam| &ipam.configs);
        !spec.ingress && !spec.no_ipv4 && given.all(|pool| is_ipv6(&pool.subnet))
    });
    let (used, all) = is_from_pool.then(|| state.ipv4_usage(&network.id))?;
    // Do not add a subnet while any agent is too old to give its containers a route to it.
    if used * 100 < all * GROWS_AT || state.check_no_node_is_too_old().is_err() {
        return None;
    }
    let mut larger = network.clone();
    larger.subnets.push(SubnetState::default());
    let trial = Transaction {
        actions: vec![update(larger)],
        ..Transaction::default()
    };
    state
        .apply(state.index() + 1, &trial)
        .is_ok()
        .then_some(trial.actions)
}

fn all(state: &State) -> BTreeSet<String> {
    state.networks().map(|network| network.id.clone()).collect()
}

/// Adds to `due` the networks to check after an event: those that may now need another subnet, or
/// may now be able to get one.
fn note(due: &mut BTreeSet<String>, state: &State, event: &Event) {
    match event {
        Event::Task {
            old,
            new: Some(task),
        } if old.as_ref().is_none_or(|old| old.networks.is_empty()) => {
            due.extend(task.networks.iter().map(|place| place.network_id.clone()));
        }
        Event::Service {
            new: Some(service), ..
        } => {
            let vips = service.virtual_ips().iter();
            due.extend(vips.map(|vip| vip.network_id.clone()));
        }
        Event::Network { old: Some(_), .. } => *due = all(state),
        Event::Node { old: Some(old), .. } if old.is_too_old() => *due = all(state),
        _ => {}
    }
}

/// Grows networks until the term ends.
pub(crate) async fn run(context: LoopContext) {
    let mut feed = Feed::new(&context);
    let mut due = all(feed.state());
    let work = async {
        loop {
            while let Some(id) = due.pop_first() {
                let state = context.consensus.store().state();
                if let Some(group) = state
                    .network(&id)
                    .and_then(|network| decide(&state, network))
                    && let Err(error) = context.propose(group).await
                {
                    tracing::debug!(%error, "failed to add a subnet to a network; retrying");
                    tokio::time::sleep(RETRY).await;
                    due.insert(id);
                }
            }
            let Some(changes) = feed.next(&context).await else {
                return;
            };
            for event in changes.iter().flat_map(|change| change.events.iter()) {
                note(&mut due, feed.state(), event);
            }
        }
    };
    context.cancel.run_until_cancelled(work).await;
}

#[cfg(test)]
mod tests {
    use swarm_store::testing::{create, network, task, transaction};

    use super::*;

    #[test]
    fn a_network_from_the_pool_doubles_until_it_has_room_and_a_chosen_one_stays() {
        let free = network("free", "free", "");
        let networks = [free, network("chosen", "chosen", "10.200.0.0/29")].map(create);
        let tasks = (0..610).map(|n| {
            create(task(
                &format!("t{n}"),
                "",
                &[if n < 600 { "free" } else { "chosen" }],
            ))
        });
        let mut state = State::default()
            .apply(1, &transaction(networks.into_iter().chain(tasks)))
            .unwrap()
            .state;
        assert_eq!(decide(&state, state.network("chosen").unwrap()), None);
        while let Some(group) = decide(&state, state.network("free").unwrap()) {
            state = state
                .apply(state.index() + 1, &transaction(group))
                .unwrap()
                .state;
        }
        let subnets: Vec<String> = state
            .network("free")
            .unwrap()
            .cidrs()
            .map(|subnet| subnet.to_string())
            .collect();
        assert_eq!(subnets, ["10.0.0.0/24", "10.0.1.0/24", "10.0.2.0/23"]);
        assert_eq!(state.address_usage("free"), (600, 1015));
    }
}
