//! Why a service is as it is: what is wanted, its update, its ports, and each replica that is not well.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_manager::clock::since_epoch;
use swarm_manager::orchestrator::view::{created_at, ended_by_itself, is_wanted};
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    ExplanationPart, PublishMode, RunState, Service, Task, TaskState, UpdateState,
};

use super::slot::{Situation, by_age, details, ending, next_task, nodes, situation};
use super::{Explained, Said, View, advice_for, bad, good};
use crate::words::{self, count, lasting};

/// Replicas in trouble that are told one by one; those in the same trouble are told together.
const TROUBLES_SHOWN: usize = 4;
/// Names of replicas in one line.
const NAMES_SHOWN: usize = 5;

/// How a service stands.
#[derive(Debug, Default)]
pub struct Standing<'a> {
    /// Replicas that are to run at the same time.
    pub wanted: usize,
    /// Those that run, and are healthy or not told otherwise.
    pub running: usize,
    /// Each replica.
    pub places: Vec<Place<'a>>,
}

/// A replica's place.
#[derive(Debug)]
pub struct Place<'a> {
    /// "web.1"
    pub name: String,
    /// How it is with it.
    pub now: Situation,
    /// All tasks that have or had it, oldest first.
    pub tasks: Vec<&'a Arc<Task>>,
}

impl<'a> Standing<'a> {
    /// Replicas that are not well.
    pub(crate) fn troubles(&self) -> impl Iterator<Item = &Place<'a>> {
        self.places.iter().filter(|place| !place.now.well)
    }

    /// The worst trouble: of a replica that does not run, if there is one.
    #[must_use]
    pub fn worst(&self) -> Option<&Place<'a>> {
        let lying = self.troubles().find(|place| !place.now.runs);
        lying.or(self.troubles().next())
    }
}

/// Looks at each replica.
#[must_use]
pub fn standing<'a>(view: &View<'a>, service: &'a Service) -> Standing<'a> {
    let mode = service.spec.as_ref().and_then(|spec| spec.mode);
    let run = service.present_run().map_or(0, |run| run.number);
    let mut places: BTreeMap<(u64, &str), Vec<&Arc<Task>>> = BTreeMap::new();
    let is_global = matches!(
        mode.and_then(|mode| mode.mode),
        Some(Mode::Global(_) | Mode::GlobalJob(_))
    );
    let wanted = match mode.and_then(|mode| mode.mode) {
        Some(Mode::Replicated(mode)) => mode.replicas.unwrap_or(1),
        Some(Mode::ReplicatedJob(job)) => job.at_once(),
        Some(Mode::Global(_) | Mode::GlobalJob(_)) => 0,
        None => 1,
    };
    for task in view.state.tasks_of_service(&service.id) {
        let node = if task.slot == 0 { &*task.node_id } else { "" };
        if task.run == run && (task.slot == 0) == is_global {
            places.entry((task.slot, node)).or_default().push(task);
        }
    }
    let is_job = service.spec.as_ref().is_some_and(|spec| spec.is_job());
    if is_global || is_job {
        // Where nothing is to be any more, nothing is missing.
        places.retain(|_, tasks| tasks.iter().any(|task| is_wanted(task)));
    } else {
        places.retain(|(slot, _), _| *slot <= wanted);
        for slot in 1..=wanted.min(10_000) {
            places.entry((slot, "")).or_default();
        }
    }
    let mut standing = Standing {
        wanted: match is_global {
            true => places.len(),
            false => usize::try_from(wanted).unwrap_or(usize::MAX),
        },
        ..Standing::default()
    };
    for ((slot, node), tasks) in places {
        let tasks = by_age(tasks);
        let now = situation(view, &tasks);
        let name = match slot {
            0 => format!("{}.{}", service.name(), words::host(view.state, node)),
            slot => format!("{}.{slot}", service.name()),
        };
        standing.running += usize::from(now.runs);
        standing.places.push(Place { name, now, tasks });
    }
    standing
}

