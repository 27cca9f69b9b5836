//! `swarm init` and `swarm join`: the operations that make this node a member of a swarm.

use std::sync::Arc;

use anyhow::Context as _;
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use swarm_agent::session::SessionState;
use swarm_identity::{
    DataKey, Identity, JoinError, JoinToken, Stored, UnlockKey, fetch_root, request_certificate,
};
use swarm_manager::ca::initial_transaction;
use swarm_manager::clock::system_clock;
use swarm_proto::errors::chain;
use swarm_proto::v1::{
    InitRequest, InitResponse, JoinClusterRequest, JoinClusterResponse, NodeAddresses, NodeRole,
};
use tonic::Status;

use super::{Node, NodeGuard, failed, is_disconnected};
use crate::manager::StartMode;
use crate::member::Membership;
use crate::raft_dir::Reason;
use crate::router::NOT_IN_A_SWARM;
use crate::settings::Settings;
use crate::{beside_docker, init, port_test, quorum_recovery};

/// Explains why a node that has lost its managers cannot follow a token to new ones.
const OTHER_ROOT: &str = "The token is for another root CA than this node's: it belongs to another \
                          swarm, or to one restored from a backup made before `swarm ca --rotate`.";

impl Node {
    /// Creates a new swarm with this node as its manager.
    ///
    /// # Errors
    /// Fails without changes if the node is already in a swarm or a value is invalid. Also fails if
    /// the node's agent does not connect; the error then says whether the swarm exists.
    pub async fn init(&self, request: InitRequest) -> Result<InitResponse, Status> {
        self.make_cluster(request, false).await
    }

    /// Creates a cluster. `gathering` is set for `recover --from-agents`: the new manager then
    /// waits for the surviving nodes to upload their tasks, networks, secrets and configs.
    pub(super) async fn make_cluster(
        &self,
        request: InitRequest,
        gathering: bool,
    ) -> Result<InitResponse, Status> {
        let mut member = self.member.write().await;
        self.check_not_in_swarm(member.as_ref())?;
        let flags = NodeAddresses {
            advertise_addr: request.advertise_addr.clone(),
            listen_addr: request.listen_addr.clone(),
            data_path_addr: request.data_path_addr.clone(),
        };
        let settings = self.first_settings(&flags, None).await?;
        let mut params = init::params(
            &request,
            &self.env.hostname,
            settings.advertise_addr.to_string(),
        )
        .map_err(Status::invalid_argument)?;
        params.gathering = gathering;
        let is_taken = |protocol, port| self.env.host.is_port_taken(protocol, port);
        if request.data_path_port == 0
            && !gathering
            && let Some(port) = beside_docker::data_path_port(self.env.host.has_docker(), is_taken)
        {
            params.data_path_port = port.into();
        }
        let mut new = initial_transaction(&params, system_clock()()).map_err(failed)?;
        new.transaction.level = self.env.host.feature_level();
        let data_key = DataKey::random();
        let identity =
            Identity::on(new.material.clone(), Arc::clone(&self.env.net)).map_err(failed)?;
        let response = InitResponse {
            node_id: identity.node_id().to_string(),
            tokens: Some(new.tokens),
            advertise_addr: settings.advertise_addr.to_string(),
        };
        let stored = Stored {
            material: new.material,
            data_key: data_key.clone(),
        };
        let begin = StartMode::Bootstrap(Box::new(new.transaction));
        let entered = self.enter(
            identity,
            stored,
            params.unlock_key,
            settings,
            Some(begin),
            None,
        );
        let entered = entered.await?;
        if gathering {
            // Such a manager accepts no session until the recovery is finished.
            *member = Some(entered);
        } else {
            self.confirm_init(&mut member, entered).await?
        }
        Ok(response)
    }

    /// Joins a swarm. If this node is already in that swarm but has lost contact with its managers,
    /// only updates the stored manager addresses. If a restore has removed it, it joins as a new node.
    ///
    /// # Errors
    /// Fails without changes if the node is already in a swarm, a value is invalid, or the
    /// managers reject the request. Also fails if the node's agent does not connect in time; the
    /// node is then a member, and its agent keeps trying.
    pub async fn join(&self, request: JoinClusterRequest) -> Result<JoinClusterResponse, Status> {
        let joined = self.join_as_it_is(request.clone()).await;
        if joined.is_err() && self.leave_if_forgotten(&request.token).await? {
            self.join_as_it_is(request).await
        } else {
            joined
        }
    }

    /// Leaves the swarm of `token` if that was restored without this node, whose tasks have stopped
    /// for that reason. Returns whether it has.
    async fn leave_if_forgotten(&self, token: &str) -> Result<bool, Status> {
        let mut slot = self.member.write().await;
        let is_forgotten = slot.iter().any(|member| {
            let (session, root) = (member.agent.session(), member.identity.root_digest());
            let session = session.borrow();
            session.is_removed
                && session.info.as_ref().map_or(0, |it| it.epoch) < member.stored.approved_epoch
                && token
                    .parse::<JoinToken>()
                    .is_ok_and(|it| it.matches_root(&root))
                && member.identity.role() == NodeRole::Worker
        });
        if is_forgotten {
            self.depart(&mut slot).await?;
        }
        Ok(is_forgotten)
    }

