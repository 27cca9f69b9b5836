//! Creates a container: writes its files, then starts its shim.

use std::borrow::Cow;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::Ordering;
use std::{fs, io};

use swarm_proto::v1::{ContainerSpec, HostOptions, LogDriver, Mount, MountType};
use swarm_sys::owner::Owner;
use tokio::io::AsyncReadExt;
use tokio::process::Command;

use super::{OciEngine, OciRuntime, etc};
use crate::images::pull::{blocking, parse};
use crate::images::store::{ImageRecord, ImageStore};
use crate::logs::file::LogLimits;
use crate::logs::metadata::LogMetadata;
use crate::shim::record::{ShimConfig, names};
use crate::shim::{engine, files};
use crate::spec::bundle::{ImageConfig, NodeFacts};
use crate::spec::options::{HostResources, Sharing};
use crate::spec::seccomp::UNCONFINED;
use crate::spec::{apparmor, bundle, host, mounts, options};
use crate::{ContainerConfig, ContainerFile, RuntimeError};

impl OciRuntime {
    /// Returns the record and configuration of an image on this node.
    pub(super) async fn image(
        &self,
        reference: &str,
    ) -> Result<(ImageRecord, ImageConfig), RuntimeError> {
        let parsed = parse(reference)?;
        let store = self.store.clone();
        let record = blocking(move || {
            let by_name = store.find(&parsed.whole());
            Ok(by_name.or_else(|| store.find_digest(parsed.digest()?)))
        })
        .await?;
        let record = match record {
            Some(record) => record,
            // The reference may be an image ID.
            None => (self.find_image(reference).await).map_err(|_| RuntimeError::Failed {
                step: "find image",
                reason: format!("image {reference} is not on this node"),
            })?,
        };
        let config = self.store.config(&record)?;
        Ok((record, config))
    }

