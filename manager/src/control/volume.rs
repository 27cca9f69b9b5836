//! The `VolumeControl` gRPC service, and the checks of a service's volumes.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_proto::metadata::{with_field, with_object};
use swarm_proto::v1::store_action::Action;
use swarm_proto::v1::volume_control_server::{VolumeControl, VolumeControlServer};
use swarm_proto::v1::{
    AdoptVolumeRequest, ClusterVolume, DataCopy, FailRestoreRequest, FailRestoreResponse,
    ForgetVolumeRequest, ForgetVolumeResponse, GetBackupCredentialsRequest,
    GetVolumeWarningsRequest, GetVolumeWarningsResponse, ListVolumesRequest, ListVolumesResponse,
    Object, ObjectKind, PlanRestoreRequest, RecordBackupRequest, RecordBackupResponse,
    S3Credentials, Service, StartRestoresRequest, StartRestoresResponse, StoreAction, Transaction,
    WatchRestoreRequest, object,
};
use swarm_store::State;
use tonic::{Code, Request, Response, Status, Streaming};

use super::page::Page;
use super::restores::{Steps, Versions};
use super::{Control, bounded, error, rights, written};
use crate::volumes::{admin, data_rule, kept, lookup, overlap, refusals, rivals, spares, warnings};

/// Maximum attempts of a write that conflicts with concurrent changes to volume records.
const ATTEMPTS: usize = 10;
/// Maximum number of volumes on one page of a list.
const PAGE_SIZE: u32 = 1000;
/// Maximum number of services in one request for warnings: as many as a stack can have.
const SERVICES_MAX: usize = 10_000;

impl Control {
    /// Returns the gRPC service for users' requests about volumes.
    #[must_use]
    pub fn volume_control(&self) -> VolumeControlServer<Self> {
        VolumeControlServer::new(self.clone())
    }

    /// Commits the transactions that `decide` returns, in order, and returns its other result.
    /// After a conflict, decides again on the new state. `ready` runs between each linearizable
    /// read and the decision, and its result is kept until that attempt ends.
    pub(super) async fn write_decided<T, Guard, Ready: Future<Output = Guard>>(
        &self,
        ready: impl Fn() -> Ready,
        decide: impl Fn(&State) -> Result<(Vec<Vec<StoreAction>>, T), Status>,
    ) -> Result<T, Status> {
        'attempts: for _ in 0..ATTEMPTS {
            self.state().await?;
            let _guard = ready().await;
            let (transactions, result) = decide(&self.consensus.store().state())?;
            for actions in transactions.into_iter().filter(|all| !all.is_empty()) {
                match self.write(actions).await {
                    Ok(_) => {}
                    Err(status) if is_conflict(&status) => continue 'attempts,
                    Err(status) => return Err(status),
                }
            }
            return Ok(result);
        }
        Err(Status::unavailable(
            "the record keeps changing concurrently; try again",
        ))
    }

    /// Refuses to write a service with a new mount whose options conflict with those of an existing
    /// volume, or that is one of the [`refusals`]. Ignores volumes outside the user's access scope.
    /// `file` has the names of the services that are deployed together.
    pub(super) fn check_volumes(
        &self,
        state: &Arc<State>,
        actions: &[StoreAction],
        file: &[&str],
    ) -> Result<(), Status> {
        let has_mounts = |it: &&Service| it.task_spec().is_some_and(|it| !it.mounts().is_empty());
        let services = Vec::from_iter(written_services(actions).filter(has_mounts));
        if services.is_empty() {
            return Ok(());
        }
        let after = self.in_scope(&applied(state, actions));
        for new in services {
            let old = state.service(&new.id).map(|old| &**old);
            let conflict = warnings::check_options(&after, old, new).err();
            let refusal = || refusals::check(&after, old, new, file).err();
            let refusal = || refusal().map(|it| format!("service {}: {it}", new.name()));
            if let Some(text) = conflict.or_else(refusal) {
                // A user who may not make the change at all gets that error instead.
                self.check_rights(state, actions)?;
                let refused =
                    with_field(Status::failed_precondition(text), "task.container.mounts");
                return Err(with_object(refused, ObjectKind::Service, new.name()));
            }
        }
        Ok(())
    }

    /// Returns the [`data_warnings`] that the services would have after `actions`.
    pub(super) fn writer_warnings(
        &self,
        state: &Arc<State>,
        actions: &[StoreAction],
    ) -> Vec<String> {
        let seen = self.in_scope(&applied(state, actions));
        written_services(actions)
            .flat_map(|service| data_warnings(&seen, service))
            .collect()
    }

    fn in_scope(&self, state: &Arc<State>) -> Arc<State> {
        match &self.principal {
            Some(principal) => rights::seen(Arc::clone(state), &principal.rights),
            None => Arc::clone(state),
        }
    }
}