/// The part that says what somebody wants.
pub(super) fn wanted(view: &View<'_>, service: &Service) -> ExplanationPart {
    let spec = service.spec.as_ref();
    let task = spec.and_then(|spec| spec.task.as_ref());
    let image = task.and_then(|task| Some(words::image(&task.container.as_ref()?.image)));
    let image = image.unwrap_or_default();
    let what = match spec.and_then(|spec| spec.mode).and_then(|mode| mode.mode) {
        Some(Mode::Replicated(mode)) => {
            let replicas = usize::try_from(mode.replicas.unwrap_or(1)).unwrap_or(usize::MAX);
            count(replicas, "replica")
        }
        Some(Mode::Global(_)) => "a task on each node that fits".to_owned(),
        Some(Mode::ReplicatedJob(job)) => {
            format!("{} that end well", count(job.total() as usize, "task"))
        }
        Some(Mode::GlobalJob(_)) => "a task on each node that fits, which ends well".to_owned(),
        None => "1 replica".to_owned(),
    };
    let version = match service.revision {
        0 => String::new(),
        number => format!(", version {number}"),
    };
    let since = lasting(service.revised_at.as_ref(), view.now);
    good("wanted", format!("{what} of {image}{version}{since}"))
}

/// An update that did not go as it should.
pub(crate) struct Stopped {
    /// "its update was stopped: No such image: …"
    pub text: String,
    /// It was taken back: nobody has to do anything at once.
    pub taken_back: bool,
}

/// Why the last update has not done what it was asked for.
pub(crate) fn stopped(view: &View<'_>, service: &Service) -> Option<Stopped> {
    let status = service.update_status.as_ref()?;
    let (what, taken_back) = match status.state() {
        UpdateState::Paused => ("its update was stopped", false),
        UpdateState::RollbackPaused => (
            "its update was to be taken back, and that was stopped",
            false,
        ),
        UpdateState::RollbackCompleted => ("its last update was taken back", true),
        _ => return None,
    };
    // The managers name the task that failed; people want to know how.
    let is_named =
        |task: &Task| status.message.contains(&task.id) && task.state() > TaskState::Running;
    // After a rollback the message names no task: look for one that has failed since that update began.
    let before = service.history.last().filter(|_| taken_back);
    let began = before
        .and_then(|before| before.since.as_ref())
        .map(since_epoch);
    let was_taken_back = |task: &Task| {
        began.is_some_and(|began| created_at(task) >= began)
            && task.spec_version != service.spec_version
            && ended_by_itself(task)
    };
    let mut tasks = view.state.tasks_of_service(&service.id);
    let failed = tasks.find(|task| is_named(task) || was_taken_back(task));
    let why = match failed {
        Some(task) => ending(task).1,
        None => status.message.clone(),
    };
    let why = if why.is_empty() {
        why
    } else {
        format!(": {why}")
    };
    Some(Stopped {
        text: format!("{what}{why}"),
        taken_back,
    })
}

/// An update that is under way, or did not go as it should.
fn update(view: &View<'_>, service: &Service) -> Option<ExplanationPart> {
    if let Some(stopped) = stopped(view, service) {
        return Some(bad("update", stopped.text, Vec::new()));
    }
    let status = service.update_status.as_ref()?;
    let word = match status.state() {
        UpdateState::Updating => "is under way",
        UpdateState::RollbackStarted => "is taken back",
        _ => return None,
    };
    let is_this = status.spec_version == service.spec_version;
    is_this.then(|| bad("update", word, Vec::new()))
}

/// Published ports that a node does not serve, since another program has them.
pub(crate) fn closed_ports(view: &View<'_>, service: &Service) -> Vec<String> {
    let ports = service.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    let ports = ports.filter(|port| port.publish_mode() == PublishMode::Ingress);
    let mut closed = Vec::new();
    for port in ports {
        for node in view.state.nodes() {
            if let Some(program) = node.program_at(port) {
                closed.push(format!(
                    "port {}/{} is not open on {}: {} has it",
                    port.published_port,
                    port.protocol().word(),
                    node.hostname(),
                    program.holder()
                ));
            }
        }
    }
    closed
}

/// How a job goes.
fn run(service: &Service) -> Option<ExplanationPart> {
    let run = service.present_run()?;
    Some(match run.state() {
        RunState::Running => good("run", format!("number {} goes on", run.number)),
        RunState::Failed => bad(
            "run",
            format!("number {} has failed", run.number),
            Vec::new(),
        ),
        _ => good("run", format!("number {} has ended", run.number)),
    })
}

