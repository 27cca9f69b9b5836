//! Interpretation of a container's host options, shared by managers and agents.

use crate::v1::HostDevice;

/// The valid ulimit names.
pub const ULIMITS: [&str; 16] = [
    "as",
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nice",
    "nofile",
    "nproc",
    "rss",
    "rtprio",
    "rttime",
    "sigpending",
    "stack",
];

impl HostDevice {
    /// Whether the device is given by CDI name, such as "nvidia.com/gpu=all", rather than by path.
    #[must_use]
    pub fn has_name(&self) -> bool {
        !self.path_on_host.starts_with('/') && self.path_on_host.contains('=')
    }
}
