//! `docker create`: finds the image, checks the request against this host, and creates the container.

use swarm_docker_api::engine::create::{CreateRequest, CreateResponse};

use super::processors::check_processors;
use crate::node::{self, warnings};
use crate::request::{ApiRequest, read};
use crate::response::{self, ApiError, ApiResult};

/// `docker create`, and the first half of `docker run`
pub async fn create(mut req: ApiRequest) -> ApiResult {
    let mut given = req.value().await?;
    if given.is_null() {
        return Err(ApiError::bad_request(
            "invalid JSON: got EOF while reading request body",
        ));
    }
    node::create::versions::adapt(&mut given, req.version)?;
    let handle = req.api.require_containers()?.clone();
    let request: CreateRequest = read(given.clone())?;
    crate::builder::check_container(req.query.get("name"), &request)?;
    let image = match request.config.image.as_str() {
        "" => return Err(ApiError::bad_request("no image was specified")),
        image => node::images::for_container(&req, image).await?,
    };
    let new = node::create::container(req.query.get("name"), &given, &image.config)?;
    check_processors(&request.host_config)?;
    let wanted = new.container.networking.clone().unwrap_or_default();
    let made = handle.create(new).await?;
    let mut warnings = warnings::of(&request.host_config);
    let given = made.container.networking.clone().unwrap_or_default();
    warnings.extend(warnings::of_mac_addresses(
        &wanted.endpoints,
        &given.endpoints,
    ));
    let created = CreateResponse {
        id: made.docker_id,
        warnings,
    };
    response::created(&created)
}
