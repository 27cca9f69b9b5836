//! The operations of [`OciRuntime`] on standalone containers: restart, attach, pause, stats and
//! file access.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use swarm_image::layer;
use swarm_image::layer::{LayerError, LiveTreeOptions};
use swarm_proto::id::docker_id;
use swarm_proto::v1::{CpuMemoryOptions, ResourceRequirements};
use swarm_sys::byte_stream::{QUEUE, Source, feed, write_pieces};
use swarm_sys::owner::Owner;
use swarm_sys::tree;
use swarm_sys::tree::remove_tree;
use tokio::sync::{OwnedMutexGuard, mpsc, oneshot};

use super::in_use::InUse;
use super::{OciRuntime, etc};
use crate::attach::Attachment;
use crate::error::{blocking, failed};
use crate::files::view::View;
use crate::files::{changes, view};
use crate::shim::record::names;
use crate::shim::{record, rootfs};
use crate::spec::{self, options};
use crate::standalone::{
    ByteStream, Change, ContainerStats, PathStat, ProcessTable, StandaloneRuntime, UnpackOptions,
};
use crate::{
    ContainerConfig, ContainerState, ExecSession, Fill, RuntimeError, cgroup, limits, stats,
};

fn not_running(owner: &Owner) -> RuntimeError {
    RuntimeError::Conflict(format!(
        "container {} is not running",
        docker_id(owner.as_str())
    ))
}

impl OciRuntime {
    /// Returns the init PID of a running container.
    fn running(&self, owner: &Owner) -> Result<i32, RuntimeError> {
        let dir = self.existing(owner)?;
        match self.state(owner, &dir) {
            ContainerState::Running { pid } => Ok(pid),
            _ => Err(not_running(owner)),
        }
    }

    /// Unfreezes the container if it is paused, so that it can handle pending signals.
    pub(super) async fn thaw(&self, owner: &Owner) -> Result<(), RuntimeError> {
        let group = self.cgroup(owner);
        blocking("signal container", move || {
            if cgroup::is_frozen(&group) {
                cgroup::freeze(&group, false)
            } else {
                Ok(())
            }
        })
        .await
    }

    /// Connects the pending attach sessions to the container's shim, if the shim is running.
    async fn connect_attachments(&self, owner: &Owner) {
        let waiting = self.attachments.lock().remove(owner.as_str());
        let mut left = Vec::new();
        for one in waiting.into_iter().flatten() {
            match self.connect(owner).await {
                _ if one.is_closed() => {}
                Err(_) => left.push(one),
                Ok(stream) => {
                    let scratch = self.config.root.join("tmp");
                    if let Err(err) = one.join(stream, scratch).await {
                        tracing::warn!(%owner, %err, "cannot attach a client to the container");
                    }
                }
            }
        }
        if !left.is_empty() {
            let mut attachments = self.attachments.lock();
            attachments
                .entry(owner.to_string())
                .or_default()
                .extend(left);
        }
    }

    /// Returns a view of the container's files. A stopped container cannot start until the returned
    /// guard is dropped.
    async fn view(
        &self,
        owner: &Owner,
    ) -> Result<(View, Option<OwnedMutexGuard<()>>), RuntimeError> {
        if let Ok(pid) = self.running(owner) {
            return Ok((View::Running(pid), None));
        }
        let guard = self.steps.lock(owner.as_str()).await;
        let dir = self.existing(owner)?;
        // Check again, because the container may have started while this call waited for the lock.
        if let Some(init) = self.init(owner) {
            return Ok((View::Running(init.pid), None));
        }
        let config = record::load(&dir)
            .map_err(|reason| RuntimeError::failed("access container files", reason))?;
        Ok((View::Stopped(Box::new(config), dir), Some(guard)))
    }
}

/// Returns Docker's error for a path that does not exist in the container.
fn no_such_path(path: &str, owner: &Owner) -> RuntimeError {
    let id = docker_id(owner.as_str());
    RuntimeError::NoSuchPath(format!("Could not find the file {path} in container {id}"))
}

