//! `swarm recover --from-agents`: rebuilds a cluster that has lost all managers.
//!
//! One node becomes a manager and collects each node's inventory of tasks, networks, secrets and
//! configs (`gather`). The other nodes upload their inventories (`accept`), and the manager then
//! builds the state of the recovered cluster from them (`adopt`).

use std::sync::Arc;

use futures::FutureExt as _;
use sha2::{Digest as _, Sha256};
use swarm_identity::{Identity, JoinToken, fetch_root, request_with};
use swarm_manager::adoption::{self, Adoption, Exclusions};
use swarm_manager::ca::{InitParams, initial_transaction};
use swarm_manager::clock::system_clock;
use swarm_proto::v1::survivor_client::SurvivorClient;
use swarm_proto::v1::{
    AcceptRequest, AdoptRequest, Adopted, Holdings, InitRequest, IssueCertificateRequest,
    NodeAddresses, Recovered,
};
use swarm_store::{Consensus as _, State};
use tonic::Status;

use super::join::{first_response, with_port};
use super::recovery::recovered;
use super::{Node, failed, not_in_swarm};
use crate::manager::{ManagerContext, StartMode};
use crate::member::Membership;
use crate::quorum_recovery;
use crate::quorum_recovery::counts;

/// Size limit in bytes for the recovery warnings listed in one error message.
const FINDINGS_SHOWN_MAX: usize = 2000;

impl Node {
    async fn is_gathering(&self) -> bool {
        self.raft()
            .await
            .is_ok_and(|raft| raft.store().state().is_gathering())
    }

    /// Returns this node's inventory: its tasks, networks, secrets and configs. Fails if the node
    /// is connected to a manager or has a Raft log. The log is ignored if `is_gathering` is set: a
    /// node that is still collecting inventories has no cluster state to lose.
    async fn holdings(&self, member: &Membership, is_gathering: bool) -> Result<Holdings, Status> {
        if self.raft_dir.has_log() && !is_gathering {
            return Err(Status::failed_precondition(
                "cannot recover from agents: this node is a manager and still has the cluster state; run `swarm recover`",
            ));
        }
        if let Some(addr) = &member.agent.session().borrow().manager {
            return Err(Status::failed_precondition(format!(
                "this node is connected to the manager at {addr}: if that manager has no quorum, run \
                 `ssh root@HOST swarm recover` for its host"
            )));
        }
        member.agent.holdings().await.map_err(failed)
    }

    /// Makes this node the manager that collects the other nodes' inventories, and returns the
    /// address and token that they need for `swarm recover --accept`. Idempotent.
    ///
    /// # Errors
    /// Fails if the node has a Raft log, or a manager still responds.
    pub async fn gather(&self, at: NodeAddresses) -> Result<Recovered, Status> {
        if self.context().await.is_err() {
            let NodeAddresses {
                advertise_addr,
                listen_addr,
                data_path_addr,
            } = at;
            self.make_cluster(
                InitRequest {
                    advertise_addr,
                    listen_addr,
                    data_path_addr,
                    ..InitRequest::default()
                },
                true,
            )
            .await?;
        } else if !self.is_gathering().await {
            self.gather_as_worker(at).await?;
        }
        let state = self.raft().await?.store().state();
        Ok(recovered(&state, &state))
    }

