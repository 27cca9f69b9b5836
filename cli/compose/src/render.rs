//! Makes a merged model self-contained, for `swarm stack config`: the result deploys the same
//! stack from any directory, without the environment files and `--profile` flags.

use std::collections::BTreeSet;

use super::context::Context;
use super::environment;
use super::fields::Field;
use super::yaml::{Map, Node, Value};

/// Inlines environment and label files, makes paths absolute, and removes the services for which
/// `is_enabled` returns false.
pub fn self_contained(
    context: &Context<'_>,
    model: &mut Node,
    is_enabled: impl Fn(&Field<'_>) -> bool,
) {
    let mut disabled = Map::new();
    if let Some(services) = model.get_mut("services").and_then(Node::map_mut) {
        let field = |name: &str| format!("services.{name}");
        (*services, disabled) = std::mem::take(services)
            .into_iter()
            .partition(|(name, node)| is_enabled(&Field::new(context, node, field(name))));
        for (name, service) in services.iter_mut() {
            inline_files(context, field(name), service);
            for hook in items_mut(service, "pre_start") {
                inline_files(context, format!("{}.pre_start", field(name)), hook);
            }
            remove_dependencies(service, &disabled);
            if let Some(build) = service.get_mut("build") {
                resolve_build(context, build);
            }
            for mount in items_mut(service, "volumes") {
                resolve_bind(context, mount);
            }
            for option in items_mut(service, "security_opt") {
                resolve_seccomp(context, option);
            }
        }
        keep_bases(context, services, &disabled);
    }
    for section in ["secrets", "configs"] {
        let enabled = model.get("services").and_then(Node::map);
        let used = enabled.map(|enabled| references(enabled, section));
        let unused = &references(&disabled, section) - &used.unwrap_or_default();
        if let Some(files) = model.get_mut(section).and_then(Node::map_mut) {
            files.retain(|name, _| !unused.contains(name));
            for path in files.values_mut().filter_map(|file| file.get_mut("file")) {
                resolve_path(context, path);
            }
        }
    }
}

/// Returns the items of the list under `key`.
fn items_mut<'a>(service: &'a mut Node, key: &str) -> &'a mut [Node] {
    match service.get_mut(key).map(|node| &mut node.value) {
        Some(Value::List(items)) => items,
        _ => &mut [],
    }
}

/// Adds the builds of the `disabled` services that others use as contexts. They stay disabled.
fn keep_bases(context: &Context<'_>, services: &mut Map, disabled: &Map) {
    let mut pending = Vec::from_iter(services.keys().cloned());
    while let Some(name) = pending.pop() {
        let fields = Field::new(context, &services[&name], format!("services.{name}")).unchecked();
        let bases = super::build::service_contexts(&fields).into_iter();
        for name in Vec::from_iter(bases.map(|(name, _)| name)) {
            let base = disabled
                .get(&name)
                .filter(|_| !services.contains_key(&name));
            let Some(mut base) = base.cloned() else {
                continue;
            };
            if let Some(keys) = base.map_mut() {
                keys.retain(|key, _| {
                    ["build", "image", "platform", "profiles"].contains(&key.as_str())
                });
            }
            if let Some(build) = base.get_mut("build") {
                resolve_build(context, build);
            }
            services.insert(name.clone(), base);
            pending.push(name);
        }
    }
}

fn inline_files(context: &Context<'_>, key: String, service: &mut Node) {
    let fields = Field::new(context, service, key).unchecked();
    let variables = environment::environment(&fields);
    let labels = environment::labels(&fields).into_iter();
    let labels = labels.map(|(name, value)| (name, Some(value))).collect();
    let location = service.location;
    let Some(service) = service.map_mut() else {
        return;
    };
    for key in [
        "env_file",
        "environment",
        "label_file",
        "labels",
        "profiles",
    ] {
        service.remove(key);
    }
    for (key, pairs) in [("environment", variables), ("labels", labels)] {
        let node =
            |value: Option<String>| Node::new(location, value.map_or(Value::Null, Value::string));
        let map: Map = pairs
            .into_iter()
            .map(|(name, value)| (name, node(value)))
            .collect();
        if !map.is_empty() {
            service.insert(key.to_owned(), Node::new(location, Value::Map(map)));
        }
    }
}

/// Removes the optional dependencies on `disabled` services.
fn remove_dependencies(service: &mut Node, disabled: &Map) {
    if let Some(dependencies) = service.get_mut("depends_on").and_then(Node::map_mut) {
        dependencies.retain(|name, dependency| {
            let required = dependency.get("required").and_then(Node::text);
            !(disabled.contains_key(name)
                && required.is_some_and(|it| it.eq_ignore_ascii_case("false")))
        });
    }
}

/// Returns the names of the secrets or configs that the services refer to.
fn references(services: &Map, section: &str) -> BTreeSet<String> {
    let lists = services.values().filter_map(|service| service.get(section));
    let items = lists.flat_map(Node::items);
    let names = items.filter_map(|item| item.text().or_else(|| item.get("source")?.text()));
    let routes = services
        .values()
        .filter_map(|it| it.get(super::routes::KEY));
    let routes = routes
        .flat_map(Node::items)
        .filter(|_| section == "secrets");
    let of_routes = routes.flat_map(super::routes::secret_names);
    names.map(str::to_owned).chain(of_routes).collect()
}

fn resolve_bind(context: &Context<'_>, mount: &mut Node) {
    if mount.get("type").and_then(Node::text) == Some("bind") {
        if let Some(source) = mount.get_mut("source") {
            resolve_path(context, source);
        }
    } else if let Some((source, rest)) = mount.text().and_then(|text| text.split_once(':'))
        && source.starts_with(['.', '~'])
        && let Ok(path) = context.path(mount.location, source)
        // The short syntax cannot express a path with a colon.
        && let Some(path) = path.to_str().filter(|path| !path.contains(':'))
    {
        mount.value = Value::string(format!("{path}:{rest}"));
    }
}

fn resolve_seccomp(context: &Context<'_>, option: &mut Node) {
    if let Some(path) = option.text().and_then(super::host::seccomp_file)
        && let Ok(path) = context.path(option.location, path)
    {
        option.value = Value::string(format!("seccomp={}", path.display()));
    }
}

fn resolve_build(context: &Context<'_>, build: &mut Node) {
    let location = build.location;
    let path = match &mut build.value {
        Value::Map(map) => map
            .entry("context".to_owned())
            .or_insert_with(|| Node::new(location, Value::string(".".to_owned()))),
        _ => build,
    };
    if path
        .text()
        .is_some_and(|text| !text.is_empty() && super::build::is_path(text))
    {
        resolve_path(context, path);
    }
}

fn resolve_path(context: &Context<'_>, node: &mut Node) {
    if let Some(Ok(path)) = node.text().map(|text| context.path(node.location, text)) {
        node.value = Value::string(path.display().to_string());
    }
}
