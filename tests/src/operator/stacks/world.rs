//! The lab with the generated stack, as two concurrent operations share it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use parking_lot::{Mutex, MutexGuard};
use rand::RngExt as _;
use rand::rngs::StdRng;
use serde_json::Value;
use swarm_lab::{Lab, LabConfig, wait_until};

use super::application::{Application, store_of};
use super::images::Image;
use super::judge::Losses;
use super::kinds::Trait;
use super::ledger::{Ledger, Marks};
use super::plan::Step;
use super::store::Store;
use super::violation::Rule;
use crate::cluster::WAIT_TIMEOUT;
use crate::operator::site::{CONSOLE, DIAGNOSIS, FileSystem, Site, with_prelude};

const DISK_MEGABYTES: u64 = 1024;

/// A slot with a running task.
#[derive(Clone, Debug)]
pub(super) struct Slot {
    /// The index of its store.
    pub(super) store: usize,
    pub(super) number: String,
    pub(super) host: &'static str,
    pub(super) task: String,
}

impl Slot {
    /// Returns the name of its records, such as "s0.1".
    pub(super) fn name(&self) -> String {
        format!("s{}.{}", self.store, self.number)
    }

    /// Whether `file` is one that the slot has written to its directory `dir`.
    pub(super) fn has_file(&self, file: &fs::DirEntry, dir: &str) -> bool {
        let name = file.file_name().to_string_lossy().into_owned();
        name.starts_with(&self.name()) && name.ends_with(&dir.replace('/', "."))
    }
}

/// What the operations have done, as far as the verdict depends on it.
#[derive(Default)]
pub(super) struct Facts {
    /// The running slots before the step.
    pub(super) slots: Vec<Slot>,
    /// What was acknowledged when the last complete backup began.
    pub(super) backed_up: Marks,
    /// The findings before the step.
    pub(super) findings: Vec<Value>,
    pub(super) losses: Losses,
    /// Whether pruning all unused volumes in this step would delete the user's data.
    pub(super) is_releasing: bool,
    /// Whether one operation of this step may move data to a host that the other loses.
    pub(super) is_relocating: bool,
    /// Whether both operations of this step make nodes unreachable.
    pub(super) has_two_faults: bool,
    /// Whether the cluster has got another identity than its backups have.
    pub(super) is_new_cluster: bool,
}

pub(super) struct World {
    site: Site,
    pub(super) ledger: Ledger,
    /// What the user wants.
    pub(super) application: Mutex<Application>,
    pub(super) facts: Mutex<Facts>,
    /// The images that are in the registry.
    images: Mutex<BTreeSet<Image>>,
    /// Held during a fault of each host.
    faults: BTreeMap<&'static str, Mutex<()>>,
    /// The step's commands, with their output.
    transcript: Mutex<String>,
}

impl World {
    pub(super) fn start(seed: u64, nodes: usize, file_system: FileSystem) -> Result<Self> {
        let site = Site::start(
            &LabConfig::new(nodes, if nodes > 2 { 3 } else { 1 })?,
            DISK_MEGABYTES,
            file_system,
        )?;
        let application = Application::draw(seed, nodes);
        application.stores.iter().for_each(|it| eprintln!("{it:?}"));
        application
            .sidecars
            .iter()
            .for_each(|it| eprintln!("{it:?}"));
        for dir in ["ledger", "shared", "images"] {
            fs::create_dir(site.path(dir))?;
        }
        Ok(Self {
            ledger: Ledger(site.path("ledger")),
            application: Mutex::new(application),
            facts: Mutex::default(),
            images: Mutex::default(),
            faults: site
                .hosts
                .iter()
                .map(|host| (*host, Mutex::default()))
                .collect(),
            transcript: Mutex::default(),
            site,
        })
    }

    pub(super) fn begin(&self, step: &Step) {
        let mut facts = self.facts.lock();
        facts.is_releasing = step.count(Trait::Releases) > 0;
        facts.is_relocating = step.count(Trait::Data) > 1;
        facts.has_two_faults = step.count(Trait::Fault) > 1;
        facts.losses = Losses::default();
    }

