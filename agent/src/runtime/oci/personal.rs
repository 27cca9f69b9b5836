//! A person's own containers: started again and again, joined, paused, looked into.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures::StreamExt;
use swarm_proto::id::docker_id;
use swarm_proto::v1::{CpuMemoryOptions, ResourceRequirements};
use tokio::sync::{OwnedMutexGuard, mpsc, oneshot};

use super::in_use::InUse;
use super::{OciRuntime, etc};
use crate::owner::Owner;
use crate::runtime::attach::Joining;
use crate::runtime::files::changes;
use crate::runtime::files::pack::{self, Packer};
use crate::runtime::files::view::{self, View};
use crate::runtime::images::layer::{self, LayerError, Rules};
use crate::runtime::images::store::sync_dir;
use crate::runtime::personal::{
    ByteStream, Change, ContainerStats, PathStat, PersonalRuntime, ProcessTable, UnpackOptions,
};
use crate::runtime::shim::record::{self, names};
use crate::runtime::shim::rootfs;
use crate::runtime::spec::options;
use crate::runtime::tree::remove_tree;
use crate::runtime::{
    ContainerConfig, ContainerState, ExecSession, RuntimeError, cgroup, limits, stats, tree,
};

/// Pieces of an archive on their way.
const QUEUE: usize = 4;
/// Bytes of one piece.
const PIECE: usize = 64 << 10;

fn failed(step: &'static str) -> impl Fn(io::Error) -> RuntimeError {
    move |err| RuntimeError::Failed {
        step,
        reason: err.to_string(),
    }
}

fn not_running(owner: &Owner) -> RuntimeError {
    RuntimeError::Conflict(format!(
        "container {} is not running",
        docker_id(owner.as_str())
    ))
}

/// Runs work that blocks, on the pool for that.
async fn blocking<T: Send + 'static>(
    step: &'static str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, RuntimeError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.expect("file work does not panic")
        .map_err(failed(step))
}

impl OciRuntime {
    /// The first process of a container that runs.
    fn running(&self, owner: &Owner) -> Result<i32, RuntimeError> {
        let dir = self.existing(owner)?;
        match self.state(owner, &dir) {
            ContainerState::Running { pid } => Ok(pid),
            _ => Err(not_running(owner)),
        }
    }

    /// Lets a paused container go on: only then it hears what it was told.
    pub(super) async fn thaw(&self, owner: &Owner) -> Result<(), RuntimeError> {
        let group = self.cgroup(owner);
        blocking("signal container", move || {
            match cgroup::is_frozen(&group) {
                true => cgroup::freeze(&group, false),
                false => Ok(()),
            }
        })
        .await
    }

    /// Lets those who wait for the container join it, if it is there to be joined.
    async fn let_join(&self, owner: &Owner) {
        let waiting = self.joining.lock().remove(owner.as_str());
        let mut left = Vec::new();
        for one in waiting.into_iter().flatten() {
            match self.connect(owner).await {
                _ if one.is_over() => {}
                Err(_) => left.push(one),
                Ok(stream) => {
                    let scratch = self.config.root.join("tmp");
                    if let Err(err) = one.join(stream, scratch).await {
                        tracing::warn!(%owner, %err, "a client cannot join its container");
                    }
                }
            }
        }
        if !left.is_empty() {
            let mut joining = self.joining.lock();
            joining.entry(owner.to_string()).or_default().extend(left);
        }
    }

    /// Where its files are to be looked at. One that does not run is not started before the guard is dropped.
    async fn view(
        &self,
        owner: &Owner,
    ) -> Result<(View, Option<OwnedMutexGuard<()>>), RuntimeError> {
        if let Ok(pid) = self.running(owner) {
            return Ok((View::Running(pid), None));
        }
        let guard = self.step_lock(owner).lock_owned().await;
        let dir = self.existing(owner)?;
        // Made ready meanwhile, or started.
        if let Some(init) = self.init(owner) {
            return Ok((View::Running(init.pid), None));
        }
        let config = record::load(&dir)
            .map_err(|reason| failed("look into container")(io::Error::other(reason)))?;
        Ok((View::Ended(Box::new(config), dir), Some(guard)))
    }
}

/// What is said of a path that leads nowhere.
fn nothing_at(path: &str, owner: &Owner) -> RuntimeError {
    let id = docker_id(owner.as_str());
    RuntimeError::NoSuchPath(format!("Could not find the file {path} in container {id}"))
}

