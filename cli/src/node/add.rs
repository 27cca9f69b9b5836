//! `swarm node add`: makes machines into nodes by SSH.
//!
//! All machines are checked before any is changed. Each step is skipped if it was done before, so
//! the command can be repeated after a failure.

mod archives;
mod context;
mod facts;
mod machine;
mod ports;
mod roles;

use std::collections::BTreeSet;
use std::path::PathBuf;

use futures::{StreamExt as _, stream};
use swarm_proto::defaults::DATA_PATH_PORT;
use swarm_proto::keyword::Keyword as _;
use swarm_proto::v1::{Cluster, InfoResponse, ListNodesRequest, LocalState, NodeRole};

use self::archives::Archives;
use self::machine::Machine;
use self::ports::{PortTest, Survey};
use crate::daemon::Daemon;
use crate::engine::Target;
use crate::failover;
use crate::failure::Result;
use crate::output::{self, list};
use crate::release::Location;
use crate::ssh::Destination;

/// Number of machines that are installed at the same time.
const PARALLEL: usize = 8;

/// Install swarm on machines by SSH, and make them nodes of a new or existing swarm
#[derive(clap::Args, Debug)]
pub struct Add {
    /// Release directory to install from (default: the programs of this machine)
    #[arg(long, value_name = "URL|PATH", conflicts_with = "archive", value_hint = clap::ValueHint::DirPath)]
    release: Option<Location>,
    /// Archive to install, from deploy/archive; one for each architecture
    #[arg(long, value_name = "FILE")]
    archive: Vec<PathBuf>,
    /// Role of the new nodes (default: in a new swarm of three or more, the first three are managers)
    #[arg(long, value_parser = ["manager", "worker"])]
    role: Option<String>,
    /// Interface, or for one machine the address, that it advertises to the other nodes
    #[arg(long, default_value = "", hide_default_value = true)]
    advertise_addr: String,
    /// Encrypt all overlay traffic of a new swarm (default: true)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    encrypt_overlays: Option<bool>,
    /// Do not test whether the machines reach each other on the swarm's ports
    #[arg(long)]
    skip_port_test: bool,
    /// Only warn if a machine fails a check
    #[arg(short, long)]
    force: bool,
    /// Machines to add, as root or as a user with sudo
    #[arg(required = true, value_name = "[USER@]HOST[:PORT]", value_hint = clap::ValueHint::Hostname)]
    machines: Vec<Destination>,
}

type Manager = (Daemon, InfoResponse);

/// Adds the machines to the cluster of `target`, or else to that of a listed manager, or else to a
/// new one.
pub async fn run(flags: Add, target: &Target) -> Result {
    let is_address = flags.advertise_addr.parse::<std::net::IpAddr>().is_ok();
    if is_address && flags.machines.len() > 1 {
        return Err("--advertise-addr must name an interface if several machines are added".into());
    }
    let mut archives = Archives::open(&flags.archive, flags.release.as_ref()).await?;
    let (target, selected) = if context::has_only(&target.managers, &flags.machines) {
        // The machines may have been reinstalled since the context was made.
        (target.clone(), None)
    } else {
        let target = failover::select(target.clone()).await?;
        let selected = selected_manager(&target).await?;
        (target, selected)
    };
    let target = &target;
    let mut machines = examine(&flags.machines).await?;
    let (manager, _) = plan(&flags, &machines, selected.as_ref())?;
    check_members(&machines, manager).await?;
    let cluster = match manager {
        Some((daemon, _)) => Some(daemon.cluster().await?),
        None => None,
    };
    let data_port = cluster
        .as_ref()
        .and_then(|it| u16::try_from(it.data_path_port).ok());
    let data_port = data_port.filter(|port| *port > 0).unwrap_or(DATA_PATH_PORT);
    let survey = test_ports(&flags, &machines, manager, target, data_port).await?;
    for machine in machines.iter_mut().filter(|it| it.membership().is_none()) {
        let name = machine.name.to_string();
        let host = survey
            .hosts
            .iter()
            .position(|host| host.is_new && host.name == name);
        machine.is_behind_nat = host.is_some_and(|host| survey.is_behind_nat(host));
    }
    // The first machine creates the cluster, so the others must be able to reach it.
    machines.sort_by_key(|machine| machine.is_behind_nat);
    let (_, roles) = plan(&flags, &machines, selected.as_ref())?;
    let is_encrypted = will_encrypt(&flags, cluster.as_ref())?;
    let closed = closed_ports(&flags, &machines, &roles, &survey, is_encrypted);
    let needed = check(&flags, &machines, roles, data_port, closed, &mut archives).await?;
    let prepared = machines.iter_mut().zip(&needed);
    let prepared = prepared.map(|(machine, archive)| machine.prepare(archive.as_deref()));
    let prepared: Vec<Result> = stream::iter(prepared).buffered(PARALLEL).collect().await;
    list::finish(&Vec::from_iter(
        prepared.iter().filter_map(|it| it.as_ref().err()?.text()),
    ))?;
    // A swarmd that was stopped may turn out to be a member.
    let (manager, roles) = plan(&flags, &machines, selected.as_ref())?;
    check_members(&machines, manager).await?;
    let manager = manager.map(|(daemon, _)| daemon.clone());
    let manager = enter(&flags, &machines, roles, manager).await?;
    context::finish(&machines, &manager, target, selected.as_ref()).await
}