    async fn join_as_it_is(
        &self,
        request: JoinClusterRequest,
    ) -> Result<JoinClusterResponse, Status> {
        let NodeGuard(mut member) = self.lock_checked().await?;
        let token: JoinToken = request
            .token
            .parse()
            .map_err(|error| Status::invalid_argument(format!("{error}")))?;
        let remotes: Vec<String> = request.remotes.iter().map(|r| with_port(r)).collect();
        let lost = match member
            .as_ref()
            .filter(|member| token.matches_root(&member.identity.root_digest()))
        {
            Some(member) if is_cut_off(&member.agent.session().borrow()) => true,
            Some(member) => is_left_behind(member, &remotes).await,
            None => false,
        };
        if !lost {
            let is_stranded = member
                .iter()
                .any(|it| is_cut_off(&it.agent.session().borrow()));
            self.check_not_in_swarm(member.as_ref()).map_err(|status| {
                if is_stranded {
                    Status::new(status.code(), format!("{} {OTHER_ROOT}", status.message()))
                } else {
                    status
                }
            })?;
        }
        if request.remotes.is_empty() {
            return Err(Status::invalid_argument(
                "at least one manager address (host:port) is required",
            ));
        }
        let net = &self.env.net;
        if let Some(current) = &*member {
            let (given, response) = self.learn_managers(current, remotes, &token).await?;
            self.restart_at(NodeGuard(member), Some(given)).await?;
            return self.confirm_connection().await.map(|()| response);
        }
        let flags = NodeAddresses {
            advertise_addr: request.advertise_addr.clone(),
            listen_addr: request.listen_addr.clone(),
            data_path_addr: request.data_path_addr.clone(),
        };
        // As Docker does, default to the source address of the route to the manager.
        let source = self.env.host.source_for(&remotes[0]).await;
        let mut settings = self.first_settings(&flags, source).await?;
        let hostname = &self.env.hostname;
        let availability = request.availability();
        let certificate = |remote| {
            let token = &token;
            async move {
                let root = fetch_root(net, remote, token).await?;
                let issued = request_certificate(net, remote, &root, token, availability, hostname);
                Ok((issued.await?, String::from(remote)))
            }
            .boxed()
        };
        let (material, given) = first_response(&remotes, certificate).await?;
        let identity = Identity::on(material.clone(), Arc::clone(&self.env.net)).map_err(failed)?;
        settings.remotes = remotes.clone();
        let role = identity.role();
        let stored = Stored {
            material,
            data_key: DataKey::random(),
        };
        let begin = (role == NodeRole::Manager).then_some(StartMode::Join(remotes));
        let node_id = identity.node_id().to_string();
        let manager = given.clone();
        let entered = self.enter(
            Arc::clone(&identity),
            stored,
            None,
            settings,
            begin,
            Some(given),
        );
        *member = Some(entered.await?);
        drop(member);
        let test_port = || port_test::run(&*self.env.host, &identity, &manager);
        let (connected, mut tested) = tokio::join!(self.confirm_connection(), test_port());
        connected?;
        if tested.is_err() {
            // The manager may not have known this node yet.
            tested = test_port().await;
        }
        let warning = tested.unwrap_or_else(|error| {
            tracing::info!("the UDP port of the overlays was not tested: {error:#}");
            None
        });
        Ok(JoinClusterResponse {
            node_id,
            role: role.into(),
            warning: warning.unwrap_or_default(),
        })
    }

    /// Stores other manager addresses for an existing member, which keeps its identity. Returns the
    /// first address that has responded, and the response for the user.
    async fn learn_managers(
        &self,
        current: &Membership,
        remotes: Vec<String>,
        token: &JoinToken,
    ) -> Result<(String, JoinClusterResponse), Status> {
        let net = &self.env.net;
        let check = |remote| {
            fetch_root(net, remote, token)
                .map_ok(move |_| remote)
                .boxed()
        };
        let given = first_response(&remotes, check).await?.to_owned();
        let mut response = JoinClusterResponse {
            node_id: current.identity.node_id().to_string(),
            role: current.identity.role().into(),
            warning: String::new(),
        };
        let mut settings = current.stored.clone();
        let is_expired = current
            .identity
            .validity()
            .expired(std::time::SystemTime::now());
        match epoch_at(current, &remotes).await {
            Ok(epoch) => settings.approved_epoch = epoch,
            // Managers reject the query if this node's certificate has expired. Continue
            // anyway: the node needs the new addresses to renew the certificate.
            Err(_) if is_expired => {}
            Err(status) => return Err(status),
        }
        // If the cluster was recovered since this node's last session, the node rejoins as a
        // worker, even if it was a manager.
        let own_epoch = current
            .agent
            .session()
            .borrow()
            .info
            .as_ref()
            .map(|info| info.epoch);
        if own_epoch.is_some_and(|own| own < settings.approved_epoch) {
            response.set_role(NodeRole::Worker);
        }
        settings.remotes = remotes;
        settings.save(&self.env.data_dir).map_err(failed)?;
        Ok((given, response))
    }

