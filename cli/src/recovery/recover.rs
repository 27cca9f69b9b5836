//! `swarm recover`

use swarm_proto::v1::{
    AcceptRequest, AdoptRequest, Adopted, NodeAddresses, Nothing, RecoverRequest, Replica,
    RestoreRequest,
};

use super::{Addresses, counted};
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output;
use crate::output::list::table;
use crate::terminal::ask_secret;

const ALONE: &str = "WARNING! This manager will go on alone, and the others become workers. If they still have a quorum somewhere, what they decide is lost.
A manager that is only locked is not reached either: it needs `swarm unlock`.";
const GO_BACK: &str = "WARNING! This node becomes the only manager of the state in the kept log. Nodes that follow it lose every change made since.";
const NOT_ON_AGENTS: &str = "No agent knows these, so set them again: the swarm's settings with autolock, people's certificates, update rules and ranges of replicas,
and whatever had no task (idle services, jobs, unused networks, secrets and configs). Deploying the stacks again does most of it.
A lost service starts on any node: if its volumes are still there, constrain it to their node.";

/// Bring back a swarm that has lost its quorum: shows what each manager has, and goes on with this one alone
#[derive(clap::Args, Debug)]
pub struct Recover {
    /// No manager and no backup is left: become a manager that takes over what the nodes run
    #[arg(long, group = "way")]
    from_agents: bool,
    /// On each node: trust that manager, and hand it what this node holds
    #[arg(long, group = "way", num_args = 2, value_names = ["TOKEN", "HOST:PORT"], conflicts_with = "dry_run")]
    accept: Vec<String>,
    /// On that manager, when all nodes have accepted it: adopt what they have handed over
    #[arg(long, group = "way")]
    finish: bool,
    /// Do not adopt this service (name or ID)
    #[arg(long, value_name = "SERVICE", requires = "finish")]
    exclude_service: Vec<String>,
    /// Ignore everything that this node (hostname or ID) has handed over
    #[arg(long, value_name = "NODE", requires = "finish")]
    exclude_node: Vec<String>,
    /// Go back to a log that this node kept when a later recovery expelled it; --dry-run alone lists them
    #[arg(long, group = "way", value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    from_log: Option<String>,
    /// Certificates have expired: renew this manager's, and for an hour those of the other members
    #[arg(long, group = "way")]
    certificates: bool,
    /// Only show what there is
    #[arg(long, conflicts_with_all = ["from_agents", "certificates"])]
    dry_run: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Go on although there is a quorum, another manager has more, or nodes are missing
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    addresses: Addresses,
}

pub async fn run(flags: Recover, daemon: &Daemon) -> Result {
    let mut recovery = daemon.recovery();
    if flags.from_agents {
        let made = recovery
            .gather(NodeAddresses::from(flags.addresses))
            .await?
            .into_inner();
        return output::lines([
            "This node is a manager with a new root. Containers run on meanwhile. On each other node that is left, run:",
            "",
            &format!("    swarm recover --accept {} {}", made.token, made.addr),
            "",
            "Then, here:",
            "",
            "    swarm recover --finish",
            "",
        ]);
    }
    if let [token, remote] = &flags.accept[..] {
        let handed = recovery
            .accept(AcceptRequest {
                token: token.clone(),
                remote: remote.clone(),
            })
            .await?
            .into_inner();
        return output::line(&format!(
            "Handed over {}. After the last node, run `swarm recover --finish` on the manager.",
            counted(&handed.objects)
        ));
    }
    if flags.certificates {
        recovery.renew_expired(Nothing {}).await?;
        return output::line(
            "This manager has a new certificate. Members that reach it within an hour get theirs by themselves.",
        );
    }
    if let Some(name) = flags.from_log.clone() {
        return go_back(name, flags, daemon).await;
    }
    let dry_run = flags.dry_run || !flags.finish;
    match recovery
        .adopt(AdoptRequest {
            dry_run,
            force: flags.force,
            exclude_services: flags.exclude_service.clone(),
            exclude_nodes: flags.exclude_node.clone(),
        })
        .await
    {
        Ok(found) => show_adopted(found.get_ref(), dry_run),
        // The findings to review, one per line.
        Err(status) if flags.finish && status.code() == tonic::Code::FailedPrecondition => {
            let text = Failure::from(status).text().unwrap_or_default();
            Err(Failure::Lines(text.lines().map(str::to_owned).collect()))
        }
        Err(status) if flags.finish => Err(status.into()),
        // It gathers nothing.
        Err(_) => go_on_alone(flags, daemon).await,
    }
}