/// Names of those who have it, and the tasks of the first.
type Trouble<'a, 'b> = (Vec<String>, &'b Situation, &'b [&'a Arc<Task>]);

/// Explains a service.
pub(super) fn explain(view: &View<'_>, service: &Arc<Service>) -> Explained {
    let name = service.name().to_owned();
    let standing = standing(view, service);
    let mut explained = Explained::default();
    let told = &mut explained.explanation;
    told.parts.push(wanted(view, service));
    told.parts.extend(run(service));
    told.parts.extend(update(view, service));
    let mode = service.spec.as_ref().and_then(|spec| spec.mode?.mode);
    let fits_nowhere = matches!(mode, Some(Mode::Global(_))) && standing.wanted == 0;
    if fits_nowhere {
        told.parts
            .push(bad("nodes", "none fits", nodes(view, &next_task(service))));
    }
    let closed = closed_ports(view, service);
    if !closed.is_empty() {
        told.parts
            .push(bad("ports", "some are not open everywhere", closed.clone()));
        told.advice.push(advice_for("port-taken", &name, ""));
    }
    let worst = standing.worst();
    let held = stopped(view, service).filter(|stopped| !stopped.taken_back);
    if held.is_some() {
        told.advice.push(format!(
            "`swarm service rollback {name}` puts the version before back; or update it again"
        ));
    }
    told.summary = match (&service.reason, worst) {
        (Some(reason), _) => format!("{name} waits: {}", reason.message),
        (
            None,
            Some(Place {
                name: task, now, ..
            }),
        ) => {
            let running = standing.running;
            format!("{running} of {} run; {task} {}", standing.wanted, now.text)
        }
        (None, None) if fits_nowhere => format!("{name} has no task: no node fits"),
        (None, None) if standing.wanted == 0 => format!("{name} is to have no task"),
        (None, None) if !closed.is_empty() => format!("all tasks run, but {}", closed[0]),
        (None, None) if held.is_some() => {
            let held = held.as_ref().map_or("", |held| &held.text);
            format!("{} run, but {held}", count(standing.wanted, "task"))
        }
        (None, None) => format!("all is well: {} as wanted", count(standing.wanted, "task")),
    };
    told.well = service.reason.is_none() && worst.is_none() && closed.is_empty() && held.is_none();
    told.code = match (&service.reason, worst) {
        (Some(reason), _) => reason.code.clone(),
        (None, Some(place)) => place.now.code.clone(),
        (None, None) if !closed.is_empty() => "port-taken".to_owned(),
        (None, None) if held.is_some() => "update-stopped".to_owned(),
        (None, None) => String::new(),
    };
    // The worst first; each trouble once, with all who have it.
    let mut troubles: Vec<Trouble<'_, '_>> = Vec::new();
    for Place {
        name: task,
        now,
        tasks,
    } in standing.troubles()
    {
        match troubles.iter_mut().find(|(_, known, _)| *known == now) {
            Some((names, _, _)) => names.push(task.clone()),
            None => troubles.push((vec![task.clone()], now, tasks)),
        }
    }
    troubles.sort_by_key(|(_, now, _)| (now.runs, now.passes()));
    let untold: usize = (troubles.iter().skip(TROUBLES_SHOWN))
        .map(|(names, _, _)| names.len())
        .sum();
    for (names, now, tasks) in troubles.into_iter().take(TROUBLES_SHOWN) {
        let (lines, said) = details(view, tasks, now);
        if explained.said.is_none() {
            explained.said = said.map(|(node_id, task_id)| Said {
                node_id,
                task_id,
                part: told.parts.len(),
            });
        }
        told.parts
            .push(bad(words::few(&names, NAMES_SHOWN), &now.text, lines));
        let advice = advice_for(&now.code, &name, &now.text);
        if !advice.is_empty() && !told.advice.contains(&advice) {
            told.advice.push(advice);
        }
    }
    if untold > 0 {
        let text = format!(
            "{} in other troubles: `swarm service ps {name}`",
            count(untold, "task")
        );
        told.parts.push(bad("more", text, Vec::new()));
    }
    if let Some(reason) = &service.reason {
        let advice = advice_for(&reason.code, &name, &reason.message);
        if !told.advice.contains(&advice) {
            told.advice.push(advice);
        }
    }
    let well = standing.places.iter().filter(|place| place.now.well);
    let well: Vec<String> = well
        .map(|place| format!("{} {}", place.name, place.now.text))
        .collect();
    if let [only] = &well[..] {
        told.parts.push(good("running", only.clone()));
    } else if !well.is_empty() {
        let mut part = good("running", count(well.len(), "task"));
        part.lines = well.iter().take(NAMES_SHOWN).cloned().collect();
        if well.len() > NAMES_SHOWN {
            part.lines
                .push(format!("and {} more", well.len() - NAMES_SHOWN));
        }
        told.parts.push(part);
    }
    told.name = name;
    explained
}

/// Tasks that run, for people.
pub(crate) fn runs(task: &Task) -> bool {
    task.state() == TaskState::Running && is_wanted(task)
}
