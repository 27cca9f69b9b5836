//! Reads the Compose files that the flags select, and `swarm stack config`.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::env::VarError;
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
        let exists = |path: &Path| path.symlink_metadata().is_ok();
        let found = self.load(|input| compose::discover(input, &exists))?;
        found.warnings.iter().for_each(|text| output::warn(text));
        self.compose_file = found.files;
        self.env_file = found.env_files;
        Ok(())
    }

    /// Takes the files of variables from Compose's settings, unless the flags name some.
    pub fn follow_compose_settings(&mut self) -> Result {
        if !self.env_file.is_empty() {
            return Ok(());
        }
        let setting = |name| {
            let value = std::env::var_os(name).unwrap_or_default();
            value.to_string_lossy().into_owned()
        };
        let listed = setting("COMPOSE_ENV_FILES");
        if !listed.is_empty() {
            self.env_file = listed.split(',').map(PathBuf::from).collect();
            return Ok(());
        }
        match setting("COMPOSE_DISABLE_ENV_FILE").to_lowercase().as_str() {
            "1" | "t" | "true" => self.env_file = vec![PathBuf::from("/dev/null")],
            "" | "0" | "f" | "false" => {}
            _ => return Err("COMPOSE_DISABLE_ENV_FILE must be true or false".into()),
        }
        Ok(())
    }

    /// Loads the stack, and names it as `docker compose` does.
    pub fn load_project(&self) -> Result<(String, compose::Stack)> {
        self.load(|input| compose::load_project(input, &as_entered))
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
        let undecodable = OnceCell::new();
        let variable = |name: &str| {
            let value = std::env::var(name);
            if let Err(VarError::NotUnicode(_)) = value {
                undecodable.get_or_init(|| name.to_owned());
            }
            value.ok()
        };
        let loaded = load(&compose::Input {
            files: &files,
            current_dir: &current_dir,
            env: &variable,
            env_files: &self.env_file,
            profiles: &self.profile,
            read: &|path| self.read_once(path),
        });
        if let Some(name) = undecodable.get() {
            return Err(format!(
                "the shell's variable {name} is not valid UTF-8: set it again, or unset it"
            )
            .into());
        }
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
        flags.files.follow_compose_settings()?;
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
        _ => match std::fs::File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && path.is_symlink() => {
                return Err(io::Error::other(compose::DanglingLink));
            }
            file => Box::new(file?),
        },
    };
    // Bound the read: a pipe or a device may be endless.
    let mut text = Vec::new();
    file.take(compose::FILE_MAX as u64 + 1)
        .read_to_end(&mut text)?;
    Ok(text)
}
