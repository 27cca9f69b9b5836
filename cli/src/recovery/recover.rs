//! `swarm recover`

use serde_json::{Value, json};
use swarm_proto::confirmation::outdated_message;
use swarm_proto::v1::{
    AcceptRequest, AdoptRequest, Adopted, NodeAddresses, Nothing, RecoverRequest, Replica,
    RestoreRequest, SurveyResponse,
};

use super::{Addresses, contents_as_json, counted};
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output::list::table;
use crate::output::{self, DryRunFormat};
use crate::terminal::prompt_secret;

/// The heading of the flags for a recovery from the agents.
const WITHOUT_MANAGERS: &str = "Options when no manager is left";
const SOLE_MANAGER_WARNING: &str = "WARNING! This node will become the only manager, and the other managers will become workers. If they still have a quorum elsewhere, their changes will be lost.
A locked manager also appears unreachable: run `swarm -H ssh://root@HOST unlock` for that manager instead.";
const RETAINED_LOG_WARNING: &str = "WARNING! This node will become the only manager, with the state in the retained log. Nodes that join it will lose all changes made after that log ends.";
const NOT_RECOVERED_NOTE: &str = "Agents do not store the following, so configure them again: swarm settings including autolock, client certificates, update policies, autoscaling ranges,
and objects without a task (idle services, jobs, unused networks, secrets and configs). Redeploying the stacks restores most of them.
A recreated service whose volumes were on a lost node starts empty, unless a node has a copy of them: restore them first.
No certificate is ordered until you name the CA with `swarm cluster update --acme-directory URL`.";
const WITHOUT_DATA_ERROR: &str = "The swarm is recovered, but the slots listed as without data wait for their volumes. Join their hosts again, restore the volumes with `swarm node restore NODE` or `swarm volume restore`, choose a copy with `swarm volume adopt NAME NODE`, or start empty with `swarm volume forget NAME --node NODE`.";

/// Recover a swarm that has lost its quorum: show each manager's state, then continue with this
/// manager alone
#[derive(clap::Args, Debug)]
pub struct Recover {
    /// Rebuild the swarm from the tasks running on its nodes, when no manager or backup is left
    #[arg(long, group = "way", help_heading = WITHOUT_MANAGERS)]
    from_agents: bool,
    /// Step 2 of --from-agents, on each node: trust the new manager and send it this node's state
    #[arg(long, group = "way", num_args = 2, value_names = ["TOKEN", "HOST:PORT"], conflicts_with = "dry_run", help_heading = WITHOUT_MANAGERS)]
    accept: Vec<String>,
    /// Step 3 of --from-agents, on the new manager: adopt the state that the nodes have sent
    #[arg(long, group = "way", help_heading = WITHOUT_MANAGERS)]
    finish: bool,
    /// Do not adopt this service (name or ID)
    #[arg(long, value_name = "SERVICE", requires = "finish", help_heading = WITHOUT_MANAGERS)]
    exclude_service: Vec<String>,
    /// Ignore all state sent by this node (hostname or ID)
    #[arg(long, value_name = "NODE", requires = "finish", help_heading = WITHOUT_MANAGERS)]
    exclude_node: Vec<String>,
    /// Restore from a Raft log that this node retained when a later recovery expelled it
    /// (`swarm recover --dry-run` lists them)
    #[arg(long, group = "way", value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    from_log: Option<String>,
    /// Renew this manager's expired certificate, and let other nodes renew theirs for one hour
    #[arg(long, group = "way")]
    certificates: bool,
    /// Show the current state without changing anything
    #[arg(long, conflicts_with_all = ["from_agents", "certificates"])]
    dry_run: bool,
    #[command(flatten)]
    format: DryRunFormat,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Continue even if a quorum exists, another manager has a newer log, or nodes are missing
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
            "This node is now a manager with a new root CA. Containers keep running. On each remaining node, run:",
            "",
            &format!("    swarm recover --accept {} {}", made.token, made.addr),
            "",
            "Then, on this node, run:",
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
            "Sent {} to the new manager. When all nodes have sent their state, run `swarm recover --finish` on the manager.",
            counted(&handed.objects)
        ));
    }
    if flags.certificates {
        recovery.renew_expired(Nothing {}).await?;
        return output::line(
            "This manager has a new certificate. Nodes that connect to it within an hour renew theirs automatically.",
        );
    }
    if let Some(name) = flags.from_log.clone() {
        return restore_retained_log(name, flags, daemon).await;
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
        Ok(found) if flags.format.is_json(flags.dry_run) => {
            output::json(&adopted_as_json(found.get_ref()))
        }
        Ok(found) => {
            output::lines(adopted_lines(found.get_ref(), dry_run))?;
            if dry_run || found.get_ref().without_data.is_empty() {
                Ok(())
            } else {
                Err(WITHOUT_DATA_ERROR.into())
            }
        }
        // The error message lists problems that the user must review, one per line.
        Err(status) if flags.finish && status.code() == tonic::Code::FailedPrecondition => {
            let text = Failure::from(status).text().unwrap_or_default();
            Err(Failure::Lines(text.lines().map(str::to_owned).collect()))
        }
        Err(status) if flags.finish => Err(status.into()),
        // No `--from-agents` recovery is in progress here, so recover from a lost quorum instead.
        Err(_) => recover_quorum(flags, daemon).await,
    }
}

