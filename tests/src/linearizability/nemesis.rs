//! Injects faults into a running cluster, one at a time, and heals them.
//!
//! The next fault starts once all managers are back and a write has been acknowledged. No fault
//! disables more than a minority of the managers.

use std::fmt;
use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use swarm_lab::{Lab, host_dir, wait_until};

use super::workload::Shared;
use crate::cluster::WAIT_TIMEOUT;

/// A fault that can be injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL, then started again.
    Kill(Victim),
    /// SIGSTOP, then SIGCONT.
    Pause(Victim),
    /// Drops all packets to and from the victim.
    Cut(Victim),
    /// Drops all packets from the victim.
    DropOutbound(Victim),
    /// Drops all packets to the victim.
    DropInbound(Victim),
    /// A tenth of its packets is lost.
    Loss(Victim),
    /// Each sync takes 300 ms longer.
    SlowDisk(Victim),
    /// Fills a follower's disk, which makes its swarmd exit.
    FullDisk,
    /// One clock is ahead, another behind.
    Skew,
    /// Demotes a manager, waits until it has become a worker, then promotes it.
    Demote,
    /// Demotes and promotes a manager without waiting for it to notice the demotion.
    DemoteBriefly,
    /// A manager loses its disk, is removed, and joins as a new one.
    Wipe,
}

/// The target of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victim {
    /// The current leader.
    Leader,
    /// Any other manager.
    Follower,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (what, victim) = match self {
            Self::Kill(victim) => ("kill -9", victim),
            Self::Pause(victim) => ("pause", victim),
            Self::Cut(victim) => ("cut off", victim),
            Self::DropOutbound(victim) => ("mute", victim),
            Self::DropInbound(victim) => ("deafen", victim),
            Self::Loss(victim) => ("10% loss at", victim),
            Self::SlowDisk(victim) => ("slow disk of", victim),
            Self::FullDisk => return f.write_str("full disk of follower"),
            Self::Skew => return f.write_str("skewed clocks"),
            Self::Demote => return f.write_str("demote and promote"),
            Self::DemoteBriefly => return f.write_str("briefly a worker"),
            Self::Wipe => return f.write_str("wipe and rejoin"),
        };
        let victim = match victim {
            Victim::Leader => "leader",
            Victim::Follower => "follower",
        };
        write!(f, "{what} {victim}")
    }
}

/// Every fault, in the order of the first round.
pub const ALL: &[Fault] = &[
    Fault::Kill(Victim::Leader),
    Fault::Pause(Victim::Leader),
    Fault::Cut(Victim::Leader),
    Fault::SlowDisk(Victim::Leader),
    Fault::Demote,
    Fault::DemoteBriefly,
    Fault::DropOutbound(Victim::Leader),
    Fault::DropInbound(Victim::Leader),
    Fault::FullDisk,
    Fault::Skew,
    Fault::Wipe,
    Fault::Loss(Victim::Leader),
    Fault::Kill(Victim::Follower),
    Fault::Pause(Victim::Follower),
    Fault::Cut(Victim::Follower),
    Fault::DropOutbound(Victim::Follower),
    Fault::DropInbound(Victim::Follower),
    Fault::SlowDisk(Victim::Follower),
];

/// The fault injector.
pub struct Nemesis<'a> {
    lab: &'a mut Lab,
    shared: &'a Shared,
    /// How long each fault holds.
    hold: Duration,
}

impl<'a> Nemesis<'a> {
    /// Creates an injector whose faults each last for `hold`.
    pub fn new(lab: &'a mut Lab, shared: &'a Shared, hold: Duration) -> Self {
        Self { lab, shared, hold }
    }

    /// Injects a fault, heals it, and waits for the cluster to recover.
    ///
    /// # Errors
    /// Fails if the cluster does not recover or a lab operation fails.
    pub fn inject(&mut self, fault: Fault) -> Result<()> {
        self.shared.event(&fault.to_string());
        let injected = self.apply(fault);
        self.lab.heal()?;
        injected.with_context(|| format!("while injecting fault: {fault}"))?;
        self.recovered()
            .with_context(|| format!("while recovering from fault: {fault}"))
    }

