//! Simulated Control API clients, which issue random requests and check for linearizability.
//!
//! Each client owns the objects whose names start with its own name, so it knows their valid
//! values: the last acknowledged write, or a later write with an unknown outcome. A read that
//! starts after an acknowledged write must see that write, on any manager.

mod copies;
mod networks;
mod nodes;
pub mod restores;
mod secrets;
mod services;
mod sites;
mod spec;
mod stacks;
mod updates;
pub mod volumes;
mod watch;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use swarm_identity::Identity;
use swarm_proto::v1::control_client::ControlClient;
use swarm_proto::v1::{Annotations, RotateJoinTokenRequest, ServiceSpec};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::machine::addr_of;
use crate::rng::Rng;
use crate::seams::SimNet;
use crate::units::HostId;
use crate::{check, scenario, world};

/// Timeout of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
/// Limit of services, and of networks, per client.
const OWNED_MAX: usize = 6;

/// Statistics of client requests.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// Acknowledged writes.
    pub acknowledged: u64,
    /// Rejected writes.
    pub refused: u64,
    /// Writes of unknown outcome.
    pub unknown: u64,
    /// Completed reads.
    pub reads: u64,
    /// Watch messages received.
    pub watched: u64,
    /// Watches resumed from an earlier index.
    pub resumed: u64,
}

thread_local! {
    static COUNTS: RefCell<Counts> = RefCell::default();
    static DONE: RefCell<BTreeMap<String, bool>> = RefCell::default();
}

/// Returns the request statistics so far.
pub fn counts() -> Counts {
    COUNTS.with(|counts| *counts.borrow())
}

fn count(change: impl FnOnce(&mut Counts)) {
    COUNTS.with(|counts| change(&mut counts.borrow_mut()));
}

/// Returns whether every client has verified all its objects.
pub fn all_verified() -> bool {
    DONE.with(|done| done.borrow().values().all(|done| *done))
}

/// Returns the names of the clients that have not finished verifying.
pub fn unverified() -> Vec<String> {
    DONE.with(|done| {
        let done = done.borrow();
        let open = done.iter().filter(|(_, done)| !**done);
        open.map(|(name, _)| name.clone()).collect()
    })
}

/// The operations that a client performs.
#[derive(Clone, Copy, Debug)]
enum Operation {
    CreateService,
    UpdateService,
    RollbackService,
    RemoveService,
    ReadService,
    CreateNetwork,
    RemoveNetwork,
    ReadNetwork,
    RotateKeys,
    CreateSecret,
    UpdateSecret,
    RemoveSecret,
    ReadSecret,
    DeployStack,
    UndoStack,
    RemoveStack,
    ReadStack,
    RotateToken,
}

/// Base weights of the operations, which each client then randomizes.
const OPERATIONS: [(Operation, u64); 18] = [
    (Operation::CreateService, 25),
    (Operation::UpdateService, 25),
    (Operation::RollbackService, 8),
    (Operation::RemoveService, 12),
    (Operation::ReadService, 12),
    (Operation::CreateNetwork, 8),
    (Operation::RemoveNetwork, 6),
    (Operation::ReadNetwork, 7),
    (Operation::RotateKeys, 2),
    (Operation::CreateSecret, 6),
    (Operation::UpdateSecret, 6),
    (Operation::RemoveSecret, 3),
    (Operation::ReadSecret, 3),
    (Operation::DeployStack, 9),
    (Operation::UndoStack, 3),
    (Operation::RemoveStack, 2),
    (Operation::ReadStack, 3),
    (Operation::RotateToken, 5),
];

/// A client's model of one object. Each write carries a unique number, its mark, in a label.
#[derive(Debug, Default)]
struct Owned {
    /// The mark of the latest write known to have taken effect; 0 if none.
    known: u64,
    /// Marks of later writes of unknown outcome.
    maybe: Vec<u64>,
    /// Whether a removal was attempted.
    maybe_removed: bool,
    /// Whether a removal was acknowledged.
    removed: bool,
    /// Whether a write with an unknown outcome could still overtake later ones. The object is then
    /// no longer checked or written.
    indeterminate: bool,
    /// The mark that preceded `known`, if certain.
    before: Option<u64>,
    id: String,
    version: u64,
    /// For a small network, whose addresses are reused quickly: the replica limit of its services.
    replicas_max: Option<u64>,
}

impl Owned {
    /// Creates the model of an object whose first write is in flight.
    fn tried(mark: u64) -> Self {
        Self {
            maybe: vec![mark],
            ..Self::default()
        }
    }

    /// Returns whether the object is believed to exist and may be updated.
    fn is_live(&self) -> bool {
        !self.removed && !self.maybe_removed && !self.indeterminate
    }

    /// Records that a write was rejected.
    fn refused(&mut self, mark: u64) {
        self.maybe.retain(|maybe| *maybe != mark);
    }

