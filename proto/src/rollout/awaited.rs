//! Tells whether a later command has overridden the change that a command waits for.

use crate::difference::Difference;
use crate::v1::service_mode::Mode;
use crate::v1::{Network, Service};

/// What a command has asked of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Awaited {
    /// A version, with any number of replicas.
    Version,
    /// A number of replicas, of any version.
    Replicas,
    /// Both.
    Both,
}

/// How a later command has overridden a change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Overridden {
    /// The service has another number of replicas.
    #[error("another command has scaled it to {0}")]
    Scaled(u64),
    /// The tasks of the awaited version are being replaced.
    #[error("another command has replaced this version with version {0}")]
    Replaced(u64),
    /// A setting that the command has changed has another value.
    #[error("another command has changed its {0}")]
    Changed(String),
}

impl Awaited {
    /// Compares the service as the command has `written` it with the `current` one. A rollback of
    /// the awaited version is its failure, and is left to the assessment.
    ///
    /// # Errors
    /// Fails if what the command has asked for will not come about.
    pub fn check(self, written: &Service, current: &Service) -> Result<(), Overridden> {
        let (Some(asked), Some(now)) = (&written.spec, &current.spec) else {
            return Ok(());
        };
        if self != Self::Version
            && let (Some(asked), Some(now)) =
                (fixed_replicas(asked.mode()), fixed_replicas(now.mode()))
            && asked != now
        {
            return Err(Overridden::Scaled(now));
        }
        let last_own = written.revision + u64::from(current.rolled_back);
        if self == Self::Replicas || current.revision <= last_own {
            return Ok(());
        }
        let names: Vec<Network> = Vec::new();
        let later = Difference::of_revisions(asked, now, &names);
        let before = written.previous_spec.as_ref();
        let own = before.map(|before| Difference::of_revisions(before, asked, &names));
        if later.replaces_tasks && own.as_ref().is_none_or(|own| own.replaces_tasks) {
            return Err(Overridden::Replaced(current.revision));
        }
        let mut own = own.into_iter().flat_map(|own| own.changes);
        match own.find(|own| later.changes.iter().any(|it| it.label == own.label)) {
            Some(change) => Err(Overridden::Changed(change.label)),
            None => Ok(()),
        }
    }
}

/// Returns the number of replicas, unless the autoscaler chooses it.
pub(super) fn fixed_replicas(mode: Mode) -> Option<u64> {
    match mode {
        Mode::Replicated(mode) if mode.autoscale.is_none() => Some(mode.replicas.unwrap_or(1)),
        Mode::ReplicatedJob(job) => Some(job.total()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{ReplicatedMode, ServiceSpec};

    fn revised(old: &Service, change: impl FnOnce(&mut ServiceSpec)) -> Service {
        let mut new = old.clone();
        new.previous_spec.clone_from(&old.spec);
        new.revision += 1;
        change(new.spec.get_or_insert_default());
        new
    }

    fn env(value: &str) -> impl FnOnce(&mut ServiceSpec) {
        move |spec| {
            let container = &mut spec.task.get_or_insert_default().container;
            container.get_or_insert_default().env = vec![value.to_owned()];
        }
    }

    fn label(value: &str) -> impl FnOnce(&mut ServiceSpec) {
        move |spec| {
            let labels = &mut spec.annotations.get_or_insert_default().labels;
            labels.insert("a".to_owned(), value.to_owned());
        }
    }

    fn scaled(old: &Service, replicas: u64) -> Service {
        let mut new = old.clone();
        let mode = &mut new.spec.get_or_insert_default().mode;
        mode.get_or_insert_default().mode = Some(Mode::Replicated(ReplicatedMode {
            replicas: Some(replicas),
            autoscale: None,
        }));
        new
    }

    #[test]
    fn a_command_is_overridden_only_by_a_change_of_what_it_has_asked_for() {
        use Awaited::{Both, Replicas, Version};
        let created = scaled(&revised(&Service::default(), env("V=1")), 2);
        let updated = revised(&created, env("V=2"));
        let labelled = revised(&created, label("1"));
        let rolled_back = Service {
            rolled_back: true,
            ..revised(&updated, env("V=1"))
        };
        let replaced = Err(Overridden::Replaced(3));
        let cases = [
            (
                Version,
                &updated,
                revised(&updated, env("V=1")),
                replaced.clone(),
            ),
            (Both, &updated, revised(&updated, env("V=3")), replaced),
            (Replicas, &updated, revised(&updated, env("V=3")), Ok(())),
            (Version, &updated, revised(&updated, label("1")), Ok(())),
            (Version, &updated, scaled(&updated, 0), Ok(())),
            (
                Both,
                &updated,
                scaled(&updated, 0),
                Err(Overridden::Scaled(0)),
            ),
            (Version, &updated, rolled_back, Ok(())),
            (Version, &labelled, revised(&labelled, env("V=2")), Ok(())),
            (
                Version,
                &labelled,
                revised(&labelled, label("2")),
                Err(Overridden::Changed("label a".to_owned())),
            ),
        ];
        for (number, (awaited, written, current, expected)) in cases.into_iter().enumerate() {
            assert_eq!(awaited.check(written, &current), expected, "case {number}");
        }
    }
}