    fn apply(&mut self, fault: Fault) -> Result<()> {
        match fault {
            Fault::Kill(victim) => {
                let host = self.find(victim)?;
                self.lab.kill(&host)?;
                self.hold();
                self.lab.start(&host)
            }
            Fault::Pause(victim) => {
                let host = self.find(victim)?;
                self.lab.pause(&host)?;
                self.hold();
                self.lab.resume(&host)
            }
            Fault::Cut(victim) => self.towards(victim, |lab, host, other| lab.cut(host, other)),
            Fault::DropOutbound(victim) => {
                self.towards(victim, |lab, host, other| lab.cut_one_way(host, other))
            }
            Fault::DropInbound(victim) => {
                self.towards(victim, |lab, host, other| lab.cut_one_way(other, host))
            }
            Fault::Loss(victim) => {
                let host = self.find(victim)?;
                self.lab.lose(&host, 1000)?;
                self.hold();
                Ok(())
            }
            Fault::SlowDisk(victim) => {
                let host = self.find(victim)?;
                self.lab.slow_disk(&host, Duration::from_millis(300))?;
                self.hold();
                Ok(())
            }
            Fault::FullDisk => {
                let host = self.find(Victim::Follower)?;
                self.lab.full_disk(&host)?;
                wait_until(WAIT_TIMEOUT, "the manager with the full disk exits", || {
                    Ok(self.lab.swarmd(&host).is_err().then_some(()))
                })?;
                self.lab.heal()?;
                self.lab.start(&host)
            }
            Fault::Skew => {
                let (leader, follower) = (self.find(Victim::Leader)?, self.find(Victim::Follower)?);
                self.lab.skew(&leader, "+90s".parse()?)?;
                self.lab.skew(&follower, "-90s".parse()?)?;
                self.hold();
                Ok(())
            }
            Fault::Demote | Fault::DemoteBriefly => {
                let host = self.last()?;
                let other = self.other(&host)?;
                self.lab.swarm(&other, &["node", "demote", &host])?;
                self.wait_manager(&other, &host, false)?;
                if fault == Fault::Demote {
                    wait_until(
                        WAIT_TIMEOUT,
                        "the demoted manager has become a worker",
                        || {
                            let args = ["info", "--format", "{{.Swarm.ControlAvailable}}"];
                            Ok((self.lab.swarm(&host, &args)?.trim() == "false").then_some(()))
                        },
                    )?;
                }
                self.hold();
                self.lab.swarm(&other, &["node", "promote", &host])?;
                Ok(())
            }
            Fault::Wipe => self.wipe(),
        }
    }

    fn wipe(&mut self) -> Result<()> {
        let host = self.last()?;
        let other = self.other(&host)?;
        self.lab.kill(&host)?;
        let state = host_dir(&host).join("lib");
        for entry in fs::read_dir(&state)? {
            let path = entry?.path();
            if path.is_dir() {
                fs::remove_dir_all(&path)?;
            } else {
                fs::remove_file(&path)?;
            }
        }
        self.lab.swarm(&other, &["node", "demote", &host])?;
        self.wait_manager(&other, &host, false)?;
        self.lab.swarm(&other, &["node", "rm", "--force", &host])?;
        self.lab.start(&host)?;
        let token = self.lab.swarm(&other, &["join-token", "-q", "manager"])?;
        let addr = format!("{}:2377", self.lab.addr(&other)?);
        self.lab
            .swarm(&host, &["join", "--token", token.trim(), &addr])?;
        Ok(())
    }

    /// Cuts between the victim and each other host.
    fn towards(&self, victim: Victim, cut: impl Fn(&Lab, &str, &str) -> Result<()>) -> Result<()> {
        let host = self.find(victim)?;
        for other in self.lab.hosts().iter().filter(|other| **other != host) {
            cut(self.lab, &host, other)?;
        }
        self.hold();
        Ok(())
    }

    /// Keeps the fault active for the configured duration.
    fn hold(&self) {
        std::thread::sleep(self.hold);
    }

    /// Waits until a write is acknowledged and all nodes are Ready.
    fn recovered(&self) -> Result<()> {
        let healed = Instant::now();
        self.shared.event("recovery");
        wait_until(WAIT_TIMEOUT, "a write is acknowledged", || {
            Ok((self.shared.last_write() > healed).then_some(()))
        })?;
        self.lab.wait_ready(WAIT_TIMEOUT)?;
        self.shared.event("nothing");
        Ok(())
    }

    fn find(&self, victim: Victim) -> Result<String> {
        let leader = leader(self.lab)?;
        match victim {
            Victim::Leader => Ok(leader),
            Victim::Follower => self.other(&leader),
        }
    }

    /// Returns the last host, whose node labels the clients do not use.
    fn last(&self) -> Result<String> {
        self.lab.hosts().pop().context("a lab has hosts")
    }

    /// Returns the first manager other than `host`.
    fn other(&self, host: &str) -> Result<String> {
        let other = self.lab.hosts().into_iter().find(|other| other != host);
        other.context("a cluster of more than one")
    }

    fn wait_manager(&self, via: &str, host: &str, manager: bool) -> Result<()> {
        wait_until(
            WAIT_TIMEOUT,
            &format!("{host} is a manager: {manager}"),
            || {
                let listing = self.lab.swarm(
                    via,
                    &["node", "ls", "--format", "{{.Hostname}} {{.ManagerStatus}}"],
                )?;
                let listed = listing
                    .lines()
                    .any(|line| line.trim() != host && line.starts_with(&format!("{host} ")));
                Ok((listed == manager).then_some(()))
            },
        )
    }
}

/// Returns the leader's host name, querying each host in turn.
///
/// # Errors
/// Fails if no host reports a leader within a minute.
pub fn leader(lab: &Lab) -> Result<String> {
    wait_until(WAIT_TIMEOUT, "there is a leader", || {
        for host in lab.hosts() {
            let output = lab.run(
                &host,
                &[
                    "timeout",
                    "5",
                    "swarm",
                    "node",
                    "ls",
                    "--format",
                    "{{.Hostname}} {{.ManagerStatus}}",
                ],
            )?;
            let listing = String::from_utf8_lossy(&output.stdout).into_owned();
            if let Some(leader) = listing
                .lines()
                .find_map(|line| line.strip_suffix(" Leader"))
            {
                ensure!(!leader.is_empty(), "a host without a name leads");
                return Ok(Some(leader.to_owned()));
            }
        }
        Ok(None)
    })
}
