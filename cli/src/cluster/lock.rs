//! `swarm unlock` and `swarm unlock-key`

use serde_json::json;
use swarm_proto::v1::{GetUnlockKeyRequest, LocalState, UnlockRequest};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output::{self, JsonFlag};
use crate::terminal::prompt_secret;

/// Unlock an autolocked manager, reading the key from the terminal or STDIN
#[derive(clap::Args, Debug)]
pub struct Unlock {}

/// Manage the unlock key
#[derive(clap::Args, Debug, Default)]
pub struct UnlockKey {
    /// Only display the key
    #[arg(short, long)]
    quiet: bool,
    /// Rotate the unlock key
    #[arg(long)]
    rotate: bool,
    #[command(flatten)]
    json: JsonFlag,
}

pub async fn unlock(_: Unlock, daemon: &Daemon) -> Result {
    match daemon.info().await?.state() {
        LocalState::Locked => {}
        LocalState::Inactive => return Err("Error: This node is not part of a swarm".into()),
        _ => return Err("Error: swarm is not locked".into()),
    }
    let key = prompt_secret("Please enter unlock key: ")?;
    daemon.recovery().unlock(UnlockRequest { key }).await?;
    Ok(())
}

pub async fn key(flags: UnlockKey, daemon: &Daemon) -> Result {
    let request = GetUnlockKeyRequest {
        rotate: flags.rotate,
    };
    let key = daemon
        .control()
        .get_unlock_key(request)
        .await?
        .into_inner()
        .key;
    if key.is_empty() {
        return Err(
            "no unlock key is set: run `swarm cluster update --autolock` to create one".into(),
        );
    }
    if flags.json.is_set() {
        return output::json(&json!({"UnlockKey": key}));
    }
    if flags.quiet {
        return output::line(&key);
    }
    if flags.rotate {
        output::lines([
            "Successfully rotated manager unlock key. A manager that is currently stopped or locked still needs the old key for its next unlock.",
            "",
        ])?;
    }
    output::lines([
        "To unlock a swarm manager after it restarts, run the `swarm unlock`",
        "command and provide the following key:",
        "",
        &format!("    {key}"),
        "",
        "Please remember to store this key in a password manager, since without it you",
        "will not be able to restart the manager.",
    ])
}
