//! A manager with one volume and one move, and a node that holds one volume.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use swarm_engine::ContainerError;
use swarm_engine::copies::{Assignment, Staged, VolumeCopies};
use swarm_identity::AddrError;
use swarm_proto::v1::move_update::Update;
use swarm_proto::v1::node_volumes_server::{NodeVolumes, NodeVolumesServer};
use swarm_proto::v1::volume_transfers_server::{VolumeTransfers, VolumeTransfersServer};
use swarm_proto::v1::{
    AssignedPromotion, AssignedVolume, BindVolumeRequest, BindVolumeResponse, FailRestoreRequest,
    FailRestoreResponse, MovePhase, MoveUpdate, PromotedCopy, RelayChunk, StandbyReport,
    StandbyReportResponse, Volume, VolumeAssignments, VolumeMove, VolumeReport,
    VolumeReportResponse, VolumeRole, WatchVolumesRequest,
};
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;
use tokio_stream::wrappers::{TcpListenerStream, WatchStream};
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Request, Response, Status, Streaming};

use crate::session::Connector;

const PATIENCE: Duration = Duration::from_secs(60);

type Stream<T> = BoxStream<'static, Result<T, Status>>;
type Reply<T> = Result<Response<T>, Status>;
type PairCall = (Stream<RelayChunk>, oneshot::Sender<Stream<RelayChunk>>);

pub struct Plain;

impl Connector for Plain {
    fn channel(&self, addr: &str) -> Result<Channel, AddrError> {
        let endpoint = Endpoint::from_shared(format!("http://{addr}")).unwrap();
        Ok(endpoint.connect_lazy())
    }
}

#[derive(Clone, Default)]
pub struct Cluster {
    pub revision: u64,
    pub record: AssignedVolume,
    pub moving: VolumeMove,
    /// Drops the direct addresses from the endpoint.
    pub hides_port: bool,
    /// Answers `verified` with an error, without completing the move.
    pub holds_verified: bool,
    pub is_verified: bool,
    /// Number of connections made by `Pair`.
    pub pairs: usize,
    pub promotions: Vec<AssignedPromotion>,
    /// The calls of `FailPromotion`. The first one gets an error.
    pub failures: Vec<FailRestoreRequest>,
}

impl Cluster {
    pub fn complete(&mut self) {
        self.moving.set_phase(MovePhase::Complete);
        self.record.node_id.clone_from(&self.moving.target);
        self.record.generation += 1;
    }

    fn update(&mut self, update: MoveUpdate) -> Reply<VolumeMove> {
        if !self.moving.is_active() || update.attempt != self.moving.attempt {
            return Err(Status::aborted("the attempt is over"));
        }
        match update.update.unwrap() {
            Update::Endpoint(mut endpoint) => {
                endpoint.direct.retain(|_| !self.hides_port);
                self.moving.endpoint = Some(endpoint);
            }
            Update::Progress(progress) => self.moving.progress = Some(progress),
            Update::CaughtUp(_) => self.moving.set_phase(MovePhase::Stopping),
            Update::Verified(_) => {
                assert_eq!(self.moving.phase(), MovePhase::Finishing);
                self.is_verified = true;
                if self.holds_verified {
                    return Err(Status::unavailable("no leader"));
                }
                self.complete();
            }
            Update::Failure(reason) => {
                self.moving.set_phase(MovePhase::Failed);
                self.moving.message = reason;
            }
        }
        Ok(Response::new(self.moving.clone()))
    }
}

#[derive(Clone)]
pub struct Manager {
    cluster: watch::Sender<Cluster>,
    waiting: Arc<Mutex<Option<PairCall>>>,
}

impl Manager {
    /// Returns the manager, its address and its server.
    pub async fn serve(cluster: Cluster) -> (Self, String, AbortOnDropHandle<()>) {
        let manager = Self {
            cluster: watch::Sender::new(cluster),
            waiting: Arc::default(),
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let serving = Server::builder()
            .add_service(NodeVolumesServer::new(manager.clone()))
            .add_service(VolumeTransfersServer::new(manager.clone()))
            .serve_with_incoming(TcpListenerStream::new(listener));
        let server = tokio::spawn(async { serving.await.unwrap() });
        (manager, addr, AbortOnDropHandle::new(server))
    }

    pub fn change(&self, change: impl FnOnce(&mut Cluster)) {
        self.cluster.send_modify(|cluster| {
            cluster.revision += 1;
            change(cluster);
        });
    }

    pub async fn until(&self, holds: impl FnMut(&Cluster) -> bool) -> Cluster {
        let mut cluster = self.cluster.subscribe();
        let reached = timeout(PATIENCE, cluster.wait_for(holds)).await;
        let reached = reached.unwrap_or_else(|_| panic!("{:?}", self.cluster.borrow().moving));
        reached.unwrap().clone()
    }
}

impl NodeVolumes for Manager {
    type WatchVolumesStream = Stream<VolumeAssignments>;

    async fn report_volumes(&self, _: Request<VolumeReport>) -> Reply<VolumeReportResponse> {
        Err(Status::unimplemented("not used by moves"))
    }

    async fn bind_volume(&self, _: Request<BindVolumeRequest>) -> Reply<BindVolumeResponse> {
        Err(Status::unimplemented("not used by moves"))
    }

