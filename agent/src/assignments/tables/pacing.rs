//! Decides which changes of the tables are collected before they are programmed. Pure.
//!
//! Each new backend rewrites the load balancer of every sandbox on its network, so starting many
//! replicas one by one would take cubic time.

use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use swarm_network::NetworkView;
use swarm_proto::NetworkId;
use swarm_proto::v1::EndpointEntry;

/// Number of backends with which a service can wait for the next one.
const ENOUGH_BACKENDS: usize = 8;
const PAUSE_MAX: Duration = Duration::from_millis(200);

type Tables = OrdMap<NetworkId, Arc<NetworkView>>;

/// Returns how long such changes wait after a pass that took this long.
pub(super) fn pause_after(took: Duration) -> Duration {
    PAUSE_MAX.min(took * 9)
}

/// Whether the tables differ, and only by further backends of services that have enough.
pub(super) fn can_wait(programmed: &Tables, wanted: &Tables) -> bool {
    let pairs = programmed.values().zip(wanted.values());
    let mut changed = pairs.filter(|(old, new)| !Arc::ptr_eq(old, new)).peekable();
    programmed.keys().eq(wanted.keys())
        && changed.peek().is_some()
        && changed.all(|(old, new)| only_adds_backends(old, new))
}

fn only_adds_backends(old: &NetworkView, new: &NetworkView) -> bool {
    let has_enough = |service: &str| {
        let rows = old.endpoints.values();
        let mut backends = rows.filter(|it| it.ready && !it.draining && it.service_id == service);
        backends.nth(ENOUGH_BACKENDS - 1).is_some()
    };
    old.network == new.network
        && old.services == new.services
        && old.endpoints.diff(&new.endpoints).all(|difference| {
            let DiffItem::Update {
                old: (_, old),
                new: (_, new),
            } = difference
            else {
                return false;
            };
            let ready = EndpointEntry {
                ready: true,
                ..EndpointEntry::clone(old)
            };
            **new == ready && has_enough(&new.service_id)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the tables with these numbers of endpoints and of ready ones.
    fn tables((all, ready): (usize, usize)) -> Tables {
        let mut view = NetworkView::default();
        for number in 0..all {
            let row = EndpointEntry {
                ready: number < ready,
                ..EndpointEntry::default()
            };
            view.endpoints
                .insert(number.to_string().as_str().into(), Arc::new(row));
        }
        Tables::unit("net".into(), Arc::new(view))
    }

    #[test]
    fn only_further_backends_of_a_large_service_wait() {
        for (old, new, waits) in [
            ((20, 8), (20, 12), true),
            ((20, 7), (20, 12), false),
            ((20, 12), (20, 11), false),
            ((20, 8), (21, 12), false),
            ((20, 8), (19, 12), false),
        ] {
            assert_eq!(
                can_wait(&tables(old), &tables(new)),
                waits,
                "{old:?} {new:?}"
            );
        }
        let same = tables((20, 8));
        assert!(!can_wait(&same, &same) && !can_wait(&same, &Tables::new()));
    }
}
