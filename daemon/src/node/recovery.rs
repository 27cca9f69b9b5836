//! The ways back from a loss. `recovery.proto` says what each does.
//!
//! Three of them end alike: a state is got from the log, a backup or the agents, and this node begins an epoch with it.

use std::sync::Arc;
use std::time::SystemTime;

use futures::FutureExt as _;
use futures::future::join_all;
use sha2::{Digest as _, Sha256};
use swarm_identity::{
    DataKey, Identity, JoinToken, PeerIdentity, Stored, UnlockKey, fetch_root, request_with,
};
use swarm_manager::adoption::{self, Adoption, Exclusions};
use swarm_manager::ca::{InitParams, certify_self, first_node, initial_transaction};
use swarm_manager::clock::system_clock;
use swarm_proto::v1::survivor_client::SurvivorClient;
use swarm_proto::v1::{
    self, AcceptRequest, AdoptRequest, Adopted, Cluster, Holdings, InitRequest,
    IssueCertificateRequest, NodeAddresses, NodeRole, NodeState, RecoverRequest, Recovered,
    Replica, RestoreRequest,
};
use swarm_raft::RaftNode;
use swarm_store::{Consensus as _, State};
use tonic::Status;

use super::{Node, failed, first_answer, outside, with_port};
use crate::init;
use crate::manager::{Beginning, ManagerContext};
use crate::member::Membership;
use crate::settings::Settings;
use crate::survivor::{self, counts, objection};

/// Most bytes of findings in one error message.
const FINDINGS_SHOWN_MAX: usize = 2000;

impl Node {
    /// The raft member of this node's manager, or why there is none.
    pub(crate) async fn raft(&self) -> Result<Arc<RaftNode>, Status> {
        // A node that restarts its parts, as when it has lost its address, is waited for.
        drop(self.member.read().await);
        let raft = self.ask_manager(|manager| Arc::clone(manager.raft())).await;
        raft.ok_or_else(|| Status::unavailable(self.slot.refusal()))
    }

    async fn is_gathering(&self) -> bool {
        self.raft()
            .await
            .is_ok_and(|raft| raft.store().state().is_gathering())
    }

    async fn context(&self) -> Result<ManagerContext, Status> {
        Ok(self
            .member
            .read()
            .await
            .as_ref()
            .ok_or_else(outside)?
            .context
            .clone())
    }

    pub(super) fn settings_at(
        &self,
        at: &NodeAddresses,
        remotes: Vec<String>,
    ) -> Result<Settings, Status> {
        self.settings(
            &at.advertise_addr,
            &at.listen_addr,
            &at.data_path_addr,
            remotes,
            None,
        )
    }

    /// A member's settings with new addresses, if any are given. Where it listened at its old address or port, it does at the new one.
    pub(super) async fn moved(
        &self,
        known: &Settings,
        mut at: NodeAddresses,
    ) -> Result<Settings, Status> {
        if at.advertise_addr.is_empty() {
            return Ok(known.clone());
        }
        let follows = at.listen_addr.is_empty();
        let follows_ip = follows && known.listen_addr.ip() == known.advertise_addr.ip();
        if follows && !follows_ip {
            at.listen_addr = known.listen_addr.to_string();
        }
        if at.data_path_addr.is_empty() && known.data_path_addr != known.advertise_addr.ip() {
            at.data_path_addr = known.data_path_addr.to_string();
        }
        let mut settings = self.settings_at(&at, known.remotes.clone())?;
        if follows_ip {
            settings.listen_addr = settings.advertise_addr;
        } else if follows && known.listen_addr.port() == known.advertise_addr.port() {
            settings
                .listen_addr
                .set_port(settings.advertise_addr.port());
        }
        // With a port that is taken, swarmd would not start any more.
        let listen = settings.listen_addr;
        if listen.port() != known.listen_addr.port()
            && let Err(error) = self.on.net.listen(&listen.to_string()).await
        {
            return Err(Status::failed_precondition(format!(
                "cannot listen at {listen}: {error}; name another port"
            )));
        }
        Ok(settings)
    }

    pub(super) fn first_params(&self, settings: &Settings) -> Result<InitParams, Status> {
        init::params(
            &InitRequest::default(),
            &self.on.hostname,
            settings.advertise_addr.to_string(),
        )
        .map_err(Status::internal)
    }

