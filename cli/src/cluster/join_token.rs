//! `swarm join-token`

use serde_json::json;
use swarm_proto::keyword::Keyword as _;
use swarm_proto::v1::{GetJoinTokensRequest, NodeRole, RotateJoinTokenRequest};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output::{self, JsonFlag};

/// Manage join tokens
#[derive(clap::Args, Debug)]
pub struct JoinToken {
    /// Only display token
    #[arg(short, long)]
    quiet: bool,
    /// Rotate join token
    #[arg(long)]
    rotate: bool,
    #[command(flatten)]
    json: JsonFlag,
    /// Role of the nodes that join with the token
    #[arg(value_name = "worker|manager")]
    role: String,
}

/// Prints the join token of a role, after rotating it if `--rotate` is given.
pub async fn run(flags: JoinToken, daemon: &Daemon) -> Result {
    let role =
        NodeRole::from_word(&flags.role).ok_or_else(|| format!("unknown role {}", flags.role))?;
    let mut control = daemon.control();
    let response = if flags.rotate {
        let request = RotateJoinTokenRequest { role: role.into() };
        control.rotate_join_token(request).await?
    } else {
        control.get_join_tokens(GetJoinTokensRequest {}).await?
    };
    let tokens = response.into_inner();
    let token = match role {
        NodeRole::Worker => tokens.worker,
        NodeRole::Manager => tokens.manager,
    };
    if flags.json.is_set() {
        let address = address(daemon).await?;
        return output::json(&json!({"Role": flags.role, "Token": token, "Address": address}));
    }
    if flags.quiet {
        return output::line(&token);
    }
    let role = &flags.role;
    if flags.rotate {
        output::line(&format!("Successfully rotated {role} join token."))?;
        output::line("")?;
    }
    let address = address(daemon).await?;
    output::lines([
        format!("To add a {role} to this swarm, run the following command:").as_str(),
        "",
        &format!("    swarm join --token {token} {address}"),
        "",
    ])
}

async fn address(daemon: &Daemon) -> Result<String> {
    match daemon.info().await?.advertise_addr {
        address if address.is_empty() => Err("this manager is still starting; try again".into()),
        address => Ok(address),
    }
}
