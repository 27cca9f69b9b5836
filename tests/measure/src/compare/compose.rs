//! Runs stacks of sole replicas under Docker Compose on one engine and on three nodes of `swarm`.
//! Every service writes to all its mounts and `VOLUME`s, and reports what it reads there after each event.

mod generate;
mod sides;
mod stack;

use std::time::Instant;

use anyhow::{Context as _, Result, anyhow, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::WAIT_TIMEOUT;

pub use self::generate::generate;
use self::sides::{Compose, Nodes, Outage, Side};
use self::stack::Service;
pub use self::stack::Stack;
use super::facts::Facts;

/// The number of stacks that share a lab.
pub const STACKS_PER_LAB: usize = 8;

/// Something that replaces the process of every service.
#[derive(Clone, Copy, Debug)]
enum Event {
    Crash,
    Update,
    Outage(Outage),
}

const EVENTS: [(&str, Event); 4] = [
    ("crash", Event::Crash),
    ("update", Event::Update),
    ("reboot", Event::Outage(Outage::Reboot)),
    ("power cut", Event::Outage(Outage::PowerCut)),
];

/// Returns what the services of each stack have read: under Compose, and on `swarm`.
///
/// # Errors
/// Fails if a side rejects a stack, or a service does not return after an event.
pub fn run(stacks: &[Stack]) -> Result<Vec<(Facts, Facts)>> {
    for stack in stacks {
        stack.make_images()?;
    }
    let theirs = observe(&mut Compose::start()?, stacks).context("Compose")?;
    for (stack, facts) in stacks.iter().zip(&theirs) {
        ensure_records(stack, facts).with_context(|| stack.name.clone())?;
    }
    let ours = observe(&mut Nodes::start()?, stacks).context("swarm")?;
    Ok(theirs.into_iter().zip(ours).collect())
}

/// Checks that the reference has a first record in each writable place. Otherwise both sides could agree on nothing.
fn ensure_records(stack: &Stack, facts: &Facts) -> Result<()> {
    for service in &stack.services {
        for (place, record) in service.places.iter().zip(records(service, 0)) {
            let wanted = format!("{} reads {record} ", service.name);
            ensure!(
                place.is_read_only || facts.keys().any(|fact| fact.contains(&wanted)),
                "under Compose, {} cannot write {record}",
                service.name
            );
        }
    }
    Ok(())
}

/// A stack on one side.
struct Trial<'a> {
    stack: &'a Stack,
    /// The version of its images.
    version: u32,
    /// The start time of each service's process.
    starts: Vec<String>,
    facts: Facts,
}

fn observe(side: &mut impl Side, stacks: &[Stack]) -> Result<Vec<Facts>> {
    let mut trials = Vec::from_iter(stacks.iter().map(Trial::new));
    each(&mut trials, |trial| {
        trial.deploy(side)?;
        trial.await_new_processes(side)
    })?;
    for (round, (name, event)) in EVENTS.into_iter().enumerate() {
        let begin = Instant::now();
        each(&mut trials, |trial| {
            trial.write(side, round)?;
            trial.read(side, &format!("before the {name}"), &round.to_string())
        })?;
        match event {
            Event::Crash => each(&mut trials, |trial| trial.crash(side)),
            Event::Update => each(&mut trials, |trial| trial.deploy(side)),
            Event::Outage(outage) => side.interrupt_hosts(outage),
        }
        .with_context(|| format!("the {name}"))?;
        each(&mut trials, |trial| {
            trial.await_new_processes(side)?;
            trial.read(side, &format!("after the {name}"), "*")
        })
        .with_context(|| format!("after the {name}"))?;
        println!("{}: {name}, {} s", side.name(), begin.elapsed().as_secs());
    }
    Ok(trials.into_iter().map(|trial| trial.facts).collect())
}

/// Runs `action` for all trials at once.
fn each(
    trials: &mut [Trial<'_>],
    action: impl Fn(&mut Trial<'_>) -> Result<()> + Sync,
) -> Result<()> {
    let action = &action;
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(trials.iter_mut().map(|trial| {
            scope.spawn(move || action(trial).with_context(|| trial.stack.name.clone()))
        }));
        threads.into_iter().try_for_each(|thread| {
            thread
                .join()
                .unwrap_or_else(|_| Err(anyhow!("it panicked")))
        })
    })
}

impl<'a> Trial<'a> {
    fn new(stack: &'a Stack) -> Self {
        Self {
            stack,
            version: 0,
            starts: vec![String::new(); stack.services.len()],
            facts: Facts::new(),
        }
    }

    /// Deploys the next version of the images.
    fn deploy(&mut self, side: &impl Side) -> Result<()> {
        self.version += 1;
        side.deploy(self.stack, self.version)
    }

    fn crash(&self, side: &impl Side) -> Result<()> {
        for service in &self.stack.services {
            // Delayed, because the container's end would fail the command.
            side.exec(
                self.stack,
                service,
                "(sleep 1; kill -USR1 1) >/dev/null 2>&1 &",
            )?;
        }
        Ok(())
    }

    /// Waits until every service runs the current image, in another process than at the last call.
    fn await_new_processes(&mut self, side: &impl Side) -> Result<()> {
        let script = format!(
            "grep -qx {} /.version && cut -d' ' -f22 /proc/1/stat",
            self.version
        );
        for (service, known) in self.stack.services.iter().zip(&mut self.starts) {
            let what = format!("{} runs again", service.name);
            *known = wait_until(2 * WAIT_TIMEOUT, &what, || {
                let start = side.exec(self.stack, service, &script)?;
                Ok((start != *known).then_some(start))
            })
            .with_context(|| side.describe(self.stack))?;
        }
        Ok(())
    }

    /// Lets each service try to write a record to each of its places, also to the read-only ones.
    fn write(&self, side: &impl Side, round: usize) -> Result<()> {
        for service in &self.stack.services {
            let records = Vec::from_iter(records(service, round));
            let records = shlex::try_join(records.iter().map(String::as_str))?;
            let script = format!(r#"for file in {records}; do echo written >"$file" || :; done"#);
            side.exec(self.stack, service, &script)?;
        }
        Ok(())
    }

    /// Notes the files that each service reads: those of its image, and the records of the `rounds`, a pattern.
    fn read(&mut self, side: &impl Side, moment: &str, rounds: &str) -> Result<()> {
        for service in &self.stack.services {
            let listing = side.exec(self.stack, service, &listing_script(service, rounds)?)?;
            for line in listing.lines() {
                let (file, content) = line.rsplit_once(':').context(line.to_owned())?;
                let kind = service.kind_at(file).context(line.to_owned())?;
                let fact = format!("{moment}: {} reads {file} in {kind}", service.name);
                self.facts.insert(fact, content.to_owned());
            }
        }
        Ok(())
    }
}

/// Returns the path of a round's record in each of the service's places.
fn records(service: &Service, round: usize) -> impl Iterator<Item = String> {
    let places = service.places.iter().enumerate();
    places.map(move |(number, it)| format!("{}/record.{round}.{}.{number}", it.path, service.name))
}

/// Returns a script that prints `PATH:CONTENT` for each file.
fn listing_script(service: &Service, rounds: &str) -> Result<String> {
    let paths = shlex::try_join(service.places.iter().map(|place| place.path.as_str()))?;
    Ok(format!(
        r#"for path in {paths}; do
            [ ! -e "$path" ] || find "$path" -type f \( -name 'record.{rounds}.*' -o -name shipped \) -exec grep -H . {{}} + || exit
        done"#
    ))
}
