//! `AssessServices`: serves the judge of [`swarm_proto::rollout`].

use std::collections::BTreeSet;

use swarm_proto::rollout::judge;
use swarm_proto::v1::{AssessServicesRequest, AssessServicesResponse};
use tonic::Status;

use super::{Control, bounded};
use crate::orchestrator::admission::lasting_absence;
use crate::orchestrator::is_reconciled;

/// Maximum number of services in a request, and of slots and of tasks for each.
const NAMED_MAX: usize = 10_000;

impl Control {
    pub(super) async fn assess_services(
        &self,
        request: AssessServicesRequest,
    ) -> Result<AssessServicesResponse, Status> {
        let (all, mut seen) = (&request.services, BTreeSet::new());
        if all.len() > NAMED_MAX
            || all.iter().any(|it| {
                it.slots.len().max(it.replaced_task_ids.len()) > NAMED_MAX
                    || !seen.insert(&it.r#ref)
            })
        {
            return Err(Status::invalid_argument(format!(
                "name at most {NAMED_MAX} services, each once and with at most {NAMED_MAX} slots and tasks"
            )));
        }
        let (seen, now) = (self.state().await?, (self.clock)());
        // The orchestrator also reads objects that the user may not see.
        let whole = self.consensus.store().state();
        let is_settled = |id: &str| {
            seen.count_of_service(id) == whole.count_of_service(id)
                && seen.service(id).map(|it| it.version())
                    == whole.service(id).map(|it| it.version())
                && is_reconciled(&whole, id, now)
        };
        let mut response = judge(&request, &*seen, now, is_settled);
        if request.any_version {
            for assessment in &mut response.services {
                let absence = seen
                    .service(&assessment.id)
                    .and_then(|service| lasting_absence(&seen, service, now));
                assessment.absent_member = absence.map(|it| it.to_string()).unwrap_or_default();
            }
        }
        bounded(response)
    }
}
