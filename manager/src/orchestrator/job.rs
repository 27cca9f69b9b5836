//! Orchestrates jobs. Each execution of a job is a run, in which every slot must complete once.
//! Runs start on request or on a schedule.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use swarm_proto::actions::update;
use swarm_proto::cron::CronSchedule;
use swarm_proto::time::{since_epoch, timestamp};
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{JobRun, Overlap, ReplicatedJob, RunState, Service, Task, TaskState};

use super::CREATE_MAX;
use super::enforcer::may_stay;
use super::global::{fits, takes_new};
use super::slot::{Pass, Slot, SlotKey};
use super::view::{created_at, desire, is_shutting_down, is_wanted};
use crate::timing::REBOOT_MAX;

/// A list of tasks, in the state's order.
type Tasks<'a> = Vec<&'a Arc<Task>>;

/// Starts a job run if one is due. Otherwise reconciles the latest run, and any earlier runs that
/// are allowed to overlap with it.
pub(crate) fn decide(pass: &mut Pass<'_>, mode: Mode) {
    if let Some(begun) = begin_due(pass) {
        return write(pass, begun);
    }
    // A scheduled job has no run until it is first due.
    let Some(last) = pass.service.current_run().copied() else {
        return;
    };
    let both = pass.service.runs_may_overlap();
    let mut runs = pass.service.runs.clone();
    let goes_on =
        |run: &JobRun| run.number == last.number || (both && run.state() == RunState::Running);
    let numbers: Vec<u64> = runs
        .iter()
        .filter(|run| goes_on(run))
        .map(|run| run.number)
        .collect();
    let tasks = pass.state.tasks_of_service(&pass.service.id);
    let (present, earlier): (Tasks<'_>, Tasks<'_>) =
        tasks.partition(|task| numbers.contains(&task.run));
    for task in earlier.iter().filter(|task| is_wanted(task)) {
        pass.decision.push(vec![desire(task, TaskState::Shutdown)]);
    }
    for run in &mut runs {
        if !goes_on(run) {
            run.replace(Some(timestamp(pass.now)));
            continue;
        }
        pass.run = run.number;
        let present = present.iter().filter(|task| task.run == run.number);
        let present = present.copied().collect();
        // Only the latest run also handles the remaining tasks of earlier runs in its slots.
        let before = if run.number == last.number {
            earlier.clone()
        } else {
            Vec::new()
        };
        let (slots, wanted) = match mode {
            Mode::ReplicatedJob(job) => (numbered(pass, &job, present, before), job.total()),
            _ => on_nodes(pass, run, present, before),
        };
        pass.create_new();
        *run = outcome(run, &slots, wanted, pass.now);
    }
    if runs != pass.service.runs {
        let service = Service::clone(pass.service);
        write(pass, Service { runs, ..service });
    }
}

/// If a scheduled run is due, returns the service with that run recorded as started or skipped.
fn begin_due(pass: &mut Pass<'_>) -> Option<Service> {
    let service = pass.service;
    let schedule = service.spec.as_ref()?.schedule.as_ref()?;
    // A validated schedule always parses.
    let timer = CronSchedule::parse(schedule).ok()?;
    let known = service.runs.iter().map(|run| run.due_at.as_ref());
    let known = known.chain([service.revised_at.as_ref()]).flatten();
    let since = known.map(since_epoch).max().unwrap_or(pass.now);
    // The runs that were due between a backup and its restore may have taken place.
    let since = since.max(pass.state.restored_at());
    let next = timer.after(since)?;
    if next > pass.now {
        pass.decision.wake(next);
        return None;
    }
    // If several runs were missed while there was no leader, start only the most recent one.
    let due = timer.last_until(pass.now).filter(|due| *due > next);
    let (now, due) = (
        Some(timestamp(pass.now)),
        Some(timestamp(due.unwrap_or(next))),
    );
    let goes_on = service
        .current_run()
        .is_some_and(|run| run.state() == RunState::Running);
    let mut service = Service::clone(service);
    if goes_on && schedule.overlap() == Overlap::Skip {
        service.skip_run(now, due);
    } else {
        service.begin_run(now, due);
    }
    Some(service)
}

fn write(pass: &mut Pass<'_>, service: Service) {
    // Omit the spec history: the state machine maintains it, and it may not fit into a transaction.
    let service = Service {
        previous_spec: None,
        history: Vec::new(),
        ..service
    };
    let written = update(service);
    pass.decision.push(vec![written]);
}

