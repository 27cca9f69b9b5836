//! Keeps each session's [`SessionInfo`] current: its node, the managers, the cluster's settings and
//! whether the leader is reachable.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_proto::bug_injection::Bug;
use swarm_proto::v1::{ManagerPeer, Node, SessionInfo};
use swarm_proto::{NodeId, defaults};
use swarm_store::{Change, Event, State};

use super::{Registry, Update, removed};
use crate::dispatcher::liveness::LeaderContact;

/// Number of agents that are told to try another manager while it is uncertain whether this manager
/// can reach the leader.
pub(super) const UNCERTAIN_SESSIONS: usize = 50;

impl Registry {
    /// Sends new session information to the agents affected by a change to a node, the manager list
    /// or the cluster. Ends the sessions of removed nodes.
    pub(super) fn inform(&mut self, prior: &State, changes: &[Change]) {
        let mut nodes = BTreeSet::new();
        let mut everyone = false;
        for event in changes.iter().flat_map(|change| change.events.iter()) {
            match event {
                Event::Node { old, new } => {
                    nodes.insert(NodeId::from(event.id()));
                    let manager = |node: &Option<Arc<Node>>| {
                        Some(node.as_ref()?.manager_status.as_ref()?.addr.clone())
                    };
                    everyone |= manager(old) != manager(new);
                }
                Event::Cluster { .. } => {
                    everyone |= cluster_info(prior) != cluster_info(&self.state)
                }
                _ => {}
            }
        }
        for node_id in &nodes {
            if Bug::RemovedNodeServed.enabled() {
                continue;
            }
            if self.state.node(node_id).is_none() {
                self.end(node_id, swarm_identity::removed(removed(node_id)));
            }
        }
        if everyone {
            self.managers = managers_of(&self.state);
            nodes = self.sessions.keys().cloned().collect();
        }
        for node_id in nodes
            .iter()
            .filter(|id| self.sessions.contains_key(*id))
            .cloned()
            .collect::<Vec<_>>()
        {
            // Besides the spec, role and state, compare the description and ingress endpoint: a
            // recovery rebuilds endpoint tables from the agent's stored copy of them.
            let own = |state: &State| {
                let node = state.node(&node_id)?;
                Some((
                    node.spec.clone(),
                    node.role,
                    node.is_ready(),
                    node.description.clone(),
                    node.ingress.clone(),
                ))
            };
            if everyone || own(prior) != own(&self.state) {
                self.send_info(&node_id);
            }
        }
    }

    /// Tells agents whether this manager can reach the leader. While that is uncertain, only a few
    /// agents are told to try another manager.
    pub(super) fn set_leader_contact(&mut self, leader_contact: LeaderContact) {
        self.leader_contact = leader_contact;
        let limit = leaderless_sessions(leader_contact);
        let mut concerned = Vec::new();
        for (position, (node_id, entry)) in self.sessions.iter_mut().enumerate() {
            // A manager's own node gets no extra time from the leader, so it cannot wait its turn.
            let is_urgent = limit > 0
                && self
                    .managers
                    .iter()
                    .any(|peer| peer.node_id == node_id.as_str());
            let leaderless = position < limit || is_urgent;
            if std::mem::replace(&mut entry.leaderless, leaderless) != leaderless {
                concerned.push(node_id.clone());
            }
        }
        for node_id in concerned {
            self.send_info(&node_id);
        }
    }

    /// Sends the session its [`SessionInfo`], now or as soon as it is ready.
    pub(super) fn send_info(&mut self, node_id: &NodeId) {
        let Some(entry) = self.sessions.get_mut(node_id) else {
            return;
        };
        if entry.sending {
            entry.info_pending = true;
        } else {
            let leaderless = entry.leaderless;
            let info = self.info(node_id, leaderless);
            self.send(node_id, Update::Info(Box::new(info)));
        }
    }

    /// Builds the information that a session needs besides its assignments.
    pub(super) fn info(&self, node_id: &NodeId, leaderless: bool) -> SessionInfo {
        SessionInfo {
            node: self.state.node(node_id).map(|node| Node {
                restricted_volumes: Default::default(),
                ..Node::clone(node)
            }),
            managers: self.managers.clone(),
            leaderless,
            ..cluster_info(&self.state)
        }
    }
}

/// Returns how many sessions are told that this manager has no contact with a leader.
pub(super) fn leaderless_sessions(leader_contact: LeaderContact) -> usize {
    match leader_contact {
        LeaderContact::Connected => 0,
        LeaderContact::Uncertain => UNCERTAIN_SESSIONS,
        LeaderContact::Lost => usize::MAX,
    }
}

/// Builds the part of [`SessionInfo`] that is the same for all sessions.
fn cluster_info(state: &State) -> SessionInfo {
    let mut info = SessionInfo {
        data_path_port: defaults::DATA_PATH_PORT.into(),
        epoch: state.epoch(),
        feature_level: state.feature_level(),
        ..SessionInfo::default()
    };
    let Some(cluster) = state.cluster() else {
        return info;
    };
    info.encrypt_overlays = cluster.encrypt_overlays();
    info.encryption = cluster.encryption;
    if cluster.data_path_port != 0 {
        info.data_path_port = cluster.data_path_port;
    }
    if let Some(root) = &cluster.root_ca {
        info.root_ca_pem = root.cert_pem.clone();
        info.next_root_digest = root
            .next
            .as_ref()
            .map(|next| next.digest.clone())
            .unwrap_or_default();
    }
    for known in &cluster.client_certificates {
        match known.rights {
            None => info.docker_clients.push(known.fingerprint.clone()),
            Some(_) => info.restricted_clients.push(known.clone()),
        }
    }
    info
}

pub(super) fn managers_of(state: &State) -> Vec<ManagerPeer> {
    let managers = state.nodes().filter_map(|node| {
        let status = node.manager_status.as_ref()?;
        Some(ManagerPeer {
            node_id: node.id.clone(),
            addr: status.addr.clone(),
        })
    });
    managers.collect()
}