    fn acknowledged(&mut self, mark: u64) {
        self.known = mark;
        self.maybe.clear();
    }

    /// Checks a read result (`None` for not found) against the model, and updates the model.
    fn observe(&mut self, mark: Option<u64>) -> Result<(), String> {
        match mark {
            _ if self.indeterminate => Ok(()),
            None if self.maybe_removed || self.removed || self.known == 0 => {
                if self.known != 0 {
                    self.removed = true;
                }
                Ok(())
            }
            None => Err(format!("write {} was acknowledged and is gone", self.known)),
            Some(_) if self.removed => Err("the object reappeared after its removal".to_owned()),
            Some(mark) if mark == self.known => Ok(()),
            Some(mark) => match self.maybe.iter().position(|maybe| *maybe == mark) {
                Some(at) => {
                    self.known = mark;
                    self.maybe.drain(..=at);
                    Ok(())
                }
                None => Err(format!(
                    "read write {mark}, but {} was acknowledged and only {:?} have unknown \
                     outcomes",
                    self.known, self.maybe
                )),
            },
        }
    }
}

/// Returns the mark of the write that produced a service's spec.
fn mark_of(spec: &ServiceSpec) -> Option<u64> {
    mark_in(spec.annotations.as_ref())
}

fn mark_in(annotations: Option<&Annotations>) -> Option<u64> {
    annotations?.labels.get("mark")?.parse().ok()
}

fn marked(name: &str, mark: u64) -> Option<Annotations> {
    Some(Annotations {
        name: name.to_owned(),
        labels: [("mark".to_owned(), mark.to_string())].into(),
    })
}

enum Outcome<T> {
    Done(T),
    Refused(Status),
    Unknown,
}

impl<T> Outcome<T> {
    fn refusal(self) -> Option<Status> {
        match self {
            Self::Refused(status) => Some(status),
            Self::Done(_) | Self::Unknown => None,
        }
    }
}

/// A simulated API client.
pub struct Client {
    name: String,
    rng: Rng,
    /// Whether to put all services on one small network, if there is one, to force address reuse.
    prefers_small_network: bool,
    /// This client's operation weights.
    operations: Vec<(Operation, u64)>,
    identity: Option<Arc<Identity>>,
    channels: BTreeMap<HostId, Channel>,
    services: BTreeMap<String, Owned>,
    networks: BTreeMap<String, Owned>,
    secrets: BTreeMap<String, Owned>,
    stacks: BTreeMap<String, Owned>,
    made: u64,
    marks: u64,
}

impl Client {
    /// Creates a client with the given name.
    pub fn new(seed: u64, name: &str) -> Self {
        DONE.with(|done| done.borrow_mut().insert(name.to_owned(), false));
        let mut rng = Rng::new(seed, name);
        Self {
            name: name.to_owned(),
            operations: rng.stress(&OPERATIONS),
            prefers_small_network: rng.once_in(2),
            rng,
            identity: None,
            channels: BTreeMap::new(),
            services: BTreeMap::new(),
            networks: BTreeMap::new(),
            secrets: BTreeMap::new(),
            stacks: BTreeMap::new(),
            made: 0,
            marks: 0,
        }
    }

    /// Issues random requests until faults end, then verifies all its objects.
    pub async fn run(mut self) {
        while !scenario::healing() {
            self.one().await;
            let pause = self.rng.around(scenario::client_pause());
            world::sleep(pause).await;
        }
        let all = [
            (Operation::ReadService, &self.services),
            (Operation::ReadNetwork, &self.networks),
            (Operation::ReadSecret, &self.secrets),
            (Operation::ReadStack, &self.stacks),
        ];
        let names = |(read, owned): (Operation, &BTreeMap<String, Owned>)| {
            let names = owned.keys().map(|name| (read, name.clone()));
            names.collect::<Vec<_>>()
        };
        let mut open: Vec<(Operation, String)> = all.into_iter().flat_map(names).collect();
        while let Some((read, name)) = open.pop() {
            let known = match read {
                Operation::ReadService => self.read_service(&name).await,
                Operation::ReadNetwork => self.read_network(&name).await,
                Operation::ReadSecret => self.read_secret(&name).await,
                _ => self.read_stack(&name).await,
            };
            if !known {
                open.push((read, name));
                tokio::time::sleep(Duration::from_millis(300)).await;
            }
        }
        DONE.with(|done| done.borrow_mut().insert(self.name.clone(), true));
        std::future::pending::<()>().await;
    }

    fn control(&mut self) -> Option<ControlClient<Channel>> {
        self.channel().map(ControlClient::new)
    }

