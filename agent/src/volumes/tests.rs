//! Whole moves between two nodes in one process, with real files and TLS and a fake manager.

mod fakes;

use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use swarm_engine::copies::VolumeCopies as _;
use swarm_identity::{Identity, KeyMaterial, NewKey, PeerIdentity, RootCa};
use swarm_proto::v1::{
    AssignedPromotion, AssignedVolume, MovePhase, MovedVolume, NodeRole, PromotedCopy, SessionInfo,
    Volume, VolumeMove, VolumeRole,
};
use swarm_runtime::fake::FakeRuntime;
use tokio::sync::{Notify, watch};
use tokio_util::task::AbortOnDropHandle;

use self::fakes::{Cluster, Copies, Manager, Plain};
use super::attempt::Node;
use super::disk_transfer::DiskTransfer;
use super::port::Port;
use crate::manager_link::ManagerLink;
use crate::session::SessionState;

struct Rig {
    root: RootCa,
    manager: Manager,
    session: watch::Sender<SessionState>,
    source: Arc<Copies>,
    target: Arc<Copies>,
    promoted: Arc<Notify>,
    _server: AbortOnDropHandle<()>,
}

impl Rig {
    /// Creates a cluster with a move of the volume "db" from "source" to "target".
    async fn new(change: impl FnOnce(&mut Cluster)) -> Self {
        let volume = Volume {
            name: "db".into(),
            identity: "secret".into(),
            ..Volume::default()
        };
        let mut cluster = Cluster {
            record: AssignedVolume {
                id: volume.id(),
                node_id: "source".into(),
                ..AssignedVolume::default()
            },
            moving: VolumeMove {
                id: "m".into(),
                volumes: vec![MovedVolume {
                    id: volume.id(),
                    name: "db".into(),
                }],
                source: "source".into(),
                target: "target".into(),
                ..VolumeMove::default()
            },
            ..Cluster::default()
        };
        change(&mut cluster);
        let (manager, addr, server) = Manager::serve(cluster).await;
        let source = Copies::new();
        source.create(volume);
        std::fs::write(source.data_dir("db").join("large"), large()).unwrap();
        Self {
            root: RootCa::create(SystemTime::now()).unwrap(),
            manager,
            session: watch::Sender::new(SessionState {
                manager: Some(addr),
                info: Some(SessionInfo::default()),
                ..SessionState::default()
            }),
            source,
            target: Copies::new(),
            promoted: Arc::default(),
            _server: server,
        }
    }

    fn start(&self, node_id: &str, copies: &Arc<Copies>) -> AbortOnDropHandle<()> {
        let key = NewKey::generate().unwrap();
        let subject = PeerIdentity {
            node_id: node_id.into(),
            role: NodeRole::Worker,
            cluster_id: "c".into(),
            as_of: 0,
        };
        let (life, now) = (Duration::from_secs(3600), SystemTime::now());
        let chain = self.root.sign(key.csr_pem.as_bytes(), &subject, life, now);
        let identity = Identity::new(KeyMaterial {
            chain_pem: chain.unwrap(),
            key_pem: key.key_pem.into(),
            root_pem: self.root.cert_pem().to_owned(),
        })
        .unwrap();
        let node = Node {
            port: Port::new(identity.clone(), ([127, 0, 0, 1], 0).into()),
            identity,
            managers: ManagerLink::new(Arc::new(Plain), self.session.subscribe()),
            copies: copies.clone(),
            transfer: Arc::new(DiskTransfer),
            runtime: FakeRuntime::new(Arc::default()),
            images: Arc::default(),
        };
        let promoted = self.promoted.clone();
        let running = async move { super::mover::run(Arc::new(node), None, None, &promoted).await };
        AbortOnDropHandle::new(tokio::spawn(running))
    }

    fn start_both(&self) -> [AbortOnDropHandle<()>; 2] {
        [
            self.start("source", &self.source),
            self.start("target", &self.target),
        ]
    }

    /// Waits for STOPPING, writes `last` as a stopping task would, and enters FINISHING.
    async fn stop_task(&self, last: &str) {
        self.manager
            .until(|cluster| cluster.moving.phase() == MovePhase::Stopping)
            .await;
        std::fs::write(self.source.data_dir("db").join("last"), last).unwrap();
        self.manager
            .change(|cluster| cluster.moving.set_phase(MovePhase::Finishing));
    }

    async fn assert_moved(&self, last: &str) {
        self.target.until_role(VolumeRole::Active).await;
        self.source.until_role(VolumeRole::Superseded).await;
        let data = self.target.data_dir("db");
        assert_eq!(self.target.volumes()[0].generation, 1);
        assert!(std::fs::read(data.join("large")).unwrap() == large());
        assert_eq!(std::fs::read_to_string(data.join("last")).unwrap(), last);
    }
}

