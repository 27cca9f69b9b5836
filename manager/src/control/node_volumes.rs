//! The `NodeVolumes` gRPC service: agents report their volumes, bind them and watch them.

mod watchers;

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use futures::stream::BoxStream;
use swarm_proto::NodeId;
use swarm_proto::defaults::MESSAGE_MAX;
use swarm_proto::v1::node_volumes_server::{NodeVolumes as NodeVolumesApi, NodeVolumesServer};
use swarm_proto::v1::{
    BindVolumeRequest, BindVolumeResponse, Node, StoreAction, VolumeAssignments, VolumeReport,
    VolumeReportResponse, WatchVolumesRequest,
};
use swarm_store::State;
use tokio::sync::Mutex;
use tonic::{Request, Response, Status};

use self::watchers::Watchers;
use super::Control;
use super::attachment::node_of;
use crate::volumes::bind::{Bind, Verdict};
use crate::volumes::copy::awaits_report;
use crate::volumes::report::Report;
use crate::volumes::{kept, uses};

/// Number of locks among which the nodes are distributed.
const LOCKS: usize = 256;

/// The `NodeVolumes` API of one manager.
pub(crate) struct NodeVolumes {
    control: Control,
    /// Serialises the writes for one node. Tasks that start together often bind the same volume,
    /// and would otherwise keep conflicting with each other.
    locks: [Mutex<()>; LOCKS],
    watchers: Arc<Watchers>,
}

impl NodeVolumes {
    pub(crate) fn new(control: Control) -> Self {
        Self {
            watchers: Arc::new(Watchers::new(
                Arc::clone(control.consensus.store()),
                control.stopping.clone(),
            )),
            control,
            locks: std::array::from_fn(|_| Mutex::new(())),
        }
    }

    /// Returns the loop that wakes the watches. It ends when the manager stops.
    pub(crate) fn watch_loop(&self) -> impl Future<Output = ()> + use<> {
        Arc::clone(&self.watchers).run()
    }

    /// Wraps the API in a gRPC server with the message size limit.
    pub(crate) fn into_server(self) -> NodeVolumesServer<Self> {
        NodeVolumesServer::new(self).max_decoding_message_size(MESSAGE_MAX)
    }

    /// Commits what `decide` returns for the calling node, as [`Control::write_decided`] does.
    async fn write_for<T>(
        &self,
        node_id: &NodeId,
        decide: impl Fn(&State, &Node) -> Result<(Vec<Vec<StoreAction>>, T), Status>,
    ) -> Result<T, Status> {
        let mut hasher = DefaultHasher::new();
        node_id.as_str().hash(&mut hasher);
        let lock = &self.locks[hasher.finish() as usize % LOCKS];
        let decide = |state: &State| decide(state, caller(state, node_id)?);
        self.control.write_decided(|| lock.lock(), decide).await
    }

    /// Logs that these copies on the node become volumes of their own. A report may list thousands,
    /// so only the first is named.
    fn log_duplicates(&self, node_id: &NodeId, ids: &[String]) {
        let state = self.control.consensus.store().state();
        if let Some(volume) = ids.first().and_then(|id| state.volume(id)) {
            tracing::warn!(
                volume = volume.name(),
                recorded_on = volume.hostname,
                also_on = state.hostname_of(node_id),
                count = ids.len(),
                "two nodes have a volume with the same identity; both are kept, and tasks stay with \
                 the recorded one unless you run `swarm volume adopt`"
            );
        }
    }

    /// Confirms that the recorded node of a volume is alive now, after the caller has claimed the
    /// same identity. The two are then different hosts. Its Ready status does not prove this: a
    /// host that leaves and joins again can report before its former node is marked Down.
    async fn confirm_alive(&self, holder: &str) -> Result<(), Status> {
        if (self.control.probe)(holder.into()).await {
            Ok(())
        } else {
            Err(Status::unavailable(format!(
                "a volume of this node is recorded on node {holder}, which does not respond but is \
                 not yet marked as down; try again"
            )))
        }
    }
}

/// Returns the calling node.
fn caller<'a>(state: &'a State, node_id: &NodeId) -> Result<&'a Node, Status> {
    let node = state.node(node_id).map(|node| &**node);
    node.ok_or_else(|| Status::permission_denied("this node is not a member of the cluster"))
}

impl NodeVolumesApi for NodeVolumes {
    async fn report_volumes(
        &self,
        request: Request<VolumeReport>,
    ) -> Result<Response<VolumeReportResponse>, Status> {
        let node_id = node_of(&request)?;
        let report = Report::new(request.into_inner())?;
        let spares = |state: &State, node: &Node| {
            let pass = report.decide_spares(state, node);
            Ok((pass.transactions, pass.has_more))
        };
        while report.concerns_spares(&self.control.consensus.store().state(), &node_id)
            && self.write_for(&node_id, spares).await?
        {}
        let decide = |state: &State, node: &Node| {
            let mut outcome = report.decide(state, node);
            Ok((std::mem::take(&mut outcome.transactions), outcome))
        };
        let outcome = self.write_for(&node_id, decide).await?;
        if let Some(holder) = &outcome.awaited {
            return Err(awaits_report(holder));
        }
        let mut duplicates = outcome.duplicates;
        for (holder, ids) in outcome.contested {
            self.confirm_alive(&holder).await?;
            duplicates.extend(ids);
        }
        self.log_duplicates(&node_id, &duplicates);
        Ok(Response::new(VolumeReportResponse { duplicates }))
    }

