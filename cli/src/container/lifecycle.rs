//! `swarm stop`, `restart`, `kill`, `pause`, `unpause` and `wait`.

use swarm_docker_api::engine::container::WaitResponse;

use crate::engine::{ApiRequest, Engine, JsonLines};
use crate::failure::{Failure, Result};
use crate::output;
use crate::output::list;

/// Stop one or more running containers on this node
#[derive(clap::Args, Clone, Debug)]
pub struct Stop {
    /// Signal to send to the container
    #[arg(short, long)]
    signal: Option<String>,
    /// Seconds to wait before killing the container
    #[arg(short, long, alias = "time")]
    timeout: Option<i64>,
    /// Container names or IDs
    #[arg(required = true, value_name = "CONTAINER")]
    containers: Vec<String>,
}

/// Kill one or more running containers on this node
#[derive(clap::Args, Clone, Debug)]
pub struct Kill {
    /// Signal to send to the container
    #[arg(short, long)]
    signal: Option<String>,
    /// Container names or IDs
    #[arg(required = true, value_name = "CONTAINER")]
    containers: Vec<String>,
}

/// The arguments of `pause`, `unpause` and `wait`.
#[derive(clap::Args, Clone, Debug)]
pub struct Containers {
    /// Container names or IDs
    #[arg(required = true, value_name = "CONTAINER")]
    containers: Vec<String>,
}

impl Stop {
    /// Stops or restarts each container; `verb` is "stop" or "restart".
    pub async fn run(self, verb: &str, engine: &Engine) -> Result {
        let seconds = self.timeout.map(|seconds| seconds.to_string());
        list::each(&self.containers, async |container| {
            let call = ApiRequest::post(&["containers", container, verb])
                .some("signal", self.signal.as_deref())
                .some("t", seconds.as_deref());
            engine.call(call).await
        })
        .await
    }
}

impl Kill {
    /// Sends the signal to each container.
    pub async fn run(self, engine: &Engine) -> Result {
        list::each(&self.containers, async |container| {
            let call = ApiRequest::post(&["containers", container, "kill"]);
            engine
                .call(call.some("signal", self.signal.as_deref()))
                .await
        })
        .await
    }
}

impl Containers {
    /// Pauses or unpauses each container; `verb` is "pause" or "unpause".
    pub async fn run(self, verb: &str, engine: &Engine) -> Result {
        list::each(&self.containers, async |container| {
            engine
                .call(ApiRequest::post(&["containers", container, verb]))
                .await
        })
        .await
    }

    /// Waits for each container to exit, and prints its exit status.
    pub async fn wait(self, engine: &Engine) -> Result {
        let mut errors = Vec::new();
        for container in &self.containers {
            let wait = async {
                let response = engine
                    .stream(ApiRequest::post(&["containers", container, "wait"]))
                    .await?;
                let end = JsonLines::of(response).next::<WaitResponse>().await?;
                end.ok_or_else(|| {
                    Failure::from(format!("swarmd sent no exit status for {container}"))
                })
            };
            match wait.await {
                Ok(WaitResponse {
                    error: Some(error), ..
                }) => {
                    errors.push(format!("cannot wait for {container}: {}", error.message).into());
                }
                Ok(end) => output::line(&end.status_code.to_string())?,
                Err(failure) => errors.push(failure),
            }
        }
        list::finish(&errors)
    }
}