    /// Returns a channel to a random manager.
    fn channel(&mut self) -> Option<Channel> {
        if self.identity.is_none() {
            self.identity =
                Identity::on(check::material(&scenario::managers())?, SimNet::shared()).ok();
        }
        let identity = self.identity.clone()?;
        let managers = scenario::managers();
        let host = *self.rng.pick(&managers)?;
        if self.rng.once_in(10) {
            self.channels.remove(&host);
        }
        let channel = match self.channels.get(&host) {
            Some(channel) => channel.clone(),
            None => {
                let channel = identity.channel(&addr_of(host)).ok()?;
                self.channels.insert(host, channel.clone());
                channel
            }
        };
        Some(channel)
    }

    async fn call<T, F>(&mut self, call: impl FnOnce(ControlClient<Channel>) -> F) -> Outcome<T>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let Some(client) = self.control() else {
            return Outcome::Unknown;
        };
        let response = tokio::time::timeout(REQUEST_TIMEOUT, call(client)).await;
        self.classify(response)
    }

    fn classify<T>(
        &mut self,
        response: Result<Result<tonic::Response<T>, Status>, tokio::time::error::Elapsed>,
    ) -> Outcome<T> {
        match response {
            Ok(Ok(response)) => Outcome::Done(response.into_inner()),
            Ok(Err(status)) => match status.code() {
                Code::InvalidArgument
                | Code::NotFound
                | Code::AlreadyExists
                | Code::FailedPrecondition
                | Code::PermissionDenied
                | Code::Unauthenticated
                | Code::OutOfRange
                | Code::ResourceExhausted
                | Code::Unimplemented => {
                    if matches!(
                        status.code(),
                        Code::PermissionDenied | Code::Unauthenticated
                    ) {
                        // The manager whose certificate the client uses may have been demoted.
                        self.identity = None;
                        self.channels.clear();
                    }
                    Outcome::Refused(status)
                }
                _ => Outcome::Unknown,
            },
            Err(_) => Outcome::Unknown,
        }
    }

    async fn write<T, F>(&mut self, call: impl FnOnce(ControlClient<Channel>) -> F) -> Outcome<T>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let outcome = self.call(call).await;
        self.wrote(&outcome);
        outcome
    }

    fn wrote<T>(&self, outcome: &Outcome<T>) {
        count(|counts| match outcome {
            Outcome::Done(_) => counts.acknowledged += 1,
            Outcome::Refused(_) => counts.refused += 1,
            Outcome::Unknown => counts.unknown += 1,
        });
        if let Outcome::Refused(status) = outcome {
            tracing::debug!(client = self.name, %status, "refused");
        }
    }

    async fn one(&mut self) {
        match self.rng.weighted(&self.operations) {
            Operation::CreateService => self.create_service().await,
            Operation::UpdateService => self.update_service().await,
            Operation::RollbackService => self.rollback_service().await,
            Operation::RemoveService => self.remove_service().await,
            Operation::ReadService => {
                let names: Vec<String> = self.services.keys().cloned().collect();
                if let Some(name) = self.rng.pick(&names).cloned() {
                    self.read_service(&name).await;
                }
            }
            Operation::CreateNetwork => self.create_network().await,
            Operation::RemoveNetwork => self.remove_network().await,
            Operation::ReadNetwork => {
                let names: Vec<String> = self.networks.keys().cloned().collect();
                if let Some(name) = self.rng.pick(&names).cloned() {
                    self.read_network(&name).await;
                }
            }
            Operation::RotateKeys => self.rotate_keys().await,
            Operation::CreateSecret => self.create_secret().await,
            Operation::UpdateSecret => self.update_secret().await,
            Operation::RemoveSecret => self.remove_secret().await,
            Operation::ReadSecret => {
                let names: Vec<String> = self.secrets.keys().cloned().collect();
                if let Some(name) = self.rng.pick(&names).cloned() {
                    self.read_secret(&name).await;
                }
            }
            Operation::DeployStack => self.deploy_stack().await,
            Operation::UndoStack => self.undo_stack().await,
            Operation::RemoveStack => self.remove_stack().await,
            Operation::ReadStack => {
                let names: Vec<String> = self.stacks.keys().cloned().collect();
                if let Some(name) = self.rng.pick(&names).cloned() {
                    self.read_stack(&name).await;
                }
            }
            Operation::RotateToken => {
                let role = self.rng.below(2) as i32;
                let request = RotateJoinTokenRequest { role };
                self.write(|mut client| async move { client.rotate_join_token(request).await })
                    .await;
            }
        }
    }

    /// Picks a random object that may be updated.
    fn pick_live(&mut self, all: impl Fn(&Self) -> &BTreeMap<String, Owned>) -> Option<String> {
        let live = all(self).iter().filter(|(_, owned)| owned.is_live());
        let names: Vec<String> = live.map(|(name, _)| name.clone()).collect();
        self.rng.pick(&names).cloned()
    }

    fn mark(&mut self) -> u64 {
        self.marks += 1;
        self.marks
    }
}