#[async_trait::async_trait]
impl StandaloneRuntime for OciRuntime {
    async fn create_rootfs(&self, config: &ContainerConfig) -> Result<(), RuntimeError> {
        let owner = &config.owner;
        if !matches!(owner, Owner::Container(id) if swarm_proto::id::is_id(id)) {
            return Err(RuntimeError::InvalidConfig(format!(
                "invalid container ID: {owner}"
            )));
        }
        let mut config = config.clone();
        if config.netns.as_os_str().is_empty() {
            // The network namespace is not known yet, so use a placeholder.
            config.netns = "/proc/self/ns/net".into();
        }
        let make = async {
            let (dir, run_dir) = self.prepare(&config, None).await?;
            // Sync before writing the marker, so that after a power failure the container is
            // either complete or absent.
            let sync = |dir: PathBuf| {
                blocking("create container root file system", move || {
                    Ok(nix::unistd::syncfs(File::open(dir)?)?)
                })
            };
            if sync(dir.clone()).await.is_err() {
                // The error may be an old one of another file, and is reported only once.
                self.prepare(&config, None).await?;
                sync(dir.clone()).await?;
            }
            blocking("create container root file system", move || {
                remove_tree(&run_dir)?;
                File::create(dir.join(names::ROOTFS_CREATED))?.sync_all()?;
                File::open(&dir)?.sync_all()
            })
            .await
        };
        self.create_once(owner, make).await
    }

    async fn prepare_start(&self, config: &ContainerConfig) -> Result<(), RuntimeError> {
        let owner = &config.owner;
        let _step = self.steps.lock(owner.as_str()).await;
        self.respawn(config).await?;
        self.connect_attachments(owner).await;
        Ok(())
    }

    async fn attach(&self, owner: &Owner, stdin: bool) -> Result<ExecSession, RuntimeError> {
        self.existing(owner)?;
        let (mut session, attachment) = Attachment::new(stdin);
        session.pid = self.running(owner).unwrap_or(0);
        {
            let mut all = self.attachments.lock();
            all.retain(|_, waiting| {
                waiting.retain(|one| !one.is_closed());
                !waiting.is_empty()
            });
            all.entry(owner.to_string()).or_default().push(attachment);
        }
        self.connect_attachments(owner).await;
        Ok(session)
    }

    async fn resize(&self, owner: &Owner, rows: u16, columns: u16) -> Result<(), RuntimeError> {
        self.existing(owner)?;
        let line = format!("resize {rows} {columns}");
        match self.command(owner, &line).await? {
            Some(_) => Ok(()),
            None => Err(not_running(owner)),
        }
    }

    async fn kill(&self, owner: &Owner, signal: i32) -> Result<(), RuntimeError> {
        self.running(owner)?;
        self.signal(owner, signal).await?;
        let stops = record::load(&self.dir(owner)).map_or(libc::SIGTERM, |shim| shim.stop_signal);
        if signal == libc::SIGKILL || signal == stops {
            self.thaw(owner).await
        } else {
            Ok(())
        }
    }

    async fn pause(&self, owner: &Owner) -> Result<(), RuntimeError> {
        self.running(owner)?;
        let group = self.cgroup(owner);
        blocking("pause container", move || cgroup::freeze(&group, true)).await
    }

    async fn unpause(&self, owner: &Owner) -> Result<(), RuntimeError> {
        self.running(owner)?;
        let group = self.cgroup(owner);
        blocking("unpause container", move || cgroup::freeze(&group, false)).await
    }

    async fn is_paused(&self, owner: &Owner) -> Result<bool, RuntimeError> {
        self.existing(owner)?;
        let group = self.cgroup(owner);
        blocking("read container state", move || {
            Ok(cgroup::is_frozen(&group))
        })
        .await
    }

    async fn update(
        &self,
        owner: &Owner,
        resources: &ResourceRequirements,
        more: &CpuMemoryOptions,
    ) -> Result<(), RuntimeError> {
        self.existing(owner)?;
        let basic = resources.limits.as_ref();
        options::validate_limits(more, basic)?;
        let swap = spec::resources::swap(Some(more), basic)?;
        let mut all = spec::resources::limits(resources)?;
        spec::resources::add_advanced(&mut all, more);
        crate::memory_controller::check(&all)?;
        if self.running(owner).is_err() {
            return Ok(());
        }
        let group = self.cgroup(owner);
        blocking("update container", move || {
            limits::update(&group, &all, swap)?;
            limits::lift_unset(&group, &all)
        })
        .await
    }