/// Returns the state after `actions`, or `state` if it rejects them.
fn applied(state: &Arc<State>, actions: &[StoreAction]) -> Arc<State> {
    let transaction = Transaction {
        actions: actions.to_vec(),
        ..Transaction::default()
    };
    let after = state.apply(state.index() + 1, &transaction);
    after.map_or_else(|_| Arc::clone(state), |it| Arc::new(it.state))
}

/// Returns the warnings about concurrent writers, and about data that a change or a move leaves behind.
fn data_warnings(state: &State, service: &Service) -> Vec<String> {
    let name = service.name();
    let mut all = overlap::warnings(state, service);
    all.extend(warnings::replaced_volumes(state, service));
    all.extend(kept::dropped(state, service));
    if let Some(rival) = rivals::find(state, service) {
        all.push(format!("service {name}: {}: {}", rival.text, rival.remedy));
    }
    if let Some(risk) = data_rule::discarded_volumes(state, service) {
        all.push(format!("service {name}: {}: {}", risk.text, risk.remedy));
    }
    all
}

fn written_services(actions: &[StoreAction]) -> impl Iterator<Item = &Service> {
    actions.iter().filter_map(|action| match &action.action {
        Some(Action::Create(Object { object }) | Action::Update(Object { object })) => match object
        {
            Some(object::Object::Service(new)) => Some(new),
            _ => None,
        },
        _ => None,
    })
}

/// Whether a write failed because an object was changed, created or removed since it was read.
fn is_conflict(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Aborted | Code::AlreadyExists | Code::NotFound
    )
}

