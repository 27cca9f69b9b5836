//! Summarises a service's spec, for the explanations of services and tasks.

use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{ExplanationPart, Service};

use super::good;
use crate::display::{self, count};
use crate::view::View;

/// Builds the "desired" section of an explanation, which summarises a service's spec.
pub(super) fn summary(view: &View<'_>, service: &Service) -> ExplanationPart {
    let spec = service.spec.as_ref();
    let task = spec.and_then(|spec| spec.task.as_ref());
    let image = task.and_then(|task| Some(display::image(&task.container.as_ref()?.image)));
    let image = image.unwrap_or_default();
    let what = match spec.and_then(|spec| spec.mode).and_then(|mode| mode.mode) {
        Some(Mode::Replicated(mode)) => {
            let replicas = usize::try_from(mode.replicas.unwrap_or(1)).unwrap_or(usize::MAX);
            count(replicas, "replica")
        }
        Some(Mode::Global(_)) => "one task per eligible node".to_owned(),
        Some(Mode::ReplicatedJob(job)) => {
            format!("job with {}", count(job.total() as usize, "task"))
        }
        Some(Mode::GlobalJob(_)) => "job with one task per eligible node".to_owned(),
        None => "1 replica".to_owned(),
    };
    let version = match service.revision {
        0 => String::new(),
        number => format!(", version {number}"),
    };
    let since = service.revised_at.as_ref().map_or_else(String::new, |at| {
        format!(", deployed {}", display::ago(at, view.now))
    });
    good(
        ExplanationPart::DESIRED,
        format!("{what}, image {image}{version}{since}"),
    )
}
