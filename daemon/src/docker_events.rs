//! Publishes a manager's changes as the cluster events of `docker events`.

use std::sync::Arc;

use swarm_docker::EventLog;
use swarm_docker::swarm::events::changes::{Subject, docker_event};
use swarm_store::{AnyObject, Change, Consensus, State, Store, WatchError};

use crate::timing::START_RETRY;

/// Publishes each change to `log`. Runs until it is dropped.
pub(crate) async fn follow(consensus: Arc<dyn Consensus>, log: Arc<EventLog>) {
    // Events from an earlier time as a manager would be followed by a gap. The journal has them all.
    log.clear();
    // Catch up first, because the entries that a starting manager replays are not new events.
    loop {
        match consensus.read().await {
            Ok(state) => return publish(consensus.store(), state, &log).await,
            Err(_) => tokio::time::sleep(START_RETRY).await,
        }
    }
}

/// Publishes the changes after `known`. After falling too far behind, publishes their net result.
async fn publish(store: &Store, mut known: Arc<State>, log: &EventLog) {
    let mut watch = store.watch_from(known.index());
    loop {
        let next = match &mut watch {
            Ok(watch) => watch.next().await.and_then(|first| watch.drain(first, 1)),
            Err(error) => Err(error.clone()),
        };
        let changes = match next {
            Ok(changes) => changes,
            Err(WatchError::Lagged { .. }) => {
                let (state, next) = store.watch();
                watch = Ok(next);
                vec![Change::between(&known, state)]
            }
            Err(WatchError::Closed) => return,
        };
        for change in changes {
            for event in change.events.iter() {
                let versions = [event.before(), event.after()];
                let [old, new] = versions.each_ref().map(|one| subject(one.as_ref()?));
                if let Some(event) = docker_event(old, new, change.at) {
                    log.publish(event);
                }
                // Let the clients read, or a large change would overflow their queues.
                tokio::task::consume_budget().await;
            }
            known = change.state;
        }
    }
}

fn subject(object: &AnyObject) -> Option<Subject<'_>> {
    Some(match object {
        AnyObject::Node(node) => Subject::Node(node),
        AnyObject::Service(service) => Subject::Service(service),
        AnyObject::Network(network) => Subject::Network(network),
        AnyObject::Secret(secret) => Subject::Secret(secret),
        AnyObject::Config(config) => Subject::Config(config),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;
    use swarm_proto::v1::store_action::Action;
    use swarm_proto::v1::{Annotations, Object, Service, ServiceSpec, StoreAction, Transaction};

    use super::*;

    fn create(store: &Store, index: u64, name: &str) {
        let service = Service {
            id: format!("{index:025}"),
            spec: Some(ServiceSpec {
                annotations: Some(Annotations {
                    name: name.to_owned(),
                    ..Annotations::default()
                }),
                ..ServiceSpec::default()
            }),
            ..Service::default()
        };
        let action = Some(Action::Create(Object::from(service)));
        let transaction = Transaction {
            actions: vec![StoreAction { action }],
            ..Transaction::default()
        };
        store.commit(index, &transaction).unwrap();
    }

    #[tokio::test]
    async fn changes_are_published_even_if_they_arrive_in_a_snapshot() {
        let (store, log) = (Store::new(State::default()), EventLog::default());
        create(&store, 1, "earlier");
        let mut publishing = pin!(publish(&store, store.state(), &log));
        create(&store, 2, "web");
        assert!(poll!(&mut publishing).is_pending());
        let leader = Store::new(State::clone(&store.state()));
        create(&leader, 3, "db");
        store.replace(State::clone(&leader.state()));
        assert!(poll!(&mut publishing).is_pending());
        let (events, _) = log.listen();
        let names: Vec<_> = events
            .iter()
            .map(|event| &event.actor.attributes["name"])
            .collect();
        assert_eq!(names, ["web", "db"]);
    }
}
