//! The passphrase of a backup.

use std::io::IsTerminal as _;
use std::path::PathBuf;

use crate::failure::Result;
use crate::terminal::prompt_secret;

#[derive(clap::Args, Debug)]
pub struct Passphrase {
    /// Read the passphrase from the first line of a file (default: $SWARM_PASSPHRASE, the terminal,
    /// or STDIN)
    #[arg(long)]
    passphrase_file: Option<PathBuf>,
}

impl Passphrase {
    /// Whether the command line names a file.
    pub fn names_file(&self) -> bool {
        self.passphrase_file.is_some()
    }

    /// Whether [`Self::get`] would consume standard input.
    pub fn needs_stdin(&self) -> bool {
        self.passphrase_file.is_none()
            && std::env::var("SWARM_PASSPHRASE").is_err()
            && !std::io::stdin().is_terminal()
    }

    /// Reads the passphrase. If `is_new` is set and it is typed at a terminal, asks for it twice.
    pub fn get(&self, is_new: bool) -> Result<String> {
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
