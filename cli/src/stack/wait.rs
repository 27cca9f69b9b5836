//! Waits for a deployment or an undo, and shows the progress of all its services.
//!
//! The exit status is the outcome that the leader records. Without a record, as for an unchanged
//! stack, `tracker` applies the leader's rules to the watched objects.

mod excerpt;
mod sources;
mod tracker;

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use futures::StreamExt as _;
use swarm_proto::rollout::{Assessment, Phase, check_timeout, failure, worst};
use swarm_proto::v1::{DeploymentOutcome, Service, StackDeployment, StackPlan};
use tokio::time::{Instant, sleep};

use self::excerpt::Excerpts;
use self::tracker::Tracker;
use super::services_of;
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output::human::{parse_duration, show_duration};
use crate::output::screen::Screen;
use crate::retry;
use crate::service::progress;
use crate::volume_warnings::TaskWarnings;

/// Exit status after Ctrl-C, as in a shell.
const INTERRUPTED: u8 = 130;
/// Maximum number of watch messages that are handled before the progress is drawn again.
const BATCH: usize = 256;

/// The flags that say whether and how long to wait.
#[derive(clap::Args, Debug)]
pub struct Waiting {
    /// Exit immediately instead of waiting for the stack services to converge
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true")]
    pub detach: std::primitive::bool,
    /// Fail the deployment unless it succeeds within this time (at most 24h)
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    timeout: Option<Duration>,
    /// Suppress progress output
    #[arg(short, long)]
    pub quiet: bool,
}

fn parse_timeout(text: &str) -> std::result::Result<Duration, String> {
    check_timeout(parse_duration(text)?)
}

impl Waiting {
    /// Returns the timeout for a request.
    pub fn timeout(&self) -> Option<prost_types::Duration> {
        self.timeout.and_then(|it| it.try_into().ok())
    }

    /// Unless detached, waits until all services of the applied `plan` run what it says, and fails
    /// if they do not. `before` has the stack's earlier services, by ID.
    pub async fn wait(
        &self,
        daemon: &Daemon,
        stack: &str,
        plan: &StackPlan,
        before: &BTreeMap<String, Service>,
    ) -> Result {
        if self.detach {
            return Ok(());
        }
        let services = retry::across_failover(async || services_of(daemon, stack).await).await?;
        let mut session = Session {
            daemon,
            stack,
            tracker: Tracker::new(plan, before, services),
            screen: Screen::new(self.quiet),
            excerpts: Excerpts::new(daemon.engine()),
            warnings: TaskWarnings::default(),
        };
        tokio::select! {
            ended = session.follow(plan, self.timeout) => ended?,
            _ = tokio::signal::ctrl_c() => {
                return Err(Failure::WithCode(Box::new(unknown(stack, "interrupted")), INTERRUPTED));
            }
        }
        for service in session.tracker.services() {
            if before
                .get(&service.id)
                .is_none_or(|old| old.spec != service.spec)
            {
                progress::warn_about_tasks(daemon, service).await;
            }
        }
        Ok(())
    }
}

/// Returns the error of a wait that ends before the deployment does.
fn unknown(stack: &str, why: &str) -> Failure {
    Failure::Lines(vec![
        why.to_owned(),
        format!("The deployment continues: `swarm stack history {stack}` shows its outcome."),
    ])
}

struct Session<'a> {
    daemon: &'a Daemon,
    stack: &'a str,
    tracker: Tracker,
    screen: Screen,
    excerpts: Excerpts,
    warnings: TaskWarnings,
}

impl Session<'_> {
    async fn follow(&mut self, plan: &StackPlan, timeout: Option<Duration>) -> Result {
        let (began, stack) = (Instant::now(), self.stack);
        let lost = |failure: Failure| {
            unknown(
                stack,
                &format!("cannot wait any longer: {}", failure.reason()),
            )
        };
        let mut objects =
            pin!(sources::objects(self.daemon, self.tracker.ids()).ready_chunks(BATCH));
        let mut records = pin!(sources::records(self.daemon, stack, plan.awaited));
        let mut is_recorded = plan.awaited != 0;
        loop {
            let elapsed = began.elapsed();
            let all = self.tracker.assess(elapsed);
            if let Some(all) = &all {
                self.draw(all).await?;
                if !is_recorded && self.has_converged(all).await? {
                    return Ok(());
                }
            }
            let all = all.unwrap_or_default();
            // The leader enforces the timeout of a deployment that this command has begun.
            let timeout = timeout.filter(|_| !is_recorded || plan.revision == 0);
            if let Some(timeout) = timeout.filter(|timeout| elapsed >= *timeout) {
                let last = worst(&all).cloned().unwrap_or_default();
                self.excerpts.show(&last.task_id, &mut self.screen).await;
                return Err(
                    format!("timed out after {}: {}", show_duration(timeout), last.text).into(),
                );
            }
            let now = self.tracker.now(elapsed);
            let timers = all
                .iter()
                .filter_map(|one| Some(one.due?.saturating_sub(now)));
            let pause = timers
                .chain(timeout.map(|it| it.saturating_sub(elapsed)))
                .min();
            tokio::select! {
                Some(messages) = objects.next() => {
                    for message in messages {
                        self.tracker.take(message.map_err(lost)?, began.elapsed());
                    }
                }
                Some(record) = records.next(), if is_recorded => {
                    let record = record.map_err(lost)?;
                    is_recorded = record.is_some();
                    if let Some(record) = record && self.has_succeeded(&record).await? {
                        return Ok(());
                    }
                }
                () = sleep(pause.unwrap_or_default()), if pause.is_some() => {}
            }
        }
    }

    async fn draw(&mut self, all: &[Assessment]) -> Result {
        for text in self.warnings.unseen(self.tracker.current_tasks()) {
            self.screen.warn(&text);
        }
        for (line, one) in all.iter().enumerate() {
            self.screen.draw(&line.to_string(), &one.text)?;
        }
        if let Some(failed) = all.iter().find(|one| self.tracker.has_failed(&one.task_id)) {
            self.excerpts.keep(&failed.task_id).await;
        }
        Ok(())
    }

    /// Judges a deployment that has no record. Fails if it cannot succeed any more.
    async fn has_converged(&mut self, all: &[Assessment]) -> Result<bool> {
        let superseded = worst(all).filter(|last| last.phase == Phase::Superseded);
        let Some(failed) = failure(all).or(superseded) else {
            return Ok(all.iter().all(|one| one.phase == Phase::Done));
        };
        self.excerpts.show(&failed.task_id, &mut self.screen).await;
        Err(format!("deployment of {} failed: {}", self.stack, failed.text).into())
    }

    /// Reports a recorded outcome. Fails if the deployment has ended without success.
    async fn has_succeeded(&mut self, record: &StackDeployment) -> Result<bool> {
        let outcome = record.outcome();
        let text = format!(
            "deployment {} of {} {}",
            record.number,
            self.stack,
            outcome.word()
        );
        self.excerpts
            .show(&record.failed_task_id, &mut self.screen)
            .await;
        match outcome {
            DeploymentOutcome::Running => Ok(false),
            DeploymentOutcome::Succeeded => {
                // The leader may have seen the end of a monitor period first.
                let all = self.tracker.assess(Duration::MAX / 2).unwrap_or_default();
                self.draw(&all).await?;
                self.screen.line(&text).map(|()| true)
            }
            DeploymentOutcome::RollingBack => {
                self.tracker.follow_rollback();
                self.screen
                    .line(&format!("{text}: {}", record.message))
                    .map(|()| false)
            }
            _ => Err(format!("{text}: {}", record.message).into()),
        }
    }
}