    pub(crate) async fn set_addresses(&self, at: NodeAddresses) -> Result<NodeAddresses, Status> {
        let held = self.hold().await;
        let settings = self
            .moved(&held.0.as_ref().ok_or_else(outside)?.known, at)
            .await?;
        settings.save(&self.on.data_dir).map_err(failed)?;
        self.restart(held).await?;
        Ok(NodeAddresses {
            advertise_addr: settings.advertise_addr.to_string(),
            listen_addr: settings.listen_addr.to_string(),
            data_path_addr: settings.data_path_addr.to_string(),
        })
    }

    pub(crate) async fn renew_expired(&self) -> Result<(), Status> {
        let (state, identity) = (
            self.raft().await?.store().state(),
            self.context().await?.identity,
        );
        let material = certify_self(cluster_of(&state)?, &identity.peer(), SystemTime::now())?;
        self.keys.renew(material.clone()).map_err(failed)?;
        identity.replace(material).map_err(failed)?;
        let allowed = self
            .ask_manager(|manager| manager.ca().allow_expired())
            .await;
        allowed.ok_or_else(|| Status::unavailable(self.slot.refusal()))
    }

    /// What each manager has; this one first.
    pub(crate) async fn survey(&self) -> Result<Vec<Replica>, Status> {
        let (raft, identity) = (self.raft().await?, self.context().await?.identity);
        let (state, mut members) = (raft.store().state(), raft.members());
        members.sort_by_key(|member| member.raft_id != raft.raft_id());
        let asked = members.iter().map(|member| async {
            let replica = match member.raft_id == raft.raft_id() {
                true => survivor::replica(&raft).await,
                false => survivor::ask(&identity, member.addr.clone()).await,
            };
            let hostname = state
                .node(&member.node_id)
                .map_or(member.node_id.as_str(), |node| node.hostname());
            Replica {
                node_id: member.node_id.to_string(),
                hostname: hostname.to_owned(),
                addr: member.addr.clone(),
                ..replica
            }
        });
        Ok(join_all(asked).await)
    }

    pub(crate) async fn recover(&self, request: RecoverRequest) -> Result<Recovered, Status> {
        if self.raft().await?.store().state().is_gathering() {
            return Err(Status::failed_precondition(adoption::GATHERING));
        }
        if !request.force
            && let Some(objection) = objection(&self.survey().await?)
        {
            return Err(Status::failed_precondition(format!(
                "{objection} (--force goes on here all the same)"
            )));
        }
        let salvaged = |context: ManagerContext| async move {
            swarm_raft::salvage(&context.raft_config())
                .await
                .map_err(failed)
        };
        self.go_on_alone(request.addresses.unwrap_or_default(), salvaged)
            .await
    }

    /// Stops this manager, gets a state, and begins an epoch with that. After a failure the node goes on with the log that it had.
    async fn go_on_alone<F>(
        &self,
        at: NodeAddresses,
        source: impl FnOnce(ManagerContext) -> F,
    ) -> Result<Recovered, Status>
    where
        F: Future<Output = Result<State, Status>>,
    {
        let mut held = self.hold().await;
        let member = held.0.as_ref().ok_or_else(outside)?;
        let (settings, context) = (self.moved(&member.known, at).await?, member.context.clone());
        let params = InitParams {
            node_id: context.identity.node_id(),
            ..self.first_params(&settings)?
        };
        let addr = settings
            .place(&self.on.host.addresses()?)
            .settings
            .advertise_addr
            .to_string();
        if let Some(member) = held.0.take() {
            member.stop().await;
        }
        let founded = async {
            let before = source(context.clone()).await?;
            let founder = v1::Node {
                role_since: context.identity.peer().as_of,
                ..first_node(&params)
            };
            let state = begin_epoch(&before, &founder, &addr, |_| false)?;
            settings.save(&self.on.data_dir).map_err(failed)?;
            swarm_raft::found(&context.raft_config(), &state)
                .await
                .map_err(failed)?;
            Ok(recovered(&before, &state))
        };
        let founded = founded.await;
        self.restart(held).await?;
        founded
    }

