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
    format!("{} on {} from {age}", standby.volume, standby.standby_node)
}

pub(super) fn as_json(standbys: &[StandbyAge]) -> Value {
    Value::from_iter(standbys.iter().map(|it| {
        json!({
            "Volume": it.volume,
            "Node": it.node,
            "StandbyNode": it.standby_node,
            "AgeSeconds": it.age_seconds,
        })
    }))
}