    async fn watch_volumes(
        &self,
        _: Request<WatchVolumesRequest>,
    ) -> Reply<Self::WatchVolumesStream> {
        let assignments = WatchStream::new(self.cluster.subscribe()).map(|cluster| {
            Ok(VolumeAssignments {
                revision: cluster.revision,
                volumes: vec![cluster.record],
                moves: Vec::from_iter(Some(cluster.moving).filter(VolumeMove::is_active)),
                promotions: cluster.promotions,
                ..VolumeAssignments::default()
            })
        });
        Ok(Response::new(assignments.boxed()))
    }
}

impl VolumeTransfers for Manager {
    type PairStream = Stream<RelayChunk>;

    async fn update_move(&self, request: Request<MoveUpdate>) -> Reply<VolumeMove> {
        let mut reply = None;
        self.change(|cluster| reply = Some(cluster.update(request.into_inner())));
        reply.unwrap()
    }

    async fn report_standbys(&self, _: Request<StandbyReport>) -> Reply<StandbyReportResponse> {
        Err(Status::unimplemented("the fake has no standbys"))
    }

    async fn fail_promotion(
        &self,
        request: Request<FailRestoreRequest>,
    ) -> Reply<FailRestoreResponse> {
        self.change(|cluster| cluster.failures.push(request.into_inner()));
        if self.cluster.borrow().failures.len() == 1 {
            return Err(Status::unavailable("no leader"));
        }
        Ok(Response::new(FailRestoreResponse {}))
    }

    async fn pair(&self, request: Request<Streaming<RelayChunk>>) -> Reply<Self::PairStream> {
        let inbound = request.into_inner().boxed();
        let waiting = self.waiting.lock().take();
        if let Some((outbound, peer)) = waiting.filter(|(_, peer)| !peer.is_closed()) {
            drop(peer.send(inbound));
            self.change(|cluster| cluster.pairs += 1);
            return Ok(Response::new(outbound));
        }
        let (sender, paired) = oneshot::channel();
        *self.waiting.lock() = Some((inbound, sender));
        let outbound = paired.await.map_err(|_| Status::unavailable("replaced"))?;
        Ok(Response::new(outbound))
    }
}

pub struct Copies {
    dir: tempfile::TempDir,
    volume: Mutex<Option<Volume>>,
    staged: Mutex<Option<Staged>>,
    changed: watch::Sender<()>,
    /// The names for which `promote_copies` was called. It refuses "busy".
    pub promoted: Mutex<Vec<String>>,
}

impl Copies {
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            dir: tempfile::tempdir().unwrap(),
            volume: Mutex::default(),
            staged: Mutex::default(),
            changed: watch::Sender::new(()),
            promoted: Mutex::default(),
        })
    }

    pub fn create(&self, volume: Volume) {
        std::fs::create_dir_all(self.data_dir(&volume.name)).unwrap();
        *self.volume.lock() = Some(volume);
        self.changed.send_replace(());
    }

    pub async fn until(&self, holds: impl Fn(&Self) -> bool) {
        let mut changes = self.changes();
        while !holds(self) {
            timeout(PATIENCE, changes.changed()).await.unwrap().unwrap();
        }
    }

    pub async fn until_role(&self, role: VolumeRole) {
        self.until(|copies| copies.volumes().iter().any(|one| one.role() == role))
            .await;
    }
}

#[async_trait::async_trait]
impl VolumeCopies for Copies {
    fn volumes(&self) -> Vec<Volume> {
        self.volume.lock().iter().cloned().collect()
    }

    fn report(&self) -> VolumeReport {
        VolumeReport::default()
    }

    fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    async fn acknowledge_removed(&self, _: &[String]) -> Result<(), ContainerError> {
        Err("not used by moves".to_owned().into())
    }

    async fn renew_identity(&self, _: &str) -> Result<(), ContainerError> {
        Err("not used by moves".to_owned().into())
    }

    async fn assign(&self, _: &str, assignment: Assignment) -> Result<(), ContainerError> {
        self.create(Volume {
            role: assignment.role.into(),
            reserved_for: assignment.reserved_for,
            moved_to: assignment.moved_to,
            claim: assignment.claim.or(self.volumes().remove(0).claim),
            ..self.volumes().remove(0)
        });
        Ok(())
    }

    fn data_dir(&self, _: &str) -> PathBuf {
        self.dir.path().join("data")
    }

    async fn stage(&self, volume: Volume) -> Result<Staged, ContainerError> {
        if self.volume.lock().is_some() {
            return Err(format!("volume {} exists", volume.name).into());
        }
        let [data, scratch] = ["staged", "scratch"].map(|name| self.dir.path().join(name));
        for dir in [&data, &scratch] {
            std::fs::create_dir_all(dir).unwrap();
        }
        let staged = Staged {
            volume,
            data,
            scratch,
        };
        Ok(self.staged.lock().insert(staged).clone())
    }

    fn staged(&self) -> Vec<Staged> {
        self.staged.lock().iter().cloned().collect()
    }

    async fn promote(&self, name: &str) -> Result<(), ContainerError> {
        let staged = self.staged.lock().take().unwrap();
        std::fs::rename(staged.data, self.data_dir(name)).unwrap();
        self.create(staged.volume);
        Ok(())
    }

    async fn promote_copies(&self, copies: &[PromotedCopy]) -> Result<(), ContainerError> {
        let name = &copies[0].name;
        self.promoted.lock().push(name.clone());
        self.changed.send_replace(());
        if name == "busy" {
            return Err("volume busy is in use".to_owned().into());
        }
        Ok(())
    }

    async fn keep(&self, _: &str) -> Result<String, ContainerError> {
        Err("the rig's moves have a known end".to_owned().into())
    }

    async fn discard(&self, _: &str) -> Result<(), ContainerError> {
        self.staged.lock().take().unwrap();
        self.changed.send_replace(());
        Ok(())
    }
}
