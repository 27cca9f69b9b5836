//! Findings about the receivers of notifications. They are named, but their URLs are secret.

use swarm_store::State;

use super::code::Code;
use super::findings::Findings;

pub(super) fn check(state: &State, found: &mut Findings) {
    let Some(stored) = state.cluster().and_then(|it| it.notifications.as_ref()) else {
        return;
    };
    for webhook in stored.webhooks.iter().filter(|it| !it.failure.is_empty()) {
        let name = &webhook.name;
        found.add_general(
            Code::NotificationFailed,
            format!("webhook {name}"),
            format!("notifications are not delivered: {}", webhook.failure),
            format!(
                "fix the receiver and run `swarm notify test {name}`, or remove it with `swarm notify rm {name}`"
            ),
        );
    }
    if let Some(heartbeat) = stored
        .heartbeat
        .as_ref()
        .filter(|it| !it.failure.is_empty())
    {
        found.add_general(
            Code::NotificationFailed,
            "heartbeat URL",
            format!("heartbeats are not delivered: {}", heartbeat.failure),
            "fix the receiver, or set another URL with `swarm notify heartbeat`",
        );
    }
}
