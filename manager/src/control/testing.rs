//! Test fixture: a Control API on a single-member Raft group, with request helpers.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use swarm_identity::{JoinToken, RootCa};
use swarm_proto::NodeId;
use swarm_proto::v1::{
    self, Annotations, Cluster, ContainerSpec, CreateServiceRequest, JoinTokens, Object, Service,
    ServiceSpec, StoreAction, TaskSpec,
};
use swarm_store::Consensus as _;
use swarm_store::testing::{LocalConsensus, create};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::Control;

pub(super) struct Fixture {
    pub(super) consensus: Arc<LocalConsensus>,
    pub(super) control: Control,
}

impl Fixture {
    /// Creates a cluster with a root CA and join tokens.
    pub(super) fn new() -> Self {
        let consensus = LocalConsensus::new();
        let control = Control::new(
            consensus.clone(),
            NodeId::from("local"),
            Arc::new(|| Duration::from_secs(1_000_000)),
            CancellationToken::new(),
            swarm_disk::Threads::CallerRuntime,
        );
        let fixture = Self { consensus, control };
        fixture.write([create(cluster("c1"))]);
        fixture
    }

    pub(super) fn write(&self, actions: impl IntoIterator<Item = StoreAction>) {
        self.consensus.write(actions).expect("apply accepts");
    }

    pub(super) async fn create_service(&self, spec: ServiceSpec) -> Result<Service, Status> {
        let request = CreateServiceRequest { spec: Some(spec) };
        let response = self.control.create_service(request).await?;
        Ok(response.service.expect("a created service is returned"))
    }

    /// Returns every object with its version, to check that a rejected request changed nothing.
    pub(super) fn objects(&self) -> Vec<Object> {
        let state = self.consensus.store().state();
        state.objects().map(|object| (&object).into()).collect()
    }
}

pub(super) fn cluster(id: &str) -> Cluster {
    let root = RootCa::create(SystemTime::now()).expect("a root can be made");
    let token = || JoinToken::generate(&root.digest()).as_str().to_owned();
    Cluster {
        root_ca: Some(v1::RootCa {
            cert_pem: root.cert_pem().as_bytes().to_vec().into(),
            key_pem: root.key_pem().as_bytes().to_vec().into(),
            digest: root.digest().to_string(),
            join_tokens: Some(JoinTokens {
                worker: token(),
                manager: token(),
            }),
            ..Default::default()
        }),
        ..swarm_store::testing::cluster(id)
    }
}

pub(crate) fn service_spec(name: &str) -> ServiceSpec {
    ServiceSpec {
        annotations: Some(Annotations {
            name: name.to_owned(),
            ..Default::default()
        }),
        task: Some(
            TaskSpec {
                container: Some(ContainerSpec {
                    image: "nginx".to_owned(),
                    ..Default::default()
                }),
                ..Default::default()
            }
            .into(),
        ),
        ..Default::default()
    }
}
