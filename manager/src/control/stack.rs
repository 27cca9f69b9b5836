//! Stacks: all objects of a file at once, all or nothing, with a way back.
//!
//! What is to be done is planned on a copy of the state ([`plan`]), then written as one transaction. One that is larger
//! than an entry of the log goes there in parts, which are applied together.

mod plan;

pub use plan::differences;

use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use swarm_proto::defaults::TRANSACTION_MAX;
use swarm_proto::id::random_id;
use swarm_proto::v1::stack_part::Part;
use swarm_proto::v1::{
    ApplyStaged, GetStackHistoryRequest, ObjectKind, StackDeployment, StackHistory, StackPart,
    StackPlan, StackRevision, StagedPart, StoreAction, UndoStackRequest, object, store_action,
};
use swarm_store::State;
use tonic::{Code, Status, Streaming};

use self::plan::{Planned, Wanted};
use super::references::Budget;
use super::{Control, create, remove};
use crate::clock::since_epoch;

/// Deployments of a stack that can be taken back.
const KEPT: u64 = 10;
/// Largest stack, encoded, and most of its objects.
const STACK_MAX: usize = 64 << 20;
const OBJECTS_MAX: usize = 10_000;
/// Bytes of a part of a transaction, if no single action is larger.
const PART: usize = 512 << 10;
/// A part that is older belongs to nobody any more.
const ABANDONED: Duration = Duration::from_secs(600);
/// What is kept of a stack that is gone is forgotten after this time.
const FORGOTTEN: Duration = Duration::from_secs(30 * 24 * 3600);
/// A plan is made again so often when somebody changes one of its objects at the same time.
const ATTEMPTS: usize = 10;

impl Control {
    pub(super) async fn deploy_stack(
        &self,
        mut parts: Streaming<StackPart>,
    ) -> Result<StackPlan, Status> {
        let mut wanted = Wanted::default();
        let (mut bytes, mut count) = (0, 0);
        while let Some(StackPart { part }) = parts.message().await? {
            let part =
                part.ok_or_else(|| Status::invalid_argument("a part of the stack is empty"))?;
            bytes += match &part {
                Part::Head(_) => 0,
                Part::Network(spec) => spec.encoded_len(),
                Part::Secret(spec) | Part::Config(spec) => spec.encoded_len(),
                Part::Service(spec) => spec.encoded_len(),
            };
            count += 1;
            if bytes > STACK_MAX || count > OBJECTS_MAX {
                return Err(Status::resource_exhausted(format!(
                    "the stack is larger than {} MiB or has more than {OBJECTS_MAX} objects: make two of it",
                    STACK_MAX >> 20
                )));
            }
            wanted.add(part);
        }
        wanted.check()?;
        self.carry_out(&wanted.stack, wanted.dry_run, 0, |state, now, budget| {
            wanted.plan(state, now, budget)
        })
        .await
    }

    pub(super) async fn undo_stack(&self, request: UndoStackRequest) -> Result<StackPlan, Status> {
        let state = self.state().await?;
        let undone = plan::last_to_undo(&state, &request.name)?;
        self.carry_out(
            &request.name,
            request.dry_run,
            undone,
            |state, now, budget| plan::back(state, &request.name, undone, now, budget),
        )
        .await
    }

    pub(super) async fn get_stack_history(
        &self,
        request: GetStackHistoryRequest,
    ) -> Result<StackHistory, Status> {
        let state = self.state().await?;
        let mut deployments: Vec<StackDeployment> = Vec::new();
        for kept in plan::revisions(&state, &request.name) {
            let objects = kept.changes.iter();
            let objects = objects.map(|change| format!("{} {}", change.kind, change.name));
            match deployments
                .last_mut()
                .filter(|last| last.number == kept.number)
            {
                Some(last) => last.objects.extend(objects),
                None => deployments.push(StackDeployment {
                    number: kept.number,
                    at: kept.meta.and_then(|meta| meta.created_at),
                    undoes: kept.undoes,
                    objects: objects.collect(),
                }),
            }
        }
        Ok(StackHistory { deployments })
    }