    pub(super) fn hosts(&self) -> &'static [&'static str] {
        self.site.hosts
    }

    pub(super) fn managers(&self) -> &'static [&'static str] {
        self.site.managers()
    }

    /// Returns a path that all hosts can reach.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.site.path(name)
    }

    pub(super) fn wanted(&self) -> Application {
        self.application.lock().clone()
    }

    /// Changes what the user wants, and returns the result.
    pub(super) fn edit(&self, change: impl FnOnce(&mut Application)) -> Application {
        let mut application = self.application.lock();
        change(&mut application);
        application.clone()
    }

    /// Draws one of the slots that pass `test`. The first is the likeliest, so that operations meet.
    pub(super) fn slot(&self, rng: &mut StdRng, test: impl Fn(&Slot) -> bool) -> Result<Slot> {
        let mut slots = self.facts.lock().slots.clone();
        slots.retain(test);
        let index = rng.random::<f64>().powi(2) * slots.len() as f64;
        slots
            .get(index as usize)
            .cloned()
            .context("no slot suits the operation")
    }

    /// Waits until no other fault affects the host.
    pub(super) fn reserve(&self, host: &str) -> MutexGuard<'_, ()> {
        self.faults[host].lock()
    }

    /// Applies a fault or a repair. The lab is read anew, since the other operation changes it too.
    pub(super) fn lab(
        &self,
        what: &str,
        host: &str,
        change: fn(&mut Lab, &str) -> Result<()>,
    ) -> Result<()> {
        let _ = writeln!(self.transcript.lock(), "# {what} {host}");
        let changed = change(&mut Lab::open()?, host);
        // No other operation excuses that, as it does the failure of a command.
        Ok(changed.map_err(|error| Rule::Stuck.broken(format!("{what} {host}: {error:#}")))?)
    }

    /// Runs a script on a host, and returns its output. Both streams are in the transcript and in an error.
    pub(super) fn sh(&self, host: &str, script: &str) -> Result<String> {
        let result = query(host, &format!("exec 2>&1\n{script}"));
        let entry = match &result {
            Ok(output) => format!("{host}$ {script}\n{output}"),
            Err(error) => format!("{host}$ {script}\n{error:#}\n"),
        };
        let mut transcript = self.transcript.lock();
        if !transcript.ends_with(&entry) {
            *transcript += &entry;
        }
        result.with_context(|| script.to_owned())
    }

    /// Runs a script on the console.
    pub(super) fn run(&self, script: &str) -> Result<()> {
        self.sh(CONSOLE, script).map(drop)
    }

    /// Repeats a script until it succeeds, as a user would during an election.
    pub(super) fn insist(&self, host: &str, script: &str) -> Result<String> {
        wait_until(WAIT_TIMEOUT, script, || self.sh(host, script).map(Some))
    }

    /// Pushes the images of `application`, and returns the command that deploys it.
    pub(super) fn deployment(&self, application: &Application, flags: &str) -> Result<String> {
        let mut images = self.images.lock();
        for Store { image, .. } in &application.stores {
            if !images.contains(image) {
                image.publish(&self.path("images"))?;
                images.insert(image.clone());
            }
        }
        let (file, path) = tempfile::NamedTempFile::new_in(self.path(""))?.keep()?;
        serde_json::to_writer(
            file,
            &application.compose_file(&self.ledger.0, &self.path("shared")),
        )?;
        Ok(format!(
            "swarm stack deploy -q {flags} -c {} {}",
            path.display(),
            application.stack()
        ))
    }

    /// Returns the findings of `swarm status`.
    pub(super) fn findings(&self) -> Result<Vec<Value>> {
        let status: Value =
            serde_json::from_str(&query(CONSOLE, "swarm status --format json || true")?)?;
        Ok(status["Findings"].as_array().cloned().unwrap_or_default())
    }

    /// Returns the slots. Fails unless each store has exactly its replicas, all running.
    pub(super) fn running_slots(&self) -> Result<Vec<Slot>> {
        let wanted = self.wanted();
        let format = "'{{.Name}} {{.ID}} {{.Node}} {{.CurrentState}}'";
        let listing = query(
            CONSOLE,
            &format!(
                "swarm stack ps --no-trunc -f desired-state=running -f desired-state=ready --format {format} {}",
                wanted.stack()
            ),
        )?;
        let slots = listing
            .lines()
            .filter(|it| !it.contains("_client.") && !it.contains("_sidecar"))
            .map(|line| {
                let [name, task, host, "Running", ..] = Vec::from_iter(line.split(' '))[..] else {
                    return None;
                };
                Some(Slot {
                    store: wanted
                        .stores
                        .iter()
                        .position(|it| Some(&*it.id) == store_of(name))?,
                    number: name.split('.').nth(1)?.to_owned(),
                    host: self.hosts().iter().find(|it| **it == host)?,
                    task: task.to_owned(),
                })
            });
        let mut slots: Vec<Slot> = slots
            .collect::<Option<_>>()
            .with_context(|| format!("not all tasks run:\n{listing}"))?;
        slots.sort_by_key(Slot::name);
        for (index, store) in wanted.stores.iter().enumerate() {
            ensure!(
                slots.iter().filter(|it| it.store == index).count() as u64 == store.replicas,
                "{listing}"
            );
        }
        Ok(slots)
    }

    pub(super) fn transcript(&self) -> String {
        self.transcript.lock().clone()
    }

    pub(super) fn take_transcript(&self) -> String {
        std::mem::take(&mut self.transcript.lock())
    }

    pub(super) fn diagnosis(&self) -> String {
        query(CONSOLE, &format!("set +e; {DIAGNOSIS}")).unwrap_or_else(|error| format!("{error:#}"))
    }
}

impl Drop for World {
    fn drop(&mut self) {
        // The hosts that have rebooted have other processes to end.
        if let Ok(lab) = Lab::open() {
            *self.site.cluster = lab;
        }
    }
}

/// Runs a script that changes nothing, and returns its stdout.
pub(super) fn query(host: &str, script: &str) -> Result<String> {
    let output = Lab::open()?.run(host, &["sh", "-c", &with_prelude(script)])?;
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
    ensure!(output.status.success(), "{stdout}{stderr}{}", output.status);
    Ok(stdout.into_owned())
}
