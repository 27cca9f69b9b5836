//! Lets the stack settle after a step, and checks what it serves against what it has acknowledged.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use swarm_lab::{Lab, wait_until};

use super::application::{BINDS, Storage};
use super::kinds::Trait;
use super::ledger::{self, late_records, refusing_task};
use super::plan::Step;
use super::violation::{Rule, Violation};
use super::world::{Slot, World, query};
use super::{advice, disasters, status_check, subscribers};
use crate::cluster::WAIT_TIMEOUT;
use crate::operator::site::CONSOLE;
use crate::operator::status::Sampling;

pub(super) struct Examiner<'a> {
    world: &'a World,
    status: Sampling<String>,
    /// The records that an earlier step has reported or excused as missing, and as late.
    missing: HashSet<String>,
    late: HashSet<String>,
    /// The number of each store's calls that were checked.
    calls: BTreeMap<String, usize>,
    advice: BTreeSet<String>,
    found: Vec<Violation>,
    /// The number of records that were served after the last step.
    pub(super) records: usize,
}

/// A file with records of a slot, on any disk.
struct Copy {
    host: &'static str,
    /// The name of its volume or bound directory.
    name: String,
    records: HashSet<String>,
}

impl<'a> Examiner<'a> {
    /// Deploys the stack, and takes a first backup if one of the `steps` may need it.
    pub(super) fn start(world: &'a World, steps: &[Step]) -> Result<Self> {
        deploy_again(world)?;
        world.facts.lock().slots = settle(world)
            .with_context(|| world.diagnosis())?
            .into_iter()
            .map(|it| it.0)
            .collect();
        if steps.iter().any(|it| it.count(Trait::Membership) > 0) {
            disasters::back_up(world, &mut StdRng::seed_from_u64(0))?;
        }
        Ok(Self {
            world,
            status: status_check::start(&world.ledger.0)?,
            missing: HashSet::new(),
            late: HashSet::new(),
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
        for (slot, acknowledged, files) in &slots {
            self.check_data(step, slot, acknowledged, files)?;
        }
        self.check_calls(step);
        let slots: Vec<Slot> = slots.into_iter().map(|it| it.0).collect();
        self.found.extend(subscribers::check(world, &slots)?);
        let advised = world
            .findings()?
            .into_iter()
            .map(|it| format!("{}\n", it["Advice"]));
        self.found.extend(advice::check(
            &(world.transcript() + &String::from_iter(advised)),
            &mut self.advice,
        ));
        world.facts.lock().slots = slots;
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

    /// Checks the `files` that a slot's task sees.
    fn check_data(
        &mut self,
        step: &Step,
        slot: &Slot,
        acknowledged: &[String],
        files: &str,
    ) -> Result<()> {
        let (name, mut facts) = (slot.name(), self.world.facts.lock());
        let (remaining, saved) = (facts.discarded.remove(&name), facts.destroyed.remove(&name));
        let is_doubled = facts.doubled.contains(&slot.store);
        drop(facts);
        // Two deployments at once can have that result too, and then say so.
        let warning = format!("_s{}-", slot.store);
        let is_doubled = is_doubled
            || (self.world.transcript().lines())
                .any(|it| it.contains(&warning) && it.contains(": it and service "));
        // A node cannot see the writers of shared storage on other nodes.
        let is_shared = self.world.wanted().stores[slot.store].storage == Storage::Shared;
        let may_overlap = is_doubled || (is_shared && step.count(Trait::Fault) > 0);
        for data in files.split_terminator(END) {
            let late = Vec::from_iter(
                late_records(data)
                    .into_iter()
                    .filter(|it| self.late.insert((*it).to_owned())),
            );
            if let Some(first) = late.first().filter(|_| !may_overlap) {
                self.found.push(Rule::Overlap.broken(format!(
                    "{name} has {} records from after a successor's first, such as {first:?}",
                    late.len()
                )));
            }
            let served = HashSet::<&str>::from_iter(data.lines());
            let (present, mut absent): (Vec<_>, Vec<_>) = acknowledged
                .iter()
                .enumerate()
                .partition(|it| served.contains(it.1.as_str()));
            self.records += present.len();
            absent.retain(|(index, record)| {
                self.missing.insert((*record).clone()) && remaining.is_none_or(|it| *index < it)
            });
            // The user has removed the second service, with what it wrote on its own.
            let earlier = self
                .world
                .facts
                .lock()
                .before
                .get(&name)
                .copied()
                .unwrap_or(0);
            absent.retain(|(index, _)| !is_doubled || *index < earlier);
            if !absent.is_empty() {
                self.found
                    .extend(account_for(self.world, slot, &absent, saved)?);
            }
        }
        Ok(())
    }
}

/// Follows each file that [`settle`] reads.
const END: &str = "END\n";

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
        let script = format!(
            "swarm service inspect {} | grep '\"VERSION={}\"'",
            wanted.service(store),
            wanted.version
        );
        wait_until(WAIT_TIMEOUT / 4, &script, || {
            query(CONSOLE, &script).map(|_| Some(()))
        })
    })
}

