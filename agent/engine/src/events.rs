//! The node's event log, for `docker events`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use swarm_proto::recent::{Recent, text_bytes};
use tokio::sync::broadcast;

/// Number of past events retained, as in Docker.
const HISTORY: usize = 256;
/// Maximum size of those events in bytes. Each has all labels of its container.
const HISTORY_BYTES: usize = 2 << 20;
/// Capacity of a subscriber's buffer. A subscriber that lags further loses events and gets an
/// error.
const LAG_MAX: usize = 1024;

/// The type of object that an event is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EventKind {
    /// A container.
    Container,
    /// An image.
    Image,
    /// A volume.
    Volume,
    /// A network.
    Network,
}

impl EventKind {
    /// Returns Docker's name for the type, such as "container".
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Container => "container",
            Self::Image => "image",
            Self::Volume => "volume",
            Self::Network => "network",
        }
    }
}

/// A Docker event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The object's type.
    pub kind: EventKind,
    /// The action, such as "start" or "exec_start: ls".
    pub action: String,
    /// The object's `docker_id`, or the name of an image or volume.
    pub actor: String,
    /// Attributes such as "name", "image" and "exitCode", and a container's labels.
    pub attributes: BTreeMap<String, String>,
    /// Nanoseconds since 1970.
    pub time_nanos: i64,
}

/// A subscription: past events and a receiver for new ones.
pub struct Events {
    /// Up to 256 past events, oldest first.
    pub past: Vec<Arc<Event>>,
    /// New events, which follow `past` without a gap.
    pub next: broadcast::Receiver<Arc<Event>>,
}

/// Retains recent events and broadcasts new ones.
pub(crate) struct EventLog {
    past: Mutex<Recent<Arc<Event>, HISTORY_BYTES, HISTORY>>,
    sender: broadcast::Sender<Arc<Event>>,
}

impl Default for EventLog {
    fn default() -> Self {
        Self {
            past: Mutex::default(),
            sender: broadcast::Sender::new(LAG_MAX),
        }
    }
}

impl EventLog {
    /// Records and broadcasts an event with the current time.
    pub fn emit(
        &self,
        kind: EventKind,
        action: impl Into<String>,
        actor: impl Into<String>,
        attributes: BTreeMap<String, String>,
    ) {
        let mut past = self.past.lock();
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let now = i64::try_from(now.unwrap_or_default().as_nanos()).unwrap_or(i64::MAX);
        // Clients resume from the last event's timestamp, so timestamps must be unique.
        let time_nanos = past
            .iter()
            .next_back()
            .map_or(now, |last| now.max(last.time_nanos + 1));
        let event = Arc::new(Event {
            kind,
            action: action.into(),
            actor: actor.into(),
            attributes,
            time_nanos,
        });
        let texts = event
            .attributes
            .iter()
            .flat_map(|(key, value)| [key, value]);
        past.push(
            event.clone(),
            text_bytes(texts.chain([&event.action, &event.actor])),
        );
        // Sending fails only if there are no subscribers, which is harmless.
        let _ = self.sender.send(event);
    }

    /// Subscribes to past and new events, without a gap between them.
    pub fn listen(&self) -> Events {
        let past = self.past.lock();
        Events {
            past: past.iter().cloned().collect(),
            next: self.sender.subscribe(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_event_is_missing_between_past_and_future() {
        let log = EventLog::default();
        for n in 0..HISTORY + 10 {
            log.emit(EventKind::Volume, format!("{n}"), "v", BTreeMap::new());
        }
        let mut events = log.listen();
        assert_eq!(events.past.len(), HISTORY);
        assert_eq!(events.past[0].action, "10");
        log.emit(EventKind::Volume, "next", "v", BTreeMap::new());
        let next = events.next.try_recv().unwrap();
        assert_eq!(next.action, "next");
        assert!(next.time_nanos > events.past.last().unwrap().time_nanos);
    }
}
