//! Names of CPU architectures.

/// Returns the OCI name of an architecture: amd64 for x86_64, arm64 for aarch64.
#[must_use]
pub fn canonical_arch(arch: &str) -> &str {
    let names = [("x86_64", "amd64"), ("aarch64", "arm64"), ("x86", "386")];
    let mut names = names.into_iter();
    let known = names.find(|(kernel, _)| arch.eq_ignore_ascii_case(kernel));
    known.map_or(arch, |(_, oci)| oci)
}
