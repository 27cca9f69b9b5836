//! Reads the container records that earlier releases have stored.

use std::path::Path;

use oci_spec::runtime::LinuxCapabilities;
use serde::Deserialize;
use serde_json::Value;

use super::entry::DeferredSetup;
use crate::json_file::{self, JsonFileError};

/// Builds the [`DeferredSetup`] for a container of release 0.1.0, which has the capabilities at the
/// top level of its `record` file and the other settings in its OCI configuration.
///
/// A failure is only logged, because only `exec` needs these settings. The rest of the record is
/// still needed to stop the container and to protect its image from garbage collection.
pub(super) fn deferred_setup(dir: &Path, record: &'static str) -> Option<DeferredSetup> {
    match read_deferred_setup(dir, record) {
        Ok(setup) => Some(setup),
        Err(err) => {
            tracing::warn!(dir = %dir.display(), %err, "cannot migrate the container's configuration from an earlier release; exec will fail");
            None
        }
    }
}

fn read_deferred_setup(dir: &Path, record: &'static str) -> Result<DeferredSetup, JsonFileError> {
    #[derive(Deserialize)]
    struct FirstRelease {
        capabilities: LinuxCapabilities,
    }
    // The capabilities in the OCI spec include CAP_SYS_ADMIN, which is granted only during setup.
    let FirstRelease { capabilities } = json_file::read(dir, record)?;
    let spec: Value = json_file::read(dir, "config.json")?;
    Ok(DeferredSetup {
        capabilities,
        dir: spec["process"]["cwd"].as_str().unwrap_or("/").into(),
        read_only: spec["root"]["readonly"] == true,
    })
}
