//! The log of recent cluster events, which `docker events` replays and then follows.

use std::sync::Arc;

use parking_lot::Mutex;
use swarm_docker_api::swarm::event::Event;
use swarm_proto::recent::{Recent, text_bytes};
use tokio::sync::broadcast;

/// Number of events retained for `since` queries; the same as in dockerd.
const RETAINED_MAX: usize = 256;
/// Maximum size of their attributes in bytes.
const RETAINED_BYTES: usize = 1 << 20;
/// Number of events buffered for a slow client.
const QUEUE_MAX: usize = 1024;

/// Recent cluster events and a broadcast channel for new ones.
pub struct EventLog {
    last: Mutex<Recent<Arc<Event>, RETAINED_BYTES, RETAINED_MAX>>,
    new: broadcast::Sender<Arc<Event>>,
}

impl Default for EventLog {
    fn default() -> Self {
        Self {
            last: Mutex::default(),
            new: broadcast::channel(QUEUE_MAX).0,
        }
    }
}

impl EventLog {
    /// Retains an event and broadcasts it.
    pub fn publish(&self, event: Event) {
        let event = Arc::new(event);
        let mut last = self.last.lock();
        let texts = event
            .actor
            .attributes
            .iter()
            .flat_map(|(key, value)| [key, value]);
        last.push(Arc::clone(&event), text_bytes(texts));
        // `send` fails only if there are no subscribers. Sending under the lock ensures that a new
        // subscriber neither misses an event nor gets it twice.
        let _ = self.new.send(event);
    }

    /// Discards the retained events.
    pub fn clear(&self) {
        *self.last.lock() = Recent::default();
    }

    /// Returns the retained events and a receiver for all later ones.
    pub fn listen(&self) -> (Vec<Arc<Event>>, broadcast::Receiver<Arc<Event>>) {
        let last = self.last.lock();
        (last.iter().cloned().collect(), self.new.subscribe())
    }
}

#[cfg(test)]
mod tests {
    use swarm_docker_api::swarm::event::Actor;

    use super::*;

    #[test]
    fn only_the_latest_events_are_retained() {
        let log = EventLog::default();
        let event = |id: String| {
            let actor = Actor {
                id,
                ..Actor::default()
            };
            Event::swarm("service", "create".to_owned(), actor, 0)
        };
        for number in 0..RETAINED_MAX + 10 {
            log.publish(event(number.to_string()));
        }
        let (last, mut new) = log.listen();
        assert_eq!(last.len(), RETAINED_MAX);
        assert_eq!(last[0].actor.id, "10");
        log.publish(event("s1".to_owned()));
        assert_eq!(new.try_recv().unwrap().actor.id, "s1");
    }
}