    /// Makes this worker the manager of a `recover --from-agents`, to which the other nodes upload
    /// their state. The node keeps its ID and its tasks.
    async fn gather_as_worker(&self, at: NodeAddresses) -> Result<(), Status> {
        let mut guard = self.lock_checked().await?;
        let member = guard.0.as_ref().ok_or_else(not_in_swarm)?;
        let holdings = self.holdings(member, false).await?;

        if let Some(alive) = quorum_recovery::any_manager(&self.env.net, member.managers()).await {
            return Err(Status::failed_precondition(format!(
                "a manager is still running at {alive}: run `ssh root@HOST swarm recover` for that host, or stop that manager"
            )));
        }
        let (mut settings, context) = (
            self.with_addresses(&member.location.settings, at).await?,
            member.context.clone(),
        );
        settings.approved_epoch = 0;
        let params = InitParams {
            node_id: member.identity.node_id(),
            gathering: true,
            ..self.founder_params(&settings)?
        };
        let new = initial_transaction(&params, system_clock()()).map_err(failed)?;
        let identity =
            Identity::on(new.material.clone(), Arc::clone(&self.env.net)).map_err(failed)?;
        guard.stop_member().await;
        let started = async {
            context
                .inventories()
                .put(&params.node_id, &holdings)
                .await?;
            let start_mode = StartMode::Bootstrap(Box::new(new.transaction));
            let claim = self.new_claim(&identity, &settings)?;
            *guard.0 = Some(
                self.start(
                    identity,
                    claim,
                    context.data_key(),
                    settings.clone(),
                    Some(start_mode),
                    None,
                )
                .await?,
            );
            settings.save(&self.env.data_dir)?;
            // Replace the certificate last, so that after an earlier failure the node restarts as a
            // worker.
            anyhow::Ok(self.keys.renew(new.material)?)
        };
        if let Err(error) = started.await {
            self.restart(guard).await?;
            return Err(failed(error));
        }
        Ok(())
    }

    /// Sends this node's inventory to the manager that collects them, and trusts it from then on.
    ///
    /// # Errors
    /// Fails if the node has a Raft log or a session, or that manager refuses.
    pub async fn accept(&self, request: AcceptRequest) -> Result<Adopted, Status> {
        let token: JoinToken = request
            .token
            .parse()
            .map_err(|error| Status::invalid_argument(format!("{error}")))?;
        let is_gathering = self.is_gathering().await;
        let guard = self.lock_checked().await?;
        let member = guard.0.as_ref().ok_or_else(not_in_swarm)?;
        let holdings = self.holdings(member, is_gathering).await?;
        let mut settings = member.stored.clone();
        settings.remotes = vec![with_port(&request.remote)];
        settings.approved_epoch = 0;
        let (net, remotes) = (&self.env.net, &settings.remotes);
        let root =
            first_response(remotes, |remote| fetch_root(net, remote, &token).boxed()).await?;
        let certificate_request = IssueCertificateRequest {
            token: request.token,
            hostname: self.env.hostname.clone(),
            former_node_id: member.identity.node_id().to_string(),
            claim: Sha256::digest(member.identity.material().key_pem.as_bytes())
                .to_vec()
                .into(),
            ..Default::default()
        };
        let material = if !is_gathering && token.matches_root(&member.identity.root_digest()) {
            // The node already got a certificate from this manager in an earlier attempt.
            member.identity.material()
        } else {
            first_response(remotes, |remote| {
                request_with(net, remote, &root, certificate_request.clone()).boxed()
            })
            .await?
        };
        let handed = [
            ("task", holdings.tasks.len()),
            ("network", holdings.networks.len()),
            ("secret", holdings.secrets.len()),
            ("config", holdings.configs.len()),
        ];
        let channel = Identity::on(material.clone(), Arc::clone(net))
            .map_err(failed)?
            .channel(&remotes[0])
            .map_err(failed)?;
        SurvivorClient::new(channel).hand_over(holdings).await?;
        self.check_data_dir(Some(member))?;
        settings.save(&self.env.data_dir).map_err(failed)?;
        self.keys.renew(material).map_err(failed)?;
        if is_gathering {
            member.context.inventories().remove();
        }
        self.restart_at(guard, settings.remotes.first().cloned())
            .await?;
        Ok(Adopted {
            objects: handed
                .map(|(kind, count)| (kind.to_owned(), count as u64))
                .into(),
            ..Adopted::default()
        })
    }

