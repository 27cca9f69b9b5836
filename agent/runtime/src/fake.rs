//! A fake runtime for tests that records calls and tracks container state in memory.
//!
//! The fake outlives the agent that uses it, as real containers do. [`Fuse`] halts all calls at a
//! chosen point to simulate `kill -9` of the agent.

mod standalone;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use swarm_image::{PullRules, ResolvedImage};
use swarm_proto::v1::{Cause, HealthConfig, RegistryAuth};
use swarm_sys::fuse::Fuse;
use swarm_sys::owner::Owner;
use tokio::sync::{mpsc, watch};

use super::image_service::Image;
use super::{
    Container, ContainerConfig, ContainerState, ExecConfig, ExecOutput, ExecSession, Exit, LogLine,
    LogOptions, LogStream, Runtime, RuntimeError,
};

/// A container of the fake runtime.
#[derive(Clone, Debug)]
pub struct FakeContainer {
    /// The configuration that the container was created with.
    pub config: ContainerConfig,
    /// The current lifecycle state.
    pub state: ContainerState,
}

/// The fake runtime's recorded state and configured behaviour.
#[derive(Clone, Debug, Default)]
pub struct FakeRuntimeState {
    /// The calls received, in order, such as `pull nginx` and `start <ID>`.
    pub calls: Vec<String>,
    /// Containers by ID.
    pub containers: BTreeMap<String, FakeContainer>,
    /// Number of starts, by container ID.
    pub starts: BTreeMap<String, u32>,
    /// The grace period of each container's last stop, by ID.
    pub stop_graces: BTreeMap<String, Duration>,
    /// Images on the node.
    pub images: BTreeSet<String>,
    /// Image metadata by name. Images without an entry get minimal defaults.
    pub details: BTreeMap<String, Image>,
    /// IDs of the containers that are paused.
    pub paused: BTreeSet<String>,
    /// IDs of the containers that their host has ended.
    pub interrupted: BTreeSet<String>,
    /// Images whose pull fails with "no such image".
    pub missing_images: BTreeSet<String>,
    /// The password without which an image is missing, by image.
    pub private_images: BTreeMap<String, String>,
    /// If set, every pull fails with this reason.
    pub pull_error: Option<String>,
    /// If set, containers ignore SIGTERM and `stop` hangs forever.
    pub stubborn: bool,
    /// Exit code of every exec.
    pub exec_exit: i32,
    /// The health check that the fake reports for every image.
    pub health: Option<HealthConfig>,
    /// The `VOLUME` paths that the fake reports for every image.
    pub volumes: Vec<String>,
    /// If set, containers exit with this code as soon as they start.
    pub exit_at_once: Option<i32>,
    /// The number of times that each call, such as "create a", will still panic before it has any
    /// effect.
    pub panics: BTreeMap<String, u32>,
}

/// An in-memory [`Runtime`] for tests.
#[derive(Debug, Default)]
pub struct FakeRuntime {
    state: watch::Sender<FakeRuntimeState>,
    /// The crash simulator. Once it triggers, every call hangs forever.
    pub fuse: Arc<Fuse>,
}

impl FakeRuntime {
    /// Creates a fake runtime that shares the crash simulator `fuse` with other fakes.
    #[must_use]
    pub fn new(fuse: Arc<Fuse>) -> Arc<Self> {
        Arc::new(Self {
            state: watch::Sender::default(),
            fuse,
        })
    }

    /// Returns a copy of the current state.
    #[must_use]
    pub fn state(&self) -> FakeRuntimeState {
        self.state.borrow().clone()
    }

    /// Calls `look` with the current state, without copying it.
    pub fn look<T>(&self, look: impl FnOnce(&FakeRuntimeState) -> T) -> T {
        look(&self.state.borrow())
    }

    /// Modifies the recorded state or the configured behaviour.
    pub fn change(&self, change: impl FnOnce(&mut FakeRuntimeState)) {
        self.state.send_modify(change);
    }