fn adopted_lines(found: &Adopted, dry_run: bool) -> Vec<String> {
    let verb = if dry_run {
        "`swarm recover --finish` would adopt"
    } else {
        "Adopted"
    };
    // A node that is still missing may have these objects.
    let absent = if dry_run && !found.missing.is_empty() {
        "Not handed over yet"
    } else {
        "Lost"
    };
    let (objects, nodes) = (counted(&found.objects), found.nodes.join(" "));
    let mut lines = vec![format!("{verb} {objects}. Nodes: {nodes}")];
    lines.extend(
        found
            .missing
            .iter()
            .map(|node| format!("Missing: node {node}")),
    );
    for (title, items) in [
        (absent, &found.lost),
        ("Without data", &found.without_data),
        ("Labels", &found.labels),
        ("Privileged", &found.privileged),
        ("Disagreement", &found.disagreements),
    ] {
        lines.extend(items.iter().map(|item| format!("{title}: {item}")));
    }
    lines.extend(NOT_RECOVERED_NOTE.lines().map(str::to_owned));
    lines
}

fn adopted_as_json(found: &Adopted) -> Value {
    json!({
        "Objects": found.objects,
        "Nodes": found.nodes,
        "MissingNodes": found.missing,
        "Lost": found.lost,
        "WithoutData": found.without_data,
        "Labels": found.labels,
        "Privileged": found.privileged,
        "Disagreements": found.disagreements,
    })
}

fn survey_as_json(survey: &SurveyResponse) -> Value {
    let managers = survey.replicas.iter().map(|replica| {
        json!({
            "Hostname": replica.hostname,
            "Addr": replica.addr,
            "Error": replica.error,
            "Term": replica.term,
            "LastEntry": replica.index,
            "Objects": replica.objects,
        })
    });
    json!({
        "Managers": managers.collect::<Value>(),
        "RetainedLogs": survey.kept_logs,
        "Objection": survey.objection,
    })
}

/// Restores the swarm from the retained Raft log `name`: the log that this node kept when a
/// recovery elsewhere ended its manager role. Shows the contents and asks for confirmation first.
async fn restore_retained_log(name: String, flags: Recover, daemon: &Daemon) -> Result {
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
            request.unlock_key = prompt_secret("Unlock key of the retained log: ")?;
            restore(request.clone()).await?
        }
        other => other?,
    };
    if flags.format.is_json(flags.dry_run) {
        return output::json(&contents_as_json(&found));
    }
    output::line(&format!(
        "The retained log contains {}, and the nodes {}.",
        counted(&found.objects),
        found.nodes.join(" ")
    ))?;
    if flags.dry_run {
        return Ok(());
    }
    if !(flags.yes || flags.force || output::confirmed(RETAINED_LOG_WARNING)?) {
        return Err("Nothing was changed. Use --yes to skip the confirmation.".into());
    }
    request.dry_run = false;
    let done = restore(request).await?;
    output::lines([
        "This node is now the only manager. On every other node, run:",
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
                "unreachable: {}",
                error.rsplit(": ").next().unwrap_or(error)
            ),
        ],
    };
    [replica.hostname.clone(), replica.addr.clone()]
        .into_iter()
        .chain(rest)
        .collect()
}

