//! Named connections to clusters, which are kept in a file of the user.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::failure::Failure;

/// The name of the built-in context, which is this machine's swarmd.
pub const DEFAULT: &str = "default";

/// Maximum length of a context's name in bytes.
pub const NAME_MAX: usize = 64;

/// Returns whether a context's name may contain the character.
pub fn is_allowed_in_name(character: char) -> bool {
    character.is_ascii_alphanumeric() || "-_.".contains(character)
}

/// How to reach a cluster.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct Context {
    /// As in `-H`.
    pub host: String,
    /// As in `--cert-path`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cert_path: Option<PathBuf>,
    /// The cluster for which `node add` keeps this context; empty if the user has created it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cluster_id: String,
    /// The managers, in the order in which they are tried. `host` is the first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub managers: Vec<Manager>,
}

/// A manager of a context.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct Manager {
    /// The ID of its node.
    pub node_id: String,
    /// As in `-H`.
    pub host: String,
}

impl Context {
    /// Returns the addresses in the order in which they are tried.
    pub fn hosts(&self) -> Vec<String> {
        let others = self.managers.iter().map(|manager| &manager.host);
        let others = others.filter(|host| **host != self.host);
        std::iter::once(&self.host).chain(others).cloned().collect()
    }
}

/// The contents of the file.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Contexts {
    /// The context that `swarm context use` has selected.
    pub current: Option<String>,
    /// All contexts except [`DEFAULT`], by name.
    pub contexts: BTreeMap<String, Context>,
}

fn path() -> Option<PathBuf> {
    let configured = std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from);
    let dir = configured.filter(|dir| dir.is_absolute());
    Some(
        dir.or_else(|| Some(swarm_flag_values::home_dir()?.join(".config")))?
            .join("swarm/contexts.json"),
    )
}

impl Contexts {
    /// Reads the file, if there is one.
    pub fn load() -> Result<Self, String> {
        let Some(path) = path() else {
            return Ok(Self::default());
        };
        let text = swarm_flag_values::optional_text_file(&path).map_err(|why| {
            format!("cannot read the contexts: {why}; make the file readable, or connect with -H or --socket")
        })?;
        let Some(text) = text else {
            return Ok(Self::default());
        };
        serde_json::from_str(&text).map_err(|error| {
            format!(
                "{} is invalid: {error}; correct or delete it",
                path.display()
            )
        })
    }

    /// Replaces the file atomically.
    pub fn save(&self) -> Result<(), String> {
        let path = path().ok_or("cannot store contexts: set HOME to your home directory")?;
        let path = path.canonicalize().unwrap_or(path);
        let write = || -> io::Result<()> {
            let dir = path.parent().unwrap_or(Path::new("/"));
            std::fs::create_dir_all(dir)?;
            let mut file = tempfile::NamedTempFile::new_in(dir)?;
            writeln!(file, "{}", serde_json::to_string_pretty(self)?)?;
            file.as_file().sync_all()?;
            file.persist(&path)?;
            Ok(())
        };
        write().map_err(|error| format!("cannot write {}: {error}", path.display()))
    }

    /// Returns the name of the context that applies if no flag selects one.
    pub fn active(&self) -> String {
        // A name that is not UTF-8 is that of no context, and must not select the current one.
        let variable = std::env::var_os("SWARM_CONTEXT").filter(|it| !it.is_empty());
        variable
            .map(|name| name.to_string_lossy().into_owned())
            .or(self.current.clone())
            .unwrap_or_else(|| DEFAULT.to_owned())
    }

    /// Returns a context by its name; `None` is the built-in one.
    pub fn get(&self, name: &str) -> Result<Option<&Context>, Failure> {
        match self.contexts.get(name) {
            None if name != DEFAULT => Err(Failure::Missing(format!(
                "context {name:?} does not exist: see `swarm context ls`"
            ))),
            found => Ok(found),
        }
    }
}
