//! A task with its templates expanded for this node. Pure.
//!
//! The environment can expand to 2 MiB per task, so it is kept as a template and expanded where it
//! is used.

use std::sync::Arc;

use swarm_proto::NodeId;
use swarm_proto::template::{self, Placeholders};
use swarm_proto::v1::{NodeDescription, Task};

use super::spec::{SpecError, container_spec};

/// The result of expanding a task's templates.
#[derive(Clone, Debug)]
pub struct Expanded {
    /// The task with the templates in its hostname and mounts (and their access checks,
    /// `mount_grants`) expanded. Its environment is left unexpanded.
    pub task: Arc<Task>,
    /// The environment template; `None` if the environment has no placeholders.
    pub env: Option<Arc<EnvTemplate>>,
}

/// A task's unexpanded environment, and the values for its placeholders.
#[derive(Debug)]
pub struct EnvTemplate {
    task: Arc<Task>,
    node_id: NodeId,
    node: NodeDescription,
    size: usize,
}

impl EnvTemplate {
    /// Returns the expanded size, in bytes, of the variables that have placeholders.
    pub fn size(&self) -> usize {
        self.size
    }

    /// Returns all variables of the task's spec, expanded.
    pub fn expand(&self) -> Result<Vec<String>, SpecError> {
        let mut env = container_spec(&self.task)?.env.clone();
        let place = Placeholders::of(&self.task, self.node_id.as_str(), Some(&self.node));
        template::expand_env(&mut env, place)?;
        Ok(env)
    }
}

/// Expands the task's templates. Fails if any of them is invalid or too large, including those of
/// the environment.
pub fn expand(
    node_id: &NodeId,
    node: &NodeDescription,
    task: &Arc<Task>,
) -> Result<Expanded, SpecError> {
    let assigned = container_spec(task)?;
    let mut container = assigned.clone();
    let place = Placeholders::of(task, node_id.as_str(), Some(node));
    let size = template::expand_except_env(&mut container, place)?;
    let has_placeholders = assigned.env.iter().any(|one| !template::is_plain(one));
    let env = has_placeholders.then(|| {
        Arc::new(EnvTemplate {
            task: task.clone(),
            node_id: node_id.clone(),
            node: node.clone(),
            size,
        })
    });
    if container == *assigned {
        let task = task.clone();
        return Ok(Expanded { task, env });
    }
    let mut filled = Task::clone(task);
    // A mount grant names its volume by the same template as
    // the mount. Expand it too, so that the two still match.
    let mounts = assigned.mounts.iter().zip(&container.mounts);
    for grant in &mut filled.mount_grants {
        if let Some((_, mount)) = mounts.clone().find(|(raw, _)| raw.source == grant.source) {
            grant.source.clone_from(&mount.source);
        }
    }
    filled.spec.get_or_insert_default().container = Some(container);
    let task = Arc::new(filled);
    Ok(Expanded { task, env })
}
