//! Derives the configuration of each component from the flags and the settings file.

use std::path::{Path, PathBuf};

use swarm_docker::listen::{link, unix};
use swarm_runtime::{OciEngine, RuntimeConfig};

use crate::config::{Args, File};
use crate::docker;

pub(super) fn docker_link(args: &Args) -> link::Link {
    let socket = args.run_dir.join(unix::NODE_SOCKET);
    link::Link::new(Path::new(swarm_proto::docker_paths::SOCKET), &socket)
}

/// Returns the settings that `docker info` reports.
pub(super) fn engine_info(args: &Args, file: &File) -> swarm_docker::EngineInfo {
    let runtime = runtime_config(args, file);
    let labels = file.engine_labels.iter();
    let mut labels: Vec<String> = labels
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    labels.sort();
    let hostname = nix::unistd::gethostname().unwrap_or_default();
    swarm_docker::EngineInfo {
        hostname: hostname.to_string_lossy().into_owned(),
        registry_mirrors: file.registry_mirrors.clone(),
        insecure_registries: file.insecure_registries.clone(),
        cdi_spec_dirs: runtime.device_descriptions,
        labels,
        ..docker::about(&args.data_dir)
    }
}

pub(super) fn runtime_config(args: &Args, file: &File) -> RuntimeConfig {
    let mut config =
        RuntimeConfig::new(args.data_dir.join("runtime"), args.run_dir.join("runtime"));
    config
        .insecure_registries
        .clone_from(&file.insecure_registries);
    config.registry_mirrors.clone_from(&file.registry_mirrors);
    config
        .credential_helpers
        .clone_from(&file.credential_helpers);
    if let Some(dirs) = &file.cdi_spec_dirs {
        config.device_descriptions.clone_from(dirs);
    }
    if file.docker_socket == link::Mode::Tasks {
        config.docker_socket = Some(args.run_dir.join(unix::NODE_SOCKET));
    }
    config.shim_exe = current_binary();
    if let Some(path) = file
        .oci_runtime
        .as_deref()
        .filter(|path| *path != "builtin")
    {
        config.oci_runtime = OciEngine::Path(PathBuf::from(path));
    }
    if let Some(parent) = &file.cgroup_parent {
        parent
            .trim_matches('/')
            .clone_into(&mut config.cgroup_parent);
    }
    if let Some(age) = file.log_retention {
        config.log_retention.max_age = age.0;
    }
    if let Some(bytes) = file.log_retention_size {
        config.log_retention.max_bytes = bytes;
    }
    if let Some(bytes) = file.log_max_size {
        config.log.max_bytes = bytes;
    }
    if let Some(files) = file.log_max_files {
        config.log.max_files = files;
    }
    config
}

/// Returns the path of the running executable, or `/proc/self/exe` if it cannot be resolved.
#[must_use]
pub fn current_binary() -> PathBuf {
    std::env::current_exe().unwrap_or_else(|_| PathBuf::from("/proc/self/exe"))
}
