//! Starts and stops the node's servers.

use std::sync::Arc;

use futures::stream::select;
use swarm_agent::docker_import;
use swarm_dashboard::{Dashboard, DashboardConfig};
use swarm_docker::listen::unix;
use swarm_docker::{Api, serve as serve_docker, serve_cluster};
use swarm_identity::{AuthorizeLayer, LocalListener, Tunnel, grpc_server};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::components::Components;
use super::configure::engine_info;
use super::listeners::Listeners;
use crate::config::{Args, File};
use crate::grpc_routes::local_services;
use crate::metrics::MetricsServer;
use crate::router::LocalRouter;
use crate::upgrade::process::{Handover, Trial};
use crate::upgrade::service::Service as Upgrade;
use crate::{backup_service, docker};

/// HTTP/2 frame size limit on the local socket. Large frames speed up `exec`, which can carry
/// gigabytes, and delay no other client, since each has its own connection.
const LOCAL_FRAME_MAX: u32 = 256 << 10;

/// The running servers: gRPC, the Docker API, metrics and the dashboard.
pub(super) struct Servers {
    stop_grpc: CancellationToken,
    http: [JoinHandle<()>; 3],
    usage_reporter: JoinHandle<()>,
    /// Keeps the dashboard alive; the node has only a weak reference to it.
    _dashboard: Arc<Dashboard>,
}

impl Servers {
    /// Starts serving on `listeners`. The upgrade service requests a restart through `restart`.
    pub(super) async fn start(
        local: &Components,
        listeners: Listeners,
        tunnels: mpsc::Receiver<Tunnel>,
        args: Args,
        file: File,
        process: &Handover,
        restart: mpsc::Sender<Option<Trial>>,
    ) -> Self {
        let about = engine_info(&args, &file);
        let Components {
            node,
            slot,
            containers,
            volumes,
            docker_tls,
        } = local;
        let (nodes, own) = docker::NodeConnector::new(node, slot.clone());
        let metrics_access = node.query_context(slot.clone(), nodes.clone());
        let upgrade = Upgrade::server(
            Arc::clone(node),
            nodes.clone(),
            process.clone(),
            args.config,
            restart,
        );
        let backups = backup_service::server(Arc::clone(node), nodes.clone(), volumes.clone());
        let import = docker_import::server(nodes.clone(), volumes);
        let services = local_services(node, slot.clone(), nodes.clone())
            .with(|own| own.add_service(upgrade).add_service(backups))
            .with(|own| own.add_service(import));
        let dashboard = Dashboard::new(DashboardConfig {
            access: Arc::new(node.query_context(slot.clone(), nodes.clone())),
            services: docker::services(services.clone()),
            nodes: nodes.clone(),
            data_dir: args.data_dir.clone(),
            certificate: file.dashboard_certificate.zip(file.dashboard_key),
        });
        node.set_dashboard(&dashboard);
        dashboard.resume().await;

        let api = Api::new(
            docker::services(services.clone()),
            Some(containers.clone()),
            about,
        );
        let api = api.with_audit(Arc::downgrade(node));
        let api = Arc::new(api.with_nodes(nodes).with_events(slot.events()));
        let docker_clients = select(
            unix::incoming(listeners.docker, tunnels, own),
            docker_tls.clone().incoming(listeners.remote_docker),
        );
        let cluster_clients = select(
            unix::local(listeners.cluster),
            docker_tls.clone().incoming(listeners.remote_cluster),
        );
        let metrics = MetricsServer::new(Arc::clone(node), containers.clone(), metrics_access);
        let stop_grpc = CancellationToken::new();
        tokio::spawn(serve_grpc(listeners.grpc, services, stop_grpc.clone()));
        Self {
            stop_grpc,
            http: [
                tokio::spawn(serve_docker(docker_clients, Arc::clone(&api))),
                tokio::spawn(serve_cluster(cluster_clients, api)),
                tokio::spawn(metrics.serve(listeners.metrics)),
            ],
            usage_reporter: tokio::spawn(Arc::clone(node).measure(containers.clone())),
            _dashboard: dashboard,
        }
    }

    /// Stops the node, and then the servers. Does not wait for clients' streaming calls to end;
    /// they are closed when the process exits.
    pub(super) async fn stop(&self, local: &Components) {
        self.usage_reporter.abort();
        tokio::join!(
            local.node.backups.stop(),
            local.node.stop(),
            local.containers.close()
        );
        self.stop_grpc.cancel();
        self.http.iter().for_each(JoinHandle::abort);
    }
}

/// Serves gRPC on the local socket until `stop` is cancelled.
pub(crate) async fn serve_grpc(
    listener: LocalListener,
    services: LocalRouter,
    stop: CancellationToken,
) {
    let served = grpc_server()
        .max_frame_size(LOCAL_FRAME_MAX)
        .initial_stream_window_size(swarm_proto::windows::LOCAL)
        // A unix socket detects disconnects by itself. Pings would time out on a client
        // that is suspended or blocked on a pager.
        .http2_keepalive_interval(None)
        .layer(AuthorizeLayer::new())
        .serve_with_incoming_shutdown(services, listener.incoming(), stop.cancelled())
        .await;
    if let Err(error) = served {
        tracing::error!(%error, "the gRPC server on the local socket failed");
    }
}
