//! Health checks: merges the settings of the spec and the image, and runs a check's command.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use swarm_proto::port_check::PortCheck;
use swarm_proto::v1::{HealthConfig, HealthResult};
use swarm_sys::owner::Owner;
use tokio::sync::watch;

use crate::timing::{HEALTH_START_INTERVAL, PORT_CHECK_START_INTERVAL};
use crate::{ExecConfig, ExecOutput, Runtime};

/// Pseudo exit code of a check that timed out or could not be started.
pub const NO_EXIT_CODE: i32 = -1;
/// Default time between checks, as in Docker.
pub const INTERVAL: Duration = Duration::from_secs(30);
/// Default number of failures in a row that make a container unhealthy, as in Docker.
pub const RETRIES: u32 = 3;
/// Maximum bytes of output retained per result, as in Docker.
const OUTPUT_MAX: usize = 4096;

/// What a health check does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Test {
    /// Runs a program with its arguments in the container.
    Command(Vec<String>),
    /// Connects to a port of the container.
    Port(PortCheck),
}

impl Test {
    /// Parses a `HealthConfig::test`. As in Docker, an unknown form means no check.
    fn parse(test: &[String]) -> Option<Self> {
        match test {
            [kind, _, ..] if kind == "CMD" => Some(Self::Command(test[1..].to_vec())),
            [kind, line, ..] if kind == "CMD-SHELL" => Some(Self::Command(vec![
                "/bin/sh".to_owned(),
                "-c".to_owned(),
                line.clone(),
            ])),
            _ => PortCheck::from_test(test)?.ok().map(Self::Port),
        }
    }
}

/// A health check with all defaults applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthCheck {
    /// What the check does.
    pub test: Test,
    /// Time between checks.
    pub interval: Duration,
    /// Time after which a check counts as failed.
    pub timeout: Duration,
    /// Number of consecutive failures that make the container unhealthy.
    pub retries: u32,
    /// Time after the container's start during which failures do not count.
    pub start_period: Duration,
    /// Time between checks until the first success.
    pub start_interval: Duration,
    /// Whether it may run sooner once the container listens: it is a command without a start interval.
    pub follows_ports: bool,
}

/// Combines the health check settings of the container spec and the image; the spec takes
/// precedence. Returns `None` if there is no check.
#[must_use]
pub fn health_check(
    spec: Option<&HealthConfig>,
    image: Option<&HealthConfig>,
) -> Option<HealthCheck> {
    let test = [spec, image]
        .into_iter()
        .flatten()
        .map(|config| &config.test)
        .find(|test| !test.is_empty())?;
    let test = Test::parse(test)?;
    let start_interval = match test {
        Test::Command(_) => HEALTH_START_INTERVAL,
        Test::Port(_) => PORT_CHECK_START_INTERVAL,
    };
    let period = |field: fn(&HealthConfig) -> Option<prost_types::Duration>| {
        [spec, image]
            .into_iter()
            .flatten()
            .filter_map(field)
            .filter_map(|period| Duration::try_from(period).ok())
            .find(|period| !period.is_zero())
    };
    let retries = [spec, image]
        .into_iter()
        .flatten()
        .map(|config| config.retries)
        .find(|&retries| retries > 0);
    let interval = period(|c| c.interval).unwrap_or(INTERVAL);
    Some(HealthCheck {
        follows_ports: matches!(test, Test::Command(_)) && period(|c| c.start_interval).is_none(),
        test,
        interval,
        timeout: period(|c| c.timeout).unwrap_or(Duration::from_secs(30)),
        retries: retries.unwrap_or(RETRIES),
        start_period: period(|c| c.start_period).unwrap_or_default(),
        start_interval: period(|c| c.start_interval).unwrap_or(interval.min(start_interval)),
    })
}

/// Longer than the pause of a standby's round.
const SHORT_PAUSE: Duration =
    swarm_proto::standby::PAUSE_MAX.saturating_add(Duration::from_secs(1));

/// Runs the command of a check once.
pub async fn probe_command(
    runtime: &dyn Runtime,
    owner: &Owner,
    command: &[String],
    timeout: Duration,
) -> HealthResult {
    match run_within(runtime, owner, command, timeout).await {
        Ok(result) => result,
        Err(late) => HealthResult {
            output: timeout_message(timeout, &late.output),
            ..late
        },
    }
}

/// Runs a check. While a backup has paused the container, the check waits. If the pause interrupts
/// it, it starts again afterwards.
pub async fn outside_pauses<F: Future>(
    runtime: &dyn Runtime,
    owner: &Owner,
    run: impl Fn() -> F,
) -> F::Output {
    match runtime.paused_for_backup() {
        Some(paused) => between_pauses(paused, owner, run).await,
        None => run().await,
    }
}

/// Returns Docker's output for a check that timed out after it had written `output`.
#[must_use]
pub fn timeout_message(timeout: Duration, output: &str) -> String {
    let (hours, minutes) = (timeout.as_secs() / 3600, timeout.as_secs() / 60 % 60);
    let seconds = Duration::new(timeout.as_secs() % 60, timeout.subsec_nanos());
    // Go's format for durations, such as "500ms", "1.5s" and "1m0s".
    let timeout = match (hours, minutes) {
        (0, 0) => format!("{seconds:?}"),
        (0, _) => format!("{minutes}m{}s", seconds.as_secs_f64()),
        _ => format!("{hours}h{minutes}m{}s", seconds.as_secs_f64()),
    };
    match output {
        "" => format!("Health check exceeded timeout ({timeout})"),
        _ => format!("Health check exceeded timeout ({timeout}): {output}"),
    }
}

