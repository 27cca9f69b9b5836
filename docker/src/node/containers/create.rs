//! `docker create`: finds the image, checks the request against this host, and creates the container.

use std::collections::BTreeSet;

use http::StatusCode;
use swarm_docker_api::engine::create::{CreateRequest, CreateResponse};
use swarm_docker_api::engine::host_config::HostConfig;
use swarm_engine::ErrorKind;

use super::range::range;
use crate::node::{self, warnings};
use crate::request::{ApiRequest, read};
use crate::response::{self, ApiError, ApiResult};
use crate::version::ApiVersion;

/// Before this API version, a container's IPC namespace is shareable by default.
const PRIVATE_IPC_SINCE: ApiVersion = ApiVersion(1, 40);

/// `docker create`, and the first half of `docker run`
pub async fn create(mut req: ApiRequest) -> ApiResult {
    let given = req.value().await?;
    let handle = req.api.require_containers()?.clone();
    let request: CreateRequest = read(given.clone())?;
    let image = match request.config.image.as_str() {
        "" => return Err(ApiError::bad_request("no image was specified")),
        image => handle.images().inspect(image).await?,
    };
    let mut new = node::create::container(req.query.get("name"), &given, &image.config)?;
    if req.version < PRIVATE_IPC_SINCE
        && let Some(host) = &mut new.container.host
        && host.ipc_mode.is_empty()
    {
        "shareable".clone_into(&mut host.ipc_mode);
    }
    check_processors(&request.host_config)?;
    let made = handle.create(new).await.map_err(|error| match error.kind {
        // Return 400, because on a 404 clients assume that the image is missing and pull it.
        ErrorKind::NotFound => ApiError::bad_request(error.message),
        _ => error.into(),
    })?;
    let created = CreateResponse {
        id: made.docker_id,
        warnings: warnings::of(&request.host_config),
    };
    Ok(response::json(StatusCode::CREATED, &created))
}

/// Rejects CPU limits and CPU sets that exceed this host's processors.
fn check_processors(host: &HostConfig) -> Result<(), ApiError> {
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
