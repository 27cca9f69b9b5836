//! Lets the stack settle after a step, and checks what it serves against what it has acknowledged.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use swarm_lab::{Lab, wait_until};

use super::images::ASSETS;
use super::judge::{Absent, Case, Copy};
use super::kinds::Trait;
use super::ledger::{self, late_records, refusing_task, task_of};
use super::plan::Step;
use super::store::{BINDS, Backing};
use super::violation::{Rule, Violation};
use super::world::{Slot, World, query};
use super::{advice, disasters, sharing, status_check, subscribers, survivors};
use crate::cluster::WAIT_TIMEOUT;
use crate::operator::site::CONSOLE;
use crate::operator::status::Sampling;

pub(super) struct Examiner<'a> {
    world: &'a World,
    status: Sampling<String>,
    /// The records of each directory that an earlier step has reported or excused as missing, and as late.
    missing: HashSet<(String, String)>,
    late: HashSet<String>,
    /// What was reported about shared volumes.
    sharing: BTreeSet<String>,
    /// The number of each store's calls that were checked.
    calls: BTreeMap<String, usize>,
    advice: BTreeSet<String>,
    found: Vec<Violation>,
    /// The number of records that were served after the last step.
    pub(super) records: usize,
}

/// What a slot's task has, after the slot had acknowledged these records.
struct Reading {
    slot: Slot,
    acknowledged: Vec<String>,
    /// The records in each directory.
    files: BTreeMap<String, String>,
    /// Whether [`ASSETS`] has the files of the task's image.
    is_renewed: bool,
}

impl<'a> Examiner<'a> {
    /// Deploys the stack, and takes a first backup if one of the `steps` may need it.
    pub(super) fn start(world: &'a World, steps: &[Step]) -> Result<Self> {
        deploy_again(world)?;
        world.facts.lock().slots = settle(world)
            .with_context(|| world.diagnosis())?
            .into_iter()
            .map(|it| it.slot)
            .collect();
        world.facts.lock().findings = world.findings()?;
        if steps.iter().any(|it| it.count(Trait::Membership) > 0) {
            disasters::back_up(world, &mut StdRng::seed_from_u64(0))?;
        }
        Ok(Self {
            world,
            status: status_check::start(&world.ledger.0)?,
            missing: HashSet::new(),
            late: HashSet::new(),
            sharing: BTreeSet::new(),
            calls: BTreeMap::new(),
            advice: BTreeSet::new(),
            found: Vec::new(),
            records: 0,
        })
    }

    /// Returns the violations of a step whose operations had these results.
    pub(super) fn after(&mut self, step: &Step, results: Vec<Result<()>>) -> Vec<Violation> {
        let has_succeeded = results.iter().all(Result::is_ok);
        let may_stop_tasks =
            step.count(Trait::Fault) > 1 || step.operations().any(|it| it.kind.name == "drain");
        for error in results.into_iter().filter_map(Result::err) {
            match error.downcast::<Violation>() {
                Ok(violation) if violation.rule == Rule::Dropped && may_stop_tasks => {}
                Ok(violation) => self.found.push(violation),
                // One operation may make the other fail.
                Err(_) if step.second.is_some() => {}
                Err(error) => self.found.push(Rule::ExitStatus.broken(error)),
            }
        }
        if let Err(error) = self.check(step, has_succeeded) {
            self.found.push(Rule::Stuck.broken(error));
        }
        self.found.extend(
            self.status
                .take()
                .first()
                .map(|it| Rule::Overlooked.broken(it)),
        );
        std::mem::take(&mut self.found)
    }

    fn check(&mut self, step: &Step, has_succeeded: bool) -> Result<()> {
        let (world, edits) = (self.world, step.count(Trait::Edits));
        Lab::open()?.wait_ready(WAIT_TIMEOUT)?;
        if step.count(Trait::Reverts) > 0 || edits > 1 || (edits > 0 && !has_succeeded) {
            deploy_again(world)?;
        } else if let Err(error) = check_version(world) {
            self.found.push(Rule::Reverted.broken(error));
            deploy_again(world)?;
        }
        let slots = settle(world)?;
        self.records = 0;
        for reading in &slots {
            self.check_data(step, reading)?;
        }
        self.found.extend(sharing::check(world, &mut self.sharing)?);
        self.check_calls(step);
        let slots: Vec<Slot> = slots.into_iter().map(|it| it.slot).collect();
        self.found.extend(subscribers::check(world, &slots)?);
        survivors::renew_backups(world)?;
        let findings = world.findings()?;
        let advised = findings.iter().map(|it| format!("{}\n", it["Advice"]));
        self.found.extend(advice::check(
            &(world.transcript() + &String::from_iter(advised)),
            &mut self.advice,
        ));
        let facts = &mut *world.facts.lock();
        (facts.slots, facts.findings) = (slots, findings);
        Ok(())
    }