    /// `before` is what the backup has.
    pub(crate) async fn restore(
        &self,
        before: State,
        request: RestoreRequest,
    ) -> Result<Recovered, Status> {
        let mut member = self.member.write().await;
        self.check_outside(member.as_ref())?;
        let settings = self.settings_at(&request.addresses.unwrap_or_default(), Vec::new())?;
        let params = self.first_params(&settings)?;
        // This machine takes the place of the one with its name, and has its labels and volumes.
        // Of several live nodes with that name it replaces only one, a manager if there is one.
        let is_down = |node: &v1::Node| {
            (node.status.as_ref()).is_some_and(|status| status.state() == NodeState::Down)
        };
        let replaced = before
            .nodes()
            .filter(|node| node.hostname() == self.on.hostname)
            .min_by_key(|node| (node.role() != NodeRole::Manager, is_down(node)));
        let is_namesake = |node: &v1::Node| {
            node.hostname() == self.on.hostname
                && (is_down(node) || replaced.is_some_and(|replaced| replaced.id == node.id))
        };
        let mut founder = first_node(&params);
        founder.spec = replaced.and_then(|node| node.spec.clone()).or(founder.spec);
        let state = begin_epoch(&before, &founder, &params.advertise_addr, |node| {
            request.forget_nodes || is_namesake(node)
        })?;
        let cluster = cluster_of(&state)?;
        let subject = PeerIdentity {
            node_id: params.node_id,
            role: NodeRole::Manager,
            cluster_id: (&cluster.id).into(),
            as_of: state.index(),
        };
        let material = certify_self(cluster, &subject, SystemTime::now())?;
        let identity = Identity::on(material.clone(), Arc::clone(&self.on.net)).map_err(failed)?;
        let managers = before
            .nodes()
            .filter(|_| !request.force)
            .filter_map(|node| Some(node.manager_status.as_ref()?.addr.clone()));
        if let Some(alive) = survivor::any_manager(&self.on.net, managers.collect()).await {
            return Err(Status::failed_precondition(format!(
                "a manager still answers at {alive}, and may have more than the backup: join it, \
                 or run `swarm recover` there (--force restores all the same)",
            )));
        }
        self.keys
            .seal_with(UnlockKey::parse(&cluster.unlock_key))
            .map_err(failed)?;
        let (answer, stored) = (
            Recovered {
                warnings: valid_again(cluster, "the backup"),
                ..recovered(&before, &state)
            },
            Stored {
                material,
                data_key: DataKey::random(),
            },
        );
        *member = Some(
            self.enter(
                identity,
                stored,
                settings,
                Some(Beginning::Epoch(Box::new(state))),
            )
            .await
            .map_err(failed)?,
        );
        Ok(answer)
    }

    /// What a node holds that has no manager left. One that gathers has decided nothing yet, and may give way to another.
    async fn holdings(&self, member: &Membership, is_gathering: bool) -> Result<Holdings, Status> {
        if self.raft_dir.has_log() && !is_gathering {
            return Err(Status::failed_precondition(
                "this node is a manager, and has the whole state: run `swarm recover`",
            ));
        }
        if let Some(addr) = &member.agent.session().borrow().manager {
            return Err(Status::failed_precondition(format!(
                "this node has a manager, at {addr}: if that has no quorum, run `swarm recover` \
                 there"
            )));
        }
        member.agent.holdings().await.map_err(failed)
    }

