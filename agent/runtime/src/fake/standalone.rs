//! The fake runtime's support for standalone containers and the image service.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::SystemTime;

use bytes::Bytes;
use swarm_proto::v1::{CpuMemoryOptions, RegistryAuth, ResourceRequirements};
use swarm_sys::owner::Owner;
use tokio::sync::mpsc;

use super::{FakeContainer, FakeRuntime, exited};
use crate::image_service::{
    ExportScope, HistoryEntry, Image, Images, Progress, ProgressStream, PruneOptions, Removed,
};
use crate::standalone::{
    ByteStream, Change, ContainerStats, CpuStats, MemoryStats, PathStat, ProcessTable,
    StandaloneRuntime, UnpackOptions,
};
use crate::{
    ContainerConfig, ContainerState, ExecInput, ExecOutput, ExecSession, Fill, RuntimeError,
};

impl FakeRuntime {
    fn known(&self, owner: &Owner) -> Result<FakeContainer, RuntimeError> {
        let found = self.look(|state| state.containers.get(owner.as_str()).cloned());
        found.ok_or_else(|| RuntimeError::NotFound(owner.clone()))
    }

    fn running(&self, owner: &Owner) -> Result<(), RuntimeError> {
        match self.known(owner)?.state {
            ContainerState::Running { .. } => Ok(()),
            _ => Err(RuntimeError::Conflict(format!(
                "container {owner} is not running"
            ))),
        }
    }

    /// Returns the name of an image, given its name or ID.
    fn name_of(&self, image: &str) -> Result<String, RuntimeError> {
        let name = image.strip_prefix("sha256:").unwrap_or(image).to_owned();
        if self.look(|state| state.images.contains(&name)) {
            Ok(name)
        } else {
            Err(RuntimeError::NoSuchImage {
                image: image.to_owned(),
            })
        }
    }

    fn details(&self, name: &str) -> Image {
        let known = self.look(|state| state.details.get(name).cloned());
        known.unwrap_or_else(|| Image {
            id: format!("sha256:{name}"),
            tags: vec![name.to_owned()],
            os: "linux".to_owned(),
            architecture: "amd64".to_owned(),
            ..Image::default()
        })
    }
}

#[async_trait::async_trait]
impl StandaloneRuntime for FakeRuntime {
    async fn create_rootfs(&self, config: &ContainerConfig) -> Result<(), RuntimeError> {
        self.begin(format!("create rootfs {}", config.owner)).await;
        self.name_of(&config.spec.image)?;
        self.change(|state| {
            let container = FakeContainer {
                config: config.clone(),
                state: ContainerState::Created,
            };
            let id = config.owner.to_string();
            state.containers.entry(id).or_insert(container);
        });
        self.end().await;
        Ok(())
    }

    async fn prepare_start(&self, config: &ContainerConfig) -> Result<(), RuntimeError> {
        self.begin(format!("prepare start {}", config.owner)).await;
        if let ContainerState::Running { .. } = self.known(&config.owner)?.state {
            return Err(RuntimeError::Conflict(format!(
                "container {} is running",
                config.owner
            )));
        }
        self.change(|state| {
            let container = FakeContainer {
                config: config.clone(),
                state: ContainerState::Created,
            };
            state.paused.remove(config.owner.as_str());
            state.containers.insert(config.owner.to_string(), container);
        });
        self.end().await;
        Ok(())
    }

    /// Echoes input back as output.
    async fn attach(&self, owner: &Owner, stdin: bool) -> Result<ExecSession, RuntimeError> {
        self.begin(format!("attach {owner}")).await;
        let runs = self.running(owner).is_ok();
        self.known(owner)?;
        let (input, mut commands) = mpsc::channel(4);
        let (answers, output) = mpsc::channel(4);
        let (id, mut state) = (owner.to_string(), self.state.subscribe());
        let before = self.look(|state| state.starts.get(&id).copied().unwrap_or(0));
        let before = before - u32::from(runs);
        // The spawned task ends when the container exits or the client disconnects.
        tokio::spawn(async move {
            let ended = state.wait_for(|state| match state.containers.get(&id) {
                None => true,
                Some(container) => {
                    let starts = state.starts.get(&id).copied().unwrap_or(0);
                    starts > before && matches!(container.state, ContainerState::Exited(_))
                }
            });
            let echo = async {
                while let Some(next) = commands.recv().await {
                    if let ExecInput::Stdin(bytes) = next
                        && stdin
                    {
                        let _ = answers.send(ExecOutput::Stdout(bytes)).await;
                    }
                }
                std::future::pending::<()>().await;
            };
            let exit = tokio::select! {
                () = answers.closed() => None,
                () = echo => None,
                Ok(state) = ended => match state.containers.get(&id).map(|one| &one.state) {
                    Some(ContainerState::Exited(exit)) => Some(*exit),
                    _ => None,
                },
            };
            if let Some(exit) = exit {
                let _ = answers.send(ExecOutput::Exit(exit.code)).await;
            }
        });
        Ok(ExecSession {
            pid: 42,
            input,
            output,
        })
    }

