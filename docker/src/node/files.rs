//! `docker cp` and `docker export`: files of containers, as tar archives.

use std::time::UNIX_EPOCH;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::StreamExt as _;
use http::StatusCode;
use http::header::{HeaderName, HeaderValue};
use swarm_docker_api::engine::container::PathStat;
use swarm_docker_api::serialize::to_json;
use swarm_runtime::standalone::{self, ByteStream, UnpackOptions};

use crate::request::ApiRequest;
use crate::response::{self, ApiError, ApiResponse, ApiResult, empty};

/// Streams a tar archive to the client. On an error, aborts the connection instead of ending the
/// response normally, because many tar readers would accept the truncated archive as complete.
pub fn archive(bytes: ByteStream) -> ApiResponse {
    let pieces = bytes.map(|piece| {
        let piece = piece.inspect_err(
            |error| tracing::warn!(%error, "failed to stream a tar archive to the client"),
        );
        piece.map_err(Into::into)
    });
    response::fallible_stream("application/x-tar", pieces)
}

/// Converts a Unix file mode to Go's `os.FileMode`.
fn go_mode(mode: u32) -> u32 {
    let kind = match mode & 0o170_000 {
        0o040_000 => PathStat::DIRECTORY,
        0o120_000 => 1 << 27,
        0o060_000 => 1 << 26,
        0o010_000 => 1 << 25,
        0o140_000 => 1 << 24,
        0o020_000 => (1 << 26) | (1 << 21),
        _ => 0,
    };
    let special = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];
    let special = special.iter().filter(|(bit, _)| mode & bit != 0);
    special.fold(kind | (mode & 0o777), |all, (_, bit)| all | bit)
}

fn with_stat(mut response: ApiResponse, stat: &standalone::PathStat) -> ApiResult {
    let modified = stat.modified.duration_since(UNIX_EPOCH).unwrap_or_default();
    let modified = i64::try_from(modified.as_secs()).unwrap_or_default();
    let modified = jiff::Timestamp::from_second(modified).unwrap_or_default();
    let text = to_json(&PathStat {
        name: stat.name.clone(),
        size: stat.size,
        mode: go_mode(stat.mode),
        mtime: modified.to_string(),
        link_target: stat.link_target.clone(),
    });
    let value = HeaderValue::from_str(&STANDARD.encode(text.to_string()))
        .map_err(|error| ApiError::internal(error.to_string()))?;
    let name = HeaderName::from_static(PathStat::HEADER);
    response.headers_mut().insert(name, value);
    Ok(response)
}

fn path(req: &ApiRequest) -> Result<&str, ApiError> {
    match req.query.get("path") {
        "" => Err(ApiError::bad_request("bad parameter: path is required")),
        path => Ok(path),
    }
}

/// Returns the metadata of a path in a container, in a response header.
pub async fn stat(req: ApiRequest) -> ApiResult {
    let handle = req.api.require_containers()?;
    let stat = handle.stat(req.variable("id"), path(&req)?).await?;
    with_stat(empty(StatusCode::OK), &stat)
}

/// `docker cp CONTAINER:PATH -`
pub async fn read(req: ApiRequest) -> ApiResult {
    let handle = req.api.require_containers()?;
    let (stat, bytes) = handle.read_archive(req.variable("id"), path(&req)?).await?;
    with_stat(archive(bytes), &stat)
}

/// `docker cp - CONTAINER:PATH`
pub async fn write(req: ApiRequest) -> ApiResult {
    let options = UnpackOptions {
        keep_kinds: req.query.flag("noOverwriteDirNonDir"),
        as_user: req.query.flag("copyUIDGID"),
    };
    let handle = req.api.require_containers()?.clone();
    let (id, path) = (req.variable("id").to_owned(), path(&req)?.to_owned());
    handle
        .write_archive(&id, &path, options, req.body())
        .await?;
    Ok(empty(StatusCode::OK))
}

/// `docker export`
pub async fn export(req: ApiRequest) -> ApiResult {
    let handle = req.api.require_containers()?;
    Ok(archive(handle.export(req.variable("id")).await?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_use_gos_bit_layout() {
        assert_eq!(go_mode(0o100_644), 0o644);
        assert_eq!(go_mode(0o040_755), (1 << 31) | 0o755);
        assert_eq!(go_mode(0o041_777), (1 << 31) | (1 << 20) | 0o777);
        assert_eq!(go_mode(0o120_777), (1 << 27) | 0o777);
    }
}
