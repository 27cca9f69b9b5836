//! Prepares a container for its shim: builds the OCI spec and the shim's configuration, and writes
//! them to the container's directory.

use std::path::PathBuf;
use std::sync::atomic::Ordering;

use swarm_image::{ImageConfig, ImageProcess, ImageRecord, ImageStore};
use swarm_proto::host::DEFAULT_APPARMOR_PROFILE;
use swarm_proto::secret_env;
use swarm_proto::v1::{HostOptions, LogDriver};
use swarm_sys::owner::Owner;

use super::directory::Contents;
use super::staging::{Staged, binds, staged, with_docker_socket};
use super::{OciEngine, OciRuntime};
use crate::error::failed_to_create;
use crate::logs::file::LogLimits;
use crate::logs::metadata::LogMetadata;
use crate::shim::engine;
use crate::shim::record::{ShimConfig, names};
use crate::spec::bundle::{Bundle, NodeFacts};
use crate::spec::options::{HostResources, Sharing};
use crate::spec::parts::SpecExt;
use crate::spec::{apparmor, bundle, host, mounts, options, resources};
use crate::{ContainerConfig, RuntimeError, memory_controller};

impl OciRuntime {
    /// Writes the container's persistent directory and run directory, and returns their paths. Once
    /// written, the shim configuration keeps the image from being garbage-collected. To restart a
    /// standalone container with the same image, pass its previous shim configuration as `known`.
    pub(super) async fn prepare(
        &self,
        config: &ContainerConfig,
        known: Option<ShimConfig>,
    ) -> Result<(PathBuf, PathBuf), RuntimeError> {
        let _hold = self.images.hold().await;
        let (record, image) = self.image_for(config, known).await?;
        let contents = self.contents(config, record, &image.config).await?;
        let (dir, filters) = (self.dir(&config.owner), self.filters.clone());
        let write = move || {
            contents
                .write(&dir, &filters)
                .map(|()| (dir, contents.shim.run_dir))
        };
        let written = tokio::task::spawn_blocking(write).await;
        written
            .expect("the blocking file task should not panic")
            .map_err(|err| failed_to_create(err.to_string()))
    }

    /// Returns the container's image: the one recorded in its previous shim configuration (`known`)
    /// if there is one, or else the one that its spec names.
    async fn image_for(
        &self,
        config: &ContainerConfig,
        known: Option<ShimConfig>,
    ) -> Result<(ImageRecord, ImageConfig), RuntimeError> {
        let record = match (known, &config.owner) {
            (Some(known), _) => ImageRecord {
                config: known.image_config,
                layers: known.diff_ids,
                ..ImageRecord::default()
            },
            (None, Owner::Container(_)) => self.images.find(&config.spec.image).await?,
            (None, _) => return Ok(self.images.pulled(&config.spec.image).await?),
        };
        let image = self.images.store().config(&record)?;
        Ok((record, image))
    }