    /// Builds the cluster's state from the collected inventories.
    ///
    /// # Errors
    /// Fails if an inventory is missing, or a finding has not been shown yet.
    pub async fn adopt(&self, request: AdoptRequest) -> Result<Adopted, Status> {
        let state = self.raft().await?.store().state();
        let context = self.context().await?;
        let excluded = &Exclusions {
            services: request.exclude_services,
            nodes: request.exclude_nodes,
        };
        let (_, mut response) = adoption_of(&state, &context, excluded)?;
        if request.dry_run {
            *self.reviewed.lock() = findings(&response).collect();
            return Ok(response);
        }
        if !request.force && (response.nodes.is_empty() || !response.missing.is_empty()) {
            let who = if response.nodes.is_empty() {
                "any node".to_owned()
            } else {
                response.missing.join(", ")
            };
            return Err(Status::failed_precondition(format!(
                "`swarm recover --accept` has not been run on {who}; use --force to finish without \
                 adopting their tasks"
            )));
        }
        self.require_review(&response)?;
        let adopted = &mut response;
        // Rebuild the recovered state once the manager has stopped, since another node may have
        // uploaded its tasks and networks in the meantime.
        let source = |context: ManagerContext| async move {
            let state;
            (state, *adopted) = adoption_of(
                &swarm_raft::salvage(&context.raft_config())
                    .await
                    .map_err(failed)?,
                &context,
                excluded,
            )?;
            self.require_review(adopted)?;
            Ok(state)
        };
        self.restart_in_new_epoch(NodeAddresses::default(), source)
            .await?;
        context.inventories().remove();
        self.reviewed.lock().clear();
        Ok(response)
    }

    /// Fails with a list of the warnings (privileged services, conflicting state) that the operator
    /// has not seen yet. Succeeds if there are none.
    fn require_review(&self, adopted: &Adopted) -> Result<(), Status> {
        let mut reviewed = self.reviewed.lock();
        let unseen: Vec<String> = findings(adopted)
            .filter(|finding| !reviewed.contains(finding))
            .collect();
        if unseen.is_empty() {
            return Ok(());
        }
        // gRPC errors travel in HTTP/2 headers, which hold only a few KiB.
        let mut text =
            "nothing was adopted: nodes reported privileged services or conflicting state"
                .to_owned();
        let mut shown = 0;
        for finding in unseen
            .iter()
            .filter(|finding| finding.len() < FINDINGS_SHOWN_MAX)
        {
            if text.len() + finding.len() > FINDINGS_SHOWN_MAX {
                break;
            }
            // Escape the finding: workers control parts of its text, and the client prints each
            // line of this error.
            text = format!("{text}\n{}", swarm_text::escape(finding));
            reviewed.insert(finding.clone());
            shown += 1;
        }
        Err(Status::failed_precondition(format!(
            "{text}\nShowing {shown} of {} findings; `swarm recover` lists all. Then repeat `swarm recover --finish`, with \
             --exclude-service or --exclude-node for any service or node that you do not recognize",
            unseen.len()
        )))
    }
}

/// Lists the privileged services and conflicts that the operator must review before `--finish`.
fn findings(adopted: &Adopted) -> impl Iterator<Item = String> {
    let privileged = adopted
        .privileged
        .iter()
        .map(|line| format!("Privileged: {line}"));
    privileged.chain(
        adopted
            .disagreements
            .iter()
            .map(|line| format!("Disagreement: {line}")),
    )
}

fn adoption_of(
    gathering: &State,
    context: &ManagerContext,
    excluded: &Exclusions,
) -> Result<(State, Adopted), Status> {
    if !gathering.is_gathering() {
        return Err(Status::failed_precondition(
            "this swarm is not being recovered: run `swarm recover --from-agents` first",
        ));
    }
    let Adoption {
        state,
        lost,
        missing,
        privileged,
        disagreements,
        labels,
        without_data,
    } = adoption::adopt(
        gathering,
        context.inventories().all(gathering).map_err(failed)?,
        excluded,
    )
    .map_err(Status::invalid_argument)?;
    let adopted = Adopted {
        objects: counts(&state),
        nodes: state
            .nodes()
            .map(|node| node.hostname().to_owned())
            .collect(),
        missing: missing.into_iter().collect(),
        lost: lost.into_iter().collect(),
        privileged: privileged.into_iter().collect(),
        disagreements: disagreements.into_iter().collect(),
        labels: labels.into_iter().collect(),
        without_data: without_data.into_iter().collect(),
    };
    Ok((state, adopted))
}