/// The writing end of a [`ByteStream`].
pub(super) struct Sink(mpsc::Sender<io::Result<Bytes>>);

/// Writes an archive into a [`ByteStream`].
pub(super) type StreamPacker = Packer<io::BufWriter<Sink>>;

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Ok(Bytes::copy_from_slice(bytes)));
        sent.map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A [`ByteStream`] as a file is read.
pub(super) struct Source {
    pieces: mpsc::Receiver<io::Result<Bytes>>,
    piece: Bytes,
}

impl Source {
    /// Something has to send the stream's pieces meanwhile: see [`feed`].
    pub fn new() -> (mpsc::Sender<io::Result<Bytes>>, Self) {
        let (sender, pieces) = mpsc::channel(QUEUE);
        let piece = Bytes::new();
        (sender, Self { pieces, piece })
    }
}

impl Read for Source {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            match self.pieces.blocking_recv() {
                None => return Ok(0),
                Some(piece) => self.piece = piece?,
            }
        }
        let length = into.len().min(self.piece.len());
        into[..length].copy_from_slice(&self.piece.split_to(length));
        Ok(length)
    }
}

/// Sends a stream's pieces until it ends, or nobody wants more.
pub(super) async fn feed(mut stream: ByteStream, to: mpsc::Sender<io::Result<Bytes>>) {
    while let Some(piece) = stream.next().await {
        if to.send(piece).await.is_err() {
            return;
        }
    }
}

/// An archive that `pack` writes on a thread of its own. Its error is the stream's last item.
pub(super) fn packed(
    pack: impl FnOnce(StreamPacker) -> io::Result<()> + Send + 'static,
) -> ByteStream {
    let (sender, receiver) = mpsc::channel(QUEUE);
    tokio::task::spawn_blocking(move || write_pieces(sender, pack));
    Box::pin(tokio_stream::wrappers::ReceiverStream::new(receiver))
}

fn write_pieces(
    sender: mpsc::Sender<io::Result<Bytes>>,
    pack: impl FnOnce(StreamPacker) -> io::Result<()>,
) {
    let sink = Sink(sender.clone());
    let packer = Packer::new(io::BufWriter::with_capacity(PIECE, sink));
    if let Err(err) = pack(packer) {
        // The client has gone, if this fails.
        let _ = sender.blocking_send(Err(err));
    }
}

#[async_trait::async_trait]
impl PersonalRuntime for OciRuntime {
    async fn lay_out(&self, config: &ContainerConfig) -> Result<(), RuntimeError> {
        let owner = &config.owner;
        if !matches!(owner, Owner::Container(id) if swarm_proto::id::is_id(id)) {
            return Err(RuntimeError::InvalidConfig(format!("bad ID: {owner}")));
        }
        let _step = self.step_lock(owner).lock_owned().await;
        if self.existing(owner).is_ok() {
            return Ok(());
        }
        // What an interrupted attempt left behind.
        self.erase(owner).await?;
        let mut config = config.clone();
        if config.netns.as_os_str().is_empty() {
            // Whose network it will have is not known yet.
            config.netns = "/proc/self/ns/net".into();
        }
        let made = match self.prepare(&config, None).await {
            Ok((dir, run_dir)) => {
                blocking("lay out container", move || {
                    remove_tree(&run_dir)?;
                    // After a power cut it is there completely or not at all.
                    let handle = File::open(&dir)?;
                    nix::unistd::syncfs(&handle)?;
                    File::create(dir.join(names::LAID_OUT))?.sync_all()?;
                    sync_dir(&dir)
                })
                .await
            }
            Err(err) => Err(err),
        };
        if made.is_err()
            && let Err(err) = self.erase(owner).await
        {
            tracing::warn!(%owner, %err, "remains of a container that could not be made");
        }
        made
    }

    async fn renew(&self, config: &ContainerConfig) -> Result<(), RuntimeError> {
        let owner = &config.owner;
        let _step = self.step_lock(owner).lock_owned().await;
        let dir = self.existing(owner)?;
        if let ContainerState::Running { .. } = self.state(owner, &dir) {
            let id = docker_id(owner.as_str());
            return Err(RuntimeError::Conflict(format!("container {id} is running")));
        }
        let known = record::load(&dir);
        let known = known.map_err(|reason| failed("renew container")(io::Error::other(reason)))?;
        // First its shim, which would write down another end of the container.
        if let Some(shim) = self.process(owner, names::SHIM) {
            shim.kill().map_err(failed("renew container"))?;
        }
        remove_tree(&dir.join(names::READY)).map_err(failed("renew container"))?;
        self.end(owner).await?;
        let (dir, run_dir) = self.prepare(config, Some(known)).await?;
        if let Err(err) = self.spawn_shim(config, &dir, &run_dir).await {
            if let Err(err) = self.end(owner).await {
                tracing::warn!(%owner, %err, "remains of a container that could not be made ready");
            }
            return Err(err);
        }
        self.let_join(owner).await;
        Ok(())
    }

