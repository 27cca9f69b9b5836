//! Formats a container's status, such as "Up 5 minutes (healthy)". Pure.

use std::time::Duration;

use prost_types::Timestamp;
use swarm_docker_api::time::human_duration;
use swarm_proto::v1::{ContainerPhase, ContainerProgress};

/// Returns the time elapsed since `at`; zero if it is in the future.
fn since(at: Option<&Timestamp>, now: Timestamp) -> Duration {
    let at = at.copied().unwrap_or(now);
    let nanos = |at: Timestamp| i128::from(at.seconds) * 1_000_000_000 + i128::from(at.nanos);
    let nanos = u64::try_from(nanos(now) - nanos(at)).unwrap_or_default();
    Duration::from_nanos(nanos)
}

/// Returns the STATUS column of `docker ps`.
#[must_use]
pub fn status(progress: &ContainerProgress, now: Timestamp) -> String {
    let up = || human_duration(since(progress.started_at.as_ref(), now));
    let ago = || human_duration(since(progress.finished_at.as_ref(), now));
    let code = progress.exit_code;
    match progress.phase() {
        ContainerPhase::Created => "Created".to_owned(),
        ContainerPhase::Running => match progress.health.as_str() {
            "" => format!("Up {}", up()),
            "starting" => format!("Up {} (health: starting)", up()),
            health => format!("Up {} ({health})", up()),
        },
        ContainerPhase::Paused => format!("Up {} (Paused)", up()),
        ContainerPhase::Restarting => match progress.error.as_str() {
            "" => format!("Restarting ({code}) {} ago", ago()),
            cause => format!("Restarting ({code}) {} ago: {cause}", ago()),
        },
        ContainerPhase::Exited => format!("Exited ({code}) {} ago", ago()),
        ContainerPhase::Removing => "Removal In Progress".to_owned(),
        ContainerPhase::Dead => "Dead".to_owned(),
    }
}

/// Returns Docker's name for a container state.
#[must_use]
pub fn word(phase: ContainerPhase) -> &'static str {
    match phase {
        ContainerPhase::Created => "created",
        ContainerPhase::Running => "running",
        ContainerPhase::Paused => "paused",
        ContainerPhase::Restarting => "restarting",
        ContainerPhase::Exited => "exited",
        ContainerPhase::Removing => "removing",
        ContainerPhase::Dead => "dead",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_formatted_like_dockers() {
        for (seconds, words) in [
            (0, "Less than a second"),
            (1, "1 second"),
            (59, "59 seconds"),
            (60, "About a minute"),
            (150, "2 minutes"),
            (3599, "59 minutes"),
            (3600, "About an hour"),
            (5400, "2 hours"),
            (47 * 3600, "47 hours"),
            (48 * 3600, "2 days"),
            (15 * 86400, "2 weeks"),
            (70 * 86400, "2 months"),
            (800 * 86400, "2 years"),
        ] {
            assert_eq!(
                human_duration(Duration::from_secs(seconds)),
                words,
                "{seconds}"
            );
        }
    }

    #[test]
    fn a_status_shows_duration_exit_code_and_health() {
        let at = |seconds| Some(Timestamp { seconds, nanos: 0 });
        let now = at(100).unwrap();
        let mut progress = ContainerProgress {
            started_at: at(90),
            finished_at: at(95),
            exit_code: 3,
            ..ContainerProgress::default()
        };
        progress.set_phase(ContainerPhase::Exited);
        assert_eq!(status(&progress, now), "Exited (3) 5 seconds ago");
        progress.set_phase(ContainerPhase::Running);
        assert_eq!(status(&progress, now), "Up 10 seconds");
        progress.health = "healthy".to_owned();
        assert_eq!(status(&progress, now), "Up 10 seconds (healthy)");
    }
}
