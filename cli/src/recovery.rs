//! `swarm backup`, `swarm restore` and `swarm recover`.

pub mod backup;
pub mod recover;
pub mod restore;

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::path::PathBuf;

use swarm_proto::v1::NodeAddresses;

use crate::failure::Result;
use crate::terminal::prompt_secret;

#[derive(clap::Args, Debug)]
struct Passphrase {
    /// Read the passphrase from the first line of a file (default: $SWARM_PASSPHRASE, the terminal,
    /// or STDIN)
    #[arg(long)]
    passphrase_file: Option<PathBuf>,
}

impl Passphrase {
    /// Reads the passphrase. If `is_new` is set and it is typed at a terminal, asks for it twice.
    fn get(&self, is_new: bool) -> Result<String> {
        let passphrase = match (&self.passphrase_file, std::env::var("SWARM_PASSPHRASE")) {
            (Some(path), _) => {
                let text = std::fs::read_to_string(path)
                    .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
                text.lines().next().unwrap_or_default().to_owned()
            }
            (None, Ok(given)) => given,
            (None, Err(_)) => {
                let typed = prompt_secret("Passphrase: ")?;
                if is_new
                    && std::io::stdin().is_terminal()
                    && typed != prompt_secret("Confirm passphrase: ")?
                {
                    return Err("the passphrases do not match".into());
                }
                typed
            }
        };
        match passphrase.is_empty() {
            true => Err("a backup needs a passphrase: enter one at the prompt, use --passphrase-file, or set SWARM_PASSPHRASE".into()),
            false => Ok(passphrase),
        }
    }
}

#[derive(clap::Args, Debug)]
struct Addresses {
    /// Advertised address of this manager (format: "<ip|interface>[:port]")
    #[arg(long)]
    advertise_addr: Option<String>,
    /// Listen address (format: "<ip|interface>[:port]")
    #[arg(long, requires = "advertise_addr")]
    listen_addr: Option<String>,
    /// Address or interface to use for data path traffic
    #[arg(long, requires = "advertise_addr")]
    data_path_addr: Option<String>,
}

impl From<Addresses> for NodeAddresses {
    fn from(flags: Addresses) -> Self {
        Self {
            advertise_addr: flags.advertise_addr.unwrap_or_default(),
            listen_addr: flags.listen_addr.unwrap_or_default(),
            data_path_addr: flags.data_path_addr.unwrap_or_default(),
        }
    }
}

/// Formats object counts, e.g. "1 network, 2 services".
fn counted(objects: &BTreeMap<String, u64>) -> String {
    let there = objects.iter().filter(|(_, count)| **count > 0);
    let parts: Vec<String> = there
        .map(|(kind, count)| format!("{count} {kind}{}", if *count == 1 { "" } else { "s" }))
        .collect();
    if parts.is_empty() {
        "no objects".to_owned()
    } else {
        parts.join(", ")
    }
}
