//! `swarm node add`: makes machines into nodes by SSH.
//!
//! All machines are checked before any is changed. Each step is skipped if it was done before, so
//! the command can be repeated after a failure.

mod archives;
mod facts;
mod machine;
mod roles;

use std::collections::BTreeSet;
use std::path::PathBuf;

use futures::{StreamExt as _, stream};
use swarm_proto::defaults::DATA_PATH_PORT;
use swarm_proto::keyword::Keyword as _;
use swarm_proto::v1::{InfoResponse, ListNodesRequest, LocalState, NodeRole};

use self::archives::Archives;
use self::machine::Machine;
use crate::daemon::Daemon;
use crate::engine::Target;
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
    let selected = selected_manager(target).await?;
    let mut machines = examine(&flags.machines).await?;
    check_members(&machines, plan(&flags, &machines, selected.as_ref())?.0).await?;
    let needed = check(&flags, &machines, selected.as_ref(), &mut archives).await?;
    let prepared = machines.iter_mut().zip(&needed);
    let prepared = prepared.map(|(machine, archive)| machine.prepare(archive.as_deref()));
    let prepared: Vec<Result> = stream::iter(prepared).buffered(PARALLEL).collect().await;
    list::finish(&Vec::from_iter(
        prepared.iter().filter_map(|it| it.as_ref().err()?.text()),
    ))?;
    // A swarmd that was stopped may turn out to be a member.
    let (manager, roles) = plan(&flags, &machines, selected.as_ref())?;
    check_members(&machines, manager).await?;
    let mut manager = manager.map(|(daemon, _)| daemon.clone());
    for (machine, role) in machines.iter().zip(roles) {
        let word = role.word();
        if machine.membership().is_some() {
            output::line(&machine.about(&format!("is already a {word} of the swarm")))?;
            continue;
        }
        let daemon = machine
            .enter(manager.as_ref(), role, &flags.advertise_addr)
            .await?;
        let verb = if manager.is_some() {
            "joined"
        } else {
            "created"
        };
        output::line(&machine.about(&format!("{verb} the swarm as a {word}")))?;
        manager.get_or_insert(daemon);
    }
    Ok(())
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
        Some(machine.about(&match manager {
            _ if own.state() == LocalState::Locked => "it is locked: run `swarm unlock` on it".to_owned(),
            _ if own.state() == LocalState::Error => own.error.clone(),
            Some((_, info)) if info.cluster_id == own.cluster_id => return None,
            Some((_, info)) => format!("it belongs to another swarm than {}: run `swarm leave` on it first", info.hostname),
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
    Ok((manager, roles::roles(&current, managers, asked)))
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
    let text = "it was removed from the swarm: run `swarm leave --force` on it first";
    list::finish(&Vec::from_iter(removed.map(|it| it.about(text))))
}

/// Checks the new machines. Returns for each machine the archive to install, if it needs one.
async fn check(
    flags: &Add,
    machines: &[Machine],
    selected: Option<&Manager>,
    archives: &mut Archives,
) -> Result<Vec<Option<PathBuf>>> {
    let (manager, roles) = plan(flags, machines, selected)?;
    let data_port = match manager {
        Some((daemon, _)) => daemon.cluster().await?.data_path_port.try_into().ok(),
        None => None,
    };
    let data_port = data_port.filter(|port| *port > 0).unwrap_or(DATA_PATH_PORT);
    let (mut needed, mut errors) = (Vec::new(), Vec::new());
    for (machine, role) in machines.iter().zip(roles) {
        let facts = &machine.facts;
        // The ports of a stopped swarmd's networks are still in use.
        let may_be_member =
            machine.membership().is_some() || (facts.is_installed && !facts.is_running);
        let mut warnings = Vec::new();
        if machine.membership().is_none() {
            let problems = facts.problems(role == NodeRole::Manager, data_port);
            match flags.force || may_be_member {
                true => warnings.extend(problems),
                false => errors.extend(problems.iter().map(|text| machine.about(text))),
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