    /// Writes the container's persistent directory and run directory, and returns their paths. The
    /// saved shim configuration protects the image from garbage collection. For an existing
    /// standalone container, `known` is its previous shim configuration, whose image is reused.
    pub(super) async fn prepare(
        &self,
        config: &ContainerConfig,
        known: Option<ShimConfig>,
    ) -> Result<(PathBuf, PathBuf), RuntimeError> {
        let _images = self.images.read().await;
        let owner = &config.owner;
        let (dir, run_dir) = (self.dir(owner), self.run_dir(owner));
        let (record, image) = match known {
            Some(known) => {
                let record = ImageRecord {
                    config: known.image_config,
                    layers: known.diff_ids,
                    ..ImageRecord::default()
                };
                let image = self.store.config(&record)?;
                (record, image)
            }
            None if matches!(owner, Owner::Container(_)) => {
                let record = self.find_image(&config.spec.image).await?;
                let image = self.store.config(&record)?;
                (record, image)
            }
            None => self.image(&config.spec.image).await?,
        };
        let rootfs = dir.join(names::ROOTFS);
        let group = self.cgroup(owner);
        let node = NodeFacts {
            rootfs: &rootfs,
            dir: &dir,
            cgroup: &group,
            host: &self.host,
            architecture: std::env::consts::ARCH,
        };
        let mut binds = binds(&config.spec);
        let (config, Staged { parts, shared }) = staged(config, &dir);
        let config = &*config;
        binds.retain(|source| !parts.iter().any(|part| part.0 == *source));
        let mut bundle = bundle::build(&image.config, config, &node)?;
        let log = log_limits(config.log.as_ref(), self.config.log);
        let env = bundle.spec["process"]["env"]
            .as_array()
            .into_iter()
            .flatten();
        let env: Vec<&str> = env.filter_map(|entry| entry.as_str()).collect();
        let sent = LogMetadata::new(config, &record.config, &env)?;
        let side = self.host_resources(config).await?;
        let shm = dir.join(names::SHM).to_string_lossy().into_owned();
        options::apply(&mut bundle.spec, config, &self.host, &side, &shm)?;
        if let Some(mounts) = bundle.spec["mounts"].as_array_mut() {
            let files = dir.join(names::FILES);
            let file = |(number, file): (usize, &ContainerFile)| {
                mounts::file(&files.join(number.to_string()), &file.target)
            };
            mounts.extend(config.files.iter().enumerate().map(file));
        }
        if !shared.is_empty() {
            // Without shared propagation on the root, the OCI runtime disconnects all container
            // mounts from the host's mounts.
            bundle.spec["linux"]["rootfsPropagation"] = "shared".into();
        }
        if let Some(profile) = self.apparmor_profile(&config.host).await {
            bundle.spec["process"]["apparmorProfile"] = profile.into();
        }
        let engine = match &self.config.oci_runtime {
            OciEngine::Builtin => None,
            OciEngine::Path(_) if config.spec.init => {
                return Err(RuntimeError::InvalidConfig(
                    "--init needs the built-in OCI runtime on this node".into(),
                ));
            }
            OciEngine::Path(path) => Some(path.clone()),
        };
        let aside = match engine {
            None => Some(engine::take_deferred_setup(&mut bundle.spec).map_err(failed_to_create)?),
            Some(_) => None,
        };
        let (filter, aside) = aside.unzip();
        let shim = ShimConfig {
            id: owner.to_string(),
            standalone: matches!(owner, Owner::Container(_)),
            run_dir: run_dir.clone(),
            layers_dir: self.store.layers_dir(),
            layers: record
                .layers
                .iter()
                .map(|id| ImageStore::layer_name(id).to_owned())
                .collect(),
            engine,
            engine_root: self.config.run.join("engine"),
            cgroup: group,
            tty: config.spec.tty,
            open_stdin: config.host.open_stdin,
            stdin_once: config.host.stdin_once,
            shared_pids: !config.host.pid_mode.is_empty(),
            shm_of: side.ipc_of,
            read_only: config.spec.read_only,
            init: config.spec.init,
            has_files: !config.files.is_empty(),
            user: bundle.user,
            aside,
            swap: options::swap(
                config.host.limits.as_ref(),
                config.resources.limits.as_ref(),
            )?,
            stop_signal: bundle.stop_signal,
            stop_grace: Some(config.stop_grace()),
            binds,
            mounts: (config.spec.mounts.iter())
                .map(|mount| mount.target.clone())
                .collect(),
            log_max_bytes: log.max_bytes.max(64 << 10),
            log_max_files: log.max_files,
            sent,
            parts,
            shared,
            image_config: record.config,
            diff_ids: record.layers,
        };
        let hostname = match config.spec.hostname.as_str() {
            "" => config.hostname.clone(),
            name => name.to_owned(),
        };
        let shim = serde_json::to_string(&shim).expect("plain data");
        let files = [
            ("config.json", 0o600, bundle.spec.to_string()),
            ("hostname", 0o644, format!("{hostname}\n")),
            (names::CONFIG, 0o600, shim),
        ];
        let (hosts, resolv_conf) = (config.etc_hosts.clone(), config.resolv_conf.clone());
        let (to, run) = (dir.clone(), run_dir.clone());
        let filters = self.filters.clone();
        let write = move || -> Result<(), String> {
            for dir in [&to, &run] {
                private_dir(dir).map_err(|err| named(dir, &err))?;
            }
            for part in ["work", names::ROOTFS, names::LOG] {
                let part = to.join(part);
                private_dir(&part).map_err(|err| named(&part, &err))?;
            }
            // The overlayfs upper directory defines the mode of the container's `/`, so leave it
            // unchanged if the container already exists.
            if !to.join(names::ROOTFS_CREATED).exists() {
                let upper = to.join("upper");
                let made = private_dir(&upper).and_then(|()| set_mode(&upper, 0o755));
                made.map_err(|err| named(&upper, &err))?;
            }
            for (name, text) in [(etc::HOSTS, hosts), (etc::RESOLV_CONF, resolv_conf)] {
                let path = to.join(name);
                let written = etc::write(&to, name, &text).and_then(|()| set_mode(&path, 0o644));
                written.map_err(|err| named(&path, &err))?;
            }
            for (name, mode, text) in files {
                let path = to.join(name);
                let written = fs::write(&path, text).and_then(|()| set_mode(&path, mode));
                written.map_err(|err| named(&path, &err))?;
            }
            if let Some(filter) = filter {
                let path = to.join(names::FILTER);
                let written = match filter {
                    Some(filter) => fs::write(&path, filters.program(&filter)?),
                    None => fs::write(&path, UNCONFINED),
                };
                written.map_err(|err| named(&path, &err))?;
            }
            Ok(())
        };
        let written = tokio::task::spawn_blocking(write).await;
        written
            .expect("file work does not panic")
            .map_err(failed_to_create)?;
        Ok((dir, run_dir))
    }