    /// Plans, and writes what was planned with the way back from it. `undoes` is the deployment that is taken back.
    async fn carry_out(
        &self,
        stack: &str,
        dry_run: bool,
        undoes: u64,
        plan: impl Fn(&Arc<State>, Duration, &mut Budget) -> Result<Planned, Status>,
    ) -> Result<StackPlan, Status> {
        let mut budget = Budget::default();
        for attempt in 1.. {
            let state = self.state().await?;
            state.allows(5).map_err(Status::failed_precondition)?;
            if let Some(person) = &self.person {
                super::rights::check_stack(&state, person, stack)?;
            }
            let now = (self.clock)();
            let mut planned = plan(&state, now, &mut budget)?;
            // Also for a dry run, and before any part is staged.
            self.check_rights(&state, &planned.actions)?;
            self.record_claims(&state, &mut planned.actions, undoes != 0);
            // Taking back what cannot be had back is a deployment, too: the one before is next.
            if dry_run || (planned.actions.is_empty() && undoes == 0) {
                return Ok(planned.shown(&state, 0));
            }
            let number = plan::last_revision(&state, &planned.stack) + 1;
            planned.remember(&state, number, undoes);
            let forgotten = plan::forgotten(&state, now.saturating_sub(FORGOTTEN)).into_iter();
            let forgotten = forgotten.filter(|kept| kept.stack != planned.stack);
            let forgotten = forgotten.map(|kept| remove(ObjectKind::StackRevision, &kept.id, 0));
            planned.actions.extend(forgotten);
            let actions = std::mem::take(&mut planned.actions);
            match self.write_all(&state, actions, now).await {
                Err(status) if status.code() == Code::Aborted && attempt < ATTEMPTS => {}
                written => return Ok(planned.shown(&*written?, number)),
            }
        }
        unreachable!("the last attempt returns")
    }

    /// One transaction, whatever its size.
    async fn write_all(
        &self,
        state: &State,
        actions: Vec<StoreAction>,
        now: Duration,
    ) -> Result<Arc<State>, Status> {
        let size: usize = actions.iter().map(|action| action.encoded_len() + 8).sum();
        if size < TRANSACTION_MAX - 1024 {
            return self.commit(actions).await;
        }
        let abandoned = state.staged_parts().filter(|part| {
            let made = part.meta.and_then(|meta| meta.created_at);
            made.is_none_or(|made| since_epoch(&made) + ABANDONED < now)
        });
        let abandoned: Vec<String> = abandoned.map(|part| part.id.clone()).collect();
        self.remove_parts(&abandoned).await;
        let mut ids = Vec::new();
        let written = async {
            for actions in in_parts(actions) {
                let id = random_id();
                ids.push(id.clone());
                let part = StagedPart {
                    id,
                    actions,
                    ..StagedPart::default()
                };
                self.write(vec![create(object::Object::StagedPart(part))])
                    .await?;
            }
            let all = store_action::Action::ApplyStaged(ApplyStaged { ids: ids.clone() });
            self.write(vec![StoreAction { action: Some(all) }]).await
        };
        let written = written.await;
        // Of one whose fate is not known, the parts are there if it was not applied.
        if written.is_err() {
            self.remove_parts(&ids).await;
        }
        written
    }

    /// Those that cannot be removed now are removed with the next large transaction.
    async fn remove_parts(&self, ids: &[String]) {
        for id in ids {
            let _ = self
                .write(vec![remove(ObjectKind::StagedPart, id, 0)])
                .await;
        }
    }
}

fn in_parts(actions: Vec<StoreAction>) -> Vec<Vec<StoreAction>> {
    let mut parts: Vec<Vec<StoreAction>> = Vec::new();
    let mut size = usize::MAX;
    for action in actions {
        let length = action.encoded_len();
        if size.saturating_add(length) > PART {
            parts.push(Vec::new());
            size = 0;
        }
        size += length;
        parts.last_mut().expect("one was just added").push(action);
    }
    parts
}

