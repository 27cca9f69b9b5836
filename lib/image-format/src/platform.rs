//! Matches and ranks image platforms against this machine.
//!
//! Uses Docker's architecture and variant names, such as "arm64" and "v8". Only [`Platforms::this`]
//! inspects the system, to query the CPU.

use std::sync::OnceLock;

/// A requested platform that no node can have.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlatformError {
    /// The platform has another operating system.
    #[error("{0:?} is not a Linux platform")]
    NotLinux(String),
    /// The architecture or its variant is unknown.
    #[error("unknown platform {0:?}: expected a value such as linux/amd64")]
    Unknown(String),
}

/// The architectures and variants that a machine can run, best first.
#[derive(Debug)]
pub struct Platforms(Vec<(&'static str, String)>);

impl Platforms {
    /// Returns the platforms of this machine.
    pub fn this() -> &'static Self {
        static THIS: OnceLock<Platforms> = OnceLock::new();
        THIS.get_or_init(|| Self::new(std::env::consts::ARCH, level()))
    }

    /// Parses a single platform requested by the user, such as "linux/arm64", "linux/arm/v7" or
    /// "arm64".
    ///
    /// # Errors
    /// Fails if the platform is unknown or not Linux.
    pub fn only(platform: &str) -> Result<Self, PlatformError> {
        let parts: Vec<&str> = platform.split('/').collect();
        let (architecture, variant) = match parts[..] {
            ["linux", architecture] | [architecture] => (architecture, ""),
            ["linux", architecture, variant] => (architecture, variant),
            _ => return Err(PlatformError::NotLinux(platform.to_owned())),
        };
        let known = [
            "x86_64",
            "aarch64",
            "arm",
            "x86",
            "powerpc64",
            "loongarch64",
            "s390x",
            "riscv64",
        ];
        let found = known.iter().map(|one| Self::new(one, 8)).find_map(|all| {
            let rank = all.rank("linux", architecture, variant)?;
            all.0.into_iter().nth(rank)
        });
        let found = found.ok_or_else(|| PlatformError::Unknown(platform.to_owned()))?;
        Ok(Self(vec![found]))
    }

    /// Like [`Self::only`], but returns `None` if `platform` is empty.
    pub fn requested(platform: &str) -> Result<Option<Self>, PlatformError> {
        let is_given = !platform.is_empty();
        is_given.then(|| Self::only(platform)).transpose()
    }

    /// Lists the platforms that a CPU can run. `architecture` is Rust's name for the CPU
    /// architecture. `level` is the highest supported variant, such as 1 for x86-64-v1.
    fn new(architecture: &'static str, level: u8) -> Self {
        let down_to = |name, lowest| (lowest..=level).rev().map(move |v| (name, format!("v{v}")));
        let plain = |name| (name, String::new());
        Self(match architecture {
            "x86_64" => down_to("amd64", 1).chain([plain("386")]).collect(),
            "aarch64" => {
                let old = (5..=8).rev().map(|v| ("arm", format!("v{v}")));
                std::iter::once(("arm64", "v8".to_owned()))
                    .chain(old)
                    .collect()
            }
            "arm" => down_to("arm", 5).collect(),
            "x86" => vec![plain("386")],
            "powerpc64" => vec![plain("ppc64le")],
            "loongarch64" => vec![plain("loong64")],
            other => vec![plain(other)],
        })
    }

    /// Returns Docker's name for the machine's native architecture.
    pub fn architecture(&self) -> &'static str {
        self.0[0].0
    }

    /// Ranks an image's platform, with 0 as the best match. Returns `None` if the machine cannot
    /// run that platform.
    pub fn rank(&self, os: &str, architecture: &str, variant: &str) -> Option<usize> {
        if !(os.is_empty() || os.eq_ignore_ascii_case("linux")) {
            return None;
        }
        let architecture = architecture.to_ascii_lowercase();
        let variant = variant.to_ascii_lowercase();
        // Normalise aliases and fill in default variants.
        let (architecture, variant) = match (architecture.as_str(), variant.as_str()) {
            ("x86_64" | "x86-64" | "amd64", "") => ("amd64", "v1"),
            ("x86_64" | "x86-64", variant) => ("amd64", variant),
            ("aarch64" | "arm64", "" | "8") => ("arm64", "v8"),
            ("aarch64", variant) => ("arm64", variant),
            ("armhf", _) | ("arm", "" | "7") => ("arm", "v7"),
            ("armel", _) | ("arm", "6") => ("arm", "v6"),
            ("arm", "5") => ("arm", "v5"),
            ("arm", "8") => ("arm", "v8"),
            ("i386" | "i686" | "x86" | "386", _) => ("386", ""),
            other => other,
        };
        let is_it = |known: &(&str, String)| known.0 == architecture && known.1 == variant;
        self.0.iter().position(is_it)
    }
}

