//! Gets registry credentials from Docker credential helpers on the node. A helper is configured as
//! a path, or as the NAME in `docker-credential-NAME`.
//!
//! A helper returns fresh credentials, whereas those stored with a service may have expired.

use std::collections::BTreeMap;
use std::io;
use std::process::Stdio;
use std::time::Duration;

use swarm_proto::credential_helper::{parse, server};
use swarm_proto::v1::RegistryAuth;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// Timeout for a helper. Some helpers call a network service.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Why a helper has given no answer.
#[derive(Debug, thiserror::Error)]
enum HelperError {
    #[error(transparent)]
    Run(#[from] io::Error),
    #[error("the credential helper timed out after {TIMEOUT:?}")]
    TimedOut,
    /// What the helper has reported, or why its output is malformed.
    #[error("{0}")]
    Response(String),
}

/// The credentials to send to a registry.
#[derive(Default)]
pub(super) struct Credentials {
    pub auth: Option<RegistryAuth>,
    /// The helper's name and error message if it failed; otherwise empty.
    pub helper_error: String,
    /// Whether `auth` came from the node's helper rather than from the caller.
    pub is_from_helper: bool,
}

impl Credentials {
    /// Gets credentials from the helper configured for `registry`. Falls back to the caller's
    /// credentials (`given`) if there is no helper or the helper returns none.
    pub async fn find(
        helpers: &BTreeMap<String, String>,
        registry: &str,
        given: Option<&RegistryAuth>,
    ) -> Self {
        let given = Self {
            auth: given.cloned(),
            ..Self::default()
        };
        let Some(name) = helpers.get(registry) else {
            return given;
        };
        let program = if name.starts_with('/') {
            name.clone()
        } else {
            format!("docker-credential-{name}")
        };
        let response = tokio::time::timeout(TIMEOUT, run(&program, registry)).await;
        match response.unwrap_or(Err(HelperError::TimedOut)) {
            Ok(None) => given,
            Ok(auth) => Self {
                auth,
                is_from_helper: true,
                ..given
            },
            Err(error) => {
                let reason = error.to_string();
                tracing::warn!(program, reason, "credential helper failed for {registry}");
                let helper_error = format!("{program}: {reason}");
                Self {
                    helper_error,
                    ..given
                }
            }
        }
    }
}

async fn run(program: &str, registry: &str) -> Result<Option<RegistryAuth>, HelperError> {
    let mut child = Command::new(program)
        .arg("get")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    if let Some(mut stdin) = child.stdin.take() {
        // Ignore a write error, because the helper may exit without reading its input.
        let _ = stdin.write_all(server(registry).as_bytes()).await;
    }
    let output = child.wait_with_output().await?;
    parse(&output).map_err(HelperError::Response)
}
