//! Tests of reporting, binding and anonymous volumes, with the real volume store.

use futures::stream::BoxStream;
use swarm_engine::copies::{Assignment, VolumeCopies};
use swarm_engine::{Containers, ContainersConfig};
use swarm_proto::v1::node_volumes_server::NodeVolumes;
use swarm_proto::v1::tasks_server::Tasks;
use swarm_proto::v1::{
    BindVolumeRequest, BindVolumeResponse, ForgottenRequest, ForgottenResponse, GetTaskFileRequest,
    GetTaskFileResponse, Mount, MountType, Reason, ReportUsageResponse, UsageReport, Volume,
    VolumeAssignments, VolumeReport, VolumeReportResponse, VolumeRole, WatchVolumesRequest,
};
use swarm_proto::volume_record::{EMPTY_COPY, volume_id};

use super::*;

/// The requests that the manager has received, and its configured responses.
#[derive(Clone, Debug, Default)]
struct Book {
    reports: Vec<VolumeReport>,
    binds: Vec<BindVolumeRequest>,
    history_checks: u32,
    bind_error: Option<Status>,
    duplicates: Vec<String>,
    forgotten: Vec<String>,
}

/// The manager's side of the requests about volumes.
#[derive(Default)]
pub(super) struct Records(watch::Sender<Book>);

impl Records {
    async fn until(&self, fact: impl FnMut(&Book) -> bool) -> Book {
        let mut book = self.0.subscribe();
        let found = tokio::time::timeout(Duration::from_secs(20), book.wait_for(fact)).await;
        found.unwrap().unwrap().clone()
    }
}

impl NodeVolumes for Records {
    type WatchVolumesStream = BoxStream<'static, Result<VolumeAssignments, Status>>;

    async fn report_volumes(
        &self,
        call: Call<VolumeReport>,
    ) -> Result<Response<VolumeReportResponse>, Status> {
        let duplicates = self.0.borrow().duplicates.clone();
        self.0
            .send_modify(|book| book.reports.push(call.into_inner()));
        Ok(Response::new(VolumeReportResponse { duplicates }))
    }

    async fn bind_volume(
        &self,
        call: Call<BindVolumeRequest>,
    ) -> Result<Response<BindVolumeResponse>, Status> {
        let request = call.into_inner();
        let warning = request.created.then(|| Reason {
            code: EMPTY_COPY.to_owned(),
            message: "empty".to_owned(),
            ..Reason::default()
        });
        self.0.send_modify(|book| book.binds.push(request));
        match self.0.borrow().bind_error.clone() {
            Some(status) => Err(status),
            None => Ok(Response::new(BindVolumeResponse {
                warning,
                ..BindVolumeResponse::default()
            })),
        }
    }

    async fn watch_volumes(
        &self,
        _: Call<WatchVolumesRequest>,
    ) -> Result<Response<Self::WatchVolumesStream>, Status> {
        Ok(Response::new(futures::stream::pending().boxed()))
    }
}

impl Tasks for Records {
    async fn forgotten(
        &self,
        _: Call<ForgottenRequest>,
    ) -> Result<Response<ForgottenResponse>, Status> {
        let task_ids = self.0.borrow().forgotten.clone();
        self.0.send_modify(|book| book.history_checks += 1);
        Ok(Response::new(ForgottenResponse {
            task_ids,
            service_ids: Vec::new(),
        }))
    }

    async fn await_successor(
        &self,
        _: Call<swarm_proto::v1::AwaitSuccessorRequest>,
    ) -> Result<Response<swarm_proto::v1::AwaitSuccessorResponse>, Status> {
        Err(Status::unimplemented("no task is restarted here"))
    }

    async fn report_access(
        &self,
        _: Call<swarm_proto::v1::ReportAccessRequest>,
    ) -> Result<Response<swarm_proto::v1::ReportAccessResponse>, Status> {
        Err(Status::unimplemented("no user enters a task here"))
    }

    async fn report_usage(
        &self,
        _: Call<UsageReport>,
    ) -> Result<Response<ReportUsageResponse>, Status> {
        Ok(Response::new(ReportUsageResponse::default()))
    }

    async fn get_file(
        &self,
        _: Call<GetTaskFileRequest>,
    ) -> Result<Response<GetTaskFileResponse>, Status> {
        Err(Status::not_found("no such file"))
    }
}

impl Rig {
    async fn store(&self) -> Containers {
        let config = ContainersConfig::new(
            self.dir.path().to_owned(),
            self.dir.path().join("plugins"),
            self.runtime.clone(),
            self.dataplane.clone(),
        );
        Containers::open(config).await.unwrap()
    }