/// Reconciles a replicated job's slots, numbered from 1 to its total completions, within its
/// concurrency limit.
fn numbered<'a>(
    pass: &mut Pass<'a>,
    job: &ReplicatedJob,
    present: Tasks<'a>,
    earlier: Tasks<'a>,
) -> Vec<Slot<'a>> {
    let mut before: HashMap<u64, Tasks<'a>> = HashMap::new();
    for task in earlier {
        before.entry(task.slot).or_default().push(task);
    }
    let mut places: BTreeMap<u64, Tasks<'a>> = BTreeMap::new();
    for task in present {
        if task.slot > job.total() {
            if is_wanted(task) {
                pass.decision.push(vec![desire(task, TaskState::Shutdown)]);
            }
        } else {
            places.entry(task.slot).or_default().push(task);
        }
    }
    let free: Vec<u64> = (1..=job.total())
        .filter(|number| !places.contains_key(number))
        .take(CREATE_MAX)
        .collect();
    let mut slots = Vec::with_capacity(places.len());
    for (number, tasks) in places {
        slots.push(pass.settle(SlotKey::Number(number), tasks, true));
    }
    let go_on = slots.iter().filter(|slot| !slot.finished).count() as u64;
    let places = job.at_once().saturating_sub(go_on);
    for number in free
        .into_iter()
        .take(usize::try_from(places).unwrap_or(usize::MAX))
    {
        let before = before.remove(&number).unwrap_or_default();
        slots.push(pass.fill(SlotKey::Number(number), before));
    }
    slots
}

/// Reconciles a global job's slots, one per eligible node, and returns them with the desired slot
/// count. Nodes that join later also get a task, unless the run was scheduled and has already
/// finished.
fn on_nodes<'a>(
    pass: &mut Pass<'a>,
    run: &JobRun,
    present: Tasks<'a>,
    earlier: Tasks<'a>,
) -> (Vec<Slot<'a>>, u64) {
    let spec = pass.service.spec.as_ref();
    let is_over = run.state() != RunState::Running && spec.is_some_and(|s| s.schedule.is_some());
    let mut places: BTreeMap<&str, Tasks<'a>> = BTreeMap::new();
    for task in present {
        places.entry(&task.node_id).or_default().push(task);
    }
    let (mut slots, mut made) = (Vec::new(), 0);
    for node in pass.state.nodes() {
        let tasks = places.remove(node.id.as_str()).unwrap_or_default();
        let place = SlotKey::Node(&node.id);
        let is_awaited = tasks
            .iter()
            .any(|task| pass.keeps(task) || pass.is_stranded(task))
            || (is_shutting_down(node) && !tasks.is_empty() && !pass.has_waited(node, REBOOT_MAX));
        if !(is_awaited || may_stay(node, &pass.constraints)) || !fits(node, pass.service) {
            for task in tasks.iter().filter(|task| is_wanted(task)) {
                pass.decision.push(vec![desire(task, TaskState::Shutdown)]);
            }
        } else if !tasks.is_empty() {
            let slot = pass.settle(place, tasks, takes_new(node));
            // A node that stays down does not count, like one that is not eligible.
            if !(slot.finished && slot.stranded.is_some()) {
                slots.push(slot);
            }
        } else if takes_new(node) && !is_over && made < CREATE_MAX {
            made += 1;
            let before = earlier.iter().filter(|task| task.node_id == node.id);
            slots.push(pass.fill(place, before.copied().collect()));
        }
    }
    // The remaining tasks belong to removed nodes.
    for task in places
        .into_values()
        .flatten()
        .filter(|task| is_wanted(task))
    {
        pass.decision.push(vec![desire(task, TaskState::Shutdown)]);
    }
    // Require at least one slot, so that a run without an eligible node waits instead of
    // completing.
    let wanted = slots.len().max(1) as u64;
    (slots, wanted)
}

/// Derives a job run's state from its slots. The run has ended when all slots exist and are
/// finished.
fn outcome(run: &JobRun, slots: &[Slot<'_>], wanted: u64, now: Duration) -> JobRun {
    let has_ended = slots.len() as u64 >= wanted && slots.iter().all(|slot| slot.finished);
    if !has_ended {
        return JobRun {
            state: RunState::Running.into(),
            ended_at: None,
            completed: 0,
            ..*run
        };
    }
    let is_complete = |slot: &&Slot<'_>| {
        let mut tasks = slot.tasks.iter();
        tasks.any(|task| task.state() == TaskState::Complete)
    };
    let completed = slots.iter().filter(is_complete).count() as u64;
    let state = if completed == slots.len() as u64 {
        RunState::Complete
    } else {
        RunState::Failed
    };
    let ended = slots.iter().flat_map(|slot| &slot.tasks);
    let ended = ended.map(|task| created_at(task)).max();
    JobRun {
        state: state.into(),
        // Even with clock skew, the end time must not precede the creation of the run's last task.
        ended_at: run
            .ended_at
            .or_else(|| Some(timestamp(now.max(ended.unwrap_or_default())))),
        completed,
        ..*run
    }
}