/// Returns the highest x86-64 microarchitecture level that this CPU supports.
#[cfg(target_arch = "x86_64")]
fn level() -> u8 {
    use std::arch::is_x86_feature_detected as has;
    let second = has!("cmpxchg16b")
        && has!("popcnt")
        && has!("sse3")
        && has!("ssse3")
        && has!("sse4.1")
        && has!("sse4.2");
    let third = has!("avx")
        && has!("avx2")
        && has!("bmi1")
        && has!("bmi2")
        && has!("f16c")
        && has!("fma")
        && has!("lzcnt")
        && has!("movbe");
    let fourth = has!("avx512f")
        && has!("avx512bw")
        && has!("avx512cd")
        && has!("avx512dq")
        && has!("avx512vl");
    match (second, third, fourth) {
        (true, true, true) => 4,
        (true, true, false) => 3,
        (true, false, _) => 2,
        (false, ..) => 1,
    }
}

/// Returns the architecture version of a 32-bit ARM CPU.
#[cfg(not(target_arch = "x86_64"))]
fn level() -> u8 {
    let text = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let line = text
        .lines()
        .find(|line| line.starts_with("CPU architecture"));
    let version = line.and_then(|line| line.rsplit(' ').next()?.parse::<u8>().ok());
    version.unwrap_or(7).clamp(5, 8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_best_variant_that_the_machine_runs_is_preferred() {
        let order = |machine: &Platforms, all: &[(&str, &str)]| {
            let ranked = all.iter().filter_map(|(architecture, variant)| {
                let rank = machine.rank("linux", architecture, variant)?;
                Some((rank, format!("{architecture}/{variant}")))
            });
            let mut ranked: Vec<_> = ranked.collect();
            ranked.sort();
            ranked.into_iter().map(|(_, name)| name).collect::<Vec<_>>()
        };
        let amd64 = [
            ("amd64", "v9"),
            ("386", ""),
            ("amd64", ""),
            ("amd64", "v3"),
            ("amd64", "v4"),
            ("x86_64", "v2"),
            ("arm64", ""),
        ];
        let third = Platforms::new("x86_64", 3);
        assert_eq!(
            order(&third, &amd64),
            ["amd64/v3", "x86_64/v2", "amd64/", "386/"]
        );
        assert_eq!(
            order(&Platforms::new("x86_64", 1), &amd64),
            ["amd64/", "386/"]
        );
        let arm = [
            ("arm", "v5"),
            ("arm", ""),
            ("arm", "v6"),
            ("arm", "v8"),
            ("aarch64", ""),
            ("arm64", "v9"),
        ];
        assert_eq!(
            order(&Platforms::new("aarch64", 8), &arm),
            ["aarch64/", "arm/v8", "arm/", "arm/v6", "arm/v5"]
        );
        assert_eq!(order(&Platforms::new("arm", 6), &arm), ["arm/v6", "arm/v5"]);
        assert_eq!(
            order(&Platforms::new("s390x", 7), &[("s390x", "")]),
            ["s390x/"]
        );
        assert_eq!(third.rank("windows", "amd64", ""), None);
        assert_eq!(third.rank("unknown", "unknown", ""), None);
    }
}
