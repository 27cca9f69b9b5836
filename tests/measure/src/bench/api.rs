//! Control API client for the benchmarks, over a host's local socket or over mTLS with that host's
//! identity. Uses watches, since polling would add load to the measurement.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use hyper_util::rt::TokioIo;
use swarm_identity::{Identity, KeyStore};
use swarm_lab::host_dir;
use swarm_proto::v1::control_client::ControlClient;
use swarm_proto::v1::{
    Annotations, ContainerSpec, CreateServiceRequest, ListNetworksRequest, NetworkAttachmentConfig,
    ObjectKind, RemoveServiceRequest, ReplicatedMode, Service, ServiceMode, ServiceSpec, TaskSpec,
    TaskState, UpdateServiceRequest, WatchAction, WatchMessage, WatchRequest, object, service_mode,
};
use tokio::net::UnixStream;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

/// Timeout for any measured operation.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The Control API of one manager.
#[derive(Clone, Debug)]
pub struct Api {
    control: ControlClient<Channel>,
}

impl Api {
    /// Connects through the local socket of a lab host.
    #[must_use]
    pub fn local(host: &str) -> Self {
        Self::over(Self::channel(host))
    }

    /// Uses an existing connection to a manager.
    #[must_use]
    pub fn over(channel: Channel) -> Self {
        Self {
            control: ControlClient::new(channel),
        }
    }

    /// Returns a lazy channel to the local socket of a lab host.
    #[must_use]
    pub fn channel(host: &str) -> Channel {
        let path = host_dir(host).join("run/swarm.sock");
        let connector = tower::service_fn(move |_: http::Uri| {
            let path: PathBuf = path.clone();
            async move { UnixStream::connect(path).await.map(TokioIo::new) }
        });
        Endpoint::from_static("http://swarmd").connect_with_connector_lazy(connector)
    }

    /// Returns the underlying gRPC client.
    pub fn control(&mut self) -> &mut ControlClient<Channel> {
        &mut self.control
    }

    /// The ID of a network.
    ///
    /// # Errors
    /// Fails if no network has this name.
    pub async fn network(&mut self, name: &str) -> Result<String> {
        let listed = self.control.list_networks(ListNetworksRequest::default());
        let networks = listed.await?.into_inner().networks;
        let named = |network: &&swarm_proto::v1::Network| {
            let spec = network.spec.as_ref();
            spec.and_then(|spec| spec.annotations.as_ref())
                .is_some_and(|annotations| annotations.name == name)
        };
        let found = networks.iter().find(named);
        Ok(found
            .with_context(|| format!("no network {name}"))?
            .id
            .clone())
    }

    /// Creates a service.
    ///
    /// # Errors
    /// Fails if the manager rejects the request.
    pub async fn create(&mut self, spec: ServiceSpec) -> Result<Service> {
        let request = CreateServiceRequest { spec: Some(spec) };
        let created = self.control.create_service(request).await?.into_inner();
        created.service.context("a service")
    }

    /// Starts watching all tasks.
    ///
    /// # Errors
    /// Fails if the manager does not answer.
    pub async fn tasks(&mut self) -> Result<Tasks> {
        let request = WatchRequest {
            kinds: vec![ObjectKind::Task.into()],
            ..WatchRequest::default()
        };
        let mut tasks = Tasks {
            watch: self.control.watch(request).await?.into_inner(),
            running: BTreeMap::new(),
        };
        while !tasks.next().await? {}
        Ok(tasks)
    }

    /// Removes a service.
    ///
    /// # Errors
    /// Fails if the manager rejects the request.
    pub async fn remove(&mut self, service: &str) -> Result<()> {
        let request = RemoveServiceRequest {
            r#ref: service.to_owned(),
            version: 0,
        };
        self.control.remove_service(request).await?;
        Ok(())
    }

    /// Updates a service's spec, conditional on its current version.
    ///
    /// # Errors
    /// Fails if the update is rejected or its outcome is unknown.
    pub async fn update(&mut self, service: &Service) -> Result<Service, tonic::Status> {
        let version = service.meta.as_ref().and_then(|meta| meta.version);
        let request = UpdateServiceRequest {
            replace_route_options: true,
            service_id: service.id.clone(),
            version: version.unwrap_or_default().index,
            spec: service.spec.clone(),
        };
        Ok(self.control.update_service(request).await?.into_inner())
    }
}

