//! `swarm node update`

use swarm_proto::keyword::Keyword as _;
use swarm_proto::v1::{NodeAvailability, NodeRole, NodeSpec};

use super::promote::wait_for_role;
use super::{change, get};
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;

/// Update a node
#[derive(clap::Args, Clone, Debug, Default)]
pub struct Update {
    /// Availability of the node ("active", "pause", "drain")
    #[arg(long)]
    availability: Option<String>,
    /// Role of the node ("worker", "manager")
    #[arg(long)]
    role: Option<String>,
    /// Add or update a node label ("key=value")
    #[arg(long)]
    label_add: Vec<String>,
    /// Remove a node label if exists
    #[arg(long)]
    label_rm: Vec<String>,
    /// Node name or ID
    node: String,
}

/// Parses "active", "pause" or "drain".
pub fn availability(text: &str) -> std::result::Result<NodeAvailability, String> {
    NodeAvailability::from_word(text).ok_or_else(|| {
        format!("invalid availability {text:?}, only active, pause and drain are supported")
    })
}

fn role(text: &str) -> std::result::Result<NodeRole, String> {
    NodeRole::from_word(text)
        .ok_or_else(|| format!("invalid role {text:?}, only worker and manager are supported"))
}

/// Updates the settings named by the flags.
pub async fn run(flags: Update, daemon: &Daemon) -> Result {
    let awaited = match &flags.role {
        Some(text) => Some((
            role(text)?,
            get(daemon, &flags.node).await?,
            daemon.info().await?.node_id,
        )),
        None => None,
    };
    change(daemon, &flags.node, |old| changed(old, &flags).map(Some)).await?;
    if let Some((role, node, own)) = awaited {
        wait_for_role(daemon, &node, role, &own).await?;
    }
    output::line(&flags.node)
}

fn changed(old: &NodeSpec, flags: &Update) -> std::result::Result<NodeSpec, String> {
    let mut spec = old.clone();
    if let Some(text) = &flags.availability {
        spec.availability = availability(text)?.into();
        spec.rolling_drain = false;
    }
    if let Some(text) = &flags.role {
        spec.desired_role = role(text)?.into();
    }
    let labels = &mut spec.annotations.get_or_insert_default().labels;
    for key in &flags.label_rm {
        if labels.remove(key).is_none() {
            return Err(format!("key {key} doesn't exist in node's labels"));
        }
    }
    for text in &flags.label_add {
        let (key, value) = text.split_once('=').unwrap_or((text, ""));
        if key.is_empty() {
            return Err(format!("invalid label {text:?}: the key is empty"));
        }
        labels.insert(key.to_owned(), value.to_owned());
    }
    Ok(spec)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_given_settings_change() {
        let flags = Update {
            availability: Some("drain".to_owned()),
            label_add: vec!["zone=b".to_owned(), "flag".to_owned()],
            ..Update::default()
        };
        let new = changed(&NodeSpec::default(), &flags).unwrap();
        assert_eq!(new.availability(), NodeAvailability::Drain);
        assert_eq!(new.desired_role(), NodeRole::Worker);
        assert_eq!(new.annotations.as_ref().unwrap().labels["zone"], "b");
        let flags = Update {
            label_rm: vec!["zone".to_owned()],
            ..Update::default()
        };
        let less = changed(&new, &flags).unwrap();
        assert_eq!(less.annotations.as_ref().unwrap().labels.len(), 1);
        assert!(changed(&less, &flags).unwrap_err().contains("zone"));
    }

    #[test]
    fn errors_quote_the_invalid_value() {
        assert!(availability("sleepy").unwrap_err().contains("sleepy"));
        assert!(role("king").unwrap_err().contains("king"));
    }
}
