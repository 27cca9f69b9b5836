//! The default AppArmor profile for containers, a second line of defence behind capabilities,
//! seccomp and read-only mounts.

use std::fs;
use std::io::{self, Write as _};
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};

// Docker's name for the profile, so that a profile loaded by Docker is reused.
use swarm_proto::host::DEFAULT_APPARMOR_PROFILE as NAME;

/// The profile. It denies mounting, the kernel crypto API, and tracing or signalling processes with
/// other profiles. It denies writes to /proc except for process directories and shared memory
/// limits, and to /sys except for cgroups.
const PROFILE: &str = r#"
profile docker-default flags=(attach_disconnected,mediate_deleted) {
  capability,
  file,
  network,
  umount,
  signal (receive) peer=unconfined,
  signal (receive) peer=runc,
  signal (receive) peer=crun,
  signal (send,receive) peer=docker-default,
  ptrace (trace,read,tracedby,readby) peer=docker-default,

  deny mount,
  deny network alg,

  deny /proc/* w,
  deny /proc/[^1-9s]*/** w,
  deny /proc/s[^y]*/** w,
  deny /proc/sy[^s]*/** w,
  deny /proc/sys[^/]*/** w,
  deny /proc/sys/[^k]*/** w,
  deny /proc/sys/k[^e]*/** w,
  deny /proc/sys/ke[^r]*/** w,
  deny /proc/sys/kernel/[^s]** w,
  deny /proc/sys/kernel/s[^h]** w,
  deny /proc/sys/kernel/sh[^m]** w,
  deny /proc/{kcore,sysrq-trigger} rwklx,

  deny /sys/[^f]** wkl,
  deny /sys/f[^s]** wkl,
  deny /sys/fs/[^c]** wkl,
  deny /sys/fs/c[^g]** wkl,
  deny /sys/fs/cg[^r]** wkl,
  deny /sys/{firmware,kernel/security,devices/virtual/powercap}/** rwklx,
}
"#;

/// The kernel's list of loaded profiles.
const LOADED_PROFILES: &str = "/sys/kernel/security/apparmor/profiles";

/// Why the profile is not loaded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    #[error("cannot read {LOADED_PROFILES}: {0}")]
    List(io::Error),
    #[error("cannot run apparmor_parser: {0}")]
    Run(io::Error),
    /// Has the beginning of the parser's standard error.
    #[error("apparmor_parser failed ({0}): {1}")]
    Rejected(ExitStatus, String),
}

/// Returns whether the kernel enforces AppArmor profiles.
pub(crate) fn is_enabled() -> bool {
    let enabled = fs::read_to_string("/sys/module/apparmor/parameters/enabled");
    enabled.is_ok_and(|enabled| enabled.starts_with('Y'))
}

/// Returns the profile name for a new container, or `None` if the kernel has no AppArmor. Loads the
/// profile if it is missing, for example after an AppArmor upgrade. Blocking.
///
/// # Errors
/// Fails if AppArmor is enabled but the profile cannot be loaded. Containers then run without it,
/// as in Docker.
pub(crate) fn profile() -> Result<Option<&'static str>, LoadError> {
    if !is_enabled() {
        return Ok(None);
    }

    let loaded = fs::read_to_string(LOADED_PROFILES).map_err(LoadError::List)?;
    if !is_loaded(&loaded) {
        load()?;
    }
    Ok(Some(NAME))
}

/// Returns whether the profile is listed in `profiles`, whose lines have the form "name (mode)".
fn is_loaded(profiles: &str) -> bool {
    let names = profiles.lines().filter_map(|line| line.rsplit_once(" ("));
    names.into_iter().any(|(name, _)| name == NAME)
}

fn load() -> Result<(), LoadError> {
    let mut parser = Command::new("apparmor_parser")
        // `--replace` succeeds even if another process has just loaded the profile, and
        // `--skip-cache` avoids writing a cache file.
        .args(["--replace", "--skip-cache"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(LoadError::Run)?;
    // Pin AppArmor policy ABI 3.0, because the profile's `network` rule allows less in later ABIs.
    let abi = if Path::new("/etc/apparmor.d/abi/3.0").exists() {
        "abi <abi/3.0>,\n"
    } else {
        ""
    };
    let mut input = parser.stdin.take().expect("piped");
    // Ignore a write error: if `apparmor_parser` has exited early, its stderr explains why.
    let _ = input.write_all(format!("{abi}{PROFILE}").as_bytes());
    drop(input);
    let output = parser.wait_with_output().map_err(LoadError::Run)?;
    if output.status.success() {
        return Ok(());
    }
    let stderr_text = String::from_utf8_lossy(&output.stderr);
    let stderr_text: String = stderr_text.trim().chars().take(500).collect();
    Err(LoadError::Rejected(output.status, stderr_text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loaded_profile_is_found_by_its_whole_name() {
        assert!(is_loaded("a (enforce)\ndocker-default (enforce)\n"));
        assert!(!is_loaded(
            "docker-default-2 (enforce)\nmy docker-default (complain)\n"
        ));
    }
}
