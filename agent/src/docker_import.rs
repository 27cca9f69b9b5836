//! The node's part of `swarm import`: the `DockerImport` service, which reads from the Docker
//! Engine on the same host. Serves requests for this node, and forwards the others.
//!
//! The CLI makes all decisions. `engine` is the client for Docker's API, and `image` and `volume`
//! copy one object each. `nested` turns anonymous volumes into directories of a copy.

mod engine;
mod image;
mod nested;
mod volume;

use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use swarm_node_client::{Nodes, channel};
use swarm_proto::v1::docker_import_client::DockerImportClient;
use swarm_proto::v1::docker_import_server::{DockerImport, DockerImportServer};
use swarm_proto::v1::{
    CallDockerRequest, CallDockerResponse, DockerEngine, ImportImageRequest, ImportImageResponse,
    ImportVolumeProgress, ImportVolumeRequest,
};
use swarm_runtime::OciRuntime;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use self::engine::Engine;
use self::volume::Importer;
use crate::backups::LocalVolumes;

/// The implementation of `DockerImport`.
pub struct Service {
    nodes: Arc<dyn Nodes>,
    runtime: Arc<OciRuntime>,
    volumes: Importer,
}

/// Creates the service. `nodes` connects to the other nodes.
#[must_use]
pub fn server(nodes: Arc<dyn Nodes>, local: &LocalVolumes) -> DockerImportServer<Service> {
    DockerImportServer::new(Service {
        nodes,
        runtime: local.runtime.clone(),
        volumes: Importer::new(local.containers.clone()),
    })
}

/// Where a request is served.
enum Route {
    Local(Engine),
    Forward(DockerImportClient<Channel>),
}

impl Service {
    /// Takes the node ID out of a request's engine, so that the next node serves it.
    async fn route(&self, engine: &mut Option<DockerEngine>) -> Result<Route, Status> {
        let engine = engine.get_or_insert_default();
        let node_id = std::mem::take(&mut engine.node_id);
        if node_id.is_empty() {
            return Engine::new(&engine.socket).map(Route::Local);
        }
        let client = DockerImportClient::new(channel(&*self.nodes, &node_id).await?);
        Ok(Route::Forward(
            client.max_decoding_message_size(2 * engine::RESPONSE_MAX),
        ))
    }
}

impl DockerImport for Service {
    async fn call_docker(
        &self,
        request: Request<CallDockerRequest>,
    ) -> Result<Response<CallDockerResponse>, Status> {
        let mut request = request.into_inner();
        let response = match self.route(&mut request.engine).await? {
            Route::Local(engine) => {
                engine
                    .call(&request.method, &request.path, request.body)
                    .await?
            }
            Route::Forward(mut node) => {
                let response = node.call_docker(request).await;
                response?.into_inner()
            }
        };
        Ok(Response::new(response))
    }

    async fn import_image(
        &self,
        request: Request<ImportImageRequest>,
    ) -> Result<Response<ImportImageResponse>, Status> {
        let mut request = request.into_inner();
        let response = match self.route(&mut request.engine).await? {
            Route::Local(engine) => image::import(&engine, &self.runtime, &request).await?,
            Route::Forward(mut node) => {
                let response = node.import_image(request).await;
                response?.into_inner()
            }
        };
        Ok(Response::new(response))
    }

    type ImportVolumeStream = BoxStream<'static, Result<ImportVolumeProgress, Status>>;

    async fn import_volume(
        &self,
        request: Request<ImportVolumeRequest>,
    ) -> Result<Response<Self::ImportVolumeStream>, Status> {
        let mut request = request.into_inner();
        let messages = match self.route(&mut request.engine).await? {
            Route::Local(engine) => self.volumes.start(engine, request).boxed(),
            Route::Forward(mut node) => {
                let response = node.import_volume(request).await;
                response?.into_inner().boxed()
            }
        };
        Ok(Response::new(messages))
    }
}