    async fn resize(&self, owner: &Owner, rows: u16, columns: u16) -> Result<(), RuntimeError> {
        self.begin(format!("resize {owner} {rows} {columns}")).await;
        self.running(owner)
    }

    /// Only SIGKILL and SIGTERM stop the container.
    async fn kill(&self, owner: &Owner, signal: i32) -> Result<(), RuntimeError> {
        self.begin(format!("kill {owner} {signal}")).await;
        self.running(owner)?;
        self.change(|state| {
            let ends = signal == libc::SIGKILL || (signal == libc::SIGTERM && !state.stubborn);
            if let Some(container) = state.containers.get_mut(owner.as_str())
                && ends
            {
                container.state = exited(128 + signal);
            }
        });
        self.end().await;
        Ok(())
    }

    async fn pause(&self, owner: &Owner) -> Result<(), RuntimeError> {
        self.begin(format!("pause {owner}")).await;
        self.running(owner)?;
        self.change(|state| {
            state.paused.insert(owner.to_string());
        });
        self.end().await;
        Ok(())
    }

    async fn unpause(&self, owner: &Owner) -> Result<(), RuntimeError> {
        self.begin(format!("unpause {owner}")).await;
        self.running(owner)?;
        self.change(|state| {
            state.paused.remove(owner.as_str());
        });
        self.end().await;
        Ok(())
    }

    async fn is_paused(&self, owner: &Owner) -> Result<bool, RuntimeError> {
        self.known(owner)?;
        Ok(self.look(|state| state.paused.contains(owner.as_str())))
    }

    async fn update(
        &self,
        owner: &Owner,
        resources: &ResourceRequirements,
        limits: &CpuMemoryOptions,
    ) -> Result<(), RuntimeError> {
        self.begin(format!("update {owner}")).await;
        self.known(owner)?;
        self.change(|state| {
            if let Some(container) = state.containers.get_mut(owner.as_str()) {
                container.config.resources = *resources;
                container.config.host.limits = Some(limits.clone());
            }
        });
        self.end().await;
        Ok(())
    }

    async fn stats(&self, owner: &Owner) -> Result<ContainerStats, RuntimeError> {
        self.running(owner)?;
        Ok(ContainerStats {
            read_at: SystemTime::now(),
            cpu: CpuStats::default(),
            memory: MemoryStats::default(),
            pids: 1,
            pids_limit: 0,
            disks: Vec::new(),
            connections: 0,
            links: [("eth0".to_owned(), Default::default())].into(),
        })
    }

    async fn top(&self, owner: &Owner, _: &[String]) -> Result<ProcessTable, RuntimeError> {
        self.running(owner)?;
        Ok(ProcessTable {
            titles: vec!["PID".into(), "CMD".into()],
            processes: vec![vec!["42".into(), "app".into()]],
        })
    }

    async fn changes(&self, owner: &Owner) -> Result<Vec<Change>, RuntimeError> {
        self.known(owner).map(|_| Vec::new())
    }

    async fn update_dns_files(
        &self,
        owner: &Owner,
        _: Option<String>,
        _: String,
    ) -> Result<(), RuntimeError> {
        self.known(owner).map(drop)
    }

    async fn bind_sources(&self) -> Result<BTreeMap<Owner, Vec<PathBuf>>, RuntimeError> {
        let sources = |container: &FakeContainer| {
            let mounts = container.config.spec.mounts.iter();
            let sources = mounts.map(|mount| PathBuf::from(&mount.source));
            (container.config.owner.clone(), sources.collect())
        };
        Ok(self.look(|state| state.containers.values().map(sources).collect()))
    }

    async fn sizes(&self, owner: &Owner) -> Result<(u64, u64), RuntimeError> {
        self.known(owner).map(|_| (0, 0))
    }

    async fn stat(&self, owner: &Owner, path: &str) -> Result<PathStat, RuntimeError> {
        self.known(owner)?;
        Err(no_such_path(path))
    }

    async fn read_archive(
        &self,
        owner: &Owner,
        path: &str,
    ) -> Result<(PathStat, ByteStream), RuntimeError> {
        self.known(owner)?;
        Err(no_such_path(path))
    }