    /// Looks up the devices and shared namespaces that the container requests from the host.
    async fn host_resources(
        &self,
        config: &ContainerConfig,
    ) -> Result<HostResources, RuntimeError> {
        let first = |what: &str, mode: &str| -> Result<Option<i32>, RuntimeError> {
            let Sharing::Container(id) = Sharing::parse(what, mode)? else {
                return Ok(None);
            };
            let owner = Owner::Container(id.into());
            Ok(self.init(&owner).map(|init| init.pid))
        };
        let host = config.host.clone();
        let dirs = self.config.device_descriptions.clone();
        let devices = tokio::task::spawn_blocking(move || host::devices(&host, &dirs)).await;
        let (devices, edits) = devices.expect("looking at devices does not panic")?;
        Ok(HostResources {
            pid_of: first("PID", &config.host.pid_mode)?,
            ipc_of: first("IPC", &config.host.ipc_mode)?,
            devices,
            edits,
        })
    }

    /// Returns the AppArmor profile for a container, if the kernel supports AppArmor.
    async fn apparmor_profile(&self, host: &HostOptions) -> Option<String> {
        let wanted = options::security_option(host, "apparmor");
        if host.privileged || wanted == Some("unconfined") {
            return None;
        }
        let profile = tokio::task::spawn_blocking(apparmor::profile).await;
        match profile.expect("reading files does not panic") {
            Ok(profile) => profile.map(|default| wanted.unwrap_or(default).to_owned()),
            Err(reason) => {
                if !self.warned_no_apparmor.swap(true, Ordering::Relaxed) {
                    tracing::warn!(%reason, "containers run without an AppArmor profile");
                }
                None
            }
        }
    }

    /// Starts a shim and waits, with a timeout, until it has created the container.
    pub(super) async fn spawn_shim(
        &self,
        config: &ContainerConfig,
        dir: &Path,
        run_dir: &Path,
    ) -> Result<(), RuntimeError> {
        let creating = self.spawn_shim_and_wait(dir, run_dir, &config.files);
        if let Ok(made) = tokio::time::timeout(self.config.create_timeout, creating).await {
            return made;
        }
        let seconds = self.config.create_timeout.as_secs_f32();
        let reason = format!("timed out after {seconds} s");
        Err(failed_to_create(match binds(&config.spec).as_slice() {
            [] => reason,
            binds => format!(
                "{reason}; a bind mount source may be on an unresponsive file system: {}",
                binds.join(", ")
            ),
        }))
    }