/// Returns the copies that match the request, and that no record lists.
fn unlisted_copies(state: &State, request: &ListVolumesRequest) -> Vec<DataCopy> {
    let (name, node) = (&request.r#ref, &request.node);
    let matching = spares::unlisted(state).filter(|it| {
        (name.is_empty() || [&it.name, &it.volume_name, &it.id].contains(&name))
            && (node.is_empty() || swarm_restore::refers_to_node(node, &it.node_id, &it.hostname))
    });
    let count = if request.page_token.is_empty() {
        PAGE_SIZE
    } else {
        0
    };
    matching.take(count as usize).cloned().collect()
}

impl VolumeControl for Control {
    type PlanRestoreStream = Steps;
    type WatchRestoreStream = Versions;

    async fn list_volumes(
        &self,
        request: Request<ListVolumesRequest>,
    ) -> Result<Response<ListVolumesResponse>, Status> {
        let control = self.seen_by(&request);
        let (state, request) = (control.state().await?, request.into_inner());
        let page = Page::of(PAGE_SIZE, &request.page_token)?;
        let found = lookup::matching(&state, &request.r#ref, &request.node)?.into_iter();
        let found = found.filter(|volume| volume.id.as_str() > page.after());
        let (mut volumes, next_page_token) = page.take(found.cloned(), |one| &one.id)?;
        let viewer = control.viewer();
        for volume in volumes.iter_mut().filter(|_| !control.is_admin()) {
            viewer.volume(volume);
            super::redact::backup_record(&mut volume.last_backup);
        }
        Ok(Response::new(ListVolumesResponse {
            volumes,
            next_page_token,
            copies: unlisted_copies(&state, &request),
        }))
    }

    async fn get_volume_warnings(
        &self,
        request: Request<GetVolumeWarningsRequest>,
    ) -> Result<Response<GetVolumeWarningsResponse>, Status> {
        let services = &request.get_ref().services;
        if services.len() > SERVICES_MAX {
            return Err(Status::invalid_argument(format!(
                "the request names {} services, more than the limit of {SERVICES_MAX}",
                services.len()
            )));
        }
        let state = self.seen_by(&request).state().await?;
        let mut ids = BTreeSet::new();
        let mut warnings = Vec::new();
        for reference in services {
            let id = state
                .resolve(ObjectKind::Service, reference)
                .map_err(error::resolve)?;
            if let Some(service) = state.service(&id).filter(|_| ids.insert(id)) {
                warnings.extend(warnings::of_service(&state, service));
                let spec = service.spec.iter();
                warnings.extend(spec.flat_map(|spec| super::binds::warnings(&state, spec)));
                warnings.extend(data_warnings(&state, service));
            }
        }
        bounded(GetVolumeWarningsResponse { warnings }).map(Response::new)
    }

    async fn adopt_volume(
        &self,
        request: Request<AdoptVolumeRequest>,
    ) -> Result<Response<ClusterVolume>, Status> {
        let decide = |state: &State| {
            let adoption = admin::adopt(state, request.get_ref())?;
            let id = adoption.id.clone();
            Ok((vec![adoption.into_actions(state)], id))
        };
        let control = self.changed_by(&request);
        let id = control.write_decided(|| async {}, decide).await?;
        let state = self.consensus.store().state();
        let volume = written(state.volume(&id), "volume", &id)?;
        Ok(Response::new(volume))
    }

    async fn plan_restore(
        &self,
        request: Request<Streaming<PlanRestoreRequest>>,
    ) -> Result<Response<Steps>, Status> {
        let control = self.seen_by(&request);
        control
            .plan_restores(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn start_restores(
        &self,
        request: Request<StartRestoresRequest>,
    ) -> Result<Response<StartRestoresResponse>, Status> {
        let control = self.changed_by(&request);
        control
            .begin_restores(request.get_ref())
            .await
            .map(Response::new)
    }

    async fn watch_restore(
        &self,
        request: Request<WatchRestoreRequest>,
    ) -> Result<Response<Versions>, Status> {
        let control = self.seen_by(&request);
        control
            .follow_restore(&request.get_ref().id)
            .await
            .map(Response::new)
    }

    async fn cancel_restore(
        &self,
        request: Request<FailRestoreRequest>,
    ) -> Result<Response<FailRestoreResponse>, Status> {
        self.changed_by(&request)
            .fail_restore(request.get_ref(), None)
            .await?;
        Ok(Response::new(FailRestoreResponse {}))
    }

    async fn record_backup(
        &self,
        request: Request<RecordBackupRequest>,
    ) -> Result<Response<RecordBackupResponse>, Status> {
        self.note_backup(request.get_ref()).await?;
        Ok(Response::new(RecordBackupResponse {}))
    }

    async fn get_backup_credentials(
        &self,
        _: Request<GetBackupCredentialsRequest>,
    ) -> Result<Response<S3Credentials>, Status> {
        self.backup_credentials().await.map(Response::new)
    }

    async fn forget_volume(
        &self,
        request: Request<ForgetVolumeRequest>,
    ) -> Result<Response<ForgetVolumeResponse>, Status> {
        let wanted = request.get_ref().volume.clone().unwrap_or_default();
        let decide = |state: &State| {
            admin::check_confirmed(state, &wanted, &request.get_ref().confirmed)?;
            let (actions, released) = admin::forget(state, &wanted)?;
            Ok((vec![actions], released))
        };
        let control = self.changed_by(&request);
        let released = control.write_decided(|| async {}, decide).await?;
        Ok(Response::new(ForgetVolumeResponse { released }))
    }
}

#[cfg(test)]
mod tests {
    use swarm_identity::Principal;
    use swarm_proto::v1::{PersonRole, RemoveNodeRequest, VolumeBinding, VolumeDetails};
    use swarm_store::Consensus as _;
    use swarm_store::testing::{create, node, observe};

    use super::super::testing::Fixture;
    use super::*;
    use crate::volumes::testing::{mounts, pairs, service};

    /// Returns a cluster in which team "shop" has a volume with a password on n1.
    fn fixture() -> Fixture {
        let fixture = Fixture::new();
        fixture.write([
            create(node("n1", "")),
            create(ClusterVolume {
                id: "v".to_owned(),
                node_id: "n1".to_owned(),
                bindings: vec![VolumeBinding {
                    service_name: "archive".to_owned(),
                    slot: 1,
                    ..VolumeBinding::default()
                }],
                details: Some(VolumeDetails {
                    name: "data".to_owned(),
                    labels: pairs(&[("team", "shop")]),
                    options: pairs(&[("o", "password=hunter2")]),
                    ..VolumeDetails::default()
                }),
                ..ClusterVolume::default()
            }),
        ]);
        fixture
    }

    #[tokio::test]
    async fn a_conflict_of_options_quotes_no_value() {
        let fixture = fixture();
        let mut db = service("db", "data");
        mounts(&mut db)[0].volume_options = pairs(&[("o", "ro")]);
        let refused = fixture.create_service(db.spec.unwrap()).await.unwrap_err();
        let text = refused.message();
        assert!(text.contains("(option o has another value)"), "{text}");
    }

    #[test]
    fn a_limited_user_sees_only_the_volumes_of_the_team() {
        let state = fixture().consensus.store().state();
        for (team, count) in [("shop", 1), ("blog", 0)] {
            let mut user = Principal::admin("dan");
            user.rights.set_role(PersonRole::Deploy);
            user.rights.labels = pairs(&[("team", team)]);
            let seen = rights::seen(Arc::clone(&state), &user.rights);
            assert_eq!(lookup::matching(&seen, "data", "").unwrap().len(), count);
        }
    }

    #[tokio::test]
    async fn not_even_a_forced_removal_of_a_node_gives_up_its_volumes() {
        for force in [false, true] {
            let fixture = fixture();
            fixture.write([observe("n1", swarm_proto::v1::NodeState::Down)]);
            let r#ref = "n1".to_owned();
            let removal = fixture
                .control
                .remove_node(RemoveNodeRequest { r#ref, force });
            removal.await.unwrap();
            let state = fixture.consensus.store().state();
            assert!(state.volume("v").unwrap().is_bound_to("archive", 1));
        }
    }
}