/// The running tasks of the cluster, followed by a watch.
#[derive(Debug)]
pub struct Tasks {
    watch: Streaming<WatchMessage>,
    /// Service name and node ID, by task ID.
    running: BTreeMap<String, (String, String)>,
}

impl Tasks {
    /// Applies the next watch message. Returns true if it completes the initial snapshot.
    async fn next(&mut self) -> Result<bool> {
        let message = self.watch.message().await?;
        let message = message.context("the manager has ended the watch")?;
        for event in message.events {
            let removed = event.action() == WatchAction::Remove;
            let Some(object::Object::Task(task)) = event.object.and_then(|o| o.object) else {
                continue;
            };
            let observed = task.status.as_ref().map(|status| status.state());
            let runs = task.desired_state() == TaskState::Running
                && observed == Some(TaskState::Running)
                && !removed;
            if runs {
                let service = task.service_annotations.map(|a| a.name.clone());
                let service = service.unwrap_or_default();
                self.running.insert(task.id, (service, task.node_id));
            } else {
                self.running.remove(&task.id);
            }
        }
        Ok(message.snapshot_done)
    }

    /// Waits until the node IDs of a service's running tasks satisfy `wanted`.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn until(&mut self, service: &str, wanted: impl Fn(&[&str]) -> bool) -> Result<()> {
        self.watch_for(service, |running| {
            let nodes: Vec<&str> = running.iter().map(|(_, node)| *node).collect();
            wanted(&nodes)
        })
        .await
    }

    /// Waits until every running task of a service has been replaced.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn until_replaced(&mut self, service: &str) -> Result<()> {
        let named = |(_, (name, _)): &(&String, &(String, String))| name == service;
        let running = self.running.iter().filter(named);
        let before: BTreeSet<String> = running.map(|(id, _)| id.clone()).collect();
        self.watch_for(service, |running| {
            running.len() == before.len() && !running.iter().any(|(id, _)| before.contains(*id))
        })
        .await
    }

    /// Waits until a service's running (task ID, node ID) pairs satisfy `wanted`.
    async fn watch_for(
        &mut self,
        service: &str,
        wanted: impl Fn(&[(&str, &str)]) -> bool,
    ) -> Result<()> {
        let wait = async {
            loop {
                let all = self.running.iter();
                let running: Vec<_> = all
                    .filter(|(_, (name, _))| name == service)
                    .map(|(id, (_, node))| (id.as_str(), node.as_str()))
                    .collect();
                if wanted(&running) {
                    return Ok(());
                }
                self.next().await?;
            }
        };
        tokio::time::timeout(WAIT_TIMEOUT, wait)
            .await
            .with_context(|| format!("the tasks of {service} do not run as they should"))?
    }
}

/// Loads a lab host's TLS identity, which gives the benchmark that node's permissions.
///
/// # Errors
/// Fails if the host is in no cluster.
pub fn identity_of(host: &str) -> Result<Arc<Identity>> {
    let store = KeyStore::new(host_dir(host).join("lib/certificates"));
    let stored = store.load()?;
    let stored = stored.with_context(|| format!("{host} has no certificate"))?;
    Ok(Identity::new(stored.material)?)
}

/// Builds the spec of a replicated service.
#[must_use]
pub fn service(name: &str, replicas: u64, image: &str, networks: &[&str]) -> ServiceSpec {
    ServiceSpec {
        annotations: Some(Annotations {
            name: name.to_owned(),
            ..Annotations::default()
        }),
        task: Some(
            TaskSpec {
                container: Some(ContainerSpec {
                    image: image.to_owned(),
                    ..ContainerSpec::default()
                }),
                networks: networks
                    .iter()
                    .map(|&target| NetworkAttachmentConfig {
                        target: target.to_owned(),
                        ..NetworkAttachmentConfig::default()
                    })
                    .collect(),
                ..TaskSpec::default()
            }
            .into(),
        ),
        mode: Some(ServiceMode {
            mode: Some(service_mode::Mode::Replicated(ReplicatedMode {
                replicas: Some(replicas),
                autoscale: None,
            })),
        }),
        ..ServiceSpec::default()
    }
}

/// Sets the label `value` in a service's spec.
///
/// # Errors
/// Fails if the service has no spec or no name.
pub fn relabel(service: &mut Service, value: String) -> Result<()> {
    let spec = service.spec.as_mut().context("a spec")?;
    let annotations = spec.annotations.as_mut().context("a name")?;
    ensure!(!annotations.name.is_empty(), "a name");
    annotations.labels.insert("value".to_owned(), value);
    Ok(())
}