impl Planned {
    /// Adds what the objects were before to the actions, and forgets the oldest deployments.
    fn remember(&mut self, state: &State, number: u64, undoes: u64) {
        let stack = self.stack.clone();
        let revision = |part| StackRevision {
            id: random_id(),
            stack: stack.clone(),
            number,
            part,
            undoes,
            ..StackRevision::default()
        };
        let mut part = 0;
        let mut size = usize::MAX;
        let mut kept: Vec<StackRevision> = Vec::new();
        for change in std::mem::take(&mut self.changes) {
            let length = change.encoded_len();
            if size.saturating_add(length) > PART {
                kept.push(revision(part));
                part += 1;
                size = 0;
            }
            size += length;
            kept.last_mut()
                .expect("one was just added")
                .changes
                .push(change);
        }
        if kept.is_empty() {
            kept.push(revision(0));
        }
        let new = kept.into_iter().map(object::Object::StackRevision);
        self.actions.extend(new.map(create));
        let old = plan::revisions(state, &self.stack).into_iter();
        let old = old.filter(|old| old.number + KEPT <= number);
        self.actions
            .extend(old.map(|old| remove(ObjectKind::StackRevision, &old.id, 0)));
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{
        Annotations, FileReference, FileSpec, NetworkAttachmentConfig, NetworkSpec, ServiceSpec,
        StackAction, StackHead,
    };
    use swarm_store::Consensus as _;

    use super::super::testing::{Bench, service_spec};
    use super::*;

    fn named(name: &str) -> Option<Annotations> {
        Some(Annotations {
            name: name.to_owned(),
            ..Annotations::default()
        })
    }

    fn head(prune: bool) -> Part {
        Part::Head(StackHead {
            name: "shop".to_owned(),
            prune,
            dry_run: false,
        })
    }

    fn network(name: &str) -> Part {
        Part::Network(NetworkSpec {
            annotations: named(name),
            ..NetworkSpec::default()
        })
    }

    fn secret(name: &str, data: &str) -> Part {
        Part::Secret(FileSpec {
            annotations: named(name),
            data: data.as_bytes().to_vec().into(),
            ..FileSpec::default()
        })
    }

    fn service(name: &str, image: &str) -> ServiceSpec {
        let mut spec = service_spec(name);
        let task = spec.task.as_mut().unwrap();
        task.networks = vec![NetworkAttachmentConfig {
            target: "shop_default".to_owned(),
            ..NetworkAttachmentConfig::default()
        }];
        let container = task.container.as_mut().unwrap();
        container.image = image.to_owned();
        container.secrets = vec![FileReference {
            name: "shop_password".to_owned(),
            ..FileReference::default()
        }];
        spec
    }

    async fn deploy(bench: &Bench, parts: Vec<Part>) -> Result<StackPlan, Status> {
        let mut wanted = Wanted::default();
        parts.into_iter().for_each(|part| wanted.add(part));
        wanted.check()?;
        let plan = |state: &Arc<State>, now, budget: &mut Budget| wanted.plan(state, now, budget);
        bench.control.carry_out("shop", false, 0, plan).await
    }

    async fn undo(bench: &Bench) -> Result<StackPlan, Status> {
        let request = UndoStackRequest {
            name: "shop".to_owned(),
            dry_run: false,
        };
        bench.control.undo_stack(request).await
    }

    fn steps(plan: &StackPlan, of: StackAction) -> Vec<&str> {
        let steps = plan.steps.iter().filter(|step| step.action() == of);
        steps.map(|step| step.name.as_str()).collect()
    }

    fn image(bench: &Bench, name: &str) -> Option<String> {
        let state = bench.consensus.store().state();
        let spec = state.service_by_name(name)?.spec.clone()?;
        Some(spec.task.as_ref()?.container.as_ref()?.image.clone())
    }

    #[tokio::test]
    async fn a_stack_is_deployed_changed_and_taken_back_as_a_whole() {
        let bench = Bench::new();
        let file = |image: &str| {
            vec![
                head(true),
                network("shop_default"),
                secret("shop_password", "hunter2"),
                Part::Service(service("shop_web", image)),
            ]
        };
        let first = deploy(&bench, file("nginx:1")).await.unwrap();
        assert_eq!(
            steps(&first, StackAction::Create),
            ["shop_default", "shop_password", "shop_web"]
        );
        let again = deploy(&bench, file("nginx:1")).await.unwrap();
        assert_eq!(
            (again.revision, steps(&again, StackAction::Keep).len()),
            (0, 3)
        );

        // Another image, one more service.
        let mut changed = file("nginx:2");
        changed.push(Part::Service(service("shop_db", "postgres")));
        let second = deploy(&bench, changed).await.unwrap();
        assert_eq!(steps(&second, StackAction::Update), ["shop_web"]);
        assert_eq!(second.revision, 2);
        let back = undo(&bench).await.unwrap();
        assert_eq!(steps(&back, StackAction::Remove), ["shop_db"]);
        assert_eq!(image(&bench, "shop_web").as_deref(), Some("nginx:1"));
        assert_eq!(image(&bench, "shop_db"), None);

        // All of it goes, and the services come back; what a secret was nobody knows.
        let gone = deploy(&bench, vec![head(true)]).await.unwrap();
        assert_eq!(steps(&gone, StackAction::Remove).len(), 3);
        let refused = undo(&bench).await.unwrap_err();
        assert!(refused.message().contains("shop_password"), "{refused}");
        let before = bench.objects().len();
        let missing = vec![head(false), Part::Service(service("shop_web", "nginx:1"))];
        assert!(deploy(&bench, missing).await.is_err());
        assert_eq!(bench.objects().len(), before, "nothing half-made");
    }

    #[tokio::test]
    async fn a_stack_that_is_larger_than_a_transaction_is_applied_at_once() {
        let bench = Bench::new();
        let config = |number: usize| {
            Part::Config(FileSpec {
                annotations: named(&format!("shop_config{number}")),
                data: vec![b'x'; 400 << 10].into(),
                ..FileSpec::default()
            })
        };
        let mut parts = vec![head(false)];
        parts.extend((0..8).map(config));
        let index = bench.consensus.store().state().index();
        let plan = deploy(&bench, parts).await.unwrap();
        assert_eq!(steps(&plan, StackAction::Create).len(), 8);
        let state = bench.consensus.store().state();
        assert!(state.index() > index + 3, "it went in parts");
        assert_eq!(state.staged_parts().count(), 0);
        let versions = (0..8).map(|number| {
            let id = state.resolve(ObjectKind::Config, &format!("shop_config{number}"));
            state.config(&id.unwrap()).unwrap().version()
        });
        let versions: std::collections::BTreeSet<u64> = versions.collect();
        assert_eq!(versions.len(), 1, "all in one entry");
    }

    #[tokio::test]
    async fn an_admins_undo_restores_a_deployers_volume_claims() {
        use swarm_identity::Person;
        use swarm_proto::v1::{Mount, MountType, PersonRole};
        let mut bench = Bench::new();
        let mut dan = Person::admin("dan");
        dan.rights.set_role(PersonRole::Deploy);
        let mut web = service_spec("shop_web");
        let container = web.task.as_mut().unwrap().container.as_mut().unwrap();
        container.mounts = vec![Mount {
            r#type: MountType::Volume.into(),
            source: "theirs".to_owned(),
            target: "/v".to_owned(),
            ..Mount::default()
        }];
        bench.control.person = Some(Arc::new(dan));
        deploy(&bench, vec![head(true), Part::Service(web)])
            .await
            .unwrap();
        bench.control.person = Some(Arc::new(Person::admin("root")));
        let without_mount = vec![head(true), Part::Service(service_spec("shop_web"))];
        for parts in [without_mount, vec![head(true)]] {
            deploy(&bench, parts).await.unwrap();
            undo(&bench).await.unwrap();
            let state = bench.consensus.store().state();
            assert_eq!(
                state
                    .service_by_name("shop_web")
                    .unwrap()
                    .task_claims()
                    .len(),
                1
            );
        }
    }

    #[tokio::test]
    async fn what_belongs_to_somebody_else_is_not_taken() {
        let bench = Bench::new();
        bench
            .create_service(service_spec("shop_web"))
            .await
            .unwrap();
        let parts = vec![head(false), Part::Service(service_spec("shop_web"))];
        let refused = deploy(&bench, parts).await.unwrap_err();
        assert!(
            refused.message().contains("does not belong to stack shop"),
            "{refused}"
        );
    }

    #[tokio::test]
    async fn the_services_of_a_stack_share_one_budget_for_size_checks() {
        let bench = Bench::new();
        // Each copy of "large" expands to 4 MB.
        let user = |name: &str, copies: usize| {
            let reference = |name: &str, target: String| FileReference {
                name: name.to_owned(),
                target,
                ..FileReference::default()
            };
            let mut spec = service_spec(name);
            let container = spec.task.as_mut().unwrap().container.as_mut().unwrap();
            container.secrets = vec![reference("big", "big".to_owned())];
            let copies = (0..copies).map(|copy| reference("large", format!("copy{copy}")));
            container.secrets.extend(copies);
            Part::Service(spec)
        };
        let stack = |before: usize| {
            let large = Part::Secret(FileSpec {
                annotations: named("large"),
                data: "{{secret \"big\"}}".repeat(8).into(),
                template_driver: "golang".to_owned(),
            });
            let mut parts = vec![head(false), secret("big", &"x".repeat(500_000)), large];
            parts.extend((0..before).map(|number| user(&format!("shop_{number}"), 1)));
            parts.push(user("shop_oversized", 3));
            parts
        };
        let refused = deploy(&bench, stack(1)).await.unwrap_err();
        assert!(refused.message().contains("more than 8 MiB"), "{refused}");
        deploy(&bench, stack(3)).await.unwrap();
    }
}
