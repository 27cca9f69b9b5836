//! Converts Compose files into the specs of a stack, for `swarm stack deploy -c compose.yaml`.
//! Does no I/O: the caller supplies the functions that read files and environment variables.
//!
//! `project` reads, interpolates and merges the files; `service` and its sibling modules convert
//! each key. A key that is rejected or has no effect is reported with its file and line.
//! `docs/reference/compose.md` lists every key.

mod attachments;
mod build;
mod command;
mod context;
mod depends;
mod deploy;
mod discovery;
mod docker_stack;
mod dotenv;
mod environment;
mod fields;
mod hooks;
mod host;
mod interpolate;
mod keys;
mod merge;
mod mode;
mod mounts;
mod network_options;
mod objects;
mod places;
mod ports;
mod privileges;
mod project;
mod read_error;
mod references;
mod render;
mod routes;
mod service;
mod unset;
mod unset_restrictions;
mod variables;
mod write;
mod yaml;

#[cfg(any(test, feature = "testing"))]
pub mod test_files;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

pub use build::Build;
use context::Context;
pub use context::{FILE_MAX, Origin, Problem};
pub use discovery::{Discovered, discover};
use fields::{Field, Fields};
pub use objects::ExternalNetwork;
use objects::{File, Objects};
pub use places::Places;
pub use privileges::restrict;
pub use read_error::DanglingLink;
use swarm_proto::names::is_stack_name;
use swarm_proto::template::is_plain;
use swarm_proto::v1::{FileSpec, NetworkSpec, ObjectKind, ServiceSpec, StackObject};

/// The files, variables and options from which a stack is loaded.
pub struct Input<'a> {
    /// The `-c` files, in order. "-" is standard input, which `read` supplies.
    pub files: &'a [PathBuf],
    /// The absolute directory against which `files` and `env_files` are resolved.
    pub current_dir: &'a Path,
    /// Looks up a shell variable. Shell variables take precedence over variables from files.
    pub env: &'a dyn Fn(&str) -> Option<String>,
    /// The `--env-file` files. If empty, `.env` next to the first Compose file is used if it
    /// exists.
    pub env_files: &'a [PathBuf],
    /// Profiles to enable in addition to those in COMPOSE_PROFILES; "*" enables all.
    pub profiles: &'a [String],
    /// Reads the file at an absolute path, or standard input for "-". The function must limit how
    /// much it reads, since a pipe or device may never end. A file may be read twice.
    pub read: &'a dyn Fn(&Path) -> io::Result<Vec<u8>>,
}

/// The specs of all objects of a stack, with their cluster-wide names (e.g. "shop_web").
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Stack {
    /// The networks that the services use, except external ones.
    pub networks: Vec<NetworkSpec>,
    /// The secrets with their data, except external ones.
    pub secrets: Vec<FileSpec>,
    /// The configs with their data, except external ones.
    pub configs: Vec<FileSpec>,
    /// The services that the profiles enable.
    pub services: Vec<ServiceSpec>,
    /// The images to build, by the name of their service.
    pub builds: BTreeMap<String, Build>,
    /// The objects that only profiles which are not enabled declare. They must not be pruned.
    pub disabled: Vec<StackObject>,
    /// The files that were read.
    pub origin: Origin,
    /// The external networks, by name.
    pub external: Vec<(String, ExternalNetwork)>,
    /// Names of the external volumes that the services mount, except templates.
    pub external_volumes: BTreeSet<String>,
    /// Where the objects and their keys are written, for errors that are found after loading.
    pub places: Places,
    /// A warning for each bind mount with a relative path. It applies if the service may run on
    /// another machine than the one that has the files.
    pub local_binds: Vec<Problem>,
    /// One line for each setting that is ignored or applied differently than written.
    pub warnings: Vec<String>,
}

/// Loads the stack `name` from its files.
///
/// # Errors
/// Fails with all problems found, ordered by file and line.
pub fn load(name: &str, input: &Input<'_>) -> Result<Stack, Vec<Problem>> {
    let context = Context::new(name, input);
    if !is_stack_name(name) {
        let message = format!(
            "a stack name may contain only letters, digits, - and _, e.g. shop (given: {name:?})"
        );
        return Err(vec![Problem::general(message)]);
    }
    let model = project::model(&context);
    let stack = model.map(|model| stack(&Field::new(&context, &model, "")));
    match stack.filter(|_| !context.has_problems()) {
        Some(stack) => Ok(Stack {
            origin: context.origin(),
            local_binds: context.local_binds(),
            warnings: context.warnings(),
            ..stack
        }),
        None => Err(context.problems()),
    }
}