    /// Saves the identity and settings, then starts the components. Undoes both on failure.
    pub(super) async fn enter(
        &self,
        identity: Arc<Identity>,
        stored: Stored,
        unlock_key: Option<UnlockKey>,
        settings: Settings,
        start_mode: Option<StartMode>,
        given: Option<String>,
    ) -> Result<Membership, Status> {
        // Check again, since the caller may have waited for other hosts. Whatever the rollback
        // finds was then written here.
        self.check_not_in_swarm(None)?;
        let made = async {
            std::fs::create_dir_all(&self.env.data_dir).with_context(|| {
                format!("cannot create directory {}", self.env.data_dir.display())
            })?;
            self.keys.seal_with(unlock_key)?;
            self.keys.save(&stored)?;
            settings.save(&self.env.data_dir)?;
            let claim = self.new_claim(&identity, &settings)?;
            self.start(
                identity,
                claim,
                stored.data_key.clone(),
                settings,
                start_mode,
                given,
            )
            .await
        };
        match made.await {
            Ok(member) => Ok(member),
            Err(error) => {
                self.slot.close(NOT_IN_A_SWARM);
                self.forget(Reason::FailedStart)
                    .await
                    .with_context(|| format!("cannot roll back after this error: {error:#}"))
                    .map_err(failed)?;
                Err(failed(error))
            }
        }
    }
}

/// Tries the managers in order and returns the response of the first reachable one.
pub(super) async fn first_response<'a, T>(
    remotes: &'a [String],
    request: impl Fn(&'a str) -> BoxFuture<'a, Result<T, JoinError>>,
) -> Result<T, Status> {
    let mut last = None;
    for remote in remotes {
        match request(remote).await {
            Ok(response) => return Ok(response),
            Err(error) if error.retryable() => last = Some(unreachable_message(remote, &error)),
            Err(error) => return Err(Status::failed_precondition(chain(&error))),
        }
    }
    Err(Status::unavailable(last.unwrap_or_else(|| {
        "cannot join the swarm: no manager address specified".to_owned()
    })))
}

/// Appends the default API port if `remote` has no port.
pub(super) fn with_port(remote: &str) -> String {
    if remote.parse::<std::net::SocketAddr>().is_ok() {
        return remote.to_owned();
    }
    match remote.parse::<std::net::IpAddr>() {
        Ok(addr) => std::net::SocketAddr::new(addr, swarm_proto::defaults::API_PORT).to_string(),
        Err(_) if remote.contains(':') => remote.to_owned(),
        Err(_) => format!("{remote}:{}", swarm_proto::defaults::API_PORT),
    }
}

/// Returns whether the agent is disconnected, or its manager cannot reach a leader.
fn is_cut_off(session: &SessionState) -> bool {
    is_disconnected(session) || (session.manager.is_some() && !session.has_leader())
}

/// Describes a failed connection to a manager, with a hint at the likely causes.
fn unreachable_message(remote: &str, error: &JoinError) -> String {
    let port = remote.rsplit_once(':').map_or(remote, |(_, port)| port);
    format!(
        "{}; check that the host is a swarm manager and that its firewall allows this node to connect to TCP port \
         {port}",
        chain(error)
    )
}

/// Returns the cluster's recovery epoch (a number that increases with each recovery), as reported
/// by the first manager in `remotes` that responds.
async fn epoch_at(member: &Membership, remotes: &[String]) -> Result<u64, Status> {
    let mut errors = Vec::new();
    for remote in remotes {
        let replica = quorum_recovery::query_replica(&member.identity, remote.clone()).await;
        if replica.error.is_empty() {
            return Ok(replica.epoch);
        }
        errors.push(format!("{remote}: {}", replica.error));
    }
    Err(Status::unavailable(format!(
        "cannot query any manager for the cluster's recovery status; nothing was changed, try again ({})",
        errors.join("; ")
    )))
}

/// Returns whether the cluster was recovered without the manager that this node is connected to,
/// according to the first manager in `remotes`.
async fn is_left_behind(member: &Membership, remotes: &[String]) -> bool {
    let present = member.agent.session().borrow().manager.clone();
    let (Some(present), Some(remote)) = (present, remotes.first()) else {
        return false;
    };
    let ask = |addr| quorum_recovery::query_replica(&member.identity, addr);
    let (present, remote) = tokio::join!(ask(present), ask(remote.clone()));
    present.error.is_empty() && remote.epoch > present.epoch
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_remote_without_a_port_gets_the_default_one() {
        assert_eq!(with_port("10.0.0.1"), "10.0.0.1:2377");
        assert_eq!(with_port("10.0.0.1:99"), "10.0.0.1:99");
        assert_eq!(with_port("manager"), "manager:2377");
        assert_eq!(with_port("manager:99"), "manager:99");
        assert_eq!(with_port("::1"), "[::1]:2377");
    }
}