    fn check_calls(&mut self, step: &Step) {
        for store in self.world.wanted().stores {
            let calls = self.world.ledger.calls(&store.id);
            let checked = self
                .calls
                .insert(store.id.clone(), calls.len())
                .unwrap_or(0);
            let is_planned = step.count(Trait::Fault) + step.count(Trait::Releases) == 0;
            if let Some(task) =
                refusing_task(&calls[checked.saturating_sub(8)..]).filter(|_| is_planned)
            {
                self.found.push(Rule::Refused.broken(format!(
                    "{} refused its clients while task {task} ran",
                    store.id
                )));
            }
        }
    }

    /// Checks each directory of a slot's task that is not ephemeral.
    fn check_data(&mut self, step: &Step, reading: &Reading) -> Result<()> {
        let (world, slot, name) = (self.world, &reading.slot, reading.slot.name());
        let (writers, store) = (world.ledger.writers(), &world.wanted().stores[slot.store]);
        let present = writers
            .get(&slot.task)
            .context("the task has not started")?;
        if present.places.get(ASSETS) == Some(&Backing::Ephemeral) && !reading.is_renewed {
            let text = format!("{name} has the files of an earlier image in {ASSETS}");
            self.found.push(Rule::Stale.broken(text));
        }
        for (path, backing) in present
            .places
            .iter()
            .filter(|it| *it.1 != Backing::Ephemeral)
        {
            let data = reading
                .files
                .get(path)
                .context("a directory was not read")?;
            let mut late = late_records(data);
            late.retain(|it| self.late.insert((*it).to_owned()));
            // A node cannot see the writers of shared storage on other nodes.
            let may_overlap = store.allows_overlap(path)
                || (*backing == Backing::Shared && step.count(Trait::Fault) > 0);
            if let Some(first) = late.first().filter(|_| !may_overlap) {
                self.found.push(Rule::Overlap.broken(format!(
                    "{name} has {} records in {path} from after a successor's first, such as {first:?}",
                    late.len()
                )));
            }
            let served = HashSet::<&str>::from_iter(data.lines());
            let owed = reading
                .acknowledged
                .iter()
                .enumerate()
                .filter_map(|(index, record)| {
                    let writer = writers.get(task_of(record))?;
                    let written_to = writer.places.get(path)?;
                    (*written_to != Backing::Ephemeral).then_some(Absent {
                        index,
                        record,
                        host: &writer.host,
                        written_to,
                    })
                });
            let (found, mut absent): (Vec<_>, Vec<_>) =
                owed.partition(|it| served.contains(it.record));
            self.records += found.len();
            absent.retain(|it| self.missing.insert((path.clone(), it.record.to_owned())));
            if !absent.is_empty() {
                self.found
                    .extend(account_for(world, slot, path, backing, &absent)?);
            }
        }
        Ok(())
    }
}