    /// Waits until the predicate `fact` returns true for the state.
    pub async fn wait_for(&self, fact: impl FnMut(&FakeRuntimeState) -> bool) {
        let mut state = self.state.subscribe();
        // Cannot fail: `self` owns the sender.
        let _ = state.wait_for(fact).await;
    }

    /// Simulates the container's process exiting with `code`.
    pub fn exit(&self, id: &str, code: i32) {
        self.change(|state| {
            if let Some(container) = state.containers.get_mut(id) {
                container.state = exited(code);
            }
        });
    }

    async fn begin(&self, call: String) {
        self.fuse.point().await;
        let mut panics = false;
        self.change(|state| {
            if let Some(left) = state.panics.get_mut(&call)
                && *left > 0
            {
                *left -= 1;
                panics = true;
            }
            state.calls.push(call);
        });
        assert!(!panics, "a bug, on purpose");
    }

    async fn end(&self) {
        self.fuse.point().await;
    }
}

fn exited(code: i32) -> ContainerState {
    ContainerState::Exited(Exit {
        code,
        oom_killed: false,
    })
}

#[async_trait::async_trait]
impl Runtime for FakeRuntime {
    async fn resolve(
        &self,
        image: &str,
        _auth: Option<&RegistryAuth>,
    ) -> Result<ResolvedImage, RuntimeError> {
        self.begin(format!("resolve {image}")).await;
        let image = image.to_owned();
        if self.state.borrow().missing_images.contains(&image) {
            return Err(RuntimeError::NoSuchImage { image });
        }
        Ok(ResolvedImage {
            image,
            ..ResolvedImage::default()
        })
    }

    async fn pull_with(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
        _rules: PullRules,
    ) -> Result<String, RuntimeError> {
        self.begin(format!("pull {image}")).await;
        let image = image.to_owned();
        let password = self.look(|state| state.private_images.get(&image).cloned());
        let is_denied = password.is_some_and(|it| auth.is_none_or(|auth| auth.password != it));
        if is_denied || self.look(|state| state.missing_images.contains(&image)) {
            return Err(RuntimeError::NoSuchImage { image });
        }
        if let Some(reason) = self.look(|state| state.pull_error.clone()) {
            return Err(RuntimeError::Pull {
                image,
                reason,
                cause: Cause::Other,
            });
        }
        self.change(|state| {
            state.images.insert(image.clone());
        });
        self.end().await;
        Ok(format!("sha256:{image}"))
    }

    async fn image_health(&self, _image: &str) -> Result<Option<HealthConfig>, RuntimeError> {
        Ok(self.look(|state| state.health.clone()))
    }

    async fn image_volumes(&self, _image: &str) -> Result<Vec<String>, RuntimeError> {
        Ok(self.look(|state| state.volumes.clone()))
    }

    async fn create(&self, config: &ContainerConfig) -> Result<(), RuntimeError> {
        self.begin(format!("create {}", config.owner)).await;
        if !self.look(|state| state.images.contains(&config.spec.image)) {
            return Err(RuntimeError::NoSuchImage {
                image: config.spec.image.clone(),
            });
        }
        self.change(|state| {
            let container = FakeContainer {
                config: config.clone(),
                state: ContainerState::Created,
            };
            state
                .containers
                .entry(config.owner.to_string())
                .or_insert(container);
        });
        self.end().await;
        Ok(())
    }

    async fn recreate(&self, config: &ContainerConfig) -> Result<(), RuntimeError> {
        self.begin(format!("recreate {}", config.owner)).await;
        let mut result = Err(RuntimeError::NotFound(config.owner.clone()));
        self.change(|state| {
            if let Some(container) = state.containers.get_mut(config.owner.as_str()) {
                container.state = ContainerState::Created;
                result = Ok(());
            }
        });
        self.end().await;
        result
    }

    async fn note_shutdown(&self, owner: &Owner) -> Result<(), RuntimeError> {
        self.change(|state| {
            let container = state.containers.get(owner.as_str());
            if container.is_some_and(|it| matches!(it.state, ContainerState::Running { .. })) {
                state.interrupted.insert(owner.to_string());
            }
        });
        Ok(())
    }

