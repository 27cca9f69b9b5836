//! Client operations on services.

use swarm_proto::v1::{
    CreateServiceRequest, GetServiceRequest, RemoveServiceRequest, RollbackServiceRequest, Service,
    UpdateServiceRequest,
};
use tonic::Code;

use super::spec::ServiceKind;
use super::{Client, OWNED_MAX, Outcome, Owned, REQUEST_TIMEOUT, count, mark_of};
use crate::check;

impl Client {
    pub(super) async fn create_service(&mut self) {
        if self
            .services
            .values()
            .filter(|owned| !owned.removed)
            .count()
            >= OWNED_MAX
        {
            return;
        }
        self.made += 1;
        let name = format!("{}-s{}", self.name, self.made);
        let mark = self.mark();
        let shape = self.shape();
        let spec = Some(self.spec(&name, mark, shape));
        self.services.insert(
            name.clone(),
            Owned {
                maybe: vec![mark],
                ..Owned::default()
            },
        );
        let outcome = self
            .write(|mut client| async move {
                client.create_service(CreateServiceRequest { spec }).await
            })
            .await;
        match outcome {
            Outcome::Done(response) => self.learn(&name, mark, response.service),
            Outcome::Refused(_) => {
                self.services.remove(&name);
            }
            Outcome::Unknown => {}
        }
    }

    fn learn(&mut self, name: &str, mark: u64, service: Option<Service>) {
        let Some(owned) = self.services.get_mut(name) else {
            return;
        };
        owned.acknowledged(mark);
        if let Some(service) = service {
            let version = service.version();
            if version < owned.version {
                check::report_violation(format!(
                    "the version of {name} went back from {} to {version}",
                    owned.version
                ));
            }
            owned.version = version;
            owned.id = service.id;
        }
    }