/// Prints whether the image's files are current, and then the name and the content of each file with records.
const READ: &str = "if cmp -s /release /assets/release; then echo renewed; fi
    for file in /rows/*; do [ ! -L $file ] || { echo; echo FILE ${file#/rows}; cat $file; }; done";

/// Brings the cluster to what the user wants, after operations whose order or outcome is open.
fn deploy_again(world: &World) -> Result<()> {
    let wanted = world.wanted();
    let script = format!(
        "stacks=$(swarm stack ls --format '{{{{.Name}}}}'); for stack in $stacks; do [ $stack = {} ] || swarm stack rm --detach=false $stack; done
        ids=$(swarm node ls -q); for id in $ids; do swarm node update --availability active $id >/dev/null; done; {}",
        wanted.stack(),
        world.deployment(&wanted, "--prune --detach=false --timeout 40s")?
    );
    let began = Instant::now();
    let follow_advice = |error: &anyhow::Error| {
        disasters::restore_skipped(world, &format!("{error:#}"));
        advice::reunite(world, &format!("{error:#}"));
        advice::remove_spare_copies(world, &format!("{error:#}"));
        // A newer copy would have been reported by now.
        if began.elapsed() > WAIT_TIMEOUT / 2 {
            advice::revive(world, &format!("{error:#}"));
        }
    };
    wait_until(WAIT_TIMEOUT * 2, "the stack is deployed", || {
        let deployed = advice::choose_copies(world).and(world.run(&script));
        deployed.inspect_err(follow_advice).map(Some)
    })
}

fn check_version(world: &World) -> Result<()> {
    let wanted = world.wanted();
    (0..wanted.stores.len()).try_for_each(|store| {
        let (service, store) = (wanted.service(store), &wanted.stores[store]);
        let script = format!(
            "spec=$(swarm service inspect -f '{{{{json .Spec}}}}' {service})
            for part in '\"VERSION={}\"' '\"PLACES={}\"' '\"{}'; do printf %s \"$spec\" | grep -qF \"$part\"; done",
            wanted.version,
            store.places_variable(),
            store.image.reference(),
        );
        wait_until(WAIT_TIMEOUT / 4, &script, || {
            query(CONSOLE, &script).map(|_| Some(()))
        })
    })
}

/// Waits until no volume moves, every slot writes and every store serves, and then reads each slot.
fn settle(world: &World) -> Result<Vec<Reading>> {
    let marks = world.ledger.marks();
    let is_new = |file: &str, line: &str| {
        world
            .ledger
            .lines(file)
            .iter()
            .skip(marks.get(file).copied().unwrap_or(0))
            .any(|it| it.starts_with(line))
    };
    wait_until(WAIT_TIMEOUT * 2, "every slot writes", || {
        advice::choose_copies(world)?;
        let volumes = query(CONSOLE, "swarm volume ls --all-nodes")?;
        ensure!(!volumes.contains("moving"), "{volumes}");
        let slots = world.running_slots()?;
        for slot in &slots {
            ensure!(
                is_new(&slot.name(), &slot.task)
                    && is_new(&format!("s{}.calls", slot.store), "served"),
                "{slot:?} is silent"
            );
        }
        let read = |slot: Slot| {
            let acknowledged = world.ledger.lines(&slot.name());
            let script = format!("swarm exec {} sh -ec '{READ}'", slot.task);
            let output = query(slot.host, &script)?;
            let files = output
                .split("\nFILE ")
                .skip(1)
                .filter_map(|it| it.split_once('\n'));
            Ok(Some(Reading {
                slot,
                acknowledged,
                files: files
                    .map(|(path, data)| (path.to_owned(), data.to_owned()))
                    .collect(),
                is_renewed: output.starts_with("renewed"),
            }))
        };
        slots.into_iter().map(read).collect()
    })
}

/// Looks on all disks for the records that are `absent` from the directory `path`, and judges them.
fn account_for(
    world: &World,
    slot: &Slot,
    path: &str,
    backing: &Backing,
    absent: &[Absent<'_>],
) -> Result<Option<Violation>> {
    let (name, transcript) = (slot.name(), world.transcript());
    let service = world.wanted().service(slot.store);
    let question = format!("{service}.{} has data that has diverged", slot.number);
    let case = Case {
        slot: &name,
        path,
        backing,
        copies: &copies(world, slot, path)?,
        losses: &world.facts.lock().losses,
        transcript: &transcript,
        has_chosen: transcript
            .lines()
            .any(|it| it.contains(&question) && it.contains("the backup")),
    };
    let broken = Vec::from_iter(
        absent
            .iter()
            .filter_map(|it| Some((it.record, case.judge(it)?))),
    );
    Ok(broken.first().map(|(record, (rule, copy))| {
        let place = copy.map(|it| format!(", which is in {} on {}", it.name, it.host));
        rule.broken(format!(
            "{name} on {} lacks {} acknowledged records in {path} ({backing:?}), such as {record:?}{}",
            slot.host,
            broken.len(),
            place.unwrap_or_default()
        ))
    }))
}

fn copies(world: &World, slot: &Slot, path: &str) -> Result<Vec<Copy>> {
    let entries = |dir| fs::read_dir(dir).into_iter().flatten().flatten();
    let mut dirs = vec![(slot.host, "shared".to_owned(), world.path("shared"))];
    for &host in world.hosts() {
        for (parent, inner) in [("volumes", "_data"), (BINDS, "")] {
            let all = entries(Lab::open()?.data_dir(host)?.join(parent));
            dirs.extend(all.map(|it| {
                (
                    host,
                    it.file_name().to_string_lossy().into_owned(),
                    it.path().join(inner),
                )
            }));
        }
    }
    let copies = dirs.into_iter().map(|(host, name, dir)| {
        let files = entries(dir).filter(|it| slot.has_file(it, path));
        let text = String::from_iter(files.map(|it| ledger::read(&it.path())));
        Copy {
            host,
            name,
            records: text.lines().map(str::to_owned).collect(),
        }
    });
    Ok(copies.collect())
}
