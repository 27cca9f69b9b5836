//! The passphrase of a backup.

use std::fs::File;
use std::io::{IsTerminal as _, Read as _};
use std::path::PathBuf;
use std::sync::Arc;

use swarm_flag_values::{secret_file_name, variable};
use swarm_text::Decoded;

use crate::failure::Result;
use crate::keys::Keys;
use crate::output;
use crate::terminal::prompt_secret;

/// The bytes that are read of a file. A passphrase has at most 1,024.
const FILE_MAX: u64 = 64 << 10;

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

    /// Whether reading it would consume standard input.
    pub fn needs_stdin(&self) -> bool {
        self.passphrase_file.is_none()
            && std::env::var_os("SWARM_PASSPHRASE").is_none()
            && !std::io::stdin().is_terminal()
    }

    /// Reads the passphrase of a new backup. If it is typed at a terminal, asks for it twice.
    pub fn for_writing(&self) -> Result<String> {
        let passphrase = self.read(true)?.swap_remove(0);
        if passphrase.trim() != passphrase {
            output::warn(
                "WARNING: the passphrase begins or ends with white space, which a restore needs too",
            );
        }
        Ok(passphrase)
    }

    /// Reads the passphrase of existing backups.
    pub fn for_reading(&self) -> Result<Arc<Keys>> {
        Ok(Arc::new(Keys::new(self.read(false)?)))
    }

    fn read(&self, is_new: bool) -> Result<Vec<String>> {
        let forms = match (&self.passphrase_file, variable("SWARM_PASSPHRASE")) {
            (Some(path), _) => {
                let mut data = Vec::new();
                let read = File::open(path).and_then(|it| it.take(FILE_MAX).read_to_end(&mut data));
                read.map_err(|error| format!("cannot read {}: {error}", secret_file_name(path)))?;
                let decoded = Decoded::new(&data);
                if decoded.invalid_line == Some(1) {
                    let path = path.display();
                    return Err(format!("{path} is not valid text: save it as UTF-8").into());
                }
                forms(decoded.text.lines().next().unwrap_or_default())
            }
            (None, Err(why)) => return Err(why.into()),
            (None, Ok(Some(given))) => forms(&given),
            (None, Ok(None)) => {
                let typed = prompt_secret("Passphrase: ")?;
                if is_new
                    && std::io::stdin().is_terminal()
                    && typed != prompt_secret("Confirm passphrase: ")?
                {
                    return Err("the passphrases do not match".into());
                }
                forms(&typed)
            }
        };
        if forms.first().is_none_or(String::is_empty) {
            Err("a backup needs a passphrase: enter one at the prompt, use --passphrase-file, or set SWARM_PASSPHRASE".into())
        } else {
            Ok(forms)
        }
    }
}

/// Returns the passphrase in `given`, and then the forms that earlier releases may have taken from the
/// same file. `$(cat FILE)` keeps a byte order mark and a carriage return.
fn forms(given: &str) -> Vec<String> {
    let clean = given.trim_start_matches('\u{feff}').trim_end_matches('\r');
    let mut forms = vec![
        clean.to_owned(),
        given.to_owned(),
        format!("\u{feff}{clean}"),
    ];
    forms.dedup();
    forms
}