    /// Asked again, it says again how nodes accept this manager.
    pub(crate) async fn gather(&self, at: NodeAddresses) -> Result<Recovered, Status> {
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

    /// One of the nodes that are left becomes the manager, and keeps its ID and its tasks.
    async fn gather_as_worker(&self, at: NodeAddresses) -> Result<(), Status> {
        let mut held = self.hold().await;
        let member = held.0.as_ref().ok_or_else(outside)?;
        let holdings = self.holdings(member, false).await?;

        if let Some(alive) = survivor::any_manager(&self.on.net, member.managers()).await {
            return Err(Status::failed_precondition(format!(
                "a manager still answers at {alive}: run `swarm recover` there, or stop it"
            )));
        }
        let (mut settings, context) = (
            self.moved(&member.place.settings, at).await?,
            member.context.clone(),
        );
        settings.approved_epoch = 0;
        let params = InitParams {
            node_id: member.identity.node_id(),
            gathering: true,
            ..self.first_params(&settings)?
        };
        let new = initial_transaction(&params, system_clock()()).map_err(failed)?;
        let identity =
            Identity::on(new.material.clone(), Arc::clone(&self.on.net)).map_err(failed)?;
        if let Some(member) = held.0.take() {
            member.stop().await;
        }
        let begun = async {
            context
                .handed_over()
                .put(&params.node_id, &holdings)
                .await?;
            let beginning = Beginning::Bootstrap(Box::new(new.transaction));
            *held.0 = Some(
                self.start(
                    identity,
                    context.data_key(),
                    settings.clone(),
                    Some(beginning),
                )
                .await?,
            );
            settings.save(&self.on.data_dir)?;
            // Last of all: with its old certificate the node starts as the worker that it was.
            anyhow::Ok(self.keys.renew(new.material)?)
        };
        if let Err(error) = begun.await {
            self.restart(held).await?;
            return Err(failed(error));
        }
        Ok(())
    }

    pub(crate) async fn accept(&self, request: AcceptRequest) -> Result<Adopted, Status> {
        let token: JoinToken = request
            .token
            .parse()
            .map_err(|error| Status::invalid_argument(format!("{error}")))?;
        let is_gathering = self.is_gathering().await;
        let held = self.hold().await;
        let member = held.0.as_ref().ok_or_else(outside)?;
        let holdings = self.holdings(member, is_gathering).await?;
        let mut settings = member.known.clone();
        settings.remotes = vec![with_port(&request.remote)];
        settings.approved_epoch = 0;
        let (net, remotes) = (&self.on.net, &settings.remotes);
        let root = first_answer(remotes, |remote| fetch_root(net, remote, &token).boxed()).await?;
        let asked = IssueCertificateRequest {
            token: request.token,
            hostname: self.on.hostname.clone(),
            former_node_id: member.identity.node_id().to_string(),
            claim: Sha256::digest(member.identity.material().key_pem.as_bytes())
                .to_vec()
                .into(),
            ..Default::default()
        };
        let material = match !is_gathering && token.matches_root(&member.identity.root_digest()) {
            // It has accepted before.
            true => member.identity.material(),
            false => {
                first_answer(remotes, |remote| {
                    request_with(net, remote, &root, asked.clone()).boxed()
                })
                .await?
            }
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
        settings.save(&self.on.data_dir).map_err(failed)?;
        self.keys.renew(material).map_err(failed)?;
        if is_gathering {
            member.context.handed_over().remove();
        }
        self.restart(held).await?;
        Ok(Adopted {
            objects: handed
                .map(|(kind, count)| (kind.to_owned(), count as u64))
                .into(),
            ..Adopted::default()
        })
    }

    pub(crate) async fn adopt(&self, request: AdoptRequest) -> Result<Adopted, Status> {
        let state = self.raft().await?.store().state();
        let context = self.context().await?;
        let excluded = &Exclusions {
            services: request.exclude_services,
            nodes: request.exclude_nodes,
        };
        let (_, mut answer) = adoption_of(&state, &context, excluded)?;
        if request.dry_run {
            *self.reviewed.lock() = findings(&answer).collect();
            return Ok(answer);
        }
        if !request.force && (answer.nodes.is_empty() || !answer.missing.is_empty()) {
            let who = if answer.nodes.is_empty() {
                "any node".to_owned()
            } else {
                answer.missing.join(", ")
            };
            return Err(Status::failed_precondition(format!(
                "this manager is not accepted yet by {who}; with --force it goes on, and their \
                 tasks are not adopted"
            )));
        }
        self.require_review(&answer)?;
        let told = &mut answer;
        // Once more when the manager has stopped: a node may have come meanwhile.
        let source = |context: ManagerContext| async move {
            let state;
            (state, *told) = adoption_of(
                &swarm_raft::salvage(&context.raft_config())
                    .await
                    .map_err(failed)?,
                &context,
                excluded,
            )?;
            self.require_review(told)?;
            Ok(state)
        };
        self.go_on_alone(NodeAddresses::default(), source).await?;
        context.handed_over().remove();
        self.reviewed.lock().clear();
        Ok(answer)
    }

    /// Fails, and shows the findings, unless root has already been shown all of them.
    fn require_review(&self, adopted: &Adopted) -> Result<(), Status> {
        let mut reviewed = self.reviewed.lock();
        let unseen: Vec<String> = findings(adopted)
            .filter(|finding| !reviewed.contains(finding))
            .collect();
        if unseen.is_empty() {
            return Ok(());
        }
        // An error travels in HTTP/2 headers, which hold a few KiB.
        let mut text =
            "nothing was adopted: nodes brought privileged services or disagree".to_owned();
        let mut shown = 0;
        for finding in unseen
            .iter()
            .filter(|finding| finding.len() < FINDINGS_SHOWN_MAX)
        {
            if text.len() + finding.len() > FINDINGS_SHOWN_MAX {
                break;
            }
            // The client prints each line of this error, and a worker chooses parts of a finding.
            text = format!("{text}\n{}", swarm_text::escape(finding));
            reviewed.insert(finding.clone());
            shown += 1;
        }
        Err(Status::failed_precondition(format!(
            "{text}\nThis is {shown} of {}; `swarm recover` lists all. Then repeat `swarm recover --finish`, with \
             --exclude-service or --exclude-node for what you do not recognize",
            unseen.len()
        )))
    }
}

/// What root must see before `--finish`.
fn findings(adopted: &Adopted) -> impl Iterator<Item = String> {
    let privileged = (adopted.privileged.iter()).map(|line| format!("Privileged: {line}"));
    privileged.chain((adopted.disagreements.iter()).map(|line| format!("Disagreement: {line}")))
}

/// The epoch of the first of `remotes` that responds.
pub(super) async fn epoch_at(member: &Membership, remotes: &[String]) -> Result<u64, Status> {
    let mut errors = Vec::new();
    for remote in remotes {
        let replica = survivor::ask(&member.identity, remote.clone()).await;
        if replica.error.is_empty() {
            return Ok(replica.epoch);
        }
        errors.push(format!("{remote}: {}", replica.error));
    }
    Err(Status::unavailable(format!(
        "no manager has reported its epoch, so nothing was changed; try again ({})",
        errors.join("; ")
    )))
}

/// Whether the first of `remotes` is of a later epoch than the manager that this node has.
pub(super) async fn is_left_behind(member: &Membership, remotes: &[String]) -> bool {
    let present = member.agent.session().borrow().manager.clone();
    let (Some(present), Some(remote)) = (present, remotes.first()) else {
        return false;
    };
    let ask = |addr| survivor::ask(&member.identity, addr);
    let (present, remote) = tokio::join!(ask(present), ask(remote.clone()));
    present.error.is_empty() && remote.epoch > present.epoch
}

/// Warnings about the credentials in `source`, which may have been revoked since.
pub(super) fn valid_again(cluster: &Cluster, source: &str) -> Vec<String> {
    let mut warnings = vec![format!(
        "The join tokens are those of {source}; `swarm join-token --rotate` makes new ones."
    )];
    if cluster
        .root_ca
        .as_ref()
        .is_some_and(|root| root.next.is_some())
    {
        warnings.push(
            "The root was being rotated, and the tokens change when that ends. If the line above is \
             refused, do not leave the swarm: `swarm join-token worker` prints the new one."
                .to_owned(),
        );
    }
    if !cluster.unlock_key.is_empty() {
        warnings.push(format!(
            "This manager is locked with the key of {source}. Run `swarm unlock-key` before it \
             is restarted, and keep that key."
        ));
    }
    let people: Vec<&str> = cluster
        .client_certificates
        .iter()
        .map(|person| person.name.as_str())
        .collect();
    if !people.is_empty() {
        warnings.push(format!(
            "The certificates of {} are valid, also if they were revoked after {source}.",
            people.join(", ")
        ));
    }
    warnings
}

fn adoption_of(
    gathering: &State,
    context: &ManagerContext,
    excluded: &Exclusions,
) -> Result<(State, Adopted), Status> {
    if !gathering.is_gathering() {
        return Err(Status::failed_precondition(
            "this swarm is not being recovered from its agents",
        ));
    }
    let Adoption {
        state,
        lost,
        missing,
        privileged,
        disagreements,
        labels,
    } = adoption::adopt(
        gathering,
        context.handed_over().all(gathering).map_err(failed)?,
        excluded,
    )
    .map_err(Status::invalid_argument)?;
    let told = Adopted {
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
    };
    Ok((state, told))
}

pub(super) fn cluster_of(state: &State) -> Result<&Cluster, Status> {
    state
        .cluster()
        .map(|cluster| &**cluster)
        .ok_or_else(|| Status::failed_precondition("this manager has no state yet"))
}

pub(super) fn begin_epoch(
    before: &State,
    founder: &v1::Node,
    addr: &str,
    gone: impl Fn(&v1::Node) -> bool,
) -> Result<State, Status> {
    let state = before
        .begin_epoch(founder, addr, gone, system_clock()())
        .map_err(|refused| Status::failed_precondition(refused.message))?;
    // What could not be read again must not take the place of a log.
    State::decode(&state.encode()).map_err(failed)
}

pub(super) fn recovered(before: &State, state: &State) -> Recovered {
    let others = || state.nodes().filter(|node| node.manager_status.is_none());
    let demoted = others().filter(|node| {
        before
            .node(&node.id)
            .is_some_and(|was| was.role() == NodeRole::Manager)
    });
    let tokens = state
        .cluster()
        .and_then(|cluster| cluster.root_ca.as_ref()?.join_tokens.clone());
    Recovered {
        addr: state
            .nodes()
            .find_map(|node| node.manager_status.clone())
            .unwrap_or_default()
            .addr,
        token: tokens.unwrap_or_default().worker,
        objects: counts(state),
        nodes: others().map(|node| node.hostname().to_owned()).collect(),
        demoted: demoted.map(|node| node.hostname().to_owned()).collect(),
        warnings: Vec::new(),
    }
}