    async fn start(&self, owner: &Owner) -> Result<i32, RuntimeError> {
        self.begin(format!("start {owner}")).await;
        let mut result = Err(RuntimeError::NotFound(owner.clone()));
        self.change(|state| {
            let exit = state.exit_at_once;
            if let Some(container) = state.containers.get_mut(owner.as_str()) {
                container.state = exit.map_or(ContainerState::Running { pid: 42 }, exited);
                *state.starts.entry(owner.to_string()).or_default() += 1;
                result = Ok(42);
            }
        });
        self.end().await;
        result
    }

    async fn wait(&self, owner: &Owner) -> Result<Exit, RuntimeError> {
        let mut found = Err(RuntimeError::NotFound(owner.clone()));
        self.wait_for(|state| match state.containers.get(owner.as_str()) {
            None => true,
            Some(container) => match &container.state {
                ContainerState::Exited(exit) => {
                    found = Ok(*exit);
                    true
                }
                _ => false,
            },
        })
        .await;
        found
    }

    async fn stop(&self, owner: &Owner, grace: Duration) -> Result<Exit, RuntimeError> {
        self.begin(format!("stop {owner}")).await;
        if self.look(|state| state.stubborn) {
            std::future::pending::<()>().await;
        }
        self.change(|state| {
            state.stop_graces.insert(owner.to_string(), grace);
            if let Some(container) = state.containers.get_mut(owner.as_str())
                && !matches!(container.state, ContainerState::Exited(_))
            {
                container.state = exited(143);
            }
        });
        self.end().await;
        self.wait(owner).await
    }

    async fn remove(&self, owner: &Owner) -> Result<(), RuntimeError> {
        self.begin(format!("remove {owner}")).await;
        self.change(|state| {
            state.containers.remove(owner.as_str());
        });
        self.end().await;
        Ok(())
    }

    async fn list(&self) -> Result<Vec<Container>, RuntimeError> {
        self.begin("list".to_owned()).await;
        Ok(self.look(|state| {
            let containers = state.containers.values();
            containers
                .map(|container| Container {
                    owner: container.config.owner.clone(),
                    state: container.state.clone(),
                    stop_grace: container.config.spec.stop_grace(),
                    interrupted: state.interrupted.contains(container.config.owner.as_str()),
                })
                .collect()
        }))
    }

    async fn exec(&self, owner: &Owner, config: ExecConfig) -> Result<ExecSession, RuntimeError> {
        self.begin(format!("exec {owner} {}", config.command.join(" ")))
            .await;
        let (input, mut commands) = mpsc::channel(4);
        let (answers, output) = mpsc::channel(4);
        let code = self.look(|state| state.exec_exit);
        let echo = Bytes::from(config.command.join(" "));
        // The spawned task ends at the latest when the session is dropped.
        tokio::spawn(async move {
            let _ = answers.send(ExecOutput::Stdout(echo)).await;
            let _ = answers.send(ExecOutput::Exit(code)).await;
            while commands.recv().await.is_some() {}
        });
        Ok(ExecSession {
            pid: 43,
            input,
            output,
        })
    }

    async fn logs(&self, owner: &Owner, _options: LogOptions) -> Result<LogStream, RuntimeError> {
        if !self.look(|state| state.containers.contains_key(owner.as_str())) {
            return Err(RuntimeError::NotFound(owner.clone()));
        }
        let line = LogLine {
            stderr: false,
            time_nanos: 1,
            data: Bytes::from(format!("log of {owner}\n")),
        };
        Ok(Box::pin(futures::stream::iter([Ok(line)])))
    }

    async fn collect_garbage(&self, keep: &[String]) -> Result<Option<Duration>, RuntimeError> {
        self.begin(format!("collect garbage, keep {}", keep.join(",")))
            .await;
        self.change(|state| {
            let used: BTreeSet<String> = state
                .containers
                .values()
                .map(|container| container.config.spec.image.clone())
                .collect();
            state
                .images
                .retain(|image| keep.contains(image) || used.contains(image));
        });
        Ok(None)
    }
}