async fn recover_quorum(flags: Recover, daemon: &Daemon) -> Result {
    let survey = daemon.recovery().survey(Nothing {}).await;
    let survey = survey.map(tonic::Response::into_inner).map_err(|status| {
        Failure::Lines(vec![
            format!("Error response from daemon: {}", status.message()),
            "If no manager is left, run `swarm restore FILE`, or `swarm recover --from-agents`."
                .into(),
        ])
    })?;
    if flags.format.is_json(flags.dry_run) {
        return output::json(&survey_as_json(&survey));
    }
    for name in &survey.kept_logs {
        output::line(&format!("Retained log: {name}"))?;
    }
    if survey.replicas.is_empty() {
        return if flags.dry_run {
            Ok(())
        } else {
            Err(format!(
                "{} To restore from a retained log, run `swarm recover --from-log NAME`.",
                survey.objection
            )
            .into())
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
                "There is no quorum, and no reachable manager has a newer log than this one.",
            );
        }
        objection if flags.dry_run => return output::line(objection),
        _ if flags.force => {}
        "" if flags.yes => {}
        "" if output::confirmed(SOLE_MANAGER_WARNING)? => check_unchanged(&survey, daemon).await?,
        "" => return Err("Nothing was changed. Use --yes to skip the confirmation.".into()),
        objection => return Err(objection.into()),
    }
    begin_epoch(flags.addresses.into(), flags.force, daemon).await
}

/// Fails if other managers are reachable than in the `shown` survey, or if they have other objects.
async fn check_unchanged(shown: &SurveyResponse, daemon: &Daemon) -> Result {
    let facts = |survey: &SurveyResponse| -> Vec<Value> {
        let replicas = survey.replicas.iter();
        replicas
            .map(|it| json!([it.node_id, it.error.is_empty(), it.epoch, it.objects]))
            .collect()
    };
    let current = daemon.recovery().survey(Nothing {}).await?.into_inner();
    if facts(&current) == facts(shown) {
        Ok(())
    } else {
        Err(outdated_message("the state of the managers").into())
    }
}

/// Makes this node the only manager and starts a new epoch (the cluster's generation, which changes
/// with each recovery). Does not ask for confirmation.
pub async fn begin_epoch(addresses: NodeAddresses, force: bool, daemon: &Daemon) -> Result {
    let request = RecoverRequest {
        addresses: Some(addresses),
        force,
    };
    let done = daemon.recovery().recover(request).await?.into_inner();
    output::line(&format!(
        "Swarm recovered with {}. This node is now its only manager.",
        counted(&done.objects)
    ))?;
    if !done.demoted.is_empty() {
        output::line(&format!(
            "Demoted to workers: {}. Remove lost nodes with `swarm node rm`, then add two managers with `swarm node promote`.",
            done.demoted.join(" ")
        ))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_lost_while_a_node_may_still_hand_it_over() {
        let mut found = Adopted {
            missing: vec!["h5".to_owned()],
            lost: vec!["service db".to_owned()],
            ..Adopted::default()
        };
        assert_eq!(
            adopted_lines(&found, true)[2],
            "Not handed over yet: service db"
        );
        assert_eq!(adopted_lines(&found, false)[2], "Lost: service db");
        found.missing.clear();
        assert_eq!(adopted_lines(&found, true)[1], "Lost: service db");
    }
}
