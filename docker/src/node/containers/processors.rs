//! Checks a container's CPU settings against this host.

use std::collections::BTreeSet;

use swarm_docker_api::engine::host_config::HostConfig;

use super::range::range;
use crate::response::ApiError;

/// Rejects CPU limits and CPU sets that exceed this host's processors.
pub fn check_processors(host: &HostConfig) -> Result<(), ApiError> {
    let number = std::thread::available_parallelism().map_or(1, usize::from);
    let most = i64::try_from(number)
        .unwrap_or(i64::MAX)
        .saturating_mul(1_000_000_000);
    if !(0..=most).contains(&host.nano_cpus.unwrap_or_default()) {
        return Err(ApiError::bad_request(format!(
            "range of CPUs is from 0.01 to {number}.00, as there are only {number} CPUs available"
        )));
    }
    let online = std::fs::read_to_string("/sys/devices/system/cpu/online").unwrap_or_default();
    let numbers = |list: &str| -> BTreeSet<u32> {
        let ranges = list.trim().split(',').filter_map(range);
        ranges.flat_map(|range| range.take(1 << 16)).collect()
    };
    let requested = host.cpuset_cpus.as_deref().unwrap_or_default();
    let there = numbers(&online);
    if !there.is_empty() && !numbers(requested).is_subset(&there) {
        return Err(ApiError::bad_request(format!(
            "requested CPUs are not available - requested {requested}, available: {}",
            online.trim()
        )));
    }
    Ok(())
}
