//! Compose files as the objects of a stack, for `swarm stack deploy -c compose.yaml`. Pure: whoever calls
//! hands in how files and variables are read.
//!
//! `project` reads, fills in and merges the files; `service` and its neighbours say what each key means
//! here. What cannot be honoured is a problem with its file and line, never silence.
//! `docs/compose-file.md` has every key.

mod context;
mod depends;
mod deploy;
mod dotenv;
mod fields;
mod host;
mod interpolate;
mod keys;
mod merge;
mod mounts;
mod objects;
mod ports;
mod project;
mod service;
mod write;
mod yaml;

#[cfg(test)]
mod test_files;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use swarm_proto::v1::{FileSpec, NetworkSpec, ServiceSpec};

pub use context::{FILE_MAX, Problem};

use context::Context;
use fields::{Field, Fields};
use objects::{File, Objects};

/// What a stack is read from.
pub struct Input<'a> {
    /// Of `-c`, in order; "-" is standard input, which `read` gives.
    pub files: &'a [PathBuf],
    /// Where relative paths of `files` and `env_files` begin: an absolute path.
    pub current_dir: &'a Path,
    /// Variables of the shell: they win over those of files.
    pub env: &'a dyn Fn(&str) -> Option<String>,
    /// Of `--env-file`; none = `.env` beside the first file, if it is there.
    pub env_files: &'a [PathBuf],
    /// Besides those of COMPOSE_PROFILES; "*" is all.
    pub profiles: &'a [String],
    /// Gets absolute paths, or "-". Nothing that is endless should come back.
    pub read: &'a dyn Fn(&Path) -> io::Result<Vec<u8>>,
}

/// All objects of a stack, by their full names.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Stack {
    pub networks: Vec<NetworkSpec>,
    pub secrets: Vec<FileSpec>,
    pub configs: Vec<FileSpec>,
    pub services: Vec<ServiceSpec>,
    /// Networks that others have made, and what to say if they have not.
    pub external: Vec<(String, Problem)>,
    /// One line each: what is taken otherwise than the file says.
    pub warnings: Vec<String>,
}

/// Reads the stack `name` from its files.
///
/// # Errors
/// All that is wrong, in the order of the files.
pub fn load(name: &str, input: &Input<'_>) -> Result<Stack, Vec<Problem>> {
    let all = Context::new(name, input);
    if !objects::is_name(name) {
        let message = format!(
            "the name of a stack has letters, digits, - and _ only, e.g. shop (given: {name:?})"
        );
        return Err(vec![Problem {
            file: String::new(),
            line: 0,
            key: String::new(),
            message,
        }]);
    }
    let model = project::model(&all);
    let stack = model.map(|model| stack(&Field::new(&all, &model, "")));
    match stack.filter(|_| !all.has_problems()) {
        Some(stack) => Ok(Stack {
            warnings: all.warnings(),
            ..stack
        }),
        None => Err(all.problems()),
    }
}

/// All files as one, with their variables filled in.
///
/// # Errors
/// All that keeps them from being read.
pub fn merged(input: &Input<'_>) -> Result<String, Vec<Problem>> {
    let all = Context::new("", input);
    match project::model(&all).filter(|_| !all.has_problems()) {
        Some(model) => Ok(write::yaml(&model)),
        None => Err(all.problems()),
    }
}

fn stack(model: &Field<'_>) -> Stack {
    let model = model.map(&[
        "configs", "models", "name", "networks", "secrets", "services", "version", "volumes",
    ]);
    if let Some(version) = model.get("version") {
        version.warn("has no effect: leave it out");
    }
    let objects = Objects::read(&model);
    let mut services = BTreeMap::new();
    let mut idle = BTreeMap::new();
    let mut networks = BTreeSet::new();
    let known = keys::of_service();
    let section = model.get("services").map(|field| field.entries());
    for (name, field) in section.unwrap_or_default() {
        let fields = field.map(&known);
        if !is_chosen(&fields) {
            idle.insert(name.to_owned(), fields);
            continue;
        }
        let (made, on) = service::service(name, &fields, &objects);
        networks.extend(on);
        services.insert(name.to_owned(), made);
    }
    let names = idle.keys().cloned().collect();
    depends::settle(&mut services, &names);
    let services: Vec<ServiceSpec> = services.into_values().map(|made| made.spec).collect();
    let used: BTreeSet<&str> = services.iter().flat_map(files_of).collect();
    let files = |key: &str, files: &BTreeMap<String, File<'_>>| -> Vec<FileSpec> {
        let idle: BTreeSet<&str> = idle
            .values()
            .flat_map(|one| files_named(one, key))
            .collect();
        // What only services need that are not there is left out with them.
        let files = files.iter();
        let files = files.filter(|(short, file)| {
            !idle.contains(short.as_str()) || used.contains(file.name.as_str())
        });
        files.filter_map(|(_, file)| file.spec()).collect()
    };
    let (secrets, configs) = (
        files("secrets", &objects.secrets),
        files("configs", &objects.configs),
    );
    let mut external = Vec::new();
    let used = objects.networks.into_iter();
    let used = used.filter(|(short, _)| networks.contains(short));
    let networks = used.filter_map(|(_, network)| match network.spec {
        Ok(spec) => Some(spec),
        // Every node has it.
        Err(_) if network.name == objects::HOST => None,
        Err(missing) => {
            external.push((network.name, missing));
            None
        }
    });
    Stack {
        networks: networks.collect(),
        external,
        secrets,
        configs,
        services,
        warnings: Vec::new(),
    }
}

/// Whether one of the service's profiles is wanted, if it has any.
fn is_chosen(service: &Fields<'_>) -> bool {
    let profiles = service.texts("profiles");
    let all = service.field.all;
    let variable = all.variable(0, "COMPOSE_PROFILES").unwrap_or_default();
    let mut chosen = (all.input.profiles.iter().map(String::as_str)).chain(variable.split(','));
    profiles.is_empty()
        || chosen
            .any(|chosen| chosen.trim() == "*" || profiles.iter().any(|one| one == chosen.trim()))
}

/// Full names of the secrets and configs of a service.
fn files_of(service: &ServiceSpec) -> impl Iterator<Item = &str> {
    let task = service.task.as_ref();
    let containers = task.into_iter().flat_map(|task| &task.container);
    let files = containers.flat_map(|one| one.secrets.iter().chain(&one.configs));
    files.map(|file| file.id.as_str())
}

/// Secrets or configs that a service names, as the file calls them.
fn files_named<'a>(service: &Fields<'a>, key: &str) -> Vec<&'a str> {
    let Some(yaml::Value::List(items)) = service.get(key).map(|list| &list.node.value) else {
        return Vec::new();
    };
    let name = |item: &'a yaml::Node| {
        let source = item.map().and_then(|map| map.get("source")?.text());
        item.text().or(source)
    };
    items.iter().filter_map(name).collect()
}

#[cfg(test)]
mod tests;
