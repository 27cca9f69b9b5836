//! Recognizes what earlier releases have left in the kernel and in the run directory.

use std::path::{Path, PathBuf};

use crate::host::route::ListedRule;

/// Returns the file in which release 0.6.0 keeps the WireGuard key, given the tunnel's run directory.
pub(crate) fn former_key_file(dir: &Path) -> PathBuf {
    dir.join("keys")
}

/// Whether a rule for packets from the ingress interface is ours, from before such rules had a mark.
pub(crate) fn is_unmarked_ingress_rule(rule: &ListedRule) -> bool {
    rule.marked.is_none() && rule.priority == 100
}