/// Like [`load`], for a stack that is named as `docker compose` names a project. Also returns the
/// name. `as_entered` returns the path by which the user has entered a directory, which may be a
/// symbolic link.
///
/// # Errors
/// Also fails if the project has no valid name.
pub fn load_project(
    input: &Input<'_>,
    as_entered: &dyn Fn(&Path) -> PathBuf,
) -> Result<(String, Stack), Vec<Problem>> {
    let read = cached(input.read);
    let input = &Input {
        read: &read,
        ..*input
    };
    let name = discovery::project_name(input, as_entered)?;
    let stack = load(&name, input)?;
    Ok((name, stack))
}

/// Wraps `read` for files that are loaded twice, because a pipe can be read only once.
fn cached(read: &dyn Fn(&Path) -> io::Result<Vec<u8>>) -> impl Fn(&Path) -> io::Result<Vec<u8>> {
    let cache = RefCell::new(BTreeMap::<PathBuf, Vec<u8>>::new());
    move |path: &Path| {
        if let Some(data) = cache.borrow().get(path) {
            return Ok(data.clone());
        }
        let data = read(path)?;
        cache.borrow_mut().insert(path.to_owned(), data.clone());
        Ok(data)
    }
}

/// The output of `swarm stack config`.
#[derive(Debug)]
pub struct Merged {
    /// One YAML document that deploys the same stack as the files.
    pub yaml: String,
    /// The same document as JSON.
    pub json: serde_json::Value,
    /// The warnings and errors that deploying the files would give.
    pub warnings: Vec<String>,
}

/// Merges and interpolates the files, and inlines their environment files.
///
/// # Errors
/// Fails with all problems found while reading the files. Problems with the meaning of a key are
/// warnings, because the secret files, for example, may exist only where the stack is deployed.
pub fn merged(input: &Input<'_>) -> Result<Merged, Vec<Problem>> {
    let read = cached(input.read);
    let input = &Input {
        read: &read,
        ..*input
    };
    let context = Context::new(write::STACK_PLACEHOLDER, input);
    let model = project::model(&context).map(|mut model| {
        render::self_contained(&context, &mut model, |one| is_enabled(&one.unchecked()));
        model
    });
    let Some(model) = model.filter(|_| !context.has_problems()) else {
        return Err(context.problems());
    };
    let warnings = match load("stack", input) {
        Ok(stack) => stack.warnings,
        Err(problems) => {
            let problems = problems.iter();
            let problems = problems.map(|problem| format!("cannot be deployed: {problem}"));
            context.warnings().into_iter().chain(problems).collect()
        }
    };
    let (yaml, json) = (write::yaml(&model), write::json(&model));
    Ok(Merged {
        yaml,
        json,
        warnings,
    })
}

fn stack(model: &Field<'_>) -> Stack {
    let model = model.map(&[
        "configs", "jobs", "models", "name", "networks", "secrets", "services", "version",
        "volumes",
    ]);
    report_unused_sections(&model);
    let objects = Objects::read(&model);
    let mut places = objects.places(&model);
    let mut services = BTreeMap::new();
    let mut inactive = BTreeMap::new();
    let mut networks = BTreeSet::new();
    let mut enabled = BTreeMap::new();
    let known = keys::service_keys();
    let section = model.get("services").map(|field| field.entries());
    let section = section.unwrap_or_default();
    let names: Vec<&str> = section.iter().map(|(name, _)| *name).collect();
    for (name, field) in section {
        let fields = field.map(&known);
        if !is_enabled(&fields) {
            inactive.insert(name.to_owned(), fields);
            continue;
        }
        let (pending, on) = service::service(name, &fields, &objects, &names);
        for network in on.iter().filter_map(|short| objects.networks.get(short)) {
            places.add_implied(ObjectKind::Network, &network.name, &field);
        }
        networks.extend(on);
        places.add(ObjectKind::Service, pending.spec.name(), &field);
        enabled.insert(name.to_owned(), fields);
        services.insert(name.to_owned(), pending);
    }
    let names = inactive.keys().cloned().collect();
    depends::resolve(&mut services, &names);
    let services: Vec<ServiceSpec> = services.into_values().map(|pending| pending.spec).collect();
    let secrets = files("secrets", &objects.secrets, &services, &inactive);
    let configs = files("configs", &objects.configs, &services, &inactive);
    let disabled = disabled_objects(&objects, &inactive, &networks, [&secrets, &configs]);
    let mounted: BTreeSet<&str> = services.iter().flat_map(mount_sources).collect();
    let external_volumes = objects
        .volumes
        .into_values()
        .filter(|volume| volume.labels.is_none())
        .map(|volume| volume.name)
        .filter(|name| mounted.contains(name.as_str()) && is_plain(name))
        .collect();
    let mut external = Vec::new();
    let used = objects.networks.into_iter();
    let used = used.filter(|(short, _)| networks.contains(short));
    let networks = used.filter_map(|(_, network)| match network.spec {
        Ok(spec) => Some(spec),
        Err(ExternalNetwork {
            not_internal: None, ..
        }) if objects::PREDEFINED.contains(&network.name.as_str()) => None,
        Err(errors) => {
            external.push((network.name, errors));
            None
        }
    });
    Stack {
        builds: build::builds(model.field.context.stack, &enabled, &inactive),
        networks: networks.collect(),
        disabled,
        origin: Origin::default(),
        external,
        external_volumes,
        secrets,
        configs,
        services,
        places,
        local_binds: Vec::new(),
        warnings: Vec::new(),
    }
}