/// Makes each machine join the cluster of `manager`, which the first creates if there is none.
/// Returns a manager of that cluster.
async fn enter(
    flags: &Add,
    machines: &[Machine],
    roles: Vec<NodeRole>,
    mut manager: Option<Daemon>,
) -> Result<Daemon> {
    for (machine, role) in machines.iter().zip(roles) {
        let word = role.word();
        if machine.membership().is_some() {
            output::line(&machine.about(&format!("is already a {word} of the swarm")))?;
            continue;
        }
        let daemon = machine
            .enter(
                manager.as_ref(),
                role,
                &flags.advertise_addr,
                flags.encrypt_overlays,
            )
            .await?;
        let verb = if manager.is_some() {
            "joined"
        } else {
            "created"
        };
        output::line(&machine.about(&format!("{verb} the swarm as a {word}")))?;
        manager.get_or_insert(daemon);
    }
    manager.ok_or_else(|| "no machine is a manager".into())
}

/// Returns the manager that the global options select. A machine that is no node selects none.
async fn selected_manager(target: &Target) -> Result<Option<Manager>> {
    let daemon = match Daemon::connect(target).await {
        Ok(daemon) => daemon,
        Err(_) if !target.is_explicit() => {
            if !matches!(target.socket.try_exists(), Ok(false)) {
                output::warn(
                    "WARNING: cannot connect to this machine's swarmd, so the machines do not join its swarm",
                );
            }
            return Ok(None);
        }
        Err(failure) => return Err(failure),
    };
    let info = daemon.info().await?;
    match info.state() {
        LocalState::Inactive if target.remote().is_none() => Ok(None),
        LocalState::Error => Err(format!("{}: {}", info.hostname, info.error).into()),
        _ if info.control_available => Ok(Some((daemon, info))),
        _ => Err(format!(
            "{} is not a swarm manager: select one with -H",
            info.hostname
        )
        .into()),
    }
}

/// Examines the machines one after the other, because `ssh` may ask a question about each.
async fn examine(names: &[Destination]) -> Result<Vec<Machine>> {
    let (mut machines, mut errors, mut seen) = (Vec::new(), Vec::new(), BTreeSet::new());
    for name in names {
        match Machine::examine(name.clone()).await {
            Ok(machine) if seen.insert(machine.facts.boot.clone()) => machines.push(machine),
            Ok(machine) => errors.push(machine.about("this machine is listed twice")),
            Err(failure) => errors.extend(failure.text()),
        }
    }
    list::finish(&errors).map(|()| machines)
}

/// Returns a manager of the cluster to join, unless one is to be created, and each machine's role.
fn plan<'a>(
    flags: &Add,
    machines: &'a [Machine],
    selected: Option<&'a Manager>,
) -> Result<(Option<&'a Manager>, Vec<NodeRole>)> {
    let mut running = machines
        .iter()
        .filter_map(|machine| machine.daemon.as_ref());
    let manager = selected.or_else(|| running.find(|(_, info)| info.control_available));
    let errors = machines.iter().filter_map(|machine| {
        let own = machine.membership()?;
        let url = machine.name.url();
        Some(machine.about(&match manager {
            _ if own.state() == LocalState::Locked => format!("it is locked: run `swarm -H {url} unlock`"),
            _ if own.state() == LocalState::Error => own.error.clone(),
            Some((_, info)) if info.cluster_id == own.cluster_id => return None,
            Some((_, info)) => format!("it belongs to another swarm than {}: first run `swarm -H {url} leave`", info.hostname),
            None => "it belongs to a swarm: list a running manager of that swarm too, or select one with -H".to_owned(),
        }))
    });
    list::finish(&errors.collect::<Vec<_>>())?;
    let current: Vec<_> = machines
        .iter()
        .map(|it| it.membership().map(InfoResponse::role))
        .collect();
    let managers = manager.map_or(0, |(_, info)| info.manager_count.max(1) as usize);
    let asked = flags.role.as_deref().and_then(NodeRole::from_word);
    // The machines behind NAT come last, and are workers by default.
    let is_eligible = |it: &&Machine| asked.is_some() || !it.is_behind_nat;
    let eligible = machines.iter().take_while(is_eligible).count().max(1);
    let mut roles = roles::roles(&current[..eligible], managers, asked);
    roles.extend(
        current[eligible..]
            .iter()
            .map(|role| role.unwrap_or(NodeRole::Worker)),
    );
    Ok((manager, roles))
}