    async fn bind_volume(
        &self,
        request: Request<BindVolumeRequest>,
    ) -> Result<Response<BindVolumeResponse>, Status> {
        let node_id = node_of(&request)?;
        let task_id = request.get_ref().task_id.clone();
        let bind = Bind::new(request.into_inner())?;
        let decide = |state: &State, node: &Node| {
            let mut verdict = bind.decide(state, node)?;
            let transactions = match &mut verdict {
                Verdict::Granted(actions, _) => vec![std::mem::take(actions)],
                Verdict::Duplicate | Verdict::Contested(_) => Vec::new(),
            };
            Ok((transactions, verdict))
        };
        let (warning, duplicate) = match self.write_for(&node_id, decide).await? {
            Verdict::Granted(_, warning) => (warning, false),
            Verdict::Duplicate => (None, true),
            Verdict::Contested(holder) => {
                self.confirm_alive(&holder).await?;
                (None, true)
            }
        };
        let state = self.control.consensus.store().state();
        let mut response = BindVolumeResponse {
            warning,
            duplicate,
            ..BindVolumeResponse::default()
        };
        if let Some((task, node)) = state.task(&task_id).zip(state.node(&node_id)) {
            response.kept_hostname.clone_from(&task.kept_hostname);
            response.kept = kept::describe(&state, task);
            response.is_recent = bind.is_recent(&state, task);
            response.definition = bind.definition(&state, node).cloned();
            if task.keeps_data && task.run == 0 {
                let last = uses::last_run(&state, &task.service_id, task.slot, &node.id);
                response.predecessor_id = last.map(|it| it.id.clone()).unwrap_or_default();
            }
        }
        Ok(Response::new(response))
    }

    type WatchVolumesStream = BoxStream<'static, Result<VolumeAssignments, Status>>;

    async fn watch_volumes(
        &self,
        request: Request<WatchVolumesRequest>,
    ) -> Result<Response<Self::WatchVolumesStream>, Status> {
        let node_id = node_of(&request)?;
        caller(&*self.control.state().await?, &node_id)?;
        let staged_ids = request.into_inner().staged_ids;
        self.watchers.watch(node_id, staged_ids).map(Response::new)
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, StreamExt as _};
    use swarm_identity::{Caller, PeerIdentity};
    use swarm_proto::v1::{NodeRole, ObjectKind};
    use swarm_store::testing::{create, node, remove};
    use tonic::Code;

    use super::super::testing::Fixture;
    use super::*;
    use crate::volumes::testing::copy;

    /// Returns a cluster with the nodes n1 and n2, whose agents respond if `are_alive`.
    fn start(are_alive: bool) -> (Fixture, NodeVolumes) {
        let fixture = Fixture::new();
        fixture.write([create(node("n1", "")), create(node("n2", ""))]);
        let probe: crate::control::Probe = Arc::new(move |_| Box::pin(async move { are_alive }));
        let api = NodeVolumes::new(Control {
            probe,
            ..fixture.control.clone()
        });
        (fixture, api)
    }

    fn from<T>(node: &str, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.extensions_mut().insert(Caller::Peer(PeerIdentity {
            node_id: node.into(),
            role: NodeRole::Worker,
            cluster_id: "c1".into(),
            as_of: 0,
        }));
        request
    }

    async fn report(api: &NodeVolumes, node: &str, identity: &str) -> Result<usize, Code> {
        let report = VolumeReport {
            copies: vec![copy(identity, "data")],
            ..VolumeReport::default()
        };
        let response = api.report_volumes(from(node, report)).await;
        response
            .map(|done| done.get_ref().duplicates.len())
            .map_err(|status| status.code())
    }

    #[tokio::test]
    async fn a_copy_is_a_duplicate_only_if_the_recorded_node_responds() {
        for (are_alive, expected) in [(true, Ok(1)), (false, Err(Code::Unavailable))] {
            let (_fixture, api) = start(are_alive);
            assert_eq!(report(&api, "n1", "a").await, Ok(0));
            assert_eq!(report(&api, "n2", "a").await, expected);
        }
    }

    #[tokio::test]
    async fn a_watch_sends_only_the_changes_of_its_node_and_ends_with_it() {
        let (fixture, api) = start(true);
        let running = tokio::spawn(api.watch_loop());
        let watch = api
            .watch_volumes(from("n1", WatchVolumesRequest::default()))
            .await;
        let mut watch = watch.unwrap().into_inner();
        assert_eq!(watch.next().await.unwrap().unwrap().volumes, []);
        report(&api, "n2", "b").await.unwrap();
        tokio::task::yield_now().await;
        assert!(watch.next().now_or_never().is_none());
        report(&api, "n1", "a").await.unwrap();
        assert_eq!(watch.next().await.unwrap().unwrap().volumes.len(), 1);
        fixture.write([remove(ObjectKind::Node, "n1")]);
        watch.next().await.unwrap().unwrap_err();
        fixture.control.stopping.cancel();
        running.await.unwrap();
    }
}