    async fn write_archive(
        &self,
        owner: &Owner,
        path: &str,
        _: UnpackOptions,
        _: ByteStream,
    ) -> Result<(), RuntimeError> {
        self.begin(format!("unpack {owner} {path}")).await;
        self.known(owner).map(drop)
    }

    async fn export(&self, owner: &Owner) -> Result<ByteStream, RuntimeError> {
        self.known(owner)?;
        Ok(Box::pin(futures::stream::iter([Ok(Bytes::from_static(
            &[0; 1024],
        ))])))
    }

    async fn fill_volume(&self, owner: &Owner, fill: &Fill) -> Result<(), RuntimeError> {
        let (target, volume) = (&fill.target, fill.volume.display());
        self.begin(format!("fill {owner} {target} {volume}")).await;
        self.known(owner).map(drop)
    }
}

/// Returns the "not found" error that every path gets, because fake containers have no files.
fn no_such_path(path: &str) -> RuntimeError {
    RuntimeError::NoSuchPath(format!("Could not find the file {path} in container"))
}

#[async_trait::async_trait]
impl Images for FakeRuntime {
    async fn list(&self) -> Result<Vec<Image>, RuntimeError> {
        let names = self.look(|state| state.images.clone());
        Ok(names.iter().map(|name| self.details(name)).collect())
    }

    async fn inspect(&self, image: &str) -> Result<Image, RuntimeError> {
        Ok(self.details(&self.name_of(image)?))
    }

    async fn history(&self, image: &str) -> Result<Vec<HistoryEntry>, RuntimeError> {
        self.name_of(image).map(|_| Vec::new())
    }

    async fn tag(&self, image: &str, name: &str) -> Result<(), RuntimeError> {
        self.begin(format!("tag {image} {name}")).await;
        let mut details = self.details(&self.name_of(image)?);
        details.tags = vec![name.to_owned()];
        self.change(|state| {
            state.images.insert(name.to_owned());
            state.details.insert(name.to_owned(), details);
        });
        Ok(())
    }

    async fn remove(&self, image: &str, force: bool) -> Result<Vec<Removed>, RuntimeError> {
        self.begin(format!("remove image {image}")).await;
        let name = self.name_of(image)?;
        let used = |state: &super::FakeRuntimeState| {
            let mut all = state.containers.values();
            all.any(|container| container.config.spec.image == name)
        };
        if !force && self.look(used) {
            return Err(RuntimeError::Conflict(format!("{image} is in use")));
        }
        self.change(|state| {
            state.images.remove(&name);
        });
        Ok(vec![Removed::Untagged(name)])
    }

    async fn prune(&self, _: &PruneOptions) -> Result<(Vec<Removed>, u64), RuntimeError> {
        self.begin("prune images".to_owned()).await;
        Ok((Vec::new(), 0))
    }

    async fn fetch(
        &self,
        image: &str,
        _platform: &str,
        auth: Option<RegistryAuth>,
    ) -> Result<ProgressStream, RuntimeError> {
        super::Runtime::pull(self, image, auth.as_ref()).await?;
        let status = Progress::Status {
            id: String::new(),
            status: format!("Status: Downloaded newer image for {image}"),
            bytes: None,
        };
        Ok(Box::pin(futures::stream::iter([Ok(status)])))
    }

    async fn load(&self, _: ByteStream, _: &str) -> Result<ProgressStream, RuntimeError> {
        self.begin("load images".to_owned()).await;
        Ok(Box::pin(futures::stream::empty()))
    }

    async fn push(
        &self,
        image: &str,
        _: ExportScope,
        _: Option<RegistryAuth>,
    ) -> Result<ProgressStream, RuntimeError> {
        self.begin(format!("push {image}")).await;
        self.name_of(image)?;
        Ok(Box::pin(futures::stream::empty()))
    }

    async fn import(
        &self,
        _: ByteStream,
        _: serde_json::Value,
        name: &str,
    ) -> Result<String, RuntimeError> {
        self.begin(format!("import {name}")).await;
        self.change(|state| {
            state.images.insert(name.to_owned());
        });
        Ok(format!("sha256:{name}"))
    }

    async fn login(&self, _registry: &str, auth: RegistryAuth) -> Result<bool, RuntimeError> {
        Ok(auth.password != "wrong")
    }

    async fn save(&self, images: &[String], _: ExportScope) -> Result<ByteStream, RuntimeError> {
        for image in images {
            self.name_of(image)?;
        }
        Ok(Box::pin(futures::stream::iter([Ok(Bytes::from_static(
            &[0; 1024],
        ))])))
    }
}