    /// Starts an agent with the volumes of `store`, and assigns `tasks` to it.
    async fn agent_with(&self, store: &Containers, revision: u64, tasks: Vec<Change>) -> Agent {
        self.manager
            .offer(revision, [vec![network()], tasks].concat());
        let addr = self.manager.addr.lock().clone();
        let config = AgentConfig {
            volumes: Arc::new(store.clone()),
            ..self.config(vec![addr])
        };
        Agent::start(config).await.unwrap()
    }

    async fn status(&self, task: &str, fact: impl Fn(&TaskStatus) -> bool) -> TaskStatus {
        let received = self
            .manager
            .received(|all| all.last(task).is_some_and(&fact));
        received.await.last(task).unwrap().clone()
    }

    async fn reaches(&self, task: &str, state: TaskState) -> TaskStatus {
        self.status(task, |status| status.state() == state).await
    }

    async fn waits_for(&self, task: &str, what: &str) {
        let says = |reason: &Reason| reason.message.contains(what);
        self.status(task, |status| status.reason.as_ref().is_some_and(says))
            .await;
    }

    fn fail_binds(&self, error: Option<Status>) {
        self.manager
            .records
            .0
            .send_modify(|book| book.bind_error = error);
    }
}

/// Returns a task that mounts the volume "data".
fn user(id: &str, slot: u64, desired: TaskState) -> Change {
    let mut task = task(id, slot, desired);
    let container = task.spec.as_mut().unwrap().container.as_mut().unwrap();
    container.mounts.push(Mount {
        r#type: MountType::Volume.into(),
        source: "data".to_owned(),
        target: "/data".to_owned(),
        ..Mount::default()
    });
    Change::Task(task)
}

fn data() -> Volume {
    Volume {
        name: "data".to_owned(),
        ..Volume::default()
    }
}

/// Returns the record of the volume "data", with its identity.
fn stored(store: &Containers) -> Volume {
    TaskVolumes::find(store, "data").unwrap()
}

async fn give_role(store: &Containers, role: VolumeRole) {
    let assignment = Assignment {
        role,
        moved_to: "h2".to_owned(),
        ..Assignment::default()
    };
    store.assign("data", assignment).await.unwrap();
}

#[tokio::test]
async fn changes_are_reported_and_the_responses_are_acted_on() {
    let rig = Rig::new().await;
    let (store, records) = (rig.store().await, &rig.manager.records);
    store.create_volume(data()).await.unwrap();
    let first = stored(&store).id();
    records
        .0
        .send_modify(|book| book.duplicates = vec![first.clone()]);
    let _agent = rig.agent_with(&store, 1, Vec::new()).await;
    let is_renewed = |report: &VolumeReport| volume_id(&report.copies[0].identity) != first;
    records
        .until(|book| book.reports.iter().any(is_renewed))
        .await;

    let second = stored(&store).id();
    store.remove_volume("data", false).await.unwrap();
    let has_removal = |report: &VolumeReport| report.removed.contains(&second);
    records
        .until(|book| book.reports.iter().any(has_removal))
        .await;
    // The next report shows that the removal was acknowledged.
    store.create_volume(data()).await.unwrap();
    let is_current = |report: &VolumeReport| {
        report.removed.is_empty()
            && report
                .copies
                .iter()
                .any(|copy| ![&first, &second].contains(&&volume_id(&copy.identity)))
    };
    records
        .until(|book| book.reports.iter().any(is_current))
        .await;
}

#[tokio::test]
async fn tasks_that_share_a_new_volume_keep_the_warning_across_a_restart() {
    let rig = Rig::new().await;
    let store = rig.store().await;
    let tasks = || {
        vec![
            user("a", 1, TaskState::Running),
            user("b", 2, TaskState::Running),
        ]
    };
    let agent = rig.agent_with(&store, 1, tasks()).await;
    rig.reaches("a", TaskState::Running).await;
    rig.reaches("b", TaskState::Running).await;
    let binds = rig.manager.records.0.borrow().binds.clone();
    assert_eq!(binds[0].copy, None);
    let creator = stored(&store).created_for;
    let before = rig.reaches(&creator, TaskState::Running).await;
    assert_eq!(before.reason.as_ref().unwrap().code, EMPTY_COPY);

    agent.stop().await;
    let _agent = rig.agent_with(&store, 2, tasks()).await;
    let after = rig.status(&creator, |status| status.order > before.order);
    assert_eq!(after.await.reason, before.reason);
}