    async fn stats(&self, owner: &Owner) -> Result<ContainerStats, RuntimeError> {
        let (pid, group) = (self.running(owner)?, self.cgroup(owner));
        blocking("read container stats", move || stats::read(&group, pid)).await
    }

    async fn usage(&self, owner: &Owner) -> Result<ContainerStats, RuntimeError> {
        let (pid, group) = (self.running(owner)?, self.cgroup(owner));
        blocking("read container usage", move || {
            Ok(stats::usage(&group, pid))
        })
        .await
    }

    async fn top(&self, owner: &Owner, arguments: &[String]) -> Result<ProcessTable, RuntimeError> {
        self.running(owner)?;
        let (group, arguments) = (self.cgroup(owner), arguments.to_vec());
        let listed = tokio::task::spawn_blocking(move || stats::processes(&group, &arguments));
        let listed = listed.await.expect("reading processes does not panic");
        listed.map_err(|err| RuntimeError::InvalidConfig(err.to_string()))
    }

    async fn changes(&self, owner: &Owner) -> Result<Vec<Change>, RuntimeError> {
        let dir = self.existing(owner)?;
        let store = self.images.store().clone();
        blocking("list changes", move || {
            let config = record::load(&dir).map_err(io::Error::other)?;
            let layers = store.open_layers(&config.diff_ids)?;
            let upper = File::open(dir.join("upper"))?;
            changes::changes(&layers, &upper.into())
        })
        .await
    }

    async fn update_dns_files(
        &self,
        owner: &Owner,
        hosts: Option<String>,
        resolv_conf: String,
    ) -> Result<(), RuntimeError> {
        let dir = self.existing(owner)?;
        blocking("update hosts and resolv.conf", move || {
            if let Some(hosts) = &hosts {
                etc::update(&dir, etc::HOSTS, hosts)?;
            }
            etc::update(&dir, etc::RESOLV_CONF, &resolv_conf)
        })
        .await
    }

    async fn sizes(&self, owner: &Owner) -> Result<(u64, u64), RuntimeError> {
        let dir = self.existing(owner)?;
        let store = self.images.store().clone();
        blocking("compute container size", move || {
            let config = record::load(&dir).map_err(io::Error::other)?;
            let own = tree::size(&dir.join("upper"))?;
            // Exclude the `/etc/mtab` symlink that the runtime adds to every container.
            let given = fs::symlink_metadata(dir.join("upper/etc/mtab"));
            let own = own.saturating_sub(given.map_or(0, |link| link.len()));
            let mut whole = own;
            for layer in &config.diff_ids {
                whole += store.layer_size(layer)?;
            }
            Ok((own, whole))
        })
        .await
    }

    async fn bind_sources(&self) -> Result<BTreeMap<Owner, Vec<PathBuf>>, RuntimeError> {
        let containers = self.config.root.join("containers");
        let read = move || Ok(InUse::read(&containers)?.bind_sources);
        blocking("list the mounts of containers", read).await
    }

    async fn stat(&self, owner: &Owner, path: &str) -> Result<PathStat, RuntimeError> {
        let (view, _guard) = self.view(owner).await?;
        let wanted = path.to_owned();
        let found = view.with_root(move |root| {
            let found = view::find(root, &wanted)?;
            found.map(|found| view::describe(root, &found)).transpose()
        });
        let found = found.await.map_err(failed("access container files"))?;
        found.ok_or_else(|| no_such_path(path, owner))
    }

    async fn read_archive(
        &self,
        owner: &Owner,
        path: &str,
    ) -> Result<(PathStat, ByteStream), RuntimeError> {
        let (view, guard) = self.view(owner).await?;
        let (sender, receiver) = mpsc::channel(QUEUE);
        let (stat_sender, stat_receiver) = oneshot::channel();
        let wanted = path.to_owned();
        // The spawned task keeps running while the client reads the archive.
        let read = tokio::spawn(view.with_root(move |root| {
            let _guard = guard;
            let Some(found) = view::find(root, &wanted)? else {
                return Ok(());
            };
            let _ = stat_sender.send(view::describe(root, &found)?);
            write_pieces(sender, |mut packer| {
                packer.add(root, &found.place, &found.name)?;
                packer.finish().map(drop)
            });
            Ok(())
        }));
        match stat_receiver.await {
            Ok(stat) => {
                let stream = tokio_stream::wrappers::ReceiverStream::new(receiver);
                Ok((stat, Box::pin(stream)))
            }
            Err(_) => {
                let done = read.await.expect("reading container files does not panic");
                done.map_err(failed("access container files"))?;
                Err(no_such_path(path, owner))
            }
        }
    }

