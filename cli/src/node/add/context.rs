//! Leaves a context with all managers of the cluster, and names the next step.

use std::collections::BTreeMap;

use swarm_proto::v1::{ListNodesRequest, LocalState, NodeRole};

use super::machine::Machine;
use crate::contexts::{Context, Contexts, DEFAULT, Manager, NAME_MAX, is_allowed_in_name};
use crate::daemon::Daemon;
use crate::engine::{Api, Target};
use crate::failure::Result;
use crate::output;
use crate::ssh::Destination;

const NEXT_STEP: &str = "Next, run `swarm deploy` in a directory with a compose.yaml.";

/// What the command has learnt about the cluster.
struct Cluster {
    id: String,
    /// The advertised address of each manager, by node ID.
    managers: BTreeMap<String, String>,
    /// The nodes that were reached by SSH, each with its ID.
    reached: Vec<(String, Destination)>,
}

/// Returns whether there are `hosts`, and all of them are among the `machines`.
pub fn has_only(hosts: &[String], machines: &[Destination]) -> bool {
    let is_listed = |host: &String| machines.iter().any(|machine| machine.url() == *host);
    !hosts.is_empty() && hosts.iter().all(is_listed)
}

/// Updates the user's contexts, and prints the next step unless the command has changed nothing.
/// `selected` is the manager of `target`, if the machines have joined its cluster.
pub async fn finish(
    machines: &[Machine],
    manager: &Daemon,
    target: &Target,
    selected: Option<&super::Manager>,
) -> Result {
    let mut lines = Vec::new();
    // On a manager, the default context reaches the cluster.
    if selected.is_none() || target.remote().is_some() {
        let saved = async { save(&survey(machines, manager, target, selected).await?).await };
        match saved.await {
            Ok(said) => lines = said,
            Err(failure) => output::warn(&format!(
                "WARNING: cannot save a context for the swarm: {}",
                failure.reason()
            )),
        }
    }
    if lines.is_empty() && machines.iter().any(|it| it.membership().is_none()) {
        lines.push(NEXT_STEP.to_owned());
    }
    output::lines(lines)
}

async fn survey(
    machines: &[Machine],
    manager: &Daemon,
    target: &Target,
    selected: Option<&super::Manager>,
) -> Result<Cluster> {
    let mut reached = Vec::new();
    if let Some((_, info)) = selected
        && target.tls_host().is_none()
        && let Some(host) = target.remote()
    {
        reached.push((info.node_id.clone(), host.parse()?));
    }
    for machine in machines {
        if let Some((daemon, _)) = &machine.daemon {
            reached.push((daemon.info().await?.node_id, machine.name.clone()));
        }
    }
    let request = ListNodesRequest {
        roles: vec![NodeRole::Manager.into()],
        ..ListNodesRequest::default()
    };
    let managers = manager.nodes(request).await?.into_iter();
    let managers = managers.map(|node| (node.id, node.status.unwrap_or_default().addr));
    Ok(Cluster {
        id: manager.info().await?.cluster_id,
        managers: managers.collect(),
        reached,
    })
}

/// Stores the context, and selects it unless the user has chosen one. Returns the lines to print.
async fn save(cluster: &Cluster) -> Result<Vec<String>> {
    let before = Contexts::load()?;
    let mut all = before.clone();
    let Some(name) = record(&mut all, cluster) else {
        return Ok(Vec::new());
    };
    if all.current.is_none() && all.active() == DEFAULT && !is_node_itself().await {
        all.current = Some(name.clone());
    }
    if all == before {
        return Ok(Vec::new());
    }
    all.save()?;
    let hosts = all.contexts[&name].hosts().join(", ");
    Ok(if all.active() == name {
        vec![
            format!("The current context is {name}, with the managers {hosts}."),
            NEXT_STEP.to_owned(),
        ]
    } else {
        vec![
            format!(
                "The context {name} has the managers {hosts}. The current context is still {}.",
                all.active()
            ),
            format!(
                "Next, run `swarm context use {name}`, and then `swarm deploy` in a directory with a compose.yaml."
            ),
        ]
    })
}

/// Returns whether this machine belongs to a cluster, so that the default context is in use.
async fn is_node_itself() -> bool {
    let local = Target::local();
    let Ok(daemon) = Daemon::connect(&local).await else {
        // A user without access to the socket may still use the node's Docker API.
        return local.open_socket(Api::Docker).await.is_ok();
    };
    let info = daemon.info().await;
    !info.is_ok_and(|info| info.state() == LocalState::Inactive)
}

