//! Shows the ages of standbys.

use std::time::Duration;

use serde_json::{Value, json};
use swarm_proto::v1::StandbyAge;

use crate::output::human;

/// Describes one standby: "db on h3 from 40 seconds ago".
pub(super) fn describe(standby: &StandbyAge) -> String {
    let age = human::ago(
        Some(&Default::default()),
        Duration::from_secs(standby.age_seconds),
    );
    let (volume, node) = (&standby.volume, &standby.standby_node);
    match standby.pinned_service.as_str() {
        "" => format!("{volume} on {node} from {age}"),
        service => format!(
            "{volume} on {node} from {age}, which {service} can use once its constraints allow {node}"
        ),
    }
}

pub(super) fn as_json(standbys: &[StandbyAge]) -> Value {
    Value::from_iter(standbys.iter().map(|it| {
        json!({
            "Volume": it.volume,
            "Node": it.node,
            "StandbyNode": it.standby_node,
            "AgeSeconds": it.age_seconds,
            "PinnedService": it.pinned_service,
        })
    }))
}