    /// Builds the OCI spec, shim configuration and other files for the container's directory.
    async fn contents(
        &self,
        config: &ContainerConfig,
        record: ImageRecord,
        image: &ImageProcess,
    ) -> Result<Contents, RuntimeError> {
        let owner = &config.owner;
        let config = &*with_docker_socket(config, self.config.docker_socket.as_deref());
        let mut binds = binds(&config.spec);
        let (config, Staged { parts, shared }) = staged(config, &self.dir(owner));
        let config = &*config;
        binds.retain(|source| !parts.iter().any(|part| part.0 == *source));
        let mut bundle = self.base_bundle(config, image)?;
        let process = bundle.spec.edit_process();
        let command = process.args().as_deref().unwrap_or_default();
        let env = process.env().iter().flatten();
        let env: Vec<&str> = env.map(String::as_str).collect();
        let sent = LogMetadata::new(config, &record.config, command, &env)?;
        let side = self.host_resources(config).await?;
        self.complete_bundle(&mut bundle, config, &side).await?;
        memory_controller::check(bundle.spec.edit_resources())?;
        memory_controller::reserve(bundle.spec.edit_resources(), config);
        if !shared.is_empty() {
            // A shared bind mount needs shared propagation on the container's root too. Otherwise
            // the OCI runtime stops all mount propagation from the container to the host.
            bundle
                .spec
                .edit_linux()
                .set_rootfs_propagation(Some("shared".into()));
        }
        let engine = match &self.config.oci_runtime {
            OciEngine::Builtin => None,
            OciEngine::Path(path) => Some(path.clone()),
        };
        let deferred = engine
            .is_none()
            .then(|| engine::take_deferred_setup(&mut bundle.spec));
        let (filter, aside) = deferred.unzip();
        let log = log_limits(config.log.as_ref(), self.config.log);
        let secret_env = secret_variables(config);
        let engine_root = if secret_env.is_empty() {
            self.config.run.join("engine")
        } else {
            self.dir(owner).join(names::PRIVATE_BUNDLE)
        };
        let shim = ShimConfig {
            id: owner.to_string(),
            standalone: matches!(owner, Owner::Container(_)),
            run_dir: self.run_dir(owner),
            layers_dir: self.images.store().layers_dir(),
            layers: record
                .layers
                .iter()
                .map(|id| ImageStore::layer_name(id).to_owned())
                .collect(),
            engine,
            engine_root,
            cgroup: self.cgroup(owner),
            tty: config.spec.tty,
            open_stdin: config.host.open_stdin,
            stdin_once: config.host.stdin_once,
            shared_pids: !config.host.pid_mode.is_empty(),
            shm_of: side.ipc_of,
            read_only: config.spec.read_only,
            // As in Docker: a shared PID namespace has its PID 1 already.
            init: config.spec.init && Sharing::parse("PID", &config.host.pid_mode)? == Sharing::Own,
            has_files: !config.files.is_empty(),
            secret_env,
            user: bundle.user,
            aside,
            swap: resources::swap(
                config.host.limits.as_ref(),
                config.resources.limits.as_ref(),
            )?,
            stop_signal: bundle.stop_signal,
            stop_grace: Some(config.spec.stop_grace()),
            binds,
            mounts: config
                .spec
                .mounts
                .iter()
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
        Ok(Contents {
            spec: bundle.spec,
            shim,
            filter: filter.flatten(),
            hostname,
            hostname_file: crate::spec::mounts::hostname_file(&config.owner),
            hosts: config.etc_hosts.clone(),
            resolv_conf: config.resolv_conf.clone(),
        })
    }

    fn base_bundle(
        &self,
        config: &ContainerConfig,
        image: &ImageProcess,
    ) -> Result<Bundle, RuntimeError> {
        let dir = self.dir(&config.owner);
        let node = NodeFacts {
            rootfs: &dir.join(names::ROOTFS),
            dir: &dir,
            cgroup: &self.cgroup(&config.owner),
            host: &self.host,
            architecture: std::env::consts::ARCH,
        };
        bundle::build(image, config, &node)
    }

    /// Adds the host options, the secrets and configs, and the AppArmor profile to the base spec.
    async fn complete_bundle(
        &self,
        bundle: &mut Bundle,
        config: &ContainerConfig,
        side: &HostResources,
    ) -> Result<(), RuntimeError> {
        let dir = self.dir(&config.owner);
        options::apply(
            bundle,
            config,
            &self.host,
            side,
            &dir.join(names::SHM).to_string_lossy(),
        )?;
        for (number, file) in config.files.iter().enumerate() {
            if secret_env::name(&file.target).is_some() {
                continue;
            }
            let source = dir.join(names::FILES).join(number.to_string());
            bundle
                .spec
                .edit_mounts()
                .push(mounts::file(&source, &file.target));
        }
        let profile = self.apparmor_profile(&config.host).await?;
        bundle.spec.edit_process().set_apparmor_profile(profile);
        Ok(())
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
        let (host, reserved) = (config.host.clone(), config.reserved.clone());
        let dirs = self.config.device_descriptions.clone();
        let devices =
            tokio::task::spawn_blocking(move || host::devices(&host, &reserved, &dirs)).await;
        let (devices, edits) = devices.expect("the device lookup task should not panic")?;
        Ok(HostResources {
            pid_of: first("PID", &config.host.pid_mode)?,
            ipc_of: first("IPC", &config.host.ipc_mode)?,
            devices,
            edits,
        })
    }

    /// Returns the AppArmor profile for a container. Fails if it names one that the kernel cannot
    /// apply.
    async fn apparmor_profile(&self, host: &HostOptions) -> Result<Option<String>, RuntimeError> {
        match options::apparmor_profile(host) {
            Some("unconfined") => Ok(None),
            None if host.privileged => Ok(None),
            None | Some(DEFAULT_APPARMOR_PROFILE) => Ok(self.default_apparmor_profile().await),
            Some(name) if apparmor::is_enabled() => Ok(Some(name.to_owned())),
            Some(name) => Err(RuntimeError::InvalidConfig(format!(
                "cannot apply the AppArmor profile {name:?}, because this node's kernel has no AppArmor: use a node that has the profile, or remove the security option"
            ))),
        }
    }

    /// Returns the default AppArmor profile, if the kernel supports AppArmor.
    async fn default_apparmor_profile(&self) -> Option<String> {
        let profile = tokio::task::spawn_blocking(apparmor::profile).await;
        match profile.expect("the AppArmor profile task should not panic") {
            Ok(profile) => profile.map(str::to_owned),
            Err(reason) => {
                if !self.warned_no_apparmor.swap(true, Ordering::Relaxed) {
                    tracing::warn!(%reason, "cannot load the AppArmor profile; containers run without one");
                }
                None
            }
        }
    }
}

/// Returns the name of each secret variable, with the index of its data in `config.files`.
fn secret_variables(config: &ContainerConfig) -> Vec<(String, usize)> {
    config
        .files
        .iter()
        .enumerate()
        .filter_map(|(number, file)| Some((secret_env::name(&file.target)?.to_owned(), number)))
        .collect()
}

/// Returns the log limits from the driver options, with the node's limits as defaults.
fn log_limits(driver: Option<&LogDriver>, node: LogLimits) -> LogLimits {
    let (bytes, files) = driver.map_or((None, None), LogDriver::limits);
    LogLimits {
        max_bytes: bytes.unwrap_or(node.max_bytes),
        max_files: files.unwrap_or(node.max_files),
    }
}
