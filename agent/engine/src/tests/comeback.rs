//! Containers start again after temporary failures, and after their networks were created again.

use std::collections::BTreeMap;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use swarm_proto::TaskId;
use swarm_proto::v1::{Annotations, AttachRequest, Network, NetworkSpec, TaskStatus};
use tokio::sync::watch;
use tonic::Status;

use super::*;
use crate::attachments::{Attached, Attachments, Granted, Managers};

/// Managers that have one network, "back". They release an attachment only on request.
#[derive(Default)]
struct FakeManagers {
    has_leader: watch::Sender<bool>,
    network: Mutex<Network>,
    /// The address of each attachment.
    attached: Mutex<BTreeMap<TaskId, String>>,
}

impl FakeManagers {
    fn create_network(&self, id: &str, attachable: bool) {
        let spec = NetworkSpec {
            annotations: Some(Annotations {
                name: "back".to_owned(),
                ..Annotations::default()
            }),
            attachable,
            ..NetworkSpec::default()
        };
        *self.network.lock() = Network {
            id: id.to_owned(),
            spec: Some(spec),
            ..Network::default()
        };
        self.attached.lock().clear();
    }
}

#[async_trait::async_trait]
impl Managers for FakeManagers {
    fn has_leader(&self) -> bool {
        *self.has_leader.borrow()
    }

    async fn wait_for_leader(&self) {
        let _ = self.has_leader.subscribe().wait_for(|has| *has).await;
    }

    async fn networks(&self) -> Result<Vec<Network>, Status> {
        Ok(vec![self.network.lock().clone()])
    }

    async fn attach(&self, request: AttachRequest) -> Result<Attached, Status> {
        let (network, mut attached) = (self.network.lock().clone(), self.attached.lock());
        if network.id != request.network {
            return Err(Status::not_found("network not found"));
        } else if !network.spec.as_ref().unwrap().attachable {
            return Err(Status::permission_denied("not manually attachable"));
        } else if attached.values().any(|used| *used == request.address) {
            return Err(Status::failed_precondition("address is in use"));
        }
        let address = format!("{}/24", request.address);
        attached.insert(request.id.into(), request.address);
        Ok(Attached {
            network,
            address,
            address6: String::new(),
        })
    }

    async fn detach(&self, id: &TaskId) -> Result<(), Status> {
        self.attached.lock().remove(id);
        Ok(())
    }

    fn report(&self, _: &TaskId, _: TaskStatus) {}

    fn granted(&self) -> Granted {
        Granted {
            ids: self.attached.lock().keys().cloned().collect(),
            is_complete: false,
        }
    }

    fn changes(&self) -> BoxStream<'static, ()> {
        futures::stream::pending().boxed()
    }
}

fn on_back(wanted_address: &str) -> NewContainer {
    let mut web = named("web");
    web.container.restart = Some(RestartRule {
        when: RestartWhen::Always.into(),
        max_retries: 0,
    });
    web.container.networking.get_or_insert_default().endpoints = vec![ContainerEndpoint {
        network_id: "back".to_owned(),
        wanted_address: wanted_address.to_owned(),
        ..ContainerEndpoint::default()
    }];
    web
}

/// Runs "web" on the cluster network "back" with a fixed address, and stops it.
async fn stopped_on_overlay(host: &Host) -> (Containers, Arc<FakeManagers>, Attachments) {
    let (managers, attachments) = (Arc::new(FakeManagers::default()), Attachments::default());
    managers.create_network("first", true);
    // The agent programs a network before it reports an attachment to it.
    let programmed = ["first", "third"].map(|id| (id.into(), Default::default()));
    host.dataplane
        .change(|state| state.networks.extend(programmed));
    attachments.begin(managers.clone());
    let containers = host.open_with(attachments.clone()).await;
    containers.create(on_back("10.0.9.50")).await.unwrap();
    containers.start("web").await.unwrap();
    containers
        .stop("web", StopOptions::default())
        .await
        .unwrap();
    (containers, managers, attachments)
}

/// Returns the network mode of "web", and the networks of its endpoints.
fn networks_of_web(containers: &Containers) -> (String, Vec<String>) {
    let networking = containers
        .find("web")
        .unwrap()
        .container
        .networking
        .clone()
        .unwrap();
    let ids = networking.endpoints.into_iter().map(|one| one.network_id);
    (networking.mode, ids.collect())
}

async fn wait_for_web(containers: &Containers, is_done: impl Fn(&Container) -> bool) {
    let done = async {
        while !is_done(&containers.find("web").unwrap().container) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), done)
        .await
        .unwrap();
}

#[tokio::test]
async fn a_restart_waits_for_a_manager_and_takes_its_address_from_the_old_attachment() {
    let host = Host::new();
    let (containers, managers, attachments) = stopped_on_overlay(&host).await;
    containers.close().await;
    attachments.end();
    let containers = host.open_with(attachments.clone()).await;
    wait_for_web(&containers, |web| {
        web.progress.as_ref().unwrap().error.contains("waiting")
    })
    .await;
    assert_eq!(phase(&containers, "web"), ContainerPhase::Restarting);
    attachments.begin(managers.clone());
    managers.has_leader.send_replace(true);
    wait_for_web(&containers, |web| web.progress.as_ref().unwrap().pid != 0).await;
    assert_eq!(managers.attached.lock().len(), 1);
}

#[tokio::test]
async fn a_new_overlay_of_the_same_name_is_used_only_if_it_is_attachable() {
    let host = Host::new();
    let (containers, managers, _) = stopped_on_overlay(&host).await;
    managers.create_network("second", false);
    let error = containers.start("web").await.unwrap_err();
    assert!(
        error.message.contains("not manually attachable") && !error.is_temporary,
        "{error}"
    );
    managers.create_network("third", true);
    containers.start("web").await.unwrap();
    assert_eq!(
        networks_of_web(&containers),
        ("third".to_owned(), vec!["third".to_owned()])
    );
}

#[tokio::test]
async fn a_new_bridge_of_the_same_name_is_used_once() {
    let host = Host::new();
    let containers = host.open().await;
    let back = || BridgeNetwork {
        name: "back".to_owned(),
        ..BridgeNetwork::default()
    };
    containers.create_network(back()).await.unwrap();
    containers.create(on_back("")).await.unwrap();
    for connects_again in [false, true] {
        containers.remove_network("back").await.unwrap();
        let error = containers.start("web").await.unwrap_err();
        assert!(error.message.contains("network back not found"), "{error}");
        containers.create_network(back()).await.unwrap();
        if connects_again {
            let endpoint = ContainerEndpoint {
                network_id: "back".to_owned(),
                ..ContainerEndpoint::default()
            };
            containers.connect("web", endpoint).await.unwrap();
        }
        containers.start("web").await.unwrap();
        let id = containers.network("back").await.unwrap().network.id;
        assert_eq!(networks_of_web(&containers), (id.clone(), vec![id]));
        containers
            .stop("web", StopOptions::default())
            .await
            .unwrap();
    }
}