    pub(super) async fn spawn_shim_and_wait(
        &self,
        dir: &Path,
        run_dir: &Path,
        files: &[ContainerFile],
    ) -> Result<(), RuntimeError> {
        let failed = failed_to_create;
        let mut child = Command::new(&self.config.shim_exe)
            .arg("shim")
            .args([dir, run_dir])
            .env_clear()
            .current_dir("/")
            .stdin(match files {
                [] => Stdio::null(),
                _ => Stdio::piped(),
            })
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            // Kill the shim if the caller gives up before the shim has daemonised.
            .kill_on_drop(true)
            .spawn()
            .map_err(|err| failed(format!("{}: {err}", self.config.shim_exe.display())))?;
        if let Some(mut stdin) = child.stdin.take() {
            // Ignore a write error, because a shim that stops reading reports the reason on stdout.
            let _ = files::send(files, &mut stdin).await;
        }
        let mut stdout = child.stdout.take().expect("piped");
        let stderr = child.stderr.take().expect("piped");
        let mut response = Vec::new();
        let read_response = async {
            let mut buffer = [0; 1024];
            while !response.ends_with(b"\n") && response.len() < 64 << 10 {
                match stdout.read(&mut buffer).await? {
                    0 => break,
                    n => response.extend_from_slice(&buffer[..n]),
                }
            }
            child.wait().await.map(drop)
        };
        read_response.await.map_err(|err| failed(err.to_string()))?;
        let response = String::from_utf8_lossy(&response);
        match response.trim().split_once(' ') {
            Some(("ok", _)) => Ok(()),
            Some(("invalid", reason)) => Err(RuntimeError::InvalidConfig(reason.to_owned())),
            Some((_, reason)) => Err(failed(reason.to_owned())),
            None => {
                let mut reason = Vec::new();
                let _ = stderr.take(4096).read_to_end(&mut reason).await;
                Err(failed(format!(
                    "shim: {}",
                    String::from_utf8_lossy(&reason).trim()
                )))
            }
        }
    }
}

/// Mount sources that the shim mounts at intermediate staging paths. The container's mounts then
/// use the staging paths as their sources.
#[derive(Default)]
struct Staged {
    /// Volume subpaths, as (volume, subpath). They must be resolved without leaving the volume,
    /// because other containers can create symlinks in it.
    parts: Vec<(String, String)>,
    /// Bind mounts with shared propagation, as (source, staging path). They need staging because
    /// mounts in the shim's mount namespace do not propagate to the host.
    shared: Vec<(String, PathBuf)>,
}

fn staged<'a>(config: &'a ContainerConfig, dir: &Path) -> (Cow<'a, ContainerConfig>, Staged) {
    let mut config = Cow::Borrowed(config);
    let (mut parts, mut shared) = (Vec::new(), Vec::new());
    let is_part = |mount: &Mount| !mount.sub_path.is_empty();
    let is_shared = |mount: &Mount| matches!(&*mount.bind_propagation, "shared" | "rshared");
    if !(config.spec.mounts.iter()).any(|mount| is_part(mount) || is_shared(mount)) {
        return (config, Staged::default());
    }
    let at = dir.join(names::PARTS);
    for mount in &mut config.to_mut().spec.mounts {
        if is_part(mount) {
            let place = at.join(parts.len().to_string());
            let place = place.to_string_lossy().into_owned();
            let volume = std::mem::replace(&mut mount.source, place);
            parts.push((volume, std::mem::take(&mut mount.sub_path)));
        } else if is_shared(mount) {
            let place = at.join(format!("shared{}", shared.len()));
            let source = place.to_string_lossy().into_owned();
            shared.push((std::mem::replace(&mut mount.source, source), place));
        }
    }
    (config, Staged { parts, shared })
}

/// Returns the log limits from the driver options, with the node's limits as defaults.
fn log_limits(driver: Option<&LogDriver>, node: LogLimits) -> LogLimits {
    let (bytes, files) = driver.map_or((None, None), LogDriver::limits);
    LogLimits {
        max_bytes: bytes.unwrap_or(node.max_bytes),
        max_files: files.unwrap_or(node.max_files),
    }
}

/// Returns the host paths of the container's bind mounts.
pub(super) fn binds(spec: &ContainerSpec) -> Vec<String> {
    let binds = spec.mounts.iter();
    let binds = binds.filter(|mount| mount.r#type() == MountType::Bind);
    binds.map(|mount| mount.source.clone()).collect()
}

/// Creates a directory that only root can access, or restricts it if it exists.
pub(super) fn private_dir(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    set_mode(dir, 0o700)
}

pub(super) fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    use std::os::unix::fs::PermissionsExt;
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
}

pub(super) fn named(path: &Path, err: &io::Error) -> String {
    format!("{}: {err}", path.display())
}

pub(super) fn failed_to_create(reason: String) -> RuntimeError {
    RuntimeError::Failed {
        step: "create container",
        reason,
    }
}
