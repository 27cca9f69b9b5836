//! `docker logs`: streams a container's stored output.

use futures::StreamExt as _;
use prost_types::Timestamp;
use swarm_docker_api::engine::stored::StoredRequest;
use swarm_proto::v1::{ContainerPhase, LogLine};
use swarm_runtime::LogOptions;

use crate::hijack::{MULTIPLEXED, MULTIPLEXED_SINCE, RAW};
use crate::request::ApiRequest;
use crate::response::{self, ApiError, ApiResult};
use crate::swarm::logs::LogQuery;

/// `docker logs`
pub async fn logs(req: ApiRequest) -> ApiResult {
    let handle = req.api.require_containers()?;
    let view = handle.find(req.variable("id"))?;
    // On this endpoint a non-numeric `tail` means all lines.
    let wanted = match req.query.get("tail").parse::<i64>() {
        Ok(_) => LogQuery::of(&req.query)?,
        Err(_) => LogQuery::of(&req.query.clone().with("tail", ""))?,
    };
    let requested = StoredRequest::of(&view.container).decode_host_config();
    let mut drivers = view.container.log_driver.iter();
    if requested.log_config.r#type == "none" || drivers.any(|it| it.name == "none") {
        return Err(ApiError::unsupported(
            "configured logging driver does not support reading",
        ));
    }
    let framed = !view.container.spec.as_ref().is_some_and(|spec| spec.tty);
    let nanos = |at: Timestamp| i128::from(at.seconds) * 1_000_000_000 + i128::from(at.nanos);
    let options = LogOptions {
        // A container that has never started has no output to follow.
        follow: wanted.request.follow && view.phase() != ContainerPhase::Created,
        tail: wanted.request.tail,
        since_nanos: wanted.request.since.map(nanos),
        until_nanos: wanted.request.until.map(nanos),
        tail_from_until: false,
    };
    let lines = handle.logs(&view.docker_id, options).await?;
    let pieces = lines.filter_map(move |line| {
        let line = line.ok().and_then(|line| {
            let at = line.time_nanos;
            let line = LogLine {
                stderr: line.stderr,
                timestamp: Some(Timestamp {
                    seconds: i64::try_from(at.div_euclid(1_000_000_000)).unwrap_or_default(),
                    nanos: i32::try_from(at.rem_euclid(1_000_000_000)).unwrap_or_default(),
                }),
                data: line.data,
            };
            wanted.written(&line, "", framed)
        });
        std::future::ready(line)
    });
    let content_type = if framed && req.version >= MULTIPLEXED_SINCE {
        MULTIPLEXED
    } else {
        RAW
    };
    Ok(response::stream(content_type, pieces))
}
