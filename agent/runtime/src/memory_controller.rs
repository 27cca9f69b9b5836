//! Detects a kernel without the memory cgroup controller, which Raspberry Pi OS disables by default.

use std::fs;
use std::path::Path;

use oci_spec::runtime::LinuxResources;

use crate::spec::resources::memory_reservation;
use crate::{ContainerConfig, RuntimeError};

/// The problem and its remedy.
const MISSING: &str = "the kernel's memory cgroup is disabled, so containers cannot have memory limits and their memory use is unknown: add `cgroup_enable=memory` to the kernel command line (/boot/firmware/cmdline.txt on a Raspberry Pi) and reboot";

/// Describes the problem and its remedy if this host lacks the memory controller.
#[must_use]
pub fn missing_memory_controller() -> Option<&'static str> {
    (!is_present(Path::new("/sys/fs/cgroup"))).then_some(MISSING)
}

/// Looks for the controller in the cgroup v2 or v1 hierarchy at `root`.
fn is_present(root: &Path) -> bool {
    match fs::read_to_string(root.join("cgroup.controllers")) {
        Ok(names) => names.split_whitespace().any(|name| name == "memory"),
        Err(_) => root.join("memory/memory.limit_in_bytes").exists(),
    }
}

/// Rejects memory settings that this host cannot enforce.
pub(crate) fn check(resources: &LinuxResources) -> Result<(), RuntimeError> {
    match resources.memory().and_then(|_| missing_memory_controller()) {
        Some(problem) => Err(RuntimeError::InvalidConfig(problem.to_owned())),
        None => Ok(()),
    }
}

/// Adds a service's memory reservation. A host without the controller runs the task without it,
/// because the reservation still serves the scheduler.
pub(crate) fn reserve(resources: &mut LinuxResources, config: &ContainerConfig) {
    let options = config.host.limits.clone().unwrap_or_default();
    let bytes = memory_reservation(&config.resources, &options);
    if bytes > 0 && missing_memory_controller().is_none() {
        let memory = resources.memory_mut().get_or_insert_default();
        memory.set_reservation(Some(bytes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_controller_is_found_in_both_cgroup_versions() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        fs::create_dir(root.join("memory")).unwrap();
        assert!(!is_present(root));
        fs::write(root.join("memory/memory.limit_in_bytes"), "").unwrap();
        assert!(is_present(root));
        fs::write(root.join("cgroup.controllers"), "cpuset cpu io pids\n").unwrap();
        assert!(!is_present(root));
        fs::write(root.join("cgroup.controllers"), "cpu io memory\n").unwrap();
        assert!(is_present(root));
    }
}
