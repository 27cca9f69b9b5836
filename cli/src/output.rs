//! Output formatting: tables, Go templates and JSON.
//!
//! All output except container streams and archives goes through this module, which escapes control
//! characters. Multi-line output is built line by line as a [`Text`].

pub mod activity;
pub mod difference;
pub mod fit;
pub mod human;
pub mod list;
pub mod meter;
pub mod screen;
pub mod template;
mod text;

use std::collections::BTreeSet;
use std::io::{BufRead as _, ErrorKind, IsTerminal as _, Write as _};
use std::sync::Mutex;

pub use text::Text;

use crate::failure::{Failure, Result};

/// The `--format` flag of a command that offers JSON but no templates.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct JsonFlag {
    /// Format output
    #[arg(long, value_parser = ["json"])]
    format: Option<String>,
}

impl JsonFlag {
    /// Returns whether the output is to be JSON.
    pub fn is_set(&self) -> bool {
        self.format.is_some()
    }
}

/// The `--format` flag of a command that only reads if it is given `--dry-run`.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct DryRunFormat {
    /// Format the output of --dry-run
    #[arg(long, value_parser = ["json"], requires = "dry_run")]
    format: Option<String>,
}

impl DryRunFormat {
    /// Returns whether the output is to be JSON. `--dry-run=false` also satisfies clap's check.
    pub fn is_json(&self, dry_run: bool) -> bool {
        dry_run && self.format.is_some()
    }
}

/// Writes a JSON value as one line to standard output.
pub fn json(value: &serde_json::Value) -> Result {
    line(&value.to_string())
}

/// Writes to standard output. A closed pipe (`| head`) ends the command without an error.
pub fn print(text: &Text) -> Result {
    write(text)
}

fn write(text: &str) -> Result {
    activity::erase();
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Err(Failure::Exit(0)),
        Err(error) => Err(Failure::Plain(format!("cannot write the output: {error}"))),
    }
}

/// Writes exactly one line to standard output.
pub fn line(text: &str) -> Result {
    lines([text])
}

/// Writes each item as exactly one line to standard output.
pub fn lines<S: AsRef<str>>(lines: impl IntoIterator<Item = S>) -> Result {
    print(&lines.into_iter().collect())
}

/// Writes a value selected with `inspect --format`: escaped on a terminal, otherwise unchanged.
pub fn value(text: &str) -> Result {
    let text = format!("{text}\n");
    if std::io::stdout().is_terminal() {
        print(&Text::document(&text))
    } else {
        write(&text)
    }
}

/// Writes to standard error, with secrets masked. Ignores write errors, since there is nowhere to
/// report them.
pub fn eprint(text: &Text) {
    activity::erase();
    let masked = swarm_text::secrets::mask(text);
    let _ = std::io::stderr().lock().write_all(masked.as_bytes());
}

/// Writes exactly one line to standard error.
pub fn warn(text: &str) {
    eprint(&Text::from_iter([text]));
}

/// Prints the warnings in a response's metadata, and returns its message.
pub fn warned<T>(response: tonic::Response<T>) -> T {
    for text in swarm_proto::metadata::warnings(&response) {
        warn(&text);
    }
    response.into_inner()
}

/// Like [`warn`], but skips a warning that this function has already printed.
pub fn warn_once(text: &str) {
    static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let is_new = PRINTED.lock().map(|mut all| all.insert(text.to_owned()));
    if is_new.unwrap_or(true) {
        warn(text);
    }
}

/// Prints a warning and prompts for confirmation. Returns whether the user confirmed.
pub fn confirmed(warning: &str) -> Result<bool> {
    print(&Text::document(&format!(
        "{warning}\nAre you sure you want to continue? [y/N] "
    )))?;
    let mut answer = String::new();
    let read = std::io::stdin().lock().read_line(&mut answer);
    Ok(read.is_ok() && answer.trim().eq_ignore_ascii_case("y"))
}

/// Like [`confirmed`], for a removal of the objects with these names.
pub fn confirmed_list(warning: &str, names: &[&str]) -> Result<bool> {
    let mut lines = vec![warning.to_owned()];
    lines.extend(
        names
            .iter()
            .map(|name| format!("  {}", swarm_text::escape(name))),
    );
    if names.is_empty() {
        lines.push("There are none at present.".to_owned());
    }
    confirmed(&lines.join("\n"))
}

/// Returns the first twelve characters of an ID.
pub fn short(id: &str) -> &str {
    id.get(..12).unwrap_or(id)
}

/// Returns an ID as a table shows it: shortened, unless `no_trunc` is set.
pub fn shown_id(id: &str, no_trunc: bool) -> &str {
    if no_trunc { id } else { short(id) }
}
