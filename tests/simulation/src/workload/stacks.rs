//! Client operations on stacks. Each stack has a network, two configs, a job and a service that
//! depends on the job, and must be deployed atomically.
//!
//! All objects except the network carry the deployment's mark, which `check.rs` compares after each
//! log entry.

use swarm_proto::v1::stack_part::Part;
use swarm_proto::v1::{
    Annotations, Dependency, DependencyCondition, DeploymentOutcome, FileReference, FileSpec,
    GetServiceRequest, NetworkAttachmentConfig, NetworkSpec, ServiceSpec, StackHead, StackPart,
    UndoStackRequest,
};
use tonic::Code;

use super::spec::ServiceKind;
use super::{Client, Outcome, Owned, count, mark_of, marked};
use crate::check;

/// Limit of stacks per client.
const STACKS_MAX: usize = 2;
/// Size in bytes of each of two configs that together exceed one transaction.
const LARGE: usize = 900_000;

impl Client {
    /// Deploys a new stack, or a new version of an existing one.
    pub(super) async fn deploy_stack(&mut self) {
        let there = self.stacks.values().filter(|owned| owned.is_live()).count();
        let known = self.pick_live(|client| &client.stacks);
        let name = match known.filter(|_| there >= STACKS_MAX || self.rng.once_in(2)) {
            Some(name) => name,
            None if there >= STACKS_MAX => return,
            None => {
                self.made += 1;
                format!("{}-t{}", self.name, self.made)
            }
        };
        let mark = self.mark();
        let parts = self.parts(&name, mark);
        let owned = self.stacks.entry(name.clone()).or_default();
        let is_new = owned.known == 0 && owned.maybe.is_empty();
        owned.maybe.push(mark);
        match self.send(parts).await {
            Outcome::Done(()) => {
                let owned = self.of_stack(&name);
                owned.before = Some(owned.known).filter(|before| *before != 0);
                owned.acknowledged(mark);
            }
            Outcome::Refused(_) if is_new => drop(self.stacks.remove(&name)),
            Outcome::Refused(_) => self.of_stack(&name).refused(mark),
            Outcome::Unknown => self.of_stack(&name).indeterminate = true,
        }
    }

    fn of_stack(&mut self, name: &str) -> &mut Owned {
        self.stacks.entry(name.to_owned()).or_default()
    }

    pub(super) async fn send(&mut self, parts: Vec<Part>) -> Outcome<()> {
        let parts = parts.into_iter().map(|part| StackPart { part: Some(part) });
        let parts = futures::stream::iter(parts.collect::<Vec<_>>());
        let outcome = self
            .write(|mut client| async move { client.deploy_stack(parts).await })
            .await;
        match outcome {
            Outcome::Done(_) => Outcome::Done(()),
            Outcome::Refused(status) => Outcome::Refused(status),
            Outcome::Unknown => Outcome::Unknown,
        }
    }

    fn parts(&mut self, stack: &str, mark: u64) -> Vec<Part> {
        let network = format!("{stack}_net");
        let [first, second] = ["one", "two"].map(|config| format!("{stack}_{config}"));
        let size = if self.rng.once_in(30) { LARGE } else { 0 };
        let config = |name: &String| {
            let mut data = format!("{name} {mark}").into_bytes();
            data.resize(data.len().max(size), b'.');
            Part::Config(FileSpec {
                annotations: marked(name, mark),
                data: data.into(),
                ..FileSpec::default()
            })
        };
        let mut parts = vec![
            Part::Head(StackHead {
                name: stack.to_owned(),
                prune: true,
                dry_run: false,
                ..StackHead::default()
            }),
            Part::Network(NetworkSpec {
                annotations: Some(Annotations {
                    name: network.clone(),
                    ..Annotations::default()
                }),
                driver: "overlay".to_owned(),
                ..NetworkSpec::default()
            }),
            config(&first),
            config(&second),
        ];
        let job = format!("{stack}_init");
        for (name, shape) in [
            (job.clone(), ServiceKind::ReplicatedJob),
            (format!("{stack}_web"), ServiceKind::Replicated),
        ] {
            let mut spec: ServiceSpec = self.spec(&name, mark, shape);
            let task = spec.task.get_or_insert_default();
            task.networks = vec![NetworkAttachmentConfig {
                target: network.clone(),
                ..NetworkAttachmentConfig::default()
            }];
            let configs = [&first, &second].map(|config| FileReference {
                name: config.clone(),
                ..FileReference::default()
            });
            task.container.get_or_insert_default().configs = configs.into();
            if shape == ServiceKind::Replicated {
                spec.depends_on = vec![Dependency {
                    service: job.clone(),
                    condition: DependencyCondition::Completed.into(),
                }];
            }
            parts.push(Part::Service(spec));
        }
        parts
    }

