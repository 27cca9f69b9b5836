//! The health check flags.

use std::time::Duration;

use swarm_proto::v1::HealthConfig;

use crate::output::human;

/// The health check flags, shared by services and `run`.
#[derive(clap::Args, Clone, Debug, Default, PartialEq)]
pub struct Health {
    /// Command to run to check health
    #[arg(long)]
    pub health_cmd: Option<String>,
    /// Time between running the check (ms|s|m|h)
    #[arg(long, value_parser = human::parse_duration)]
    pub health_interval: Option<Duration>,
    /// Maximum time to allow one check to run (ms|s|m|h)
    #[arg(long, value_parser = human::parse_duration)]
    pub health_timeout: Option<Duration>,
    /// Consecutive failures needed to report unhealthy
    #[arg(long)]
    pub health_retries: Option<u32>,
    /// Start period for the container to initialize before counting retries (ms|s|m|h)
    #[arg(long, value_parser = human::parse_duration)]
    pub health_start_period: Option<Duration>,
    /// Time between running the check during the start period (ms|s|m|h)
    #[arg(long, value_parser = human::parse_duration)]
    pub health_start_interval: Option<Duration>,
    /// Disable any container-specified HEALTHCHECK
    #[arg(long)]
    pub no_healthcheck: bool,
}

impl Health {
    /// Applies the flags to `check`. Leaves it unchanged if none is given.
    pub fn apply(&self, check: &mut Option<HealthConfig>) -> Result<(), String> {
        let times = [
            self.health_interval,
            self.health_timeout,
            self.health_start_period,
            self.health_start_interval,
        ];
        let given = self.health_cmd.is_some()
            || self.health_retries.is_some()
            || times.iter().any(Option::is_some);
        if self.no_healthcheck {
            if given {
                return Err("--no-healthcheck conflicts with --health-* options".to_owned());
            }
            *check = Some(HealthConfig {
                test: vec!["NONE".to_owned()],
                ..HealthConfig::default()
            });
            return Ok(());
        }
        if !given {
            return Ok(());
        }
        let config = check.get_or_insert_default();
        if config.test == ["NONE"] {
            config.test.clear();
        }
        if let Some(command) = &self.health_cmd {
            config.test = vec!["CMD-SHELL".to_owned(), command.clone()];
        }
        let [interval, timeout, start, start_interval] = times;
        for (given, field) in [
            (interval, &mut config.interval),
            (timeout, &mut config.timeout),
            (start, &mut config.start_period),
            (start_interval, &mut config.start_interval),
        ] {
            if let Some(given) = given {
                *field = given.try_into().ok();
            }
        }
        if let Some(retries) = self.health_retries {
            config.retries = retries;
        }
        Ok(())
    }
}
