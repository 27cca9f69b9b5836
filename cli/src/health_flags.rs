//! The health check flags.

use std::time::Duration;

use swarm_proto::port_check::{HTTP, PortCheck, TCP};
use swarm_proto::v1::HealthConfig;

use crate::output::human;

/// The health check flags, shared by services and `run`.
#[derive(clap::Args, Clone, Debug, Default, PartialEq)]
pub struct Health {
    /// Command to run to check health
    #[arg(long)]
    pub health_cmd: Option<String>,
    /// Check health with an HTTP request from the node, which must return 2xx ("" removes the check)
    #[arg(long, value_name = "PORT[/PATH]", conflicts_with_all = ["health_cmd", "health_tcp"])]
    pub health_http: Option<String>,
    /// Check health with a TCP connection from the node ("" removes the check)
    #[arg(long, value_name = "PORT", conflicts_with = "health_cmd")]
    pub health_tcp: Option<String>,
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
            || self.health_http.is_some()
            || self.health_tcp.is_some()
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
        let has = |kind: &str| config.test.first().is_some_and(|first| first == kind);
        match (self.health_http.as_deref(), self.health_tcp.as_deref()) {
            (Some(""), _) if has(HTTP) => config.test.clear(),
            (_, Some("")) if has(TCP) => config.test.clear(),
            (Some(""), _) | (_, Some("")) | (None, None) => {}
            (Some(text), _) => config.test = PortCheck::http(text)?.to_test(),
            (_, Some(text)) => config.test = PortCheck::tcp(text)?.to_test(),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_check_replaces_the_check_and_an_empty_one_removes_only_its_kind() {
        let mut check = None;
        for (http, tcp, expected) in [
            (None, Some("5432"), "TCP 5432"),
            (Some("80/up"), None, "HTTP 80/up"),
            (None, Some(""), "HTTP 80/up"),
            (Some(""), None, ""),
        ] {
            let flags = Health {
                health_http: http.map(str::to_owned),
                health_tcp: tcp.map(str::to_owned),
                ..Health::default()
            };
            flags.apply(&mut check).unwrap();
            assert_eq!(check.as_ref().unwrap().test.join(" "), expected);
        }
    }
}