/// Waits until no volume moves, every slot writes and every store serves. Returns each slot with its
/// acknowledged records, and the files that its task saw after that.
fn settle(world: &World) -> Result<Vec<(Slot, Vec<String>, String)>> {
    let marks = world.ledger.marks();
    let is_new = |file: &str, line: &str| {
        (world
            .ledger
            .lines(file)
            .iter()
            .skip(marks.get(file).copied().unwrap_or(0)))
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
            let files = query(
                slot.host,
                &format!(
                    "swarm exec {} sh -ec 'for file in /*rows; do cat $file; echo {END}done'",
                    slot.task
                ),
            )?;
            Ok(Some((slot, acknowledged, files)))
        };
        slots.into_iter().map(read).collect()
    })
}

/// Looks for the `absent` records on all disks. `saved` is the number of the slot's records in a backup,
/// if a disk was lost.
fn account_for(
    world: &World,
    slot: &Slot,
    absent: &[(usize, &String)],
    saved: Option<usize>,
) -> Result<Option<Violation>> {
    let (copies, findings) = (copies(world, slot)?, world.findings()?);
    let listed = query(CONSOLE, "swarm volume ls --all-nodes")?;
    let transcript = world.transcript();
    let is_named = |copy: &Copy| {
        let names = |text: &str| text.contains(&copy.name) && text.contains(copy.host);
        (copy.name.contains("-renamed") && listed.lines().any(names))
            || transcript
                .lines()
                .any(|it| it.contains("$ swarm volume adopt") && names(it))
            || findings.iter().any(|it| {
                (it["Severity"] != "note" || it["Code"] == "hostname-changed")
                    && names(&it["Text"].to_string())
            })
    };
    let is_superseded = |copy: &Copy| {
        let parts = [&copy.name, copy.host, "superseded"];
        copy.name.contains("superseded")
            || (listed.lines()).any(|it| parts.iter().all(|part| it.contains(part)))
    };
    // The user was offered a backup, and could choose only one of the sources.
    let question = format!(
        "{}.{} has data that has diverged",
        world.wanted().service(slot.store),
        slot.number
    );
    let has_chosen =
        (transcript.lines()).any(|it| it.contains(&question) && it.contains("the backup"));
    Ok(absent.iter().find_map(|(index, record)| {
        let mut holders = Vec::from_iter(copies.iter().filter(|it| it.records.contains(*record)));
        let is_unsaved = saved.is_some_and(|it| *index >= it);
        // A backup reads the two volumes of a pair at different times.
        holders.retain(|it| !(is_unsaved && it.host == slot.host && it.name == "wal"));
        let text = format!(
            "{} on {} lacks {} acknowledged records, such as {record:?}",
            slot.name(),
            slot.host,
            absent.len()
        );
        match holders.first() {
            None => (!is_unsaved && !has_chosen).then(|| Rule::Lost.broken(text)),
            Some(_) if holders.iter().any(|it| is_named(it)) => None,
            Some(Copy { host, name, .. }) => {
                let rule = if is_unsaved && holders.iter().all(|it| is_superseded(it)) {
                    Rule::PassedOver
                } else {
                    Rule::Unnamed
                };
                Some(rule.broken(format!("{text}, which is in {name} on {host}")))
            }
        }
    }))
}

fn copies(world: &World, slot: &Slot) -> Result<Vec<Copy>> {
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
        let files =
            entries(dir).filter(|it| it.file_name().to_string_lossy().starts_with(&slot.name()));
        let text = String::from_iter(files.map(|it| ledger::read(&it.path())));
        Copy {
            host,
            name,
            records: text.lines().map(str::to_owned).collect(),
        }
    });
    Ok(copies.collect())
}