/// Returns the `inactive` services, and the objects that are declared for them alone. `networks` and
/// `files` are what the enabled services need.
fn disabled_objects(
    objects: &Objects<'_>,
    inactive: &BTreeMap<String, Fields<'_>>,
    networks: &BTreeSet<String>,
    [secrets, configs]: [&[FileSpec]; 2],
) -> Vec<StackObject> {
    let mut all = BTreeSet::new();
    for (short, service) in inactive {
        let stack = service.field.context.stack;
        all.insert((ObjectKind::Service, format!("{stack}_{short}")));
        let own = attachments::network_names(service).into_iter();
        let own = own.filter(|short| !networks.contains(*short));
        let own = own.filter_map(|short| objects.networks.get(short));
        all.extend(own.map(|network| (ObjectKind::Network, network.name.clone())));
    }
    for (declared, deployed) in [(&objects.secrets, secrets), (&objects.configs, configs)] {
        let is_disabled = |file: &&File<'_>| {
            !file.is_external && deployed.iter().all(|spec| spec.name() != file.name)
        };
        let files = declared.values().filter(is_disabled);
        all.extend(files.map(|file| (file.kind, file.name.clone())));
    }
    let object = |(kind, name): (ObjectKind, String)| StackObject {
        kind: kind.into(),
        name,
    };
    all.into_iter().map(object).collect()
}

/// Reports the top-level keys that are obsolete or not supported.
fn report_unused_sections(model: &Fields<'_>) {
    if let Some(version) = model.get("version") {
        version.warn("has no effect: the `version` key is obsolete and can be removed");
    }
    if let Some(jobs) = model.get("jobs").filter(|it| !it.is_empty_or_false()) {
        jobs.problem(
            "is not supported: move each job to `services`, with `deploy.mode: replicated-job`, and the time of its `triggers.schedule` in `deploy.schedule`; for a manual job, set `deploy.replicas: 0` and use `swarm service run SERVICE COMMAND`",
        );
    }
}

/// Returns the specs of the secrets or configs under `key`, except for those that only `inactive`
/// services use, whose profiles are not enabled.
fn files(
    key: &str,
    all: &BTreeMap<String, File<'_>>,
    services: &[ServiceSpec],
    inactive: &BTreeMap<String, Fields<'_>>,
) -> Vec<FileSpec> {
    let used: BTreeSet<&str> = services.iter().flat_map(files_of).collect();
    let inactive: BTreeSet<&str> = inactive
        .values()
        .flat_map(|one| objects::named_in(one.field.node, key))
        .collect();
    all.iter()
        .filter(|(short, file)| {
            !inactive.contains(short.as_str()) || used.contains(file.name.as_str())
        })
        .filter_map(|(_, file)| file.spec())
        .collect()
}

/// Returns whether the service has no profiles or at least one enabled profile.
fn is_enabled(service: &Fields<'_>) -> bool {
    let profiles = service.texts("profiles");
    let context = service.field.context;
    let variable = context.variable(0, "COMPOSE_PROFILES").unwrap_or_default();
    let mut chosen = context
        .input
        .profiles
        .iter()
        .map(String::as_str)
        .chain(variable.split(','));
    profiles.is_empty()
        || chosen
            .any(|chosen| chosen.trim() == "*" || profiles.iter().any(|one| one == chosen.trim()))
}

/// Returns the cluster-wide names of the secrets and configs that a service uses.
fn files_of(service: &ServiceSpec) -> impl Iterator<Item = &str> {
    let containers = service.container().into_iter();
    let files = containers.flat_map(|one| one.secrets.iter().chain(&one.configs));
    let of_routes = service.routes().iter().flat_map(|it| it.secrets());
    files.map(|file| file.id.as_str()).chain(of_routes)
}

/// Returns the volume names and host paths that a service mounts.
fn mount_sources(service: &ServiceSpec) -> impl Iterator<Item = &str> {
    let containers = service.container().into_iter();
    let mounts = containers.flat_map(|container| &container.mounts);
    mounts.map(|mount| mount.source.as_str())
}

#[cfg(test)]
mod tests;
