//! Differential tests against Docker Engine: runs the same image and flags on both engines and
//! compares the facts that a probe collects inside the container.
//!
//! Cases and images are defined in `tests/cases`. Each engine has a [`driver::Driver`]. Intended
//! differences are listed with their reasons in `tests/cases/docker-differences.md`.

pub mod case;
pub mod cluster_script;
pub mod compose;
pub mod driver;
pub mod facts;
pub mod kernel;
pub mod normalizer;
pub mod shell_script;
pub mod tally;
pub mod task_calls;
pub mod updates;

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use parking_lot::{Condvar, Mutex};

use case::Case;
use driver::{Driver, Termination};
use facts::Facts;

/// How many containers of one engine run at once.
const CONCURRENCY: usize = 6;

/// The result of one case on one engine.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// Normalized facts.
    pub facts: Facts,
    /// The engine's message about how the container ended.
    pub message: String,
}

/// Runs cases concurrently on one engine. Their output directories are created under `root`.
///
/// # Errors
/// Fails if the engine does not answer any more.
pub fn run(
    driver: &dyn Driver,
    cases: &[&Case],
    root: &Path,
    probe: &Path,
) -> Result<BTreeMap<String, Outcome>> {
    let run = Run {
        driver,
        waiting: Mutex::new(cases.iter().copied().collect()),
        running: Mutex::default(),
        changed: Condvar::new(),
        outcomes: Mutex::default(),
        failure: Mutex::default(),
        begin: i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs())?,
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..CONCURRENCY)
            .map(|_| scope.spawn(|| run.work(root, probe)))
            .collect();
        // Poll all running cases with a single request.
        while !workers
            .iter()
            .all(std::thread::ScopedJoinHandle::is_finished)
        {
            run.poll();
            std::thread::sleep(Duration::from_millis(100));
        }
    });
    match run.failure.into_inner() {
        Some(error) => Err(error),
        None => Ok(run.outcomes.into_inner()),
    }
}

/// State shared by the worker threads of one engine.
struct Run<'a> {
    driver: &'a dyn Driver,
    waiting: Mutex<VecDeque<&'a Case>>,
    /// Running cases, each with its ending once the engine has reported one.
    running: Mutex<BTreeMap<&'a str, (&'a Case, Option<Termination>)>>,
    changed: Condvar,
    outcomes: Mutex<BTreeMap<String, Outcome>>,
    /// The first error, which aborts the run.
    failure: Mutex<Option<anyhow::Error>>,
    /// Unix seconds.
    begin: i64,
}

impl<'a> Run<'a> {
    /// Runs queued cases until the queue is empty or the run has failed.
    fn work(&self, root: &Path, probe: &Path) {
        while self.failure.lock().is_none() {
            let Some(case) = self.waiting.lock().pop_front() else {
                return;
            };
            match self.one(case, root, probe) {
                Ok(outcome) => {
                    self.outcomes.lock().insert(case.name.clone(), outcome);
                }
                Err(error) => {
                    let error = error.context(format!("the case {}", case.name));
                    self.failure.lock().get_or_insert(error);
                }
            }
        }
    }

    fn one(&self, case: &'a Case, root: &Path, probe: &Path) -> Result<Outcome> {
        let place = driver::place(root, self.driver, case);
        prepare(&place, probe)?;
        if let Err(error) = self.driver.start(case, &place) {
            let ending = Termination::NotStarted(format!("{error:#}"));
            let outcome = outcome(self.driver, case, &place, &ending, self.begin);
            // Docker keeps a container that it could not start.
            let _ = self.driver.remove(case);
            return outcome;
        }
        let ending = self.wait(case, &place)?;
        let outcome = outcome(self.driver, case, &place, &ending, self.begin);
        self.driver.remove(case)?;
        outcome
    }

    /// Waits for the container to end. If `case.stop` is set, stops it once it is ready.
    fn wait(&self, case: &'a Case, place: &Path) -> Result<Termination> {
        let end = Instant::now() + Duration::from_secs(if case.slow { 900 } else { 120 });
        let mut stopped = false;
        loop {
            if case.stop && !stopped {
                let text = fs::read_to_string(place.join("facts")).unwrap_or_default();
                if text.lines().any(|line| line == "ready = true") {
                    self.driver.stop(case)?;
                    stopped = true;
                }
            }
            let mut running = self.running.lock();
            running.entry(&case.name).or_insert((case, None));
            self.changed.wait_until(&mut running, end);
            let ending = running
                .get_mut(case.name.as_str())
                .and_then(|(_, ending)| ending.take());
            // Before the stop request, a missing container has not been created yet.
            let ending = ending.filter(|ending| stopped || *ending != Termination::Gone);
            if ending.is_some() || Instant::now() >= end || self.failure.lock().is_some() {
                running.remove(case.name.as_str());
                return Ok(ending.unwrap_or(Termination::TimedOut));
            }
        }
    }

    /// Polls the engine for all running cases and wakes the waiting workers.
    fn poll(&self) {
        let unanswered =
            |(case, ending): &(&'a Case, Option<Termination>)| ending.is_none().then_some(*case);
        let cases: Vec<&Case> = self
            .running
            .lock()
            .values()
            .filter_map(unanswered)
            .collect();
        let ended = if cases.is_empty() {
            Ok(Vec::new())
        } else {
            self.driver.ended(&cases)
        };
        let mut running = self.running.lock();
        match ended {
            Ok(ended) => {
                for (name, ending) in ended {
                    if let Some(entry) = running.get_mut(name.as_str()) {
                        entry.1 = Some(ending);
                    }
                }
            }
            // Ignore the error if a queried case has timed out in the meantime.
            Err(error)
                if cases
                    .iter()
                    .all(|case| running.contains_key(case.name.as_str())) =>
            {
                self.failure.lock().get_or_insert(error);
            }
            Err(_) => {}
        }
        drop(running);
        self.changed.notify_all();
    }
}

/// Creates an empty, world-writable directory and links the probe into it.
fn prepare(place: &Path, probe: &Path) -> Result<()> {
    if place.exists() {
        fs::remove_dir_all(place)?;
    }
    fs::create_dir_all(place)?;
    fs::set_permissions(place, fs::Permissions::from_mode(0o1777))?;
    fs::hard_link(probe, place.join("probe")).context("placing the probe")
}

fn outcome(
    driver: &dyn Driver,
    case: &Case,
    place: &Path,
    ending: &Termination,
    begin: i64,
) -> Result<Outcome> {
    let text = fs::read_to_string(place.join("facts")).unwrap_or_default();
    let mut found = facts::comparable(facts::parse(&text), begin)?;
    let (end, message) = match ending {
        // A service that was stopped keeps no exit status.
        Termination::Exited(..) if case.stop => ("stopped".to_owned(), String::new()),
        Termination::Gone => ("stopped".to_owned(), String::new()),
        Termination::Exited(status, message) => (format!("exit status {status}"), message.clone()),
        Termination::NotStarted(message) => ("does not start".to_owned(), message.clone()),
        Termination::TimedOut => ("never".to_owned(), String::new()),
    };
    found.insert(facts::ENDS.to_owned(), end);
    if case.output {
        let (out, err) = driver
            .output(case)
            .unwrap_or_else(|error| (format!("{error:#}"), String::new()));
        found.insert("output/stdout".to_owned(), format!("{out:?}"));
        found.insert("output/stderr".to_owned(), format!("{err:?}"));
    }
    Ok(Outcome {
        facts: found,
        message,
    })
}
