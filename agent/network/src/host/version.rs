//! The running kernel's version, for defects that cannot be detected by a request.

use std::sync::LazyLock;

/// A kernel's major, minor and patch numbers.
pub type Version = [u32; 3];

/// Returns the running kernel's version. A number that cannot be read is 0.
pub fn kernel_version() -> Version {
    static VERSION: LazyLock<Version> = LazyLock::new(|| {
        parse(&std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default())
    });
    *VERSION
}

fn parse(release: &str) -> Version {
    let end = release.find(|c: char| c != '.' && !c.is_ascii_digit());
    let mut numbers = release[..end.unwrap_or(release.len())].split('.');
    std::array::from_fn(|_| numbers.next().and_then(|n| n.parse().ok()).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_distribution_suffix_is_ignored() {
        assert_eq!(parse("6.8.0-31-generic\n"), [6, 8, 0]);
        assert_eq!(parse("6.6.31+rpt-rpi-v8\n"), [6, 6, 31]);
        assert_eq!(parse("6.12-1"), [6, 12, 0]);
        assert_eq!(parse(""), [0, 0, 0]);
    }
}
