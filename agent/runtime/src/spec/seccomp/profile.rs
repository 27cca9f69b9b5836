//! Parses a custom seccomp profile in Docker's JSON format.

use nix::sys::utsname::uname;
use oci_spec::runtime::{
    Capabilities, LinuxSeccomp, LinuxSeccompAction as Action, LinuxSeccompArg,
};
use serde::Deserialize;

use super::rule;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Profile {
    default_action: Action,
    default_errno_ret: Option<u32>,
    architectures: Option<Vec<String>>,
    arch_map: Option<Vec<Architecture>>,
    syscalls: Option<Vec<Entry>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Architecture {
    architecture: String,
    sub_architectures: Option<Vec<String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Entry {
    /// A single syscall name, which older profiles use instead of `names`.
    name: Option<String>,
    names: Option<Vec<String>>,
    action: Action,
    errno_ret: Option<u32>,
    args: Option<Vec<LinuxSeccompArg>>,
    includes: Option<Condition>,
    excludes: Option<Condition>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Condition {
    caps: Option<Vec<String>>,
    arches: Option<Vec<String>>,
    min_kernel: Option<String>,
}

/// The container and host properties against which `includes` and `excludes` conditions are
/// evaluated.
struct Environment<'a> {
    /// Capability names, such as "CAP_CHOWN".
    capabilities: Vec<String>,
    /// Docker's name for the architecture, such as "amd64".
    architecture: &'a str,
    kernel: (u32, u32),
}

/// Parses a kernel release: "5.10.0-28-amd64" becomes (5, 10).
fn version(text: &str) -> (u32, u32) {
    let mut numbers = text.split(['.', '-']).map(|part| part.parse().unwrap_or(0));
    (
        numbers.next().unwrap_or(0),
        numbers.next().unwrap_or_default(),
    )
}

impl Condition {
    /// Returns whether all parts of the condition hold.
    fn holds(&self, env: &Environment<'_>) -> bool {
        let caps = self.caps.as_deref().unwrap_or_default();
        let arches = self.arches.as_deref().unwrap_or_default();
        let kernel = self.min_kernel.as_deref().map_or((0, 0), version);
        caps.iter().all(|cap| env.capabilities.contains(cap))
            && (arches.is_empty() || arches.iter().any(|arch| arch == env.architecture))
            && env.kernel >= kernel
    }

    /// Returns whether any part of the condition holds.
    fn touches(&self, env: &Environment<'_>) -> bool {
        let caps = self.caps.as_deref().unwrap_or_default();
        let arches = self.arches.as_deref().unwrap_or_default();
        caps.iter().any(|cap| env.capabilities.contains(cap))
            || arches.iter().any(|arch| arch == env.architecture)
            || self
                .min_kernel
                .as_deref()
                .is_some_and(|least| env.kernel >= version(least))
    }
}

/// Why a text is not a usable profile.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProfileError {
    #[error("decoding seccomp profile failed: {0}")]
    Syntax(#[from] serde_json::Error),
    #[error("decoding seccomp profile failed: unknown architecture {0:?}")]
    UnknownArchitecture(String),
    #[error("decoding seccomp profile failed: the action {0} is not supported")]
    UnsupportedAction(Action),
}

/// Parses a profile for the given capabilities and architecture, such as "x86_64".
///
/// # Errors
/// Fails if `text` is not a valid profile.
pub(crate) fn parse(
    text: &str,
    capabilities: &Capabilities,
    architecture: &str,
) -> Result<LinuxSeccomp, ProfileError> {
    let profile: Profile = serde_json::from_str(text)?;
    let (docker, native) = match architecture {
        "x86_64" => ("amd64", "SCMP_ARCH_X86_64"),
        "aarch64" => ("arm64", "SCMP_ARCH_AARCH64"),
        "arm" => ("arm", "SCMP_ARCH_ARM"),
        other => (other, ""),
    };
    let kernel = uname().map_or((0, 0), |name| version(&name.release().to_string_lossy()));
    let env = Environment {
        capabilities: capabilities
            .iter()
            .map(|cap| format!("CAP_{cap}"))
            .collect(),
        architecture: docker,
        kernel,
    };
    let mut architectures = profile.architectures.unwrap_or_default();
    let map = profile.arch_map.unwrap_or_default().into_iter();
    for entry in map.filter(|entry| entry.architecture == native) {
        architectures.push(entry.architecture);
        architectures.extend(entry.sub_architectures.unwrap_or_default());
    }
    let entries = profile.syscalls.unwrap_or_default().into_iter();
    let entries = entries.filter(|entry| {
        entry.includes.as_ref().is_none_or(|only| only.holds(&env))
            && !entry
                .excludes
                .as_ref()
                .is_some_and(|never| never.touches(&env))
    });
    let rule = |entry: Entry| {
        let names = entry.names.into_iter().flatten().chain(entry.name);
        let mut rule = rule(names.collect(), supported(entry.action)?);
        rule.set_errno_ret(entry.errno_ret)
            .set_args(entry.args.filter(|args| !args.is_empty()));
        Ok(rule)
    };
    let architecture = |name: String| {
        name.parse()
            .map_err(|_| ProfileError::UnknownArchitecture(name))
    };
    let architectures: Result<_, ProfileError> =
        architectures.into_iter().map(architecture).collect();
    let errno = profile
        .default_errno_ret
        .unwrap_or(libc::EPERM.cast_unsigned());
    let mut filter = LinuxSeccomp::default();
    filter
        .set_default_action(supported(profile.default_action)?)
        .set_default_errno_ret(Some(errno))
        .set_architectures(Some(architectures?))
        .set_syscalls(Some(
            entries.map(rule).collect::<Result<_, ProfileError>>()?,
        ));
    Ok(filter)
}

/// Rejects seccomp actions that hand the syscall to a supervisor process, because the runtime
/// provides none.
fn supported(action: Action) -> Result<Action, ProfileError> {
    match action {
        Action::ScmpActNotify | Action::ScmpActTrace => {
            Err(ProfileError::UnsupportedAction(action))
        }
        action => Ok(action),
    }
}

#[cfg(test)]
mod tests {
    use oci_spec::runtime::{Arch, Capability};

    use super::*;
    use crate::spec::seccomp::compile;

    const PROFILE: &str = r#"{
        "defaultAction": "SCMP_ACT_ALLOW",
        "archMap": [{"architecture": "SCMP_ARCH_X86_64", "subArchitectures": ["SCMP_ARCH_X86"]}],
        "syscalls": [
            {"names": ["mkdir"], "action": "SCMP_ACT_ERRNO", "args": null},
            {"name": "chmod", "action": "SCMP_ACT_KILL_PROCESS", "excludes": {"caps": ["CAP_SYS_ADMIN"]}},
            {"names": ["ptrace"], "action": "SCMP_ACT_ALLOW", "includes": {"minKernel": "4.8"}},
            {"names": ["personality"], "action": "SCMP_ACT_TRAP", "includes": {"arches": ["s390x"]},
             "args": [{"index": 0, "value": 8, "op": "SCMP_CMP_GT"}]}
        ]
    }"#;

    #[test]
    fn a_custom_profile_is_parsed_and_compiled() {
        let names = |filter: &LinuxSeccomp| -> Vec<String> {
            let rules = filter.syscalls().iter().flatten();
            rules.flat_map(|rule| rule.names().clone()).collect()
        };
        let filter = parse(PROFILE, &Capabilities::new(), "x86_64").unwrap();
        assert_eq!(names(&filter), ["mkdir", "chmod", "ptrace"]);
        assert_eq!(
            filter.architectures(),
            &Some(vec![Arch::ScmpArchX86_64, Arch::ScmpArchX86])
        );
        assert!(!compile(&filter).unwrap().is_empty());
        let filter = parse(PROFILE, &[Capability::SysAdmin].into(), "x86_64").unwrap();
        assert_eq!(names(&filter), ["mkdir", "ptrace"]);
        for wrong in [
            "",
            "{}",
            r#"{"defaultAction": "SCMP_ACT_FLY"}"#,
            r#"{"defaultAction": "SCMP_ACT_NOTIFY"}"#,
        ] {
            let error = parse(wrong, &Capabilities::new(), "x86_64")
                .unwrap_err()
                .to_string();
            assert!(
                error.starts_with("decoding seccomp profile failed"),
                "{error}"
            );
        }
    }
}
