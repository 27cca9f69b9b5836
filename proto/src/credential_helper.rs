//! The protocol of Docker's credential helpers, shared by the CLI and the nodes. The caller runs
//! `docker-credential-NAME get` with the [`server`] on standard input.

use std::process::Output;

use serde::Deserialize;

use crate::v1::RegistryAuth;

/// The server name that Docker clients use for Docker Hub.
const HUB: &str = "https://index.docker.io/v1/";

/// The message that helpers print when they have no credentials for a registry.
const NOT_FOUND: &str = "credentials not found in native keychain";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Response {
    #[serde(default)]
    username: String,
    secret: String,
}

/// Returns the name under which Docker clients store the credentials for a registry.
#[must_use]
pub fn server(registry: &str) -> &str {
    match registry {
        "docker.io" => HUB,
        other => other,
    }
}

/// Reads the result of a helper. Returns `None` if it has no credentials for the server.
///
/// # Errors
/// Fails if the helper failed or its response is malformed.
pub fn parse(output: &Output) -> Result<Option<RegistryAuth>, String> {
    if !output.status.success() {
        let message = [&output.stdout[..], &output.stderr[..]].concat();
        let message = String::from_utf8_lossy(&message);
        return if message.contains(NOT_FOUND) {
            Ok(None)
        } else if message.contains("\"Secret\"") {
            // The helper has printed its response, or its input.
            Err(output.status.to_string())
        } else {
            Err(format!("{}: {}", output.status, message.trim()))
        };
    }
    // Keep the helper's output out of the error message, because it may contain a password.
    let Response { username, secret } = serde_json::from_slice(&output.stdout).map_err(|_| {
        "invalid response from the credential helper: expected {\"Username\": …, \"Secret\": …}"
            .to_owned()
    })?;
    let auth = match username.as_str() {
        "<token>" => RegistryAuth {
            identity_token: secret,
            ..RegistryAuth::default()
        },
        _ => RegistryAuth {
            username,
            password: secret,
            ..RegistryAuth::default()
        },
    };
    // Some helpers report missing credentials as empty ones.
    Ok((auth != RegistryAuth::default()).then_some(auth))
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::ExitStatus;

    use super::*;

    fn parsed(code: i32, stdout: &str) -> Result<Option<RegistryAuth>, String> {
        parse(&Output {
            status: ExitStatus::from_raw(code << 8),
            stdout: stdout.into(),
            stderr: Vec::new(),
        })
    }

    #[test]
    fn a_helper_returns_a_password_a_token_or_nothing() {
        let found = |text| parsed(0, text).unwrap().unwrap();
        assert_eq!(found(r#"{"Username":"me","Secret":"s"}"#).password, "s");
        assert_eq!(
            found(r#"{"Username":"<token>","Secret":"s"}"#).identity_token,
            "s"
        );
        assert_eq!(parsed(0, r#"{"Username":"","Secret":""}"#), Ok(None));
        assert_eq!(parsed(1, NOT_FOUND), Ok(None));
        assert!(parsed(1, "locked").unwrap_err().ends_with("locked"));
        assert!(!parsed(0, "hunter2").unwrap_err().contains("hunter2"));
    }
}