fn large() -> Vec<u8> {
    (0..3_000_000_u32).map(|at| (at % 251) as u8).collect()
}

#[tokio::test]
async fn a_volume_moves_directly_although_strangers_occupy_the_port() {
    let rig = Rig::new(|_| {}).await;
    let _target = rig.start("target", &rig.target);
    let cluster = rig
        .manager
        .until(|cluster| cluster.moving.endpoint.is_some());
    let addr = cluster.await.moving.endpoint.unwrap().direct.remove(0);
    let mut strangers = Vec::new();
    for _ in 0..40 {
        strangers.push(tokio::net::TcpStream::connect(&addr).await.unwrap());
    }
    let _source = rig.start("source", &rig.source);
    rig.stop_task("written last").await;
    rig.assert_moved("written last").await;
    assert_eq!(rig.manager.until(|_| true).await.pairs, 0);
}

#[tokio::test]
async fn a_volume_moves_through_the_manager_if_the_port_is_unreachable() {
    let rig = Rig::new(|cluster| cluster.hides_port = true).await;
    let _nodes = rig.start_both();
    rig.stop_task("written last").await;
    rig.assert_moved("written last").await;
}

#[tokio::test]
async fn a_target_that_rejoins_after_the_commit_promotes_its_copy() {
    let rig = Rig::new(|cluster| cluster.holds_verified = true).await;
    let [_source, target] = rig.start_both();
    rig.stop_task("written last").await;
    rig.manager.until(|cluster| cluster.is_verified).await;
    drop(target);
    rig.manager.change(Cluster::complete);
    let _target = rig.start("rejoined", &rig.target);
    rig.assert_moved("written last").await;
}

#[tokio::test]
async fn a_copy_that_was_verified_in_an_earlier_attempt_does_not_count() {
    let rig = Rig::new(|cluster| cluster.holds_verified = true).await;
    let _nodes = rig.start_both();
    rig.stop_task("first attempt").await;
    rig.manager.until(|cluster| cluster.is_verified).await;
    let inode = |path: std::path::PathBuf| path.join("large").metadata().unwrap().ino();
    let received = inode(rig.target.staged().remove(0).data);
    rig.manager.change(|cluster| {
        cluster.holds_verified = false;
        cluster.moving.attempt += 1;
        cluster.moving.set_phase(MovePhase::Copying);
    });
    rig.stop_task("the second attempt").await;
    rig.assert_moved("the second attempt").await;
    assert_eq!(inode(rig.target.data_dir("db")), received);
}

#[tokio::test]
async fn a_cancelled_move_thaws_the_source_and_discards_the_verified_copy() {
    let rig = Rig::new(|cluster| cluster.holds_verified = true).await;
    let _nodes = rig.start_both();
    rig.stop_task("written last").await;
    rig.manager.until(|cluster| cluster.is_verified).await;
    rig.source.until_role(VolumeRole::Frozen).await;
    rig.manager
        .change(|cluster| cluster.moving.set_phase(MovePhase::Cancelled));
    rig.source.until_role(VolumeRole::Active).await;
    rig.target.until(|copies| copies.staged().is_empty()).await;
    assert_eq!(rig.target.volumes(), []);
}

#[tokio::test]
async fn a_volume_of_the_same_name_on_the_target_fails_the_move() {
    let rig = Rig::new(|_| {}).await;
    rig.target.create(Volume {
        name: "db".into(),
        identity: "another".into(),
        ..Volume::default()
    });
    let _nodes = rig.start_both();
    let ended = rig.manager.until(|cluster| !cluster.moving.is_active());
    assert_eq!(ended.await.moving.message, "volume db exists");
    rig.source.until_role(VolumeRole::Active).await;
}

#[tokio::test]
async fn each_promotion_runs_once_and_a_failure_is_sent_until_a_manager_answers() {
    let promotion = |name: &str| AssignedPromotion {
        id: format!("of-{name}"),
        copies: vec![PromotedCopy {
            name: name.into(),
            ..PromotedCopy::default()
        }],
    };
    let rig = Rig::new(|cluster| {
        cluster.moving.set_phase(MovePhase::Cancelled);
        cluster.promotions = vec![promotion("busy"), promotion("db")];
    });
    let rig = rig.await;
    let _node = rig.start("target", &rig.target);
    let reported = tokio::time::timeout(Duration::from_secs(60), rig.promoted.notified());
    reported.await.unwrap();
    rig.manager
        .change(|cluster| cluster.promotions.push(promotion("logs")));
    rig.target
        .until(|copies| copies.promoted.lock().len() >= 3)
        .await;
    assert_eq!(*rig.target.promoted.lock(), ["busy", "db", "logs"]);
    let failures = rig.manager.until(|_| true).await.failures;
    let failures = Vec::from_iter(failures.iter().map(|it| (&*it.id, &*it.message)));
    assert_eq!(failures, [("of-busy", "volume busy is in use"); 2]);
}