    async fn attach(&self, owner: &Owner, stdin: bool) -> Result<ExecSession, RuntimeError> {
        self.existing(owner)?;
        let (mut session, joining) = Joining::new(stdin);
        session.pid = self.running(owner).unwrap_or(0);
        {
            let mut all = self.joining.lock();
            all.retain(|_, waiting| {
                waiting.retain(|one| !one.is_over());
                !waiting.is_empty()
            });
            all.entry(owner.to_string()).or_default().push(joining);
        }
        self.let_join(owner).await;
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
        match signal == libc::SIGKILL || signal == stops {
            true => self.thaw(owner).await,
            false => Ok(()),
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
        blocking("look at container", move || Ok(cgroup::is_frozen(&group))).await
    }

    async fn update(
        &self,
        owner: &Owner,
        resources: &ResourceRequirements,
        more: &CpuMemoryOptions,
    ) -> Result<(), RuntimeError> {
        self.existing(owner)?;
        let basic = resources.limits.as_ref();
        let mut all = options::resources(more, basic)?;
        let swap = options::swap(Some(more), basic)?;
        let usual = crate::runtime::spec::bundle::limits(resources)?;
        for (kind, values) in usual.as_object().into_iter().flatten() {
            for (name, value) in values.as_object().into_iter().flatten() {
                all[kind][name] = value.clone();
            }
        }
        if self.running(owner).is_err() {
            return Ok(());
        }
        let group = self.cgroup(owner);
        blocking("update container", move || {
            limits::update(&group, &all, swap)
        })
        .await
    }

    async fn stats(&self, owner: &Owner) -> Result<ContainerStats, RuntimeError> {
        let (pid, group) = (self.running(owner)?, self.cgroup(owner));
        blocking("read what a container uses", move || {
            stats::read(&group, pid)
        })
        .await
    }

    async fn top(&self, owner: &Owner, arguments: &[String]) -> Result<ProcessTable, RuntimeError> {
        self.running(owner)?;
        let (group, arguments) = (self.cgroup(owner), arguments.to_vec());
        let listed = tokio::task::spawn_blocking(move || stats::processes(&group, &arguments));
        let listed = listed.await.expect("reading processes does not panic");
        listed.map_err(RuntimeError::InvalidConfig)
    }

    async fn changes(&self, owner: &Owner) -> Result<Vec<Change>, RuntimeError> {
        let dir = self.existing(owner)?;
        let store = self.store.clone();
        blocking("list changes", move || {
            let config = record::load(&dir).map_err(io::Error::other)?;
            let layers = store.open_layers(&config.diff_ids)?;
            let upper = File::open(dir.join("upper"))?;
            changes::changes(&layers, &upper.into())
        })
        .await
    }

    async fn renew_names(
        &self,
        owner: &Owner,
        hosts: String,
        resolv_conf: String,
    ) -> Result<(), RuntimeError> {
        let dir = self.existing(owner)?;
        blocking("tell a container names", move || {
            etc::renew(&dir, etc::HOSTS, &hosts)?;
            etc::renew(&dir, etc::RESOLV_CONF, &resolv_conf)
        })
        .await
    }

    async fn sizes(&self, owner: &Owner) -> Result<(u64, u64), RuntimeError> {
        let dir = self.existing(owner)?;
        let store = self.store.clone();
        blocking("measure container", move || {
            let config = record::load(&dir).map_err(io::Error::other)?;
            let own = tree::size(&dir.join("upper"))?;
            // The link that every container is given.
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
        let found = view.look(move |root| {
            let found = view::find(root, &wanted)?;
            found.map(|found| view::describe(root, &found)).transpose()
        });
        let found = found.await.map_err(failed("look into container"))?;
        found.ok_or_else(|| nothing_at(path, owner))
    }

    async fn read_archive(
        &self,
        owner: &Owner,
        path: &str,
    ) -> Result<(PathStat, ByteStream), RuntimeError> {
        let (view, guard) = self.view(owner).await?;
        let (sender, receiver) = mpsc::channel(QUEUE);
        let (tell, told) = oneshot::channel();
        let wanted = path.to_owned();
        // Goes on while the client reads.
        let read = tokio::spawn(view.look(move |root| {
            let _guard = guard;
            let Some(found) = view::find(root, &wanted)? else {
                return Ok(());
            };
            let _ = tell.send(view::describe(root, &found)?);
            write_pieces(sender, |mut packer| {
                packer.add(root, &found.place, &found.name)?;
                packer.finish().map(drop)
            });
            Ok(())
        }));
        match told.await {
            Ok(stat) => {
                let stream = tokio_stream::wrappers::ReceiverStream::new(receiver);
                Ok((stat, Box::pin(stream)))
            }
            Err(_) => {
                let done = read.await.expect("looking does not panic");
                done.map_err(failed("look into container"))?;
                Err(nothing_at(path, owner))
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
        let config = config.map_err(|err| failed("copy into container")(io::Error::other(err)))?;
        let path_in = format!("{}/", path.trim_end_matches('/'));
        let in_mount = (config.mounts.iter())
            .any(|mount| path_in.starts_with(&format!("{}/", mount.trim_end_matches('/'))));
        if config.read_only && !in_mount {
            return Err(RuntimeError::InvalidConfig(
                "container rootfs is marked read-only".into(),
            ));
        }
        let (view, guard) = self.view(owner).await?;
        let max_bytes = self.config.images.unpacked_bytes;
        let (sender, source) = Source::new();
        // Also links at its end are followed.
        let wanted = format!("{}/", path.trim_end_matches('/'));
        let (asked, id) = (path.to_owned(), owner.clone());
        let unpack = view.look(move |root| {
            let _guard = guard;
            let Some(found) = view::find(root, &wanted)? else {
                return Ok(Err(match view::find(root, &asked)? {
                    Some(_) => {
                        RuntimeError::InvalidConfig("extraction point is not a directory".into())
                    }
                    None => nothing_at(&asked, &id),
                }));
            };
            let mut rules = Rules {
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
                        LayerError::Refused { why, .. } if why.starts_with("cannot overwrite") => {
                            RuntimeError::InvalidConfig(why)
                        }
                        err @ (LayerError::Refused { .. } | LayerError::Damaged { .. }) => {
                            RuntimeError::InvalidConfig(err.to_string())
                        }
                        err => failed("copy into container")(io::Error::other(err)),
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
            let looked = view.look(move |root| {
                let _guard = guard;
                write_pieces(sender, |mut packer| {
                    packer.add_contents(root)?;
                    packer.finish().map(drop)
                });
                Ok(())
            });
            if let Err(err) = looked.await {
                let _ = end.send(Err(err)).await;
            }
        });
        Ok(Box::pin(tokio_stream::wrappers::ReceiverStream::new(
            receiver,
        )))
    }

    async fn fill_volume(
        &self,
        owner: &Owner,
        path: &str,
        volume: &Path,
    ) -> Result<(), RuntimeError> {
        let _guard = self.step_lock(owner).lock_owned().await;
        let dir = self.existing(owner)?;
        self.fill(dir, path, volume).await
    }
}

impl OciRuntime {
    /// Fills directories with what the container's image has at these paths.
    pub(super) async fn fill_all(
        &self,
        dir: &Path,
        wanted: &[(String, PathBuf)],
    ) -> Result<(), RuntimeError> {
        for (path, volume) in wanted {
            self.fill(dir.to_owned(), path, volume).await?;
        }
        Ok(())
    }

    async fn fill(&self, dir: PathBuf, path: &str, volume: &Path) -> Result<(), RuntimeError> {
        let config = record::load(&dir);
        let config = config.map_err(|err| failed("fill volume")(io::Error::other(err)))?;
        // Without its volumes: what they hide is wanted.
        let view = View::Bare(Box::new(config), dir);
        let (wanted, volume): (String, PathBuf) = (format!("{path}/"), volume.to_owned());
        let copied = view.look(move |root| match view::find(root, &wanted)? {
            Some(found) if pack::is_empty(&volume)? => pack::copy(root, &found.place, &volume),
            _ => Ok(()),
        });
        copied.await.map_err(failed("fill volume"))
    }
}

/// Whether a person has laid this container out.
pub(super) fn is_laid_out(dir: &Path) -> bool {
    fs::exists(dir.join(names::LAID_OUT)).unwrap_or(false)
}