/// Adds or updates the context of `cluster`, and returns its name. Changes no context that the user
/// has created. Returns `None` if no manager is known to be reachable by SSH.
fn record(all: &mut Contexts, cluster: &Cluster) -> Option<String> {
    let machines = Vec::from_iter(cluster.reached.iter().map(|(_, machine)| machine.clone()));
    // If all managers of a context are now in this cluster, its own cluster no longer exists.
    let is_own = |context: &Context| {
        context.cluster_id == cluster.id
            || (!context.cluster_id.is_empty() && has_only(&context.hosts(), &machines))
    };
    let own = all.contexts.iter().find(|(_, context)| is_own(context));
    let managers = managers(cluster, own.map_or(&[], |(_, context)| &context.managers))?;
    let host = managers.first()?.host.clone();
    let name = match own {
        Some((name, _)) => name.clone(),
        None => unused_name(all, host.parse::<Destination>().ok()?.host()),
    };
    let context = Context {
        host,
        cert_path: None,
        cluster_id: cluster.id.clone(),
        managers,
    };
    all.contexts.insert(name.clone(), context);
    Some(name)
}

/// Returns the cluster's managers: the `known` ones, those that were reached, and then the others
/// at their advertised addresses.
fn managers(cluster: &Cluster, known: &[Manager]) -> Option<Vec<Manager>> {
    let mut managers = known.to_vec();
    for (node_id, machine) in &cluster.reached {
        match managers.iter_mut().find(|it| it.node_id == *node_id) {
            Some(manager) => manager.host = machine.url(),
            None => managers.push(Manager {
                node_id: node_id.clone(),
                host: machine.url(),
            }),
        }
    }
    managers.retain(|it| cluster.managers.contains_key(&it.node_id));
    let first: Destination = managers.first()?.host.parse().ok()?;
    for (node_id, address) in &cluster.managers {
        if !address.is_empty() && managers.iter().all(|it| it.node_id != *node_id) {
            managers.push(Manager {
                node_id: node_id.clone(),
                host: first.on_host(address).url(),
            });
        }
    }
    Some(managers)
}

/// Names a context after a host, with a number if that name is taken.
fn unused_name(all: &Contexts, host: &str) -> String {
    /// The room that is left for the number.
    const SUFFIX_MAX: usize = 8;
    let allowed = host.chars().filter(|it| is_allowed_in_name(*it));
    let stem: String = allowed.take(NAME_MAX - SUFFIX_MAX).collect();
    let (mut name, mut number) = (stem.clone(), 1);
    while name.is_empty() || name == DEFAULT || all.contexts.contains_key(&name) {
        number += 1;
        name = format!("{stem}-{number}");
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a cluster whose nodes have their host names as IDs.
    fn cluster(id: &str, managers: &str, reached: &str) -> Cluster {
        let advertised = |node: &str| (node.to_owned(), format!("{node}.internal"));
        let machine = |node: &str| (node.to_owned(), format!("me@{node}").parse().unwrap());
        Cluster {
            id: id.to_owned(),
            managers: managers.split(' ').map(advertised).collect(),
            reached: reached.split(' ').map(machine).collect(),
        }
    }

    fn recorded(all: &mut Contexts, cluster: &Cluster) -> String {
        let name = record(all, cluster).unwrap();
        format!("{name}: {}", all.contexts[&name].hosts().join(" "))
    }

    #[test]
    fn the_context_follows_the_managers() {
        let mut all = Contexts::default();
        let first = recorded(&mut all, &cluster("1", "a b", "b a worker"));
        assert_eq!(first, "b: ssh://me@b ssh://me@a");
        let later = recorded(&mut all, &cluster("1", "a c d", "d"));
        assert_eq!(later, "b: ssh://me@a ssh://me@d ssh://me@c.internal");
    }

    #[test]
    fn a_context_of_the_user_or_of_another_cluster_is_kept() {
        let released = r#"{"current": "a", "contexts": {"a": {"host": "ssh://me@a"}}}"#;
        let mut all: Contexts = serde_json::from_str(released).unwrap();
        let own = all.contexts["a"].clone();
        assert!(recorded(&mut all, &cluster("1", "a b", "a b")).starts_with("a-2: "));
        assert!(recorded(&mut all, &cluster("2", "a", "a")).starts_with("a-3: "));
        // The machines of the first cluster were reinstalled.
        assert!(recorded(&mut all, &cluster("3", "b", "b a")).starts_with("a-2: "));
        assert_eq!(
            (&all.contexts["a"], all.current.as_deref()),
            (&own, Some("a"))
        );
    }
}