/// Repeats `run` until it completes without `owner` having been in `paused`. From the second run on,
/// short pauses do not count: those of a standby recur, and a slow check would never end.
async fn between_pauses<F: Future>(
    mut paused: watch::Receiver<BTreeSet<Owner>>,
    owner: &Owner,
    run: impl Fn() -> F,
) -> F::Output {
    let mut is_repeated = false;
    loop {
        // An error means that the runtime is gone, and with it any pause.
        let _ = paused.wait_for(|all| !all.contains(owner)).await;
        let interrupted = async {
            while paused.wait_for(|all| all.contains(owner)).await.is_ok() {
                let resumed = paused.wait_for(|all| !all.contains(owner));
                if !is_repeated || tokio::time::timeout(SHORT_PAUSE, resumed).await.is_err() {
                    return true;
                }
            }
            false
        };
        tokio::select! {
            biased;
            true = interrupted => is_repeated = true,
            result = run() => return result,
        }
    }
}

/// Runs a command in the container, and returns its exit code and the start of its output.
pub async fn run_command(
    runtime: &dyn Runtime,
    owner: &Owner,
    command: &[String],
    timeout: Duration,
) -> HealthResult {
    let (Ok(result) | Err(result)) = run_within(runtime, owner, command, timeout).await;
    result
}

/// Like [`run_command`], but returns the result as an error if the command timed out.
async fn run_within(
    runtime: &dyn Runtime,
    owner: &Owner,
    command: &[String],
    timeout: Duration,
) -> Result<HealthResult, HealthResult> {
    let start = SystemTime::now();
    let mut captured = Vec::new();
    let run = async {
        let config = ExecConfig {
            command: command.to_vec(),
            ..Default::default()
        };
        // Drop the input, so that a check that reads stdin gets EOF.
        let mut output = match runtime.exec(owner, config).await {
            Ok(session) => session.output,
            Err(error) => {
                captured.extend(error.to_string().bytes().take(OUTPUT_MAX));
                return NO_EXIT_CODE;
            }
        };
        while let Some(next) = output.recv().await {
            match next {
                ExecOutput::Exit(code) => return code,
                ExecOutput::Stdout(bytes) | ExecOutput::Stderr(bytes) => {
                    let room = OUTPUT_MAX - captured.len();
                    captured.extend(bytes.iter().take(room));
                }
            }
        }
        NO_EXIT_CODE
    };
    // On timeout the exec session is dropped, which kills the check's process.
    let exit_code = tokio::time::timeout(timeout, run).await.ok();
    let result = HealthResult {
        start: Some(start.into()),
        end: Some(SystemTime::now().into()),
        exit_code: exit_code.unwrap_or(NO_EXIT_CODE),
        output: String::from_utf8_lossy(&captured).into_owned(),
    };
    match exit_code {
        Some(_) => Ok(result),
        None => Err(result),
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_check_ends_although_short_pauses_recur() {
        let (owner, (pause, paused)) = (Owner::Task("t".into()), watch::channel(BTreeSet::new()));
        let rounds = async {
            for all in [vec![owner.clone()], vec![]].into_iter().cycle().take(100) {
                tokio::time::sleep(Duration::from_secs(1)).await;
                pause.send_replace(all.into_iter().collect());
            }
        };
        let slow = || tokio::time::sleep(Duration::from_secs(30));
        tokio::select! {
            () = between_pauses(paused, &owner, slow) => {}
            () = rounds => panic!("the check has never ended"),
        }
    }

    #[test]
    fn a_check_that_a_pause_interrupts_starts_again_afterwards() {
        let (owner, runs) = (Owner::Task("t".into()), std::cell::Cell::new(0));
        let (pause, paused) = watch::channel(BTreeSet::new());
        let run = || async {
            if runs.replace(runs.get() + 1) == 0 {
                std::future::pending::<()>().await;
            }
        };
        let mut check = std::pin::pin!(between_pauses(paused, &owner, run));
        assert!(check.as_mut().now_or_never().is_none());
        pause.send_replace([owner.clone()].into());
        assert!(check.as_mut().now_or_never().is_none());
        assert_eq!(runs.get(), 1);
        pause.send_replace(BTreeSet::new());
        assert!(check.now_or_never().is_some());
    }

    #[test]
    fn the_specs_check_overrides_the_images_and_none_disables_it() {
        let image = HealthConfig {
            test: vec!["CMD-SHELL".to_owned(), "curl -f /".to_owned()],
            retries: 7,
            ..Default::default()
        };
        let spec = HealthConfig {
            interval: Some(prost_types::Duration {
                seconds: 2,
                nanos: 0,
            }),
            ..Default::default()
        };
        let check = health_check(Some(&spec), Some(&image)).unwrap();
        let command = ["/bin/sh", "-c", "curl -f /"].map(str::to_owned);
        assert_eq!(check.test, Test::Command(command.into()));
        assert_eq!((check.interval.as_secs(), check.retries), (2, 7));
        let none = HealthConfig {
            test: vec!["NONE".to_owned()],
            ..Default::default()
        };
        assert_eq!(health_check(Some(&none), Some(&image)), None);
        assert_eq!(health_check(None, None), None);
    }

    #[test]
    fn a_timeout_is_reported_in_dockers_words() {
        let message = |millis, output| timeout_message(Duration::from_millis(millis), output);
        assert_eq!(
            message(1000, "hi\n"),
            "Health check exceeded timeout (1s): hi\n"
        );
        for (millis, shown) in [
            (500, "500ms"),
            (1500, "1.5s"),
            (60_000, "1m0s"),
            (3_605_000, "1h0m5s"),
        ] {
            assert_eq!(
                message(millis, ""),
                format!("Health check exceeded timeout ({shown})")
            );
        }
    }
}
