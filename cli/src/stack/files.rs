//! Reads the Compose files that the flags select, and `swarm stack config`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use swarm_compose as compose;

use crate::failure::{Failure, Result};
use crate::output;

/// The flags that select the Compose files, variables and profiles.
#[derive(clap::Args, Debug)]
pub struct Files {
    /// Path to a Compose file, or "-" to read from stdin
    #[arg(short, long = "compose-file", required = true)]
    compose_file: Vec<PathBuf>,
    /// File of variables for interpolation (default: .env next to the first Compose file)
    #[arg(long)]
    env_file: Vec<PathBuf>,
    /// Enable the services of a profile
    #[arg(long)]
    profile: Vec<String>,
    /// The files that were read. A pipe gives its contents only once.
    #[arg(skip)]
    contents: RefCell<BTreeMap<PathBuf, Vec<u8>>>,
}

/// Makes `--compose-file` optional, for a command that calls [`Files::discover`].
pub fn with_discovery(arg: clap::Arg) -> clap::Arg {
    if arg.get_id() == "compose_file" {
        arg.required(false).help(
            "Path to a Compose file, or \"-\" to read from stdin (default: $COMPOSE_FILE, or compose.yaml and its override file, here or in a parent directory)",
        )
    } else {
        arg
    }
}

/// Output the final Compose file, after merging and interpolation
#[derive(clap::Args, Debug)]
pub struct Config {
    #[command(flatten)]
    files: Files,
    /// Format output
    #[arg(long, value_parser = ["yaml", "json"], default_value = "yaml")]
    format: String,
}

impl Files {
    /// Finds the files as `docker compose` does, unless the flags name some.
    pub fn discover(&mut self) -> Result {
        if !self.compose_file.is_empty() {
            return Ok(());
        }
        let found = self.load(|input| compose::discover(input, &Path::is_file))?;
        found.warnings.iter().for_each(|text| output::warn(text));
        self.compose_file = found.files;
        self.env_file = found.env_files;
        Ok(())
    }

    /// Takes the files of variables from Compose's settings, unless the flags name some.
    pub fn follow_compose_settings(&mut self) {
        if !self.env_file.is_empty() {
            return;
        }
        let setting = |name| std::env::var(name).unwrap_or_default();
        let listed = setting("COMPOSE_ENV_FILES");
        let is_disabled = setting("COMPOSE_DISABLE_ENV_FILE").to_lowercase();
        if !listed.is_empty() {
            self.env_file = listed.split(',').map(PathBuf::from).collect();
        } else if matches!(is_disabled.as_str(), "1" | "t" | "true") {
            self.env_file = vec![PathBuf::from("/dev/null")];
        }
    }

    /// Loads the stack, and names it as `docker compose` does.
    pub fn load_project(&self) -> Result<(String, compose::Stack)> {
        self.load(|input| compose::load_project(input, &as_entered))
    }

    /// Lists the Compose files for a message.
    pub fn names(&self) -> String {
        let here = std::env::current_dir().unwrap_or_default();
        let name = |path: &PathBuf| {
            path.strip_prefix(&here)
                .unwrap_or(path)
                .display()
                .to_string()
        };
        Vec::from_iter(self.compose_file.iter().map(name)).join(", ")
    }

    /// Calls `load` with the files, the shell's variables and the profiles.
    pub fn load<T>(
        &self,
        load: impl FnOnce(&compose::Input<'_>) -> std::result::Result<T, Vec<compose::Problem>>,
    ) -> Result<T> {
        let current_dir = std::env::current_dir()
            .map_err(|error| format!("cannot determine the current directory: {error}"))?;
        // As in Docker, one flag can list several files, separated by commas.
        let split = |path: &PathBuf| match path.to_str().filter(|_| !path.exists()) {
            Some(list) => list.split(',').map(PathBuf::from).collect(),
            None => vec![path.clone()],
        };
        let files: Vec<PathBuf> = self.compose_file.iter().flat_map(split).collect();
        let loaded = load(&compose::Input {
            files: &files,
            current_dir: &current_dir,
            env: &|name| std::env::var(name).ok(),
            env_files: &self.env_file,
            profiles: &self.profile,
            read: &|path| self.read_once(path),
        });
        loaded.map_err(|problems| to_failure(&problems))
    }

    fn read_once(&self, path: &Path) -> io::Result<Vec<u8>> {
        let mut contents = self.contents.borrow_mut();
        if let Some(known) = contents.get(path) {
            return Ok(known.clone());
        }
        let text = read(path)?;
        contents.insert(path.to_owned(), text.clone());
        Ok(text)
    }
}

/// Returns the path by which the shell has entered `dir` or a directory below it. A link such as
/// `current` keeps its name while its target changes with each release.
fn as_entered(dir: &Path) -> PathBuf {
    let entered = PathBuf::from(std::env::var_os("PWD").unwrap_or_default());
    let is_dir = |path: &&Path| path.is_absolute() && path.canonicalize().is_ok_and(|it| it == dir);
    entered.ancestors().find(is_dir).unwrap_or(dir).to_owned()
}

/// Returns an error with one line for each problem.
pub fn to_failure(problems: &[compose::Problem]) -> Failure {
    Failure::Lines(problems.iter().map(ToString::to_string).collect())
}

/// Prints the merged Compose file.
pub fn config(mut flags: Config) -> Result {
    if flags.files.compose_file.is_empty() {
        flags.files.follow_compose_settings();
    }
    flags.files.discover()?;
    let merged = flags.files.load(compose::merged)?;
    merged.warnings.iter().for_each(|text| output::warn(text));
    match flags.format.as_str() {
        "json" => output::json(&merged.json),
        _ => output::print(&output::Text::document(&merged.yaml)),
    }
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    let file: Box<dyn Read> = match path.to_str() {
        Some("-") => Box::new(io::stdin()),
        _ => Box::new(std::fs::File::open(path)?),
    };
    // Bound the read: a pipe or a device may be endless.
    let mut text = Vec::new();
    file.take(compose::FILE_MAX as u64 + 1)
        .read_to_end(&mut text)?;
    Ok(text)
}
