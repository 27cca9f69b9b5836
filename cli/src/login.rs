//! `swarm login` and `swarm logout`: store and remove registry credentials where `docker` does.

use std::io::{self, IsTerminal as _, Read as _};

use http::StatusCode;
use swarm_docker_api::engine::system::{AuthConfig, AuthResponse};
use swarm_proto::v1::RegistryAuth;

use crate::auth::{self, store};
use crate::engine::{ApiRequest, Engine};
use crate::failure::Result;
use crate::output::{self, Text};
use crate::terminal::prompt_secret;

/// Maximum size of a password on standard input, in bytes. Some are JSON key files.
const PASSWORD_MAX: usize = 1 << 20;

/// Log in to a registry; `docker` shares the stored credentials
#[derive(clap::Args)]
pub struct Login {
    /// Username
    #[arg(short, long)]
    username: Option<String>,
    /// Password or personal access token
    #[arg(short, long, conflicts_with = "password_stdin")]
    password: Option<String>,
    /// Take the password from STDIN
    #[arg(long, requires = "username")]
    password_stdin: bool,
    /// Registry as HOST[:PORT] (default Docker Hub)
    #[arg(value_name = "SERVER")]
    registry: Option<String>,
}

/// Omits the password.
impl std::fmt::Debug for Login {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Login").finish_non_exhaustive()
    }
}

/// Log out from a registry
#[derive(clap::Args, Debug)]
pub struct Logout {
    /// Registry as HOST[:PORT] (default Docker Hub)
    #[arg(value_name = "SERVER")]
    registry: Option<String>,
}

/// Has the node verify the credentials with the registry, and then stores them.
pub async fn login(flags: Login, engine: &Engine) -> Result {
    let server = auth::server(flags.registry.as_deref().unwrap_or_default())?;
    let credentials = credentials(flags, &server)?;
    let request = AuthConfig {
        serveraddress: server.clone(),
        ..credentials.clone().into()
    };
    let check = engine.submit::<AuthResponse>(ApiRequest::post(&["auth"]), &request);
    let outcome = match check.await {
        Ok(_) => "Login Succeeded",
        // Only admins may have a node contact a registry, but deployers need credentials too.
        Err(failure) if failure.has_status(StatusCode::FORBIDDEN) => {
            "Credentials stored without verification, which needs the admin role"
        }
        Err(failure) => return Err(failure),
    };
    if let Some(file) = store::save(&server, &credentials)? {
        output::warn(&format!(
            "WARNING! Your credentials are stored unencrypted in {}. To use a credential helper, set \"credsStore\" there.",
            file.display()
        ));
    }
    output::line(outcome)
}

/// Removes the stored credentials.
pub fn logout(flags: &Logout) -> Result {
    let server = auth::server(flags.registry.as_deref().unwrap_or_default())?;
    output::line(&if store::remove(&server)? {
        format!("Removing login credentials for {server}")
    } else {
        format!("Not logged in to {server}")
    })
}

/// Takes the credentials from the flags, from an earlier login, or from the terminal.
fn credentials(flags: Login, server: &str) -> Result<RegistryAuth> {
    if flags.username.is_none()
        && flags.password.is_none()
        && let Some(stored) = auth::for_server(server)?
    {
        output::warn("Authenticating with existing credentials; use --username for new ones.");
        return Ok(stored);
    }
    let is_complete =
        flags.username.is_some() && (flags.password.is_some() || flags.password_stdin);
    if !is_complete && !io::stdin().is_terminal() {
        return Err(
            "cannot prompt for credentials without a terminal: use --username and --password-stdin"
                .into(),
        );
    }
    let username = flags.username.map_or_else(prompt_username, Ok)?;
    let password = match flags.password {
        Some(password) => {
            output::warn(
                "WARNING! Using --password via the CLI is insecure. Use --password-stdin.",
            );
            password
        }
        None if flags.password_stdin => read_password()?,
        None => prompt_secret("Password: ")?,
    };
    match username.trim() {
        "" => Err("the username is empty".into()),
        name if name.contains(':') => Err("a username cannot contain a colon".into()),
        _ if password.is_empty() => Err("the password is empty".into()),
        name => Ok(RegistryAuth {
            username: name.to_owned(),
            password,
            ..RegistryAuth::default()
        }),
    }
}

fn prompt_username() -> Result<String> {
    output::eprint(&Text::document("Username: "));
    let mut line = String::new();
    let read = io::stdin().read_line(&mut line);
    read.map_err(|error| format!("cannot read the username: {error}"))?;
    Ok(line)
}

fn read_password() -> Result<String> {
    let mut text = String::new();
    let mut input = io::stdin().take(PASSWORD_MAX as u64 + 1);
    let read = input.read_to_string(&mut text);
    if read.map_err(|error| format!("cannot read the password: {error}"))? > PASSWORD_MAX {
        return Err("the password exceeds the limit of 1 MiB".into());
    }
    let line = text.strip_suffix('\n').unwrap_or(&text);
    Ok(line.strip_suffix('\r').unwrap_or(line).to_owned())
}
