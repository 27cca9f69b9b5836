//! A client for the Docker Engine on one of the cluster's hosts. swarmd relays the requests.

use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde_json::Value;
use swarm_docker_api::common::read;
use swarm_proto::v1::{CallDockerRequest, DockerEngine};
use tonic::Status;

use crate::daemon::Daemon;
use crate::failure::{Failure, Result};

/// Time between two requests while waiting for Docker, which has no events for tasks.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum time for Docker to assign a task to a node, or to accept an update.
pub const SCHEDULE_TIMEOUT: Duration = Duration::from_secs(20);

/// The address of a host's Docker Engine.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Place {
    /// The ID and hostname of our node on that host.
    pub node_id: String,
    pub hostname: String,
    pub engine: DockerEngine,
}

impl Place {
    /// Adds the host to the error of a request to it.
    pub fn failed(&self, what: &str, status: Status) -> Failure {
        let why = Failure::from(status).reason();
        format!("{what} on {}: {why}", self.hostname).into()
    }
}

#[derive(Clone, Copy)]
pub struct Docker<'a> {
    pub daemon: &'a Daemon,
    pub place: &'a Place,
}

impl<'a> Docker<'a> {
    /// Returns a client for another host.
    pub fn at(self, place: &'a Place) -> Self {
        Self { place, ..self }
    }

    /// Sends a request. Returns the body of the response, or `None` if the object to read or remove
    /// does not exist.
    pub async fn call(&self, method: &str, path: &str, body: Bytes) -> Result<Option<Bytes>> {
        let request = CallDockerRequest {
            engine: Some(self.place.engine.clone()),
            method: method.to_owned(),
            path: path.to_owned(),
            body,
        };
        let response = self.daemon.docker_import().call_docker(request).await;
        let response = response.map_err(|status| self.place.failed("request failed", status));
        let response = response?.into_inner();
        match response.status {
            200..300 => Ok(Some(response.body)),
            404 if method != "POST" => Ok(None),
            status => {
                let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
                let why = body["message"].as_str().map(str::to_owned);
                Err(self.error(method, path, &why.unwrap_or(format!("status {status}"))))
            }
        }
    }

    /// Fetches an object, or `None` if it does not exist.
    pub async fn find<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>> {
        let body = self.call("GET", path, Bytes::new()).await?;
        let parse = |body: Bytes| {
            let json = serde_json::from_slice(&body).map_err(|error| error.to_string())?;
            read(json).map_err(|error| error.to_string())
        };
        body.map(parse)
            .transpose()
            .map_err(|why| self.error("GET", path, &why))
    }

    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.find(path)
            .await?
            .ok_or_else(|| self.error("GET", path, "not found"))
    }

    pub async fn post(&self, path: &str, body: &Value) -> Result<Bytes> {
        let response = self.call("POST", path, body.to_string().into()).await?;
        Ok(response.unwrap_or_default())
    }

    /// Gives the service or node at `path` the spec that `change` makes of its present one.
    pub async fn update(&self, path: &str, change: impl Fn(&Value) -> Value) -> Result {
        let attempt = async || {
            let object: Value = self.get(path).await?;
            let path = format!("{path}/update?version={}", object["Version"]["Index"]);
            match self.post(&path, &change(&object["Spec"])).await {
                // Docker's managers also change an object's version, to record its status. Docker
                // has no status code for this conflict.
                Err(failure) if failure.reason().ends_with("update out of sequence") => {
                    Ok(Err(failure.reason()))
                }
                done => done.map(|_| Ok(())),
            }
        };
        poll(SCHEDULE_TIMEOUT, attempt).await
    }

    /// Removes an object, if it exists.
    pub async fn delete(&self, path: &str) -> Result {
        self.call("DELETE", path, Bytes::new()).await.map(drop)
    }

    fn error(&self, method: &str, path: &str, why: &str) -> Failure {
        let (host, path) = (&self.place.hostname, path.split('?').next().unwrap_or(path));
        format!("Docker on {host} failed {method} {path}: {why}").into()
    }
}

/// Repeats `attempt` until it returns `Ok(Ok(_))`. `Ok(Err(_))` is the error for the case that
/// `limit` passes first, and `Err(_)` ends the wait at once.
pub async fn poll<T>(
    limit: Duration,
    attempt: impl AsyncFn() -> Result<std::result::Result<T, String>>,
) -> Result<T> {
    let start = tokio::time::Instant::now();
    loop {
        match attempt().await? {
            Ok(done) => return Ok(done),
            Err(why) if start.elapsed() > limit => return Err(why.into()),
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}