fn show_adopted(found: &Adopted, dry_run: bool) -> Result {
    let verb = if dry_run {
        "`swarm recover --finish` would adopt"
    } else {
        "Adopted"
    };
    output::line(&format!(
        "{verb} {}. Nodes: {}",
        counted(&found.objects),
        found.nodes.join(" ")
    ))?;
    found
        .missing
        .iter()
        .try_for_each(|node| output::line(&format!("Missing: node {node}")))?;
    found
        .lost
        .iter()
        .try_for_each(|what| output::line(&format!("Lost: {what}")))?;
    for (title, lines) in [
        ("Labels", &found.labels),
        ("Privileged", &found.privileged),
        ("Disagreement", &found.disagreements),
    ] {
        for line in lines {
            output::line(&format!("{title}: {line}"))?;
        }
    }
    output::lines(NOT_ON_AGENTS.lines())
}

/// Shows what the kept log `name` has, asks, and begins an epoch with it.
async fn go_back(name: String, flags: Recover, daemon: &Daemon) -> Result {
    let restore = async |request: RestoreRequest| {
        let response = daemon.recovery().restore(tokio_stream::once(request)).await;
        response.map(tonic::Response::into_inner)
    };
    let mut request = RestoreRequest {
        kept_log: name,
        addresses: Some(flags.addresses.into()),
        dry_run: true,
        ..RestoreRequest::default()
    };
    let found = match restore(request.clone()).await {
        Err(status) if status.code() == tonic::Code::PermissionDenied => {
            request.unlock_key = ask_secret("Unlock key of the kept log: ")?;
            restore(request.clone()).await?
        }
        other => other?,
    };
    output::line(&format!(
        "The kept log has {}, and the nodes {}.",
        counted(&found.objects),
        found.nodes.join(" ")
    ))?;
    if flags.dry_run {
        return Ok(());
    }
    if !(flags.yes || flags.force || output::confirmed(GO_BACK)?) {
        return Err("Nothing was changed; --yes goes on without the question.".into());
    }
    request.dry_run = false;
    let done = restore(request).await?;
    output::lines([
        "This node is the only manager, in a new epoch. On every other node, run:",
        "",
        &format!("    swarm join --token {} {}", done.token, done.addr),
        "",
    ])?;
    done.warnings.iter().try_for_each(|line| output::line(line))
}

fn row(replica: &Replica) -> Vec<String> {
    let rest = match replica.error.as_str() {
        "" => [
            replica.term.to_string(),
            replica.index.to_string(),
            counted(&replica.objects),
        ],
        error => [
            "-".to_owned(),
            "-".to_owned(),
            format!(
                "not reached: {}",
                error.rsplit(": ").next().unwrap_or(error)
            ),
        ],
    };
    [replica.hostname.clone(), replica.addr.clone()]
        .into_iter()
        .chain(rest)
        .collect()
}

async fn go_on_alone(flags: Recover, daemon: &Daemon) -> Result {
    let survey = daemon.recovery().survey(Nothing {}).await;
    let survey = survey.map(tonic::Response::into_inner).map_err(|status| {
        Failure::Lines(vec![
            format!("Error response from daemon: {}", status.message()),
            "If no manager is left: `swarm restore FILE`, or `swarm recover --from-agents`.".into(),
        ])
    })?;
    for name in &survey.kept_logs {
        output::line(&format!("Kept log: {name}"))?;
    }
    if survey.replicas.is_empty() {
        return match flags.dry_run {
            true => Ok(()),
            false => Err(format!(
                "{} To go back to a kept log, run `swarm recover --from-log NAME`.",
                survey.objection
            )
            .into()),
        };
    }
    let head = ["MANAGER", "ADDRESS", "TERM", "LAST ENTRY", "HAS"]
        .map(str::to_owned)
        .to_vec();
    output::print(&table(
        [head]
            .into_iter()
            .chain(survey.replicas.iter().map(row))
            .collect(),
    ))?;
    output::line("")?;
    match survey.objection.as_str() {
        "" if flags.dry_run => {
            return output::line(
                "There is no quorum, and no manager that answers has more than this one.",
            );
        }
        objection if flags.dry_run => return output::line(objection),
        _ if flags.force => {}
        "" if flags.yes || output::confirmed(ALONE)? => {}
        "" => return Err("Nothing was changed; --yes goes on without the question.".into()),
        objection => return Err(objection.into()),
    }
    begin_epoch(flags.addresses.into(), flags.force, daemon).await
}

/// Makes this manager the only one, without a question.
pub async fn begin_epoch(addresses: NodeAddresses, force: bool, daemon: &Daemon) -> Result {
    let request = RecoverRequest {
        addresses: Some(addresses),
        force,
    };
    let done = daemon.recovery().recover(request).await?.into_inner();
    output::line(&format!(
        "Swarm recovered with {}. This node is its only manager, in a new epoch.",
        counted(&done.objects)
    ))?;
    if !done.demoted.is_empty() {
        output::line(&format!(
            "Workers from now on: {}. `swarm node rm` those that are gone, `swarm node promote` two others.",
            done.demoted.join(" ")
        ))?;
    }
    Ok(())
}