    pub(super) async fn update_service(&mut self) {
        let Some(name) = self.pick_live(|client| &client.services) else {
            return;
        };
        let reference = name.clone();
        let Outcome::Done(now) = self
            .call(|mut client| async move {
                client
                    .get_service(GetServiceRequest { r#ref: reference })
                    .await
            })
            .await
        else {
            return;
        };
        let mark = self.mark();
        let shape = ServiceKind::of(now.spec.as_ref());
        if self.rng.once_in(5) {
            return self.update_twice(&name, now, shape).await;
        }
        let stale = self.rng.once_in(12);
        let version = now.version().saturating_sub(u64::from(stale));
        let request = UpdateServiceRequest {
            replace_route_options: true,
            service_id: now.id,
            version,
            spec: Some(self.spec(&name, mark, shape)),
        };
        if let Some(owned) = self.services.get_mut(&name) {
            owned.maybe.push(mark);
        }
        let outcome = self
            .write(|mut client| async move { client.update_service(request).await })
            .await;
        match outcome {
            Outcome::Done(_) if stale => {
                check::report_violation(format!(
                    "{name}: an update based on a stale version was accepted"
                ));
            }
            Outcome::Done(service) => self.learn(&name, mark, Some(service)),
            Outcome::Refused(_) => {
                if let Some(owned) = self.services.get_mut(&name) {
                    owned.refused(mark);
                }
            }
            Outcome::Unknown => {}
        }
    }

    /// Rolls a service back to its previous spec, whose mark then becomes the expected value.
    pub(super) async fn rollback_service(&mut self) {
        let Some(name) = self.pick_live(|client| &client.services) else {
            return;
        };
        let request = GetServiceRequest {
            r#ref: name.clone(),
        };
        let Outcome::Done(history) = self
            .call(|mut client| async move { client.get_service_history(request).await })
            .await
        else {
            return;
        };
        let Some(before) = history.revisions.iter().rev().nth(1) else {
            return;
        };
        let Some(mark) = before.spec.as_deref().and_then(mark_of) else {
            return check::report_violation(format!("a former spec of {name} has no mark"));
        };
        let request = RollbackServiceRequest {
            r#ref: name.clone(),
            version: 0,
            to: before.number,
        };
        if let Some(owned) = self.services.get_mut(&name) {
            owned.maybe.push(mark);
        }
        let outcome = self
            .write(|mut client| async move { client.rollback_service(request).await })
            .await;
        match outcome {
            Outcome::Done(service) => {
                if service.spec.as_ref().and_then(mark_of) != Some(mark) {
                    check::report_violation(format!(
                        "{name} was rolled back to a spec other than {mark}"
                    ));
                }
                self.learn(&name, mark, Some(service));
            }
            Outcome::Refused(_) => {
                if let Some(owned) = self.services.get_mut(&name) {
                    owned.refused(mark);
                }
            }
            Outcome::Unknown => {}
        }
    }

    /// Sends two concurrent updates based on the same version. At most one may succeed.
    async fn update_twice(&mut self, name: &str, now: Service, shape: ServiceKind) {
        let (one, other) = (self.mark(), self.mark());
        let mut request = |mark| UpdateServiceRequest {
            replace_route_options: true,
            service_id: now.id.clone(),
            version: now.version(),
            spec: Some(self.spec(name, mark, shape)),
        };
        let (first, second) = (request(one), request(other));
        let (Some(mut left), Some(mut right)) = (self.control(), self.control()) else {
            return;
        };
        if let Some(owned) = self.services.get_mut(name) {
            owned.maybe.extend([one, other]);
        }
        let (left, right) = futures::future::join(
            tokio::time::timeout(REQUEST_TIMEOUT, left.update_service(first)),
            tokio::time::timeout(REQUEST_TIMEOUT, right.update_service(second)),
        )
        .await;
        let outcomes = [(one, self.classify(left)), (other, self.classify(right))];
        let taken = |(_, outcome): &&(u64, Outcome<Service>)| matches!(outcome, Outcome::Done(_));
        if outcomes.iter().filter(taken).count() > 1 {
            check::report_violation(format!(
                "{name}: two updates based on the same version were accepted"
            ));
        }
        for (mark, outcome) in outcomes {
            self.wrote(&outcome);
            match outcome {
                Outcome::Done(service) => self.learn(name, mark, Some(service)),
                Outcome::Refused(_) => {
                    if let Some(owned) = self.services.get_mut(name) {
                        owned.refused(mark);
                    }
                }
                Outcome::Unknown => {}
            }
        }
    }

    pub(super) async fn remove_service(&mut self) {
        let names: Vec<String> = self
            .services
            .iter()
            .filter(|(_, owned)| !owned.removed)
            .map(|(name, _)| name.clone())
            .collect();
        let Some(name) = self.rng.pick(&names).cloned() else {
            return;
        };
        let before = match self.services.get_mut(&name) {
            Some(owned) => std::mem::replace(&mut owned.maybe_removed, true),
            None => return,
        };
        let reference = name.clone();
        let outcome = self
            .write(|mut client| async move {
                client
                    .remove_service(RemoveServiceRequest {
                        r#ref: reference,
                        version: 0,
                    })
                    .await
            })
            .await;
        let Some(owned) = self.services.get_mut(&name) else {
            return;
        };
        match outcome {
            Outcome::Done(_) => owned.removed = true,
            Outcome::Refused(status) if status.code() == Code::NotFound => {
                let mark = None;
                owned.maybe_removed = before;
                self.observe_service(&name, mark);
            }
            Outcome::Refused(_) => owned.maybe_removed = before,
            Outcome::Unknown => {}
        }
    }

    fn observe_service(&mut self, name: &str, mark: Option<u64>) {
        if let Some(owned) = self.services.get_mut(name)
            && let Err(reason) = owned.observe(mark)
        {
            check::report_violation(format!("service {name}: {reason}"));
        }
    }

    /// Reads and checks a service. Returns false if the request did not complete.
    pub(super) async fn read_service(&mut self, name: &str) -> bool {
        let reference = name.to_owned();
        let outcome = self
            .call(|mut client| async move {
                client
                    .get_service(GetServiceRequest { r#ref: reference })
                    .await
            })
            .await;
        let mark = match outcome {
            Outcome::Done(service) => service.spec.as_ref().and_then(mark_of),
            Outcome::Refused(status) if status.code() == Code::NotFound => None,
            _ => return false,
        };
        count(|counts| counts.reads += 1);
        self.observe_service(name, mark);
        true
    }
}
