//! Requests for a service's revision history, and rollbacks to an earlier revision.

use swarm_proto::v1::{
    GetServiceRequest, RollbackServiceRequest, Service, ServiceHistory, ServiceRevision, object,
};
use tonic::Status;

use super::revisions::SINCE;
use super::service::{keep_credentials, service_id, shown};
use super::{Control, bounded, error, expecting, found, privileges, redact, update, written};

impl Control {
    pub(super) async fn rollback_service(
        &self,
        request: RollbackServiceRequest,
    ) -> Result<Service, Status> {
        let state = self.state().await?;
        let id = service_id(&state, &request.r#ref)?;
        let old = found(state.service(&id), "service", &id)?;
        if request.version != 0 && old.version() != request.version {
            return Err(error::out_of_sequence());
        }
        state.allows(SINCE).map_err(Status::failed_precondition)?;
        let earlier = match request.to {
            0 => old.history.last(),
            number => old.history.iter().find(|kept| kept.number == number),
        };
        let earlier = earlier.and_then(|kept| kept.spec.clone());
        let mut spec = earlier.ok_or_else(|| no_such_revision(&old, request.to))?;
        // A rollback keeps the current replica count.
        spec.mode = old.spec.as_ref().and_then(|spec| spec.mode);
        keep_credentials(old.spec.as_ref(), &mut spec);
        privileges::check(&state, old.spec.as_ref(), &spec)?;
        let new = Service {
            spec: Some(spec),
            revision: old.revision + 1,
            rolled_back: true,
            // Omit the spec history from the transaction: the state machine maintains it.
            previous_spec: None,
            history: Vec::new(),
            meta: expecting(old.version()),
            // The rollback starts with a fresh update status.
            update_status: None,
            ..old
        };
        let state = self
            .write(vec![update(object::Object::Service(new))])
            .await?;
        written(state.service(&id), "service", &id).map(shown)
    }

    pub(super) async fn get_service_history(
        &self,
        request: GetServiceRequest,
    ) -> Result<ServiceHistory, Status> {
        let state = self.state().await?;
        let id = service_id(&state, &request.r#ref)?;
        let service = found(state.service(&id), "service", &id)?;
        let mut revisions = service.history;
        revisions.push(ServiceRevision {
            number: service.revision.max(1),
            spec: service.spec,
            since: service.revised_at,
            unconverged: false,
        });
        for revision in &mut revisions {
            revision.spec.iter_mut().for_each(redact::service_spec);
        }
        bounded(ServiceHistory { revisions })
    }
}

fn no_such_revision(service: &Service, wanted: u64) -> Status {
    let name = service.name();
    let kept: Vec<String> = (service.history.iter())
        .map(|kept| kept.number.to_string())
        .collect();
    Status::failed_precondition(match (wanted, kept.as_slice()) {
        (_, []) => format!("service {name} does not have a previous spec"),
        _ => format!(
            "service {name} has no version {wanted} to roll back to; available versions: {}",
            kept.join(", ")
        ),
    })
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{
        ReplicatedMode, ServiceMode, ServiceSpec, UpdateServiceRequest, service_mode,
    };

    use super::super::testing::{Fixture, service_spec};
    use super::*;

    fn spec(image: &str, replicas: u64) -> ServiceSpec {
        let mut spec = service_spec("web");
        let task = spec.task.as_mut().unwrap();
        task.container.as_mut().unwrap().image = image.to_owned();
        spec.mode = Some(ServiceMode {
            mode: Some(service_mode::Mode::Replicated(ReplicatedMode {
                replicas: Some(replicas),
                autoscale: None,
            })),
        });
        spec
    }

    async fn update(fixture: &Fixture, service: &Service, spec: ServiceSpec) -> Service {
        let request = UpdateServiceRequest {
            service_id: service.id.clone(),
            version: service.version(),
            spec: Some(spec),
        };
        fixture.control.update_service(request).await.unwrap()
    }

    async fn rollback(fixture: &Fixture, to: u64) -> Result<Service, Status> {
        let request = RollbackServiceRequest {
            r#ref: "web".to_owned(),
            version: 0,
            to,
        };
        fixture.control.rollback_service(request).await
    }

    #[tokio::test]
    async fn a_service_rolls_back_to_any_version_and_keeps_its_replicas() {
        let fixture = Fixture::new();
        let mut web = fixture.create_service(spec("nginx:1", 1)).await.unwrap();
        let none = rollback(&fixture, 0).await.unwrap_err();
        assert_eq!(none.message(), "service web does not have a previous spec");
        for (image, replicas) in [("nginx:2", 1), ("nginx:2", 5), ("nginx:3", 5)] {
            web = update(&fixture, &web, spec(image, replicas)).await;
        }
        // Scaling creates no revision.
        assert_eq!(web.revision, 3);
        let back = rollback(&fixture, 0).await.unwrap();
        assert_eq!(
            (back.spec.as_ref(), back.revision),
            (Some(&spec("nginx:2", 5)), 4)
        );
        assert!(back.rolled_back && back.history.is_empty());
        let first = rollback(&fixture, 1).await.unwrap();
        assert_eq!(first.spec, Some(spec("nginx:1", 5)));
        let request = GetServiceRequest {
            r#ref: "web".to_owned(),
        };
        let history = fixture.control.get_service_history(request).await.unwrap();
        let numbers: Vec<u64> = history.revisions.iter().map(|kept| kept.number).collect();
        assert_eq!(numbers, [1, 2, 3, 4, 5]);
        let missing = rollback(&fixture, 9).await.unwrap_err();
        assert_eq!(
            missing.message(),
            "service web has no version 9 to roll back to; available versions: 1, 2, 3, 4"
        );
    }

    #[tokio::test]
    async fn ten_versions_are_kept() {
        let fixture = Fixture::new();
        let mut web = fixture.create_service(spec("nginx:0", 1)).await.unwrap();
        for number in 1..=14 {
            web = update(&fixture, &web, spec(&format!("nginx:{number}"), 1)).await;
        }
        let gone = rollback(&fixture, 4).await.unwrap_err();
        assert!(
            gone.message()
                .ends_with("available versions: 5, 6, 7, 8, 9, 10, 11, 12, 13, 14"),
            "{gone}"
        );
    }
}