    /// Undoes the last deployment of a stack as the dashboard does, and repeats the request.
    pub(super) async fn undo_stack(&mut self) {
        let Some(name) = self.pick_live(|client| &client.stacks) else {
            return;
        };
        let mut request = UndoStackRequest {
            name: name.clone(),
            dry_run: true,
            ..UndoStackRequest::default()
        };
        let preview = request.clone();
        let Outcome::Done(plan) = self
            .call(|mut client| async move { client.undo_stack(preview).await })
            .await
        else {
            return;
        };
        request.dry_run = false;
        request.confirmed = plan.fingerprint;
        let repeated = request.clone();
        let outcome = self
            .write(|mut client| async move { client.undo_stack(request).await })
            .await;
        if let Outcome::Done(_) = outcome
            && let Outcome::Done(_) = self
                .call(|mut client| async move { client.undo_stack(repeated).await })
                .await
        {
            check::report_violation(format!("stack {name}: a confirmed undo was applied twice"));
        }
        // An undo goes back past failed deployments.
        let has_failed = check::newest().is_some_and(|state| {
            let own = state.stack_revisions().filter(|it| it.stack == name);
            own.flat_map(|it| &it.rollout)
                .any(|it| it.outcome() == DeploymentOutcome::Failed)
        });
        let owned = self.of_stack(&name);
        match (outcome, owned.before.take().filter(|_| !has_failed)) {
            (Outcome::Done(_), Some(before)) => owned.acknowledged(before),
            (Outcome::Refused(_), before) => owned.before = before,
            // The stack is now either removed or in the state of an earlier deployment.
            _ => owned.indeterminate = true,
        }
    }

    /// Removes a stack by deploying an empty one with pruning.
    pub(super) async fn remove_stack(&mut self) {
        let Some(name) = self.pick_live(|client| &client.stacks) else {
            return;
        };
        self.of_stack(&name).maybe_removed = true;
        let nothing = StackHead {
            name: name.clone(),
            prune: true,
            dry_run: false,
            ..StackHead::default()
        };
        match self.send(vec![Part::Head(nothing)]).await {
            Outcome::Done(()) => self.of_stack(&name).removed = true,
            Outcome::Refused(_) => self.of_stack(&name).maybe_removed = false,
            Outcome::Unknown => self.of_stack(&name).indeterminate = true,
        }
    }

    /// Reads and checks a stack. Returns false if the request did not complete.
    pub(super) async fn read_stack(&mut self, name: &str) -> bool {
        let request = GetServiceRequest {
            r#ref: format!("{name}_web"),
        };
        let outcome = self
            .call(|mut client| async move { client.get_service(request).await })
            .await;
        let mark = match outcome {
            Outcome::Done(service) => service.spec.as_ref().and_then(mark_of),
            Outcome::Refused(status) if status.code() == Code::NotFound => None,
            _ => return false,
        };
        count(|counts| counts.reads += 1);
        if let Err(reason) = self.of_stack(name).observe(mark) {
            check::report_violation(format!("stack {name}: {reason}"));
        }
        true
    }
}
