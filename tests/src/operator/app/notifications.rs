//! The webhook of the application's operator, and what it must and must not receive.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use swarm_lab::wait_until;

use super::world::World;
use crate::operator::site::CONSOLE;
use crate::webhook::is_one_resolved_problem;

/// Time for the cluster to recover, and for the minute that a finding must then be gone.
const RESOLUTION_TIMEOUT: Duration = Duration::from_secs(200);

/// The deployments of a run so far.
#[derive(Default)]
pub(super) struct Deployments {
    /// When the good ones ran.
    pub(super) good: Vec<Range<SystemTime>>,
    /// The numbers of the broken ones.
    pub(super) broken: Vec<u64>,
}

impl Deployments {
    /// Fails if a notification blames a good deployment, or its problem began during one.
    pub(super) fn judge(&self, messages: &[Value]) -> Result<()> {
        if self.good.is_empty() {
            return Ok(());
        }
        for message in messages.iter().filter(|it| it["status"] == "firing") {
            let text = message["text"].to_string();
            let is_named = |number| text.contains(&format!("deployment {number} failed"));
            let since: prost_types::Timestamp =
                message["since"].as_str().context("no time")?.parse()?;
            let since = SystemTime::try_from(since)?;
            ensure!(
                self.broken.iter().any(is_named)
                    || (message["code"] != "deployment-failed"
                        && !self.good.iter().any(|period| period.contains(&since))),
                "a good deployment has caused a notification: {message:#}"
            );
        }
        Ok(())
    }
}

/// Adds the webhook with its defaults. It replaces an earlier one, and so forgets earlier problems.
pub(super) fn subscribe(world: &World) -> Result<()> {
    let url = &world.receiver.url;
    let script = format!("swarm notify rm ops || true; swarm notify add ops {url}");
    world.sh(CONSOLE, &script).map(drop)
}

/// Fails unless the outage that has just ended was announced, after the first `skip` messages, and
/// is then resolved, and nothing else was sent.
pub(super) fn judge_outage(world: &World, skip: usize) -> Result<()> {
    let received = || {
        let mut messages = world.receiver.messages().split_off(skip);
        // A new webhook also learns of a deployment that has just failed. `Deployments` judges those.
        messages.retain(|it| it["code"] != "deployment-failed");
        messages
    };
    ensure!(
        !received().is_empty(),
        "the outage has caused no notification"
    );
    let messages = wait_until(RESOLUTION_TIMEOUT, "the outage is resolved", || {
        let messages = received();
        let is_resolved = messages.iter().any(|it| it["status"] == "resolved");
        Ok(is_resolved.then_some(messages))
    })?;
    ensure!(
        is_one_resolved_problem(&messages),
        "the outage has not caused one notification and one resolution: {messages:#?}"
    );
    Ok(())
}
