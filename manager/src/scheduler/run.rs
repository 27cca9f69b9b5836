//! The leader loop that runs the scheduler.

use swarm_proto::v1::{object, store_action};
use swarm_store::{Event, State};

use super::Scheduler;
use crate::leader::{Feed, LoopContext, Proposed, YieldBudget, weight};

/// Places pending tasks until the term ends. Wakes on every change and reads all pending changes
/// before deciding, so a burst takes one pass without any debounce delay.
pub(crate) async fn run(context: LoopContext) {
    let mut feed = Feed::new(&context);
    let mut scheduler = Scheduler::new(feed.state());
    let mut budget = YieldBudget::default();
    loop {
        let groups = scheduler.decide(feed.state(), context.now());
        budget
            .spent(groups.iter().flatten().map(weight).sum())
            .await;
        if !groups.is_empty() {
            let Some(Proposed { refused, failed }) = context.submit(groups).await else {
                return;
            };
            if failed.is_some() {
                feed = Feed::new(&context);
                scheduler = Scheduler::new(feed.state());
                continue;
            }
            // If a write was rejected, or the state machine skipped an assignment, the task has
            // changed meanwhile. No retry is needed: that change arrives as an event and triggers a
            // new pass.
            for action in refused.into_iter().flatten() {
                match action.action {
                    Some(store_action::Action::AssignTasks(decided)) => {
                        for assignment in decided.assignments {
                            scheduler.revert(feed.state(), &assignment.task_id);
                        }
                    }
                    Some(store_action::Action::Update(object)) => {
                        if let Some(object::Object::Task(task)) = object.object {
                            scheduler.revert(feed.state(), &task.id);
                        }
                    }
                    _ => {}
                }
            }
        }
        let fed = tokio::select! {
            biased;
            () = context.cancel.cancelled() => return,
            fed = feed.next(&context) => fed,
            () = tokio::task::yield_now(), if scheduler.was_cut() => continue,
        };
        let Some(changes) = fed else { return };
        let observe = |state: &State, events: &[Event]| {
            scheduler.observe(events);
            scheduler.forget_removed(state, events);
        };
        budget.each(&changes, observe).await;
        if scheduler.is_mostly_stale() {
            feed = Feed::new(&context);
            scheduler = Scheduler::new(feed.state());
        }
    }
}
