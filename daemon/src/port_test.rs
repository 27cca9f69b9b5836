//! Tests the UDP port of the overlays between a node that joins and its manager.
//!
//! No tunnel exists before a task needs it, so a blocked port would otherwise show only then.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _};
use swarm_identity::{Caller, Identity};
use swarm_manager::reachability::tunnel_endpoints;
use swarm_network::host::port_probe::Carrier;
use swarm_proto::NodeId;
use swarm_proto::network::parse_endpoint;
use swarm_proto::v1::port_test_client::PortTestClient;
use swarm_proto::v1::port_test_server::{PortTest, PortTestServer};
use swarm_proto::v1::{EncryptionStage, PortTestRequest, PortTestResponse};
use swarm_store::{State, Store};
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use crate::host::Host;

/// How long the node waits for the manager's response, and then for its datagrams.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);

/// Tests the port with the manager at `addr`. Returns a warning if it is blocked.
pub(crate) async fn run(
    host: &dyn Host,
    identity: &Arc<Identity>,
    addr: &str,
) -> Result<Option<String>> {
    let token = rand::random();
    let probe = host.probe_port(token).context("cannot open a raw socket")?;
    let mut client = PortTestClient::new(identity.channel(addr)?);
    let begin = async {
        let mut call = client.answer(PortTestRequest { token }).await?.into_inner();
        let manager = call
            .message()
            .await?
            .context("the manager sent no response")?;
        anyhow::Ok((call, manager))
    };
    // The manager answers while the call is open.
    let (_call, manager) = timeout(STEP_TIMEOUT, begin).await??;
    let port = u16::try_from(manager.port)?;
    let endpoints = manager.endpoints.iter().map(|text| text.parse());
    let endpoints: Vec<SocketAddr> = endpoints.collect::<Result<_, _>>()?;
    let first = endpoints
        .first()
        .context("the manager has no data-path address")?;
    if let Ok(reached) = timeout(STEP_TIMEOUT, probe.reach(port, &endpoints)).await {
        return Ok(reached.map(|()| None)?);
    }
    let warning = format!(
        "UDP port {port} is blocked between this node and the manager {} ({}), so their containers \
         cannot reach each other directly: let that port through every firewall between the nodes",
        manager.hostname,
        first.ip()
    );
    tracing::warn!("{warning}");
    Ok(Some(warning))
}

/// Implements the `PortTest` gRPC service for one manager.
pub(crate) struct Service {
    host: Arc<dyn Host>,
    store: Arc<Store>,
    own: NodeId,
}

pub(crate) fn service(
    host: Arc<dyn Host>,
    store: Arc<Store>,
    own: NodeId,
) -> PortTestServer<Service> {
    PortTestServer::new(Service { host, store, own })
}

/// Returns the addresses at which the node `id` may receive on `port`.
fn endpoints(state: &State, id: &str, port: u16) -> Vec<SocketAddr> {
    let listed = state.node(id).map(|node| tunnel_endpoints(node));
    let listed = listed.iter().flatten();
    listed
        .filter_map(|text| parse_endpoint(text, port))
        .collect()
}

impl PortTest for Service {
    type AnswerStream = BoxStream<'static, Result<PortTestResponse, Status>>;

    async fn answer(
        &self,
        request: Request<PortTestRequest>,
    ) -> Result<Response<Self::AnswerStream>, Status> {
        let caller = Caller::of(&request);
        let peer = caller.peer();
        let node =
            peer.ok_or_else(|| Status::permission_denied("only a node may test the port"))?;
        let node = node.node_id.clone();
        let state = self.store.state();
        let cluster = state.cluster();
        let cluster = cluster.ok_or_else(|| Status::unavailable("the manager is starting"))?;
        let port = cluster.overlay_port();
        let carrier = match cluster.encryption_goal() {
            EncryptionStage::On => Carrier::WireGuard,
            _ => Carrier::Vxlan,
        };
        let probe = self.host.probe_port(request.get_ref().token)?;
        let own = endpoints(&state, self.own.as_str(), port);
        let response = PortTestResponse {
            hostname: state.hostname_of(self.own.as_str()).to_owned(),
            port: port.into(),
            endpoints: own.iter().map(ToString::to_string).collect(),
        };
        let store = Arc::clone(&self.store);
        let answers = async move {
            // The node's addresses arrive with its first session.
            let answers = probe.answer(port, carrier, || endpoints(&store.state(), &node, port));
            let error = timeout(2 * STEP_TIMEOUT, answers).await.ok()?;
            Some(Err(error.into()))
        };
        let rest = answers.into_stream().filter_map(std::future::ready);
        Ok(Response::new(
            stream::iter([Ok(response)]).chain(rest).boxed(),
        ))
    }
}
