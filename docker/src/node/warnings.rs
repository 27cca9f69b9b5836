//! Log driver validation, and warnings about accepted options that have no effect. Pure.

use swarm_docker_api::engine::host_config::{HostConfig, LogConfig};
use swarm_proto::log_driver::{LogError, alternative};
use swarm_proto::v1::{ContainerEndpoint, LogDriver};

use crate::response::ApiError;

/// Validates and converts a container's log configuration. Returns `None` if it is empty.
///
/// # Errors
/// Fails with Docker's message if the driver or an option is unknown, and if a value is invalid.
pub fn log_driver(log: &LogConfig) -> Result<Option<LogDriver>, ApiError> {
    let driver = LogDriver {
        name: log.r#type.clone(),
        options: log.config.clone(),
    };
    match driver.destination() {
        Ok(_) => {
            driver.check_tag().map_err(ApiError::bad_request)?;
            Ok((driver != LogDriver::default()).then_some(driver))
        }
        Err(LogError::Driver(name)) => {
            // Clients compare the whole text for a name that Docker does not know either.
            let remedy = alternative(&name).map_or_else(String::new, |it| format!(": {it}"));
            Err(ApiError::bad_request(format!(
                "logger: no log driver named '{name}' is registered{remedy}"
            )))
        }
        Err(LogError::Option { driver, option }) => Err(ApiError::bad_request(format!(
            "unknown log opt '{option}' for {driver} log driver"
        ))),
        Err(error) => Err(ApiError::bad_request(error.to_string())),
    }
}

/// Returns a warning for each option that is stored and shown by `inspect` but has no effect.
#[must_use]
pub fn of(host: &HostConfig) -> Vec<String> {
    let mut all = Vec::new();
    if host.network_mode() == "host" && !host.port_bindings.is_empty() {
        all.push("Published ports are discarded when using host network mode".to_owned());
    }
    let binds = host
        .binds
        .iter()
        .flatten()
        .filter_map(|bind| bind.split(':').next());
    let mounts = host
        .mounts
        .iter()
        .flatten()
        .map(|mount| mount.source.as_str());
    all.extend(
        binds
            .chain(mounts)
            .find_map(swarm_proto::docker_paths::data_dir_warning),
    );
    let log = LogDriver {
        name: host.log_config.r#type.clone(),
        ..LogDriver::default()
    };
    let mut options = host.log_config.config.keys();
    if let Some(option) = options.find(|option| !log.has_effect(option)) {
        all.push(format!(
            "Log option {option} has no effect with log driver {}.",
            log.driver()
        ));
    }
    if matches!(host.memory_swappiness, Some(0..)) {
        all.push(
            "Memory swappiness has no effect: this engine uses the host's swappiness setting."
                .to_owned(),
        );
    }
    all
}

/// Returns a warning for each MAC address in `wanted` that none of the container's `endpoints` has.
pub fn of_mac_addresses(
    wanted: &[ContainerEndpoint],
    endpoints: &[ContainerEndpoint],
) -> impl Iterator<Item = String> {
    let is_taken = |mac: &str| endpoints.iter().any(|it| it.wanted_mac == mac);
    wanted
        .iter()
        .filter(move |it| !it.wanted_mac.is_empty() && !is_taken(&it.wanted_mac))
        .map(|it| {
            format!(
                "MAC address {} has no effect: network {} derives it from the IP address. Use --ip if it must not change.",
                it.wanted_mac, it.network_id
            )
        })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn log_options_are_validated_like_dockers() {
        let log = |driver: &str, option: &str| {
            let log = LogConfig {
                r#type: driver.to_owned(),
                config: BTreeMap::from([(option.to_owned(), "1".to_owned())]),
            };
            log_driver(&log).map(drop).map_err(|error| error.message)
        };
        assert_eq!(log("", "max-size"), Ok(()));
        assert_eq!(log("syslog", "tag"), Ok(()));
        assert_eq!(
            log("json-file", "max-sise").unwrap_err(),
            "unknown log opt 'max-sise' for json-file log driver"
        );
        assert_eq!(
            log("fluentd", "tag").unwrap_err(),
            "logger: no log driver named 'fluentd' is registered: use the driver syslog or otlp, with the input of that protocol in Fluentd or Fluent Bit"
        );
        let plugin = log("elastic/logging:8", "tag").unwrap_err();
        assert!(plugin.contains("is registered: use "), "{plugin}");
        assert_eq!(
            log("asdf", "tag").unwrap_err(),
            "logger: no log driver named 'asdf' is registered"
        );
    }

    #[test]
    fn an_invalid_log_tag_is_refused() {
        let log = LogConfig {
            r#type: "syslog".to_owned(),
            config: BTreeMap::from([("tag".to_owned(), "{{.Nmae}}".to_owned())]),
        };
        let error = log_driver(&log).unwrap_err().message;
        assert!(error.contains("unknown placeholder .Nmae"), "{error}");
    }

    #[test]
    fn options_without_effect_produce_warnings() {
        let mut host = HostConfig::default();
        assert!(of(&host).is_empty());
        host.memory_swappiness = Some(-1);
        assert!(of(&host).is_empty());
        host.memory_swappiness = Some(40);
        host.log_config.config = BTreeMap::from([("mode".to_owned(), "blocking".to_owned())]);
        assert_eq!(of(&host).len(), 2);
    }
}
