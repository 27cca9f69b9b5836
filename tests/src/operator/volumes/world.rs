//! The lab with the stack under test, and the check that follows each step.

use std::collections::BTreeMap;
use std::fs;
use std::ops::{Deref, DerefMut};

use anyhow::{Context as _, Result, ensure};
use swarm_lab::{LabConfig, wait_until};

use super::ledger::Ledger;
use super::stack::{STACK, Service, compose_file};
use crate::cluster::WAIT_TIMEOUT;
use crate::operator::site::{HOSTS, Site};

const DISK_MEGABYTES: u64 = 1024;

/// A slot with a running task.
#[derive(Clone, Debug)]
pub(super) struct Slot {
    pub(super) service: Service,
    pub(super) number: u64,
    pub(super) host: String,
    task: String,
}

impl Slot {
    pub(super) fn name(&self) -> String {
        format!("{}.{}", self.service.name(), self.number)
    }
}

/// The cluster and what the operator expects of it.
pub(super) struct World {
    site: Site,
    pub(super) ledger: Ledger,
    pub(super) replicas: BTreeMap<Service, u64>,
    /// The running slots, as of the last check.
    pub(super) slots: Vec<Slot>,
    /// What each slot had acknowledged when the last backup of all volumes began.
    pub(super) backed_up: BTreeMap<String, String>,
    version: u64,
}

impl World {
    pub(super) fn start() -> Result<Self> {
        let site = Site::start(
            &LabConfig::new(HOSTS.len(), HOSTS.len() - 1)?,
            DISK_MEGABYTES,
        )?;
        let mut world = Self {
            ledger: Ledger(site.path("acknowledged")),
            replicas: BTreeMap::new(),
            slots: Vec::new(),
            backed_up: BTreeMap::new(),
            version: 0,
            site,
        };
        fs::create_dir(&world.ledger.0)?;
        fs::create_dir(world.path("shared"))?;
        world.check_all_slots()?;
        Ok(world)
    }

    /// Deploys a new version of the stack, without waiting for its tasks.
    pub(super) fn deploy(&mut self) -> Result<()> {
        self.version += 1;
        let replicas = |service| self.replicas[&service];
        let text = compose_file(&self.ledger.0, &self.path("shared"), self.version, replicas);
        let file = self.path("compose.yaml");
        fs::write(&file, text)?;
        let file = file.display();
        let script = format!("swarm stack deploy --detach -c {file} {STACK}");
        self.wait_sh(HOSTS[0], &script).map(drop)
    }

    /// Waits until every slot writes again, and checks that its volumes have all its records.
    /// Returns the number of records.
    pub(super) fn check(&mut self) -> Result<usize> {
        let mut known = BTreeMap::new();
        self.slots = wait_until(WAIT_TIMEOUT, "every slot writes", || {
            let slots = self.running_slots()?;
            // A task that has just died may still be listed as running.
            let mut silent = Vec::new();
            for slot in &slots {
                let records = self.ledger.records(&slot.name())?;
                let old = *known.entry(slot.name()).or_insert(records.len());
                if !records[old..].contains(&slot.task) {
                    silent.push(slot);
                }
            }
            ensure!(silent.is_empty(), "no new record from {silent:?}");
            Ok(Some(slots))
        })?;
        let mut records = 0;
        for slot in &self.slots {
            let volumes = self.cluster.data_dir(&slot.host)?.join("volumes");
            for name in slot.service.local_volumes(slot.number) {
                records += (self.ledger).check(&slot.name(), &volumes.join(name).join("_data"))?;
            }
            if slot.service == Service::Shared {
                records += self.ledger.check(&slot.name(), &self.path("shared"))?;
            }
        }
        Ok(records)
    }

    /// Like [`Self::check`], after starting the slots that scaling has removed.
    pub(super) fn check_all_slots(&mut self) -> Result<usize> {
        self.replicas = Service::ALL
            .map(|service| (service, service.replicas_max()))
            .into();
        self.deploy()?;
        self.check()
    }

    /// Returns the slots. Fails unless each service has exactly its replicas, all running.
    fn running_slots(&self) -> Result<Vec<Slot>> {
        let format = "{{.Name}} {{.ID}} {{.Node}} {{.CurrentState}}";
        let filter = "--filter=desired-state=running";
        let args = [
            "stack",
            "ps",
            "--no-trunc",
            filter,
            "--format",
            format,
            STACK,
        ];
        let listing = self.cluster.swarm(HOSTS[0], &args)?;
        let slots = listing.lines().map(|line| {
            let [name, task, host, "Running", ..] = line.split(' ').collect::<Vec<_>>()[..] else {
                return None;
            };
            let mut parts = name.split('.');
            let service = parts.next()?;
            Some(Slot {
                service: (Service::ALL.into_iter()).find(|known| known.name() == service)?,
                number: parts.next()?.parse().ok()?,
                host: host.to_owned(),
                task: task.to_owned(),
            })
        });
        let slots: Option<Vec<Slot>> = slots.collect();
        let mut slots = slots.with_context(|| format!("not all tasks run:\n{listing}"))?;
        slots.sort_by_key(Slot::name);
        for (service, replicas) in &self.replicas {
            let running = slots.iter().filter(|slot| slot.service == *service);
            ensure!(running.count() as u64 == *replicas, "{listing}");
        }
        Ok(slots)
    }
}

impl Deref for World {
    type Target = Site;
    fn deref(&self) -> &Site {
        &self.site
    }
}

impl DerefMut for World {
    fn deref_mut(&mut self) -> &mut Site {
        &mut self.site
    }
}
