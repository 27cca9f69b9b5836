//! The same image and flags with Docker Engine and here, and what a program inside can tell apart.
//!
//! Cases and images are data (`tests/cases`), engines are a [`driver::Driver`], and differences that are meant
//! stand with their reason in `docs/compare.md`.

pub mod answers;
pub mod archive;
pub mod case;
pub mod driver;
pub mod facts;
pub mod images;
pub mod kernel;
pub mod plain;
pub mod samples;
pub mod talk;
pub mod typed;

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use parking_lot::{Condvar, Mutex};

use case::Case;
use driver::{Driver, Ending};
use facts::Facts;

/// How many containers of one engine run at once.
const WIDTH: usize = 6;

/// What became of a case with one engine.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// Ready to be compared.
    pub facts: Facts,
    /// What the engine said about its end.
    pub message: String,
}

/// Runs cases with one engine, several at once. `root` is for the directories that they write into.
///
/// # Errors
/// The engine does not answer any more.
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
        let workers: Vec<_> = (0..WIDTH)
            .map(|_| scope.spawn(|| run.work(root, probe)))
            .collect();
        // One question for all of them.
        while !workers
            .iter()
            .all(std::thread::ScopedJoinHandle::is_finished)
        {
            run.look();
            std::thread::sleep(Duration::from_millis(100));
        }
    });
    match run.failure.into_inner() {
        Some(error) => Err(error),
        None => Ok(run.outcomes.into_inner()),
    }
}

/// What the threads of one engine share.
struct Run<'a> {
    driver: &'a dyn Driver,
    waiting: Mutex<VecDeque<&'a Case>>,
    /// With what the engine last said of them.
    running: Mutex<BTreeMap<&'a str, (&'a Case, Option<Ending>)>>,
    changed: Condvar,
    outcomes: Mutex<BTreeMap<String, Outcome>>,
    /// The first one ends the run.
    failure: Mutex<Option<anyhow::Error>>,
    /// Unix seconds.
    begin: i64,
}

impl<'a> Run<'a> {
    /// One case after the other, until none is left.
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
            let ending = Ending::NotStarted(format!("{error:#}"));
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

    /// Returns when the container has ended; tells it to stop when it is ready, if the case says so.
    fn wait(&self, case: &'a Case, place: &Path) -> Result<Ending> {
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
            // Before it is stopped, a container that is not there has not come yet.
            let ending = ending.filter(|ending| stopped || *ending != Ending::Gone);
            if ending.is_some() || Instant::now() >= end || self.failure.lock().is_some() {
                running.remove(case.name.as_str());
                return Ok(ending.unwrap_or(Ending::Endless));
            }
        }
    }

    /// Asks the engine about all that run, and wakes those who wait.
    fn look(&self) {
        let unanswered =
            |(case, ending): &(&'a Case, Option<Ending>)| ending.is_none().then_some(*case);
        let cases: Vec<&Case> = self
            .running
            .lock()
            .values()
            .filter_map(unanswered)
            .collect();
        let ended = match cases.is_empty() {
            true => Ok(Vec::new()),
            false => self.driver.ended(&cases),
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
            // It may have been asked about one that was given up meanwhile.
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

/// An empty place that everybody may write into, with the probe in it.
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
    ending: &Ending,
    begin: i64,
) -> Result<Outcome> {
    let text = fs::read_to_string(place.join("facts")).unwrap_or_default();
    let mut found = facts::comparable(facts::parse(&text), begin)?;
    let (end, message) = match ending {
        // A service that was stopped keeps no exit status.
        Ending::Exited(..) if case.stop => ("stopped".to_owned(), String::new()),
        Ending::Gone => ("stopped".to_owned(), String::new()),
        Ending::Exited(status, message) => (format!("exit status {status}"), message.clone()),
        Ending::NotStarted(message) => ("does not start".to_owned(), message.clone()),
        Ending::Endless => ("never".to_owned(), String::new()),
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
