//! Requests for nodes: roles, availability, labels and removal.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use swarm_proto::actions::{remove, update};
use swarm_proto::v1::{
    Cluster, GetNodeRequest, ListNodesRequest, ListNodesResponse, Node, NodeRole, NodeState,
    ObjectKind, Reachability, RemoveNodeRequest, RemoveNodeResponse, UpdateNodeRequest,
};
use swarm_store::{Member, State};
use tonic::Status;

use super::filter::{NameMatch, any_of, check, has_labels, passes};
use super::page::Page;
use super::{Control, bounded, cluster, error, expecting, found, validate, written};
use crate::volumes::admin;

/// Maximum attempts of a removal that conflicts with concurrent changes, such as agent reports.
const REMOVE_TRIES: usize = 5;

impl Control {
    pub(super) async fn get_node(&self, request: GetNodeRequest) -> Result<Node, Status> {
        let state = self.state().await?;
        let id = node_id(&state, &request.r#ref)?;
        let mut node = found(state.node(&id), "node", &id)?;
        self.observe(std::slice::from_mut(&mut node)).await?;
        Ok(node)
    }

    pub(super) async fn list_nodes(
        &self,
        request: ListNodesRequest,
    ) -> Result<ListNodesResponse, Status> {
        check(
            request.filters.as_ref(),
            &[
                ("role", request.roles.len()),
                ("node.label", request.node_labels.len()),
            ],
        )?;
        let page = Page::of(request.page_size, &request.page_token)?;
        let state = self.state().await?;
        let found = state.nodes_after(page.after());
        let found = found.filter(|node| listed(node, &request));
        let (mut nodes, next_page_token) =
            page.take(found.map(|node| Node::clone(node)), |node| &node.id)?;
        nodes.sort_by(|a, b| (hostname(a), &a.id).cmp(&(hostname(b), &b.id)));
        self.observe(&mut nodes).await?;
        bounded(ListNodesResponse {
            nodes,
            next_page_token,
        })
    }

    pub(super) async fn update_node(&self, request: UpdateNodeRequest) -> Result<Node, Status> {
        let spec = request
            .spec
            .ok_or_else(|| Status::invalid_argument("the node's spec is missing"))?;
        validate::node_spec(&spec).map_err(error::invalid)?;
        let state = self.state().await?;
        let id = node_id(&state, &request.node_id)?;
        let old = found(state.node(&id), "node", &id)?;
        if old.version() != request.version {
            return Err(error::out_of_sequence());
        }
        let mut actions = Vec::new();
        if old.desired_role() != spec.desired_role() {
            if spec.desired_role() == NodeRole::Worker {
                let members = self.members().await?;
                may_demote(&state, &members, &id).map_err(Status::failed_precondition)?;
            } else {
                state.check_may_manage(&old)?;
            }
            // Two concurrent demotions could each pass the check and together remove the last
            // manager, and the level could be raised during a promotion. Each of these writes the
            // cluster object, so the second fails with a version conflict.
            let fence = Cluster::clone(cluster::of(&state)?);
            actions.push(update(fence));
        }
        actions.push(update(Node {
            spec: Some(spec),
            meta: expecting(request.version),
            ..old
        }));
        let state = self.write(actions).await?;
        let mut node = written(state.node(&id), "node", &id)?;
        // Ignore errors: the write has succeeded even if the leader cannot report the managers'
        // reachability.
        let _ = self.observe(std::slice::from_mut(&mut node)).await;
        Ok(node)
    }

    pub(super) async fn remove_node(
        &self,
        request: RemoveNodeRequest,
    ) -> Result<RemoveNodeResponse, Status> {
        let mut tries = 0;
        loop {
            tries += 1;
            match self.try_remove_node(&request).await {
                Err(status) if status.code() == tonic::Code::Aborted && tries < REMOVE_TRIES => {}
                outcome => return outcome,
            }
        }
    }

    async fn try_remove_node(
        &self,
        request: &RemoveNodeRequest,
    ) -> Result<RemoveNodeResponse, Status> {
        let state = self.state().await?;
        let id = node_id(&state, &request.r#ref)?;
        let node = found(state.node(&id), "node", &id)?;
        may_remove(&node, &request.r#ref, request.force).map_err(Status::failed_precondition)?;
        // Removing the node revokes its certificates, which are valid only while the node is in the
        // state.
        let expected = node.version();
        let mut actions = vec![remove(ObjectKind::Node, &id, expected)];
        // The bound records stay, and their slots wait for a restore or for the host to join again.
        actions.extend(admin::remove_unneeded(&state, &id));
        self.write(actions).await?;
        Ok(RemoveNodeResponse { id })
    }

    async fn members(&self) -> Result<Vec<Member>, Status> {
        let members = self.consensus.members_from_leader().await;
        members.map_err(error::read)
    }

    /// Returns a hash of which manager leads and which managers are reachable, so that clients can
    /// detect a change in either.
    pub(super) async fn members_mark(&self) -> Result<u64, Status> {
        let members = self.members().await?;
        let leader = self.consensus.leadership().borrow().leader.clone();
        let mut hasher = DefaultHasher::new();
        leader.map(|leader| leader.raft_id).hash(&mut hasher);
        for member in &members {
            (member.raft_id, member.reachable).hash(&mut hasher);
        }
        Ok(hasher.finish())
    }

    /// Redacts the nodes and fills in their problems, leader flag and reachability.
    async fn observe(&self, nodes: &mut [Node]) -> Result<(), Status> {
        nodes.iter_mut().for_each(append_problems);
        nodes.iter_mut().for_each(super::redact::node);
        if nodes.iter().all(|node| node.manager_status.is_none()) {
            return Ok(());
        }
        let members = self.members().await?;
        let leader = self.consensus.leadership().borrow().leader.clone();
        let leader = leader.map(|leader| leader.raft_id);
        for status in nodes.iter_mut().filter_map(|n| n.manager_status.as_mut()) {
            status.leader = leader == Some(status.raft_id);
            let reachable = members
                .iter()
                .find(|member| member.raft_id == status.raft_id)
                .map(|member| member.reachable);
            status.reachability = match reachable {
                Some(true) => Reachability::Reachable,
                Some(false) => Reachability::Unreachable,
                None => Reachability::Unknown,
            }
            .into();
        }
        Ok(())
    }
}

/// Appends the problems that the node reports to its status message, which clients display.
fn append_problems(node: &mut Node) {
    let (Some(status), Some(described)) = (&mut node.status, &node.description) else {
        return;
    };
    let parts = std::iter::once(&status.message).chain(&described.problems);
    let parts: Vec<&str> = parts
        .map(String::as_str)
        .filter(|t| !t.is_empty())
        .collect();
    status.message = parts.join("; ");
}

fn node_id(state: &State, reference: &str) -> Result<String, Status> {
    state
        .resolve(ObjectKind::Node, reference)
        .map_err(error::resolve)
}

fn hostname(node: &Node) -> &str {
    node.description
        .as_ref()
        .map_or("", |description| description.hostname.as_str())
}

/// Filters as Docker does: `name` matches hostnames and `label` engine labels. Node labels have a
/// separate filter.
fn listed(node: &Node, request: &ListNodesRequest) -> bool {
    let engine: Option<&BTreeMap<String, String>> =
        node.description.as_ref().map(|d| &d.engine_labels);
    passes(
        request.filters.as_ref(),
        NameMatch::Prefix,
        &node.id,
        hostname(node),
        engine,
    ) && any_of(&request.roles, |role| *role == node.role)
        && has_labels(&request.node_labels, Some(node.labels()))
}

/// Checks that the cluster keeps a manager and a quorum without the node `id`.
fn may_demote(state: &State, members: &[Member], id: &str) -> Result<(), String> {
    let other_managers = state
        .nodes()
        .filter(|node| node.id != id && node.desired_role() == NodeRole::Manager)
        .count();
    if other_managers == 0 {
        return Err("attempting to demote the last manager of the swarm".to_owned());
    }
    if !members
        .iter()
        .any(|member| member.voter && member.node_id.as_str() == id)
    {
        return Ok(());
    }
    let remaining = members
        .iter()
        .filter(|member| member.voter && member.node_id.as_str() != id);
    let (mut total, mut unreachable) = (0, Vec::new());
    for member in remaining {
        total += 1;
        if !member.reachable {
            unreachable.push(member.node_id.as_str());
        }
    }
    let needed = total / 2 + 1;
    if total - unreachable.len() >= needed {
        return Ok(());
    }
    let why = if unreachable.is_empty() {
        "no other manager is a voting member yet".to_owned()
    } else {
        format!(
            "{needed} of the {total} remaining managers are needed, but these are unreachable: {}",
            unreachable.join(", ")
        )
    };
    Err(format!(
        "can't remove member from the raft: this would result in a loss of quorum ({why})"
    ))
}

fn may_remove(node: &Node, reference: &str, force: bool) -> Result<(), String> {
    if node.manager_status.is_some()
        || node.role() == NodeRole::Manager
        || node.desired_role() == NodeRole::Manager
    {
        return Err(format!(
            "node {reference} is a cluster manager and is a member of the raft cluster. \
             It must be demoted to worker before removal"
        ));
    }
    let state = node.state();
    let gone = matches!(state, NodeState::Down | NodeState::Disconnected);
    if !gone && !force {
        return Err(format!("node {reference} is not down and can't be removed"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use swarm_proto::NodeId;
    use swarm_proto::v1::{ManagerStatus, NodeAvailability, NodeSpec, NodeStatus};
    use swarm_store::Consensus as _;
    use swarm_store::testing::{self, create};
    use tonic::Code;

    use super::super::testing::Fixture;
    use super::*;

    fn node(id: &str, role: NodeRole, state: NodeState) -> Node {
        Node {
            spec: Some(NodeSpec {
                desired_role: role.into(),
                ..Default::default()
            }),
            role: role.into(),
            status: Some(NodeStatus {
                state: state.into(),
                ..Default::default()
            }),
            ..testing::node(id, "10.9.0.1")
        }
    }

    fn manager(id: &str, raft_id: u64) -> Node {
        Node {
            manager_status: Some(ManagerStatus {
                raft_id,
                addr: format!("{id}:2377"),
                ..Default::default()
            }),
            ..node(id, NodeRole::Manager, NodeState::Ready)
        }
    }

    fn member(id: &str, raft_id: u64, reachable: bool) -> Member {
        Member {
            raft_id,
            node_id: NodeId::from(id),
            addr: format!("{id}:2377"),
            voter: true,
            reachable,
            round_trip: None,
        }
    }

    async fn set(
        fixture: &Fixture,
        id: &str,
        change: impl FnOnce(&mut NodeSpec),
    ) -> Result<Node, Status> {
        let node = fixture
            .control
            .get_node(GetNodeRequest {
                r#ref: id.to_owned(),
            })
            .await?;
        let mut spec = node.spec.clone().unwrap();
        change(&mut spec);
        fixture
            .control
            .update_node(UpdateNodeRequest {
                node_id: node.id.clone(),
                version: node.version(),
                spec: Some(spec),
            })
            .await
    }

    async fn removal(
        fixture: &Fixture,
        id: &str,
        force: bool,
    ) -> Result<RemoveNodeResponse, Status> {
        fixture
            .control
            .remove_node(RemoveNodeRequest {
                r#ref: id.to_owned(),
                force,
            })
            .await
    }

    #[tokio::test]
    async fn availability_is_set_with_the_version_that_was_read() {
        let fixture = Fixture::new();
        fixture.write([create(node("w1", NodeRole::Worker, NodeState::Ready))]);
        let drained = set(&fixture, "w1", |spec| {
            spec.availability = NodeAvailability::Drain.into();
        })
        .await
        .unwrap();
        assert_eq!(
            drained.spec.unwrap().availability(),
            NodeAvailability::Drain
        );
        let before = fixture.objects();
        let stale = fixture
            .control
            .update_node(UpdateNodeRequest {
                node_id: "w1".to_owned(),
                version: 1,
                spec: Some(NodeSpec::default()),
            })
            .await
            .unwrap_err();
        assert_eq!(
            (stale.code(), stale.message()),
            (Code::Aborted, "update out of sequence")
        );
        assert_eq!(fixture.objects(), before);
    }

    #[tokio::test]
    async fn the_last_manager_is_not_demoted() {
        let fixture = Fixture::new();
        fixture.write([create(node("m1", NodeRole::Manager, NodeState::Ready))]);
        let before = fixture.objects();
        let refused = set(&fixture, "m1", |spec| {
            spec.desired_role = NodeRole::Worker.into();
        })
        .await
        .unwrap_err();
        assert_eq!(
            (refused.code(), refused.message()),
            (
                Code::FailedPrecondition,
                "attempting to demote the last manager of the swarm"
            )
        );
        assert_eq!(fixture.objects(), before);
    }

    #[tokio::test]
    async fn a_demotion_that_would_lose_quorum_is_refused_with_the_reason() {
        let fixture = Fixture::new();
        for (id, raft_id) in [("m1", 1), ("m2", 2), ("m3", 3)] {
            fixture.write([create(manager(id, raft_id))]);
        }
        fixture.consensus.set_members(vec![
            member("m1", 1, true),
            member("m2", 2, true),
            member("m3", 3, false),
        ]);
        let refused = set(&fixture, "m2", |spec| {
            spec.desired_role = NodeRole::Worker.into();
        })
        .await
        .unwrap_err();
        assert_eq!(refused.code(), Code::FailedPrecondition);
        assert!(refused.message().starts_with(
            "can't remove member from the raft: this would result in a loss of quorum"
        ));
        assert!(refused.message().contains("m3"), "{}", refused.message());
        // The unreachable manager can be demoted.
        let demoted = set(&fixture, "m3", |spec| {
            spec.desired_role = NodeRole::Worker.into();
        })
        .await
        .unwrap();
        assert_eq!(demoted.spec.unwrap().desired_role(), NodeRole::Worker);
    }

    #[tokio::test]
    async fn of_two_demotions_at_once_the_second_is_refused() {
        let fixture = Fixture::new();
        fixture.write([create(manager("m1", 1)), create(manager("m2", 2))]);
        let state = fixture.consensus.store().state();
        let demote = |id: &str| {
            let mut changed = Node::clone(state.node(id).unwrap());
            changed.spec.as_mut().unwrap().desired_role = NodeRole::Worker.into();
            vec![
                update(Cluster::clone(state.cluster().unwrap())),
                update(changed),
            ]
        };
        fixture.control.write(demote("m1")).await.unwrap();
        let refused = fixture.control.write(demote("m2")).await.unwrap_err();
        assert_eq!(refused.code(), Code::Aborted);
    }

    #[tokio::test]
    async fn a_node_is_removed_only_if_down_or_forced() {
        let fixture = Fixture::new();
        fixture.write([
            create(node("w1", NodeRole::Worker, NodeState::Ready)),
            create(node("w2", NodeRole::Worker, NodeState::Down)),
            create(node("m1", NodeRole::Manager, NodeState::Down)),
        ]);
        let before = fixture.objects();
        let refused = removal(&fixture, "w1", false).await.unwrap_err();
        assert_eq!(
            (refused.code(), refused.message()),
            (
                Code::FailedPrecondition,
                "node w1 is not down and can't be removed"
            )
        );
        let refused = removal(&fixture, "m1", true).await.unwrap_err();
        assert_eq!(
            refused.message(),
            "node m1 is a cluster manager and is a member of the raft cluster. It must be demoted to worker before removal"
        );
        assert_eq!(fixture.objects(), before);
        for (id, force) in [("w1", true), ("w2", false)] {
            assert_eq!(removal(&fixture, id, force).await.unwrap().id, id);
            assert!(fixture.consensus.store().state().node(id).is_none());
        }
    }

    #[tokio::test]
    async fn lists_are_sorted_by_hostname_and_mark_the_leader() {
        let fixture = Fixture::new();
        fixture.write([
            create(node("zeta", NodeRole::Worker, NodeState::Ready)),
            create(manager("beta", 1)),
            create(manager("alpha", 2)),
        ]);
        fixture
            .consensus
            .set_members(vec![member("beta", 1, true), member("alpha", 2, false)]);
        let list = |request| fixture.control.list_nodes(request);
        let nodes = list(ListNodesRequest::default()).await.unwrap().nodes;
        let names: Vec<&str> = nodes.iter().map(|node| node.id.as_str()).collect();
        assert_eq!(names, ["alpha", "beta", "zeta"]);
        let status = |at: usize| nodes[at].manager_status.clone().unwrap();
        assert!(status(1).leader && !status(0).leader);
        assert_eq!(status(1).reachability(), Reachability::Reachable);
        assert_eq!(status(0).reachability(), Reachability::Unreachable);
        let workers = list(ListNodesRequest {
            roles: vec![NodeRole::Worker.into()],
            ..Default::default()
        })
        .await
        .unwrap();
        assert_eq!(workers.nodes.len(), 1);
    }
}