#[tokio::test]
async fn a_refused_task_creates_no_volume() {
    let rig = Rig::new().await;
    let store = rig.store().await;
    rig.fail_binds(Some(Status::failed_precondition("the data is on h2")));
    let _agent = rig
        .agent_with(&store, 1, vec![user("a", 1, TaskState::Running)])
        .await;
    let status = rig.reaches("a", TaskState::Rejected).await;
    assert_eq!(status.err, "the data is on h2");
    assert!(store.volumes().is_empty());
}

#[tokio::test]
async fn a_task_that_waits_for_a_manager_says_so_and_can_be_shut_down() {
    let rig = Rig::new().await;
    let store = rig.store().await;
    rig.fail_binds(Some(Status::unavailable("no leader")));
    let tasks = [("a", 1), ("b", 2)].map(|(id, slot)| user(id, slot, TaskState::Running));
    let tasks = [&tasks[..], &[one("c", 3)]].concat();
    let _agent = rig.agent_with(&store, 1, tasks).await;
    rig.reaches("c", TaskState::Running).await;
    rig.waits_for("a", "waiting for a manager").await;
    let stop = vec![user("a", 1, TaskState::Shutdown)];
    let stop = set(AssignmentsType::Incremental, 1, 2, stop);
    rig.manager.send(FromManager::Assignments(stop)).await;
    rig.reaches("a", TaskState::Shutdown).await;
    rig.fail_binds(None);
    rig.reaches("b", TaskState::Running).await;
}

#[tokio::test]
async fn a_task_waits_for_the_end_of_a_move_and_then_for_consent() {
    let rig = Rig::new().await;
    let store = rig.store().await;
    rig.fail_binds(Some(Status::unimplemented("")));
    store.create_volume(data()).await.unwrap();
    give_role(&store, VolumeRole::Frozen).await;
    let _agent = rig
        .agent_with(&store, 1, vec![user("a", 1, TaskState::Running)])
        .await;
    rig.waits_for("a", "the move of volume data to node h2")
        .await;
    give_role(&store, VolumeRole::Active).await;
    rig.waits_for("a", "waiting for a manager").await;
    rig.fail_binds(None);
    rig.reaches("a", TaskState::Running).await;
}

#[tokio::test]
async fn a_task_waits_for_a_staged_copy_and_gets_no_superseded_one() {
    let rig = Rig::new().await;
    let store = rig.store().await;
    store.create_volume(data()).await.unwrap();
    let old = stored(&store);
    give_role(&store, VolumeRole::Superseded).await;
    let arriving = Volume {
        generation: 2,
        ..old
    };
    store.stage(arriving).await.unwrap();
    let _agent = rig
        .agent_with(&store, 1, vec![user("a", 1, TaskState::Running)])
        .await;
    rig.waits_for("a", "to be moved or restored").await;
    store.promote("data").await.unwrap();
    assert_eq!(rig.reaches("a", TaskState::Running).await.reason, None);
    let binds = rig.manager.records.0.borrow().binds.clone();
    assert_eq!(binds[0].copy.as_ref().unwrap().generation, 2);
}

#[tokio::test]
async fn an_image_volume_is_kept_until_its_task_leaves_the_history() {
    let rig = Rig::new().await;
    let (store, records) = (rig.store().await, &rig.manager.records);
    rig.runtime
        .change(|state| state.volumes = vec!["/var/lib/db".to_owned()]);
    let agent = rig.agent_with(&store, 1, vec![one("a", 1)]).await;
    rig.reaches("a", TaskState::Running).await;
    let config = rig.runtime.state().containers["a"].config.clone();
    assert_eq!(config.spec.mounts[0].target, "/var/lib/db");
    assert_eq!(config.filled[0].volume, store.volumes()[0].path);
    assert_eq!(agent.tasks()[0].image_volumes[0].target, "/var/lib/db");

    agent.stop().await;
    let _agent = rig.agent_with(&store, 2, Vec::new()).await;
    records.until(|book| book.history_checks > 1).await;
    store.prune_volumes(|_| true).await.unwrap();
    assert_eq!(store.volumes().len(), 1);
    records
        .0
        .send_modify(|book| book.forgotten = vec!["a".to_owned()]);
    let is_empty = |report: &VolumeReport| report.copies.is_empty();
    records
        .until(|book| book.reports.last().is_some_and(is_empty))
        .await;
    assert!(store.volumes().is_empty());
}