/// Fails if a machine still takes itself for a member after `node rm`.
async fn check_members(machines: &[Machine], manager: Option<&Manager>) -> Result {
    let Some((daemon, _)) = manager else {
        return Ok(());
    };
    let nodes = daemon.nodes(ListNodesRequest::default()).await?;
    let is_removed = |own: &InfoResponse| nodes.iter().all(|node| node.id != own.node_id);
    let removed = machines
        .iter()
        .filter(|it| it.membership().is_some_and(is_removed));
    let errors = removed.map(|machine| {
        machine.about(&format!(
            "it was removed from the swarm: first run `swarm -H {} leave --force`",
            machine.name.url()
        ))
    });
    list::finish(&Vec::from_iter(errors))
}

/// Tests the ports between the machines, or from here if there is only one.
async fn test_ports(
    flags: &Add,
    machines: &[Machine],
    manager: Option<&Manager>,
    target: &Target,
    data_port: u16,
) -> Result<Survey> {
    let new = Vec::from_iter(machines.iter().filter(|it| it.membership().is_none()));
    if flags.skip_port_test || new.is_empty() {
        return Ok(Survey::default());
    }
    let mut test = PortTest::default();
    if let Some(manager) = manager {
        test.add_members(manager, machines, target).await?;
    }
    for machine in &new {
        test.add_machine(machine, &flags.advertise_addr).await;
    }
    Ok(match (new.as_slice(), manager) {
        ([only], None) => test.run_from_here(&only.name).await,
        _ => test.run(data_port).await,
    })
}

/// Returns whether the existing `cluster`, or else a new one, encrypts all overlays. Fails if the flag
/// contradicts the setting of an existing cluster.
fn will_encrypt(flags: &Add, cluster: Option<&Cluster>) -> Result<bool> {
    let is_on = match cluster {
        Some(cluster) => cluster.encrypt_overlays() == Some(true),
        None => flags.encrypt_overlays.unwrap_or(true),
    };
    match flags.encrypt_overlays {
        Some(asked) if asked != is_on => Err(format!(
            "--encrypt-overlays applies only to a new swarm: run `swarm cluster update --encrypt-overlays={asked}`"
        ).into()),
        _ => Ok(is_on),
    }
}

/// Prints the warnings of the port test, and returns the lines of its error.
fn closed_ports(
    flags: &Add,
    machines: &[Machine],
    roles: &[NodeRole],
    survey: &Survey,
    is_encrypted: bool,
) -> Vec<String> {
    let (mut managers, mut warnings) = (Vec::new(), survey.warnings(is_encrypted));
    for (machine, role) in machines.iter().zip(roles) {
        if *role == NodeRole::Manager {
            managers.push(machine.name.to_string());
        } else if machine.is_behind_nat {
            warnings.push(machine.about(if is_encrypted {
                "is behind NAT, and can only be a worker"
            } else {
                "is behind NAT, where only encrypted networks work: run `swarm cluster update --encrypt-overlays`"
            }));
        }
    }
    let mut errors = survey.problems(&managers, is_encrypted);
    if flags.force {
        warnings.append(&mut errors);
    } else if !errors.is_empty() {
        errors.push("Open the ports, choose other addresses with --advertise-addr, or pass --skip-port-test.".to_owned());
    }
    output::eprint(&warnings.into_iter().collect());
    errors
}

/// Checks the new machines, and fails with their problems after the `errors` of earlier checks.
/// Returns for each machine the archive to install, if it needs one.
async fn check(
    flags: &Add,
    machines: &[Machine],
    roles: Vec<NodeRole>,
    data_port: u16,
    mut errors: Vec<String>,
    archives: &mut Archives,
) -> Result<Vec<Option<PathBuf>>> {
    let mut needed = Vec::new();
    for (machine, role) in machines.iter().zip(roles) {
        let facts = &machine.facts;
        // The ports of a stopped swarmd's networks are still in use.
        let may_be_member =
            machine.membership().is_some() || (facts.is_installed && !facts.is_running);
        let mut warnings = Vec::new();
        if machine.membership().is_none() {
            let problems = facts.problems(role == NodeRole::Manager, data_port);
            if flags.force || may_be_member {
                warnings.extend(problems)
            } else {
                errors.extend(problems.iter().map(|text| machine.about(text)))
            }
        }
        warnings.extend(facts.warnings().filter(|_| !may_be_member));
        for text in warnings {
            output::warn(&format!("WARNING: {}", machine.about(&text)));
        }
        if facts.is_installed || facts.is_running {
            needed.push(None);
            continue;
        }
        match archives.get(&facts.architecture).await {
            Ok(archive) => needed.push(Some(archive)),
            Err(text) => errors.push(machine.about(&text)),
        }
    }
    if !errors.is_empty() {
        errors.push("No machine was changed.".to_owned());
    }
    list::finish(&errors).map(|()| needed)
}