    async fn write_archive(
        &self,
        owner: &Owner,
        path: &str,
        options: UnpackOptions,
        archive: ByteStream,
    ) -> Result<(), RuntimeError> {
        let dir = self.existing(owner)?;
        let config = record::load(&dir);
        let config = config.map_err(|err| RuntimeError::failed("copy into container", err))?;
        let path_in = format!("{}/", path.trim_end_matches('/'));
        let in_mount = config
            .mounts
            .iter()
            .any(|mount| path_in.starts_with(&format!("{}/", mount.trim_end_matches('/'))));
        if config.read_only && !in_mount {
            return Err(RuntimeError::InvalidConfig(
                "container rootfs is marked read-only".into(),
            ));
        }
        let upload = self.admit_upload(owner).await?;
        let (view, guard) = self.view(owner).await?;
        let max_bytes = self.config.images.unpacked_bytes;
        let (sender, source) = Source::new();
        // Append a slash, so that a symlink in the last path component is followed too.
        let wanted = format!("{}/", path.trim_end_matches('/'));
        let (requested, id) = (path.to_owned(), owner.clone());
        let unpack = view.with_root(move |root| {
            let _guards = (guard, upload);
            let Some(found) = view::find(root, &wanted)? else {
                return Ok(Err(match view::find(root, &requested)? {
                    Some(_) => {
                        RuntimeError::InvalidConfig("extraction point is not a directory".into())
                    }
                    None => no_such_path(&requested, &id),
                }));
            };
            let mut rules = LiveTreeOptions {
                prefix: found.place,
                keep_kinds: options.keep_kinds,
                owner: None,
                upload: true,
            };
            if options.as_user {
                let user = rootfs::resolve_user_in(root, &config.user).map_err(io::Error::other)?;
                rules.owner = Some((user.uid, user.gid));
            }
            Ok(
                layer::unpack_into(source, root.as_fd(), rules, max_bytes).map_err(
                    |err| match err {
                        LayerError::Overwrite(_, why) => RuntimeError::InvalidConfig(why.into()),
                        err @ (LayerError::Refused { .. } | LayerError::Damaged { .. }) => {
                            RuntimeError::InvalidConfig(err.to_string())
                        }
                        err => RuntimeError::failed("copy into container", err),
                    },
                ),
            )
        });
        let ((), unpacked) = tokio::join!(feed(archive, sender), unpack);
        unpacked.map_err(failed("copy into container"))?
    }

    async fn export(&self, owner: &Owner) -> Result<ByteStream, RuntimeError> {
        let (view, guard) = self.view(owner).await?;
        let (sender, receiver) = mpsc::channel(QUEUE);
        let end = sender.clone();
        tokio::spawn(async move {
            let outcome = view.with_root(move |root| {
                let _guard = guard;
                write_pieces(sender, |mut packer| {
                    packer.add_contents(root)?;
                    packer.finish().map(drop)
                });
                Ok(())
            });
            if let Err(err) = outcome.await {
                let _ = end.send(Err(err)).await;
            }
        });
        Ok(Box::pin(tokio_stream::wrappers::ReceiverStream::new(
            receiver,
        )))
    }

    async fn fill_volume(&self, owner: &Owner, fill: &Fill) -> Result<(), RuntimeError> {
        let _guard = self.steps.lock(owner.as_str()).await;
        let dir = self.existing(owner)?;
        self.fill_all(&dir, std::slice::from_ref(fill)).await
    }
}

/// Returns whether `dir` holds a completely created standalone container.
pub(super) fn has_rootfs(dir: &Path) -> bool {
    fs::exists(dir.join(names::ROOTFS_CREATED)).unwrap_or(false)
}
