//! Sends a stack to the managers, and prints their plan.

use serde_json::{Value, json};
use swarm_proto::difference::REPLACES_TASKS;
use swarm_proto::v1::stack_part::Part;
use swarm_proto::v1::{ObjectKind, StackAction, StackPart, StackPlan, StackStep};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::{output, volume_warnings};

/// Sends the head and the objects of a stack. The managers apply them unless it is a dry run.
pub async fn send(daemon: &Daemon, parts: Vec<Part>) -> Result<StackPlan> {
    let parts = parts.into_iter().map(|part| StackPart { part: Some(part) });
    let parts = futures::stream::iter(parts.collect::<Vec<_>>());
    Ok(daemon.control().deploy_stack(parts).await?.into_inner())
}

/// Returns the words for an action that is carried out, and for one that is planned.
fn verbs(action: StackAction) -> (&'static str, &'static str) {
    match action {
        StackAction::Create => ("Creating", "create"),
        StackAction::Update => ("Updating", "update"),
        StackAction::Remove => ("Removing", "remove"),
        StackAction::Keep => ("Keeping", "keep"),
    }
}

/// Returns the plan for `--format json`.
pub fn as_json(plan: &StackPlan) -> Value {
    let steps = plan.steps.iter().map(|step| {
        json!({
            "Action": verbs(step.action()).1,
            "Type": step.kind().word(),
            "Name": step.name,
            "Detail": step.detail,
            "Changes": step.changes,
            "ReplacesTasks": step.replaces_tasks,
        })
    });
    json!({"Steps": steps.collect::<Value>(), "Warnings": plan.warnings})
}

/// Prints one line per change, in Docker's wording. A dry run also prints the changed settings.
pub fn show(plan: &StackPlan, dry_run: bool) -> Result {
    for step in &plan.steps {
        if step.action() == StackAction::Keep && step.detail.is_empty() && !dry_run {
            continue;
        }
        let (done, planned) = verbs(step.action());
        output::line(&line(step, if dry_run { planned } else { done }))?;
        for change in step.changes.iter().filter(|_| dry_run) {
            output::line(&format!("    {change}"))?;
        }
    }
    plan.warnings.iter().for_each(|text| output::warn(text));
    let changes = plan
        .steps
        .iter()
        .any(|step| step.action() != StackAction::Keep);
    if changes {
        Ok(())
    } else {
        output::line("Nothing to change.")
    }
}

/// Prints the warnings about the volumes of the services that an applied plan leaves in the stack.
pub async fn warn_about_volumes(daemon: &Daemon, plan: &StackPlan, dry_run: bool) {
    let services = plan.steps.iter().filter(|step| {
        !dry_run && step.kind() == ObjectKind::Service && step.action() != StackAction::Remove
    });
    volume_warnings::print(daemon, services.map(|step| step.name.clone()).collect()).await;
}

fn line(step: &StackStep, verb: &str) -> String {
    let detail = match step.detail.as_str() {
        "" => String::new(),
        detail => format!(" ({detail})"),
    };
    let line = format!("{verb} {} {}{detail}", step.kind().word(), step.name);
    if step.replaces_tasks {
        format!("{line}: {REPLACES_TASKS}")
    } else {
        line
    }
}
