//! Reads a stack's files into one YAML map: interpolates variables, resolves `extends` and
//! `include`, and merges the results.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::context::{Context, Location, TEXT_UNIT, clean};
use super::dotenv;
use super::fields::Field;
use super::interpolate::Interpolator;
use super::merge::{self, Kind};
use super::yaml::{self, Map, Node, Value};

/// Maximum nesting depth of `extends` and of `include`.
const DEPTH_MAX: usize = 30;
/// The top-level sections that are imported from an included file.
const SECTIONS: [&str; 6] = [
    "services", "networks", "volumes", "secrets", "configs", "models",
];

/// Loads the `-c` files and all files that they refer to. Returns `None` if one is unreadable.
pub fn model(context: &Context<'_>) -> Option<Node> {
    let here = context.input.current_dir;
    let files: Vec<PathBuf> = (context.input.files.iter())
        .map(|file| match file.to_str() {
            Some("-") => file.clone(),
            _ => clean(&here.join(file)),
        })
        .collect();
    let dir = files.first().and_then(|file| file.parent());
    let dir = dir
        .filter(|dir| dir.is_absolute())
        .unwrap_or(here)
        .to_owned();
    let given: Vec<PathBuf> = (context.input.env_files.iter())
        .map(|file| clean(&here.join(file)))
        .collect();
    let scope = match given.as_slice() {
        [] => variables(context, None, &[dir.join(".env")], false),
        given => variables(context, None, given, true),
    };
    let reader = Reader {
        context,
        extended: RefCell::default(),
        including: RefCell::default(),
        is_whole: Cell::new(true),
        unset: RefCell::default(),
    };
    let model = reader.project(&files, &dir, scope);
    // Return no model if a file could not be read: validating the rest would give false errors.
    model.filter(|_| reader.is_whole.get())
}

/// Reads environment files into a new variable scope, and returns its index.
fn variables(
    context: &Context<'_>,
    parent: Option<usize>,
    files: &[PathBuf],
    is_needed: bool,
) -> usize {
    let mut variables = BTreeMap::new();
    for path in files {
        let source = || context.source(path, path, 0);
        let problem = |line: usize, message: String| {
            let line = u32::try_from(line).unwrap_or(u32::MAX);
            let location = Location {
                source: source(),
                line,
            };
            context.problem(location, "", message);
        };
        let text = match context.read_text(path) {
            Ok(Some(text)) => text,
            Ok(None) if is_needed => {
                problem(0, "this file does not exist".to_owned());
                continue;
            }
            Ok(None) => continue,
            Err(message) => {
                problem(0, format!("this file {message}"));
                continue;
            }
        };
        let outer = |name: &str| {
            let inherited = parent.and_then(|parent| context.variable(parent, name));
            let shell = || (context.input.env)(name);
            inherited
                .or_else(shell)
                .or_else(|| variables.get(name).cloned())
        };
        match dotenv::read(&text, &outer) {
            Ok(found) => variables
                .extend((found.into_iter()).filter_map(|(name, value)| Some((name, value?)))),
            Err((line, message)) => problem(line, message),
        }
    }
    context.scope(parent, variables)
}

struct Reader<'a> {
    context: &'a Context<'a>,
    /// A cache of the services in files named by `extends`.
    extended: RefCell<BTreeMap<PathBuf, Rc<Map>>>,
    /// The stack of files being included, outermost first.
    including: RefCell<Vec<PathBuf>>,
    /// Whether every file so far could be read and parsed.
    is_whole: Cell<bool>,
    /// Unset variables that were already warned about, so that each gets only one warning.
    unset: RefCell<BTreeSet<String>>,
}

impl Reader<'_> {
    /// Merges `files` and imports the projects that they include.
    fn project(&self, files: &[PathBuf], dir: &Path, scope: usize) -> Option<Node> {
        let mut model: Option<Node> = None;
        for path in files {
            for document in self.documents(path, dir, scope).unwrap_or_default() {
                let document = self.with_extended(document, model.as_ref());
                model = match model {
                    Some(base) => merge::merged(base, document, Kind::File),
                    None => merge::apply_marks(document),
                };
            }
        }
        let mut model = model?;
        if let Value::Map(map) = &mut model.value
            && let Some(include) = map.remove("include")
        {
            let depth = self.including.borrow().len();
            self.including.borrow_mut().extend_from_slice(files);
            for entry in Field::new(self.context, &include, "include").items() {
                self.include(map, &entry, scope);
            }
            self.including.borrow_mut().truncate(depth);
        }
        Some(model)
    }

    /// Reads and interpolates the YAML documents of a file. Returns `None` if the file is invalid.
    fn documents(&self, path: &Path, dir: &Path, scope: usize) -> Option<Vec<Node>> {
        let source = self.context.source(path, dir, scope);
        let invalid = |line: u32, message: String| {
            self.context.problem(Location { source, line }, "", message);
            self.is_whole.set(false);
            None
        };
        let text = match self.context.read_text(path) {
            Ok(Some(text)) => text,
            Ok(None) => return invalid(0, "this file does not exist".to_owned()),
            Err(message) => return invalid(0, format!("this file {message}")),
        };
        let mut documents = match yaml::documents(self.context, &text, source) {
            Ok(documents) => documents,
            Err((line, message)) => return invalid(line, message),
        };
        documents.retain(|document| !document.is_null());
        for document in &mut documents {
            if document.map().is_none() {
                return invalid(
                    document.location.line,
                    "a Compose file must be a map of keys, e.g. services:".to_owned(),
                );
            }
            self.interpolate(document, scope, &mut Vec::new());
        }
        match documents.is_empty() {
            true => invalid(0, "this file is empty".to_owned()),
            false => Some(documents),
        }
    }

    /// Interpolates a value and its descendants.
    fn interpolate(&self, node: &mut Node, scope: usize, path: &mut Vec<String>) {
        match &mut node.value {
            Value::Text { text, .. } if text.contains('$') => {
                let variable = |name: &str| self.context.variable(scope, name);
                let mut interpolator = Interpolator {
                    variable: &variable,
                    unset: BTreeSet::new(),
                };
                let filled = interpolator.interpolate(text);
                for name in interpolator.unset {
                    let message = format!("the variable {name} is not set: using an empty string");
                    if self.unset.borrow_mut().insert(name) {
                        self.context.warn(node.location, &path.join("."), message);
                    }
                }
                let filled =
                    filled.and_then(|filled| match self.context.take(filled.len() / TEXT_UNIT) {
                        true => Ok(filled),
                        false => Err("the files are too large after interpolation".to_owned()),
                    });
                match filled {
                    Ok(filled) => *text = filled,
                    Err(message) => {
                        self.context
                            .problem(node.location, &path.join("."), message);
                        node.value = Value::Invalid;
                    }
                }
            }
            Value::List(items) => items
                .iter_mut()
                .for_each(|item| self.interpolate(item, scope, path)),
            Value::Map(map) => {
                for (key, node) in map {
                    path.push(key.clone());
                    self.interpolate(node, scope, path);
                    path.pop();
                }
            }
            _ => {}
        }
    }

    /// Resolves `extends` in all services of a document. `base` is the merge of all earlier files.
    fn with_extended(&self, mut document: Node, base: Option<&Node>) -> Node {
        let services = |node| Node::map(node)?.get("services")?.map();
        let Some(own) = services(&document) else {
            return document;
        };
        let extends = |node: &Node| node.map().is_some_and(|map| map.contains_key("extends"));
        // Services of this file take precedence over those of earlier files.
        let near: Vec<&Map> = [Some(own), base.and_then(services)]
            .into_iter()
            .flatten()
            .collect();
        let extended: Vec<(String, Node)> = (own.iter())
            .filter(|(_, node)| extends(node))
            .map(|(name, node)| {
                (
                    name.clone(),
                    self.extended(name, node, &near, &mut Vec::new()),
                )
            })
            .collect();
        if let Value::Map(map) = &mut document.value
            && let Some(Value::Map(services)) = map.get_mut("services").map(|node| &mut node.value)
        {
            services.extend(extended);
        }
        document
    }

    /// Merges a service into the service that it extends. `chain` lists the services visited so
    /// far, to detect cycles.
    fn extended(
        &self,
        name: &str,
        node: &Node,
        near: &[&Map],
        chain: &mut Vec<(u32, String)>,
    ) -> Node {
        let broken = || Node::new(node.location, Value::Invalid);
        let key = format!("services.{name}.extends");
        if !self.context.take(node.weight()) {
            let message = "the files are too large after resolving `extends`";
            self.context.problem(node.location, &key, message);
            return broken();
        }
        let mut own = node.clone();
        let Value::Map(map) = &mut own.value else {
            return own;
        };
        let Some(extends) = map.remove("extends") else {
            return own;
        };
        let field = Field::new(self.context, &extends, key);
        let this = (node.location.source, name.to_owned());
        if chain.contains(&this) || chain.len() >= DEPTH_MAX {
            field.problem("the service extends itself, directly or indirectly");
            return broken();
        }
        let Some((name, file)) = extends_target(&field) else {
            return broken();
        };
        let far = match file.map(|file| self.services_of(&file)) {
            None => None,
            Some(Some(far)) => Some(far),
            Some(None) => return broken(),
        };
        let only_far = far.as_deref().map(|far| [far]);
        let near = only_far.as_ref().map_or(near, |far| far.as_slice());
        let Some(base) = near.iter().find_map(|services| services.get(&name)) else {
            field.problem(format!("there is no service `{name}` to extend"));
            return broken();
        };
        chain.push(this);
        let base = self.extended(&name, base, near, chain);
        chain.pop();
        match base.value {
            Value::Invalid => broken(),
            _ => merge::merged(base, own, Kind::Service).unwrap_or_else(broken),
        }
    }

    /// Returns the services of the file that an `extends` names. The result is cached per file.
    fn services_of(&self, file: &Field<'_>) -> Option<Rc<Map>> {
        let location = file.node.location;
        let path = local(file)?;
        if let Some(known) = self.extended.borrow().get(&path) {
            return Some(known.clone());
        }
        let dir = path.parent().unwrap_or(&path);
        let documents = self.documents(&path, dir, self.context.scope_of(location))?;
        let mut services = Map::new();
        for document in documents {
            if let Value::Map(mut map) = document.value
                && let Some(Value::Map(found)) = map.remove("services").map(|node| node.value)
            {
                services.extend(found);
            }
        }
        let services = Rc::new(services);
        self.extended.borrow_mut().insert(path, services.clone());
        Some(services)
    }

    /// Imports the objects of an included project.
    fn include(&self, into: &mut Map, entry: &Field<'_>, scope: usize) {
        let long = entry
            .is_map()
            .then(|| entry.map(&["path", "project_directory", "env_file"]));
        let get = |key: &str| long.as_ref().and_then(|long| long.get(key));
        let paths = match &long {
            None => vec![entry.clone()],
            Some(_) => get("path")
                .map(|path| path.one_or_more())
                .unwrap_or_default(),
        };
        let files: Vec<PathBuf> = paths.iter().filter_map(local).collect();
        let Some(first) = files.first().filter(|_| files.len() == paths.len()) else {
            if paths.is_empty() {
                entry.invalid("must name a file, e.g. path: other/compose.yaml");
            }
            return;
        };
        let including = self.including.borrow().clone();
        if files.iter().any(|file| including.contains(file)) || including.len() >= DEPTH_MAX {
            entry.invalid("the file includes itself, directly or indirectly");
            return;
        }
        let dir = match get("project_directory") {
            Some(dir) => local(&dir),
            None => first.parent().map(Path::to_owned),
        };
        let dir = dir.unwrap_or_default();
        let scope = match get("env_file") {
            Some(given) => {
                let given: Vec<_> = given.one_or_more().iter().filter_map(local).collect();
                variables(self.context, Some(scope), &given, true)
            }
            None => variables(self.context, Some(scope), &[dir.join(".env")], false),
        };
        if let Some(Value::Map(found)) = self.project(&files, &dir, scope).map(|node| node.value) {
            self.import(into, found);
        }
    }

    fn import(&self, into: &mut Map, mut found: Map) {
        for section in SECTIONS {
            let Some(Value::Map(members)) = found.remove(section).map(|node| node.value) else {
                continue;
            };
            let empty = || Node::new(Location::default(), Value::Map(Map::new()));
            let node = into.entry(section.to_owned()).or_insert_with(empty);
            if node.is_null() {
                *node = empty();
            }
            let Value::Map(known) = &mut node.value else {
                continue;
            };
            for (name, member) in members {
                let old = known.get(&name).map(|old| self.context.shown(old.location));
                // A duplicate from the same file and line is not a conflict: the file was merely
                // included twice.
                match old.filter(|old| *old != self.context.shown(member.location)) {
                    Some(old) => {
                        let key = format!("{section}.{name}");
                        let message =
                            format!("this name is already defined at {old}: rename one of them");
                        self.context.problem(member.location, &key, message);
                    }
                    None => drop(known.insert(name, member)),
                }
            }
        }
    }
}

/// Reads `extends`: the name of the base service, and its file if one is given.
fn extends_target<'a>(field: &Field<'a>) -> Option<(String, Option<Field<'a>>)> {
    if !field.is_map() {
        return Some((field.text()?.to_owned(), None));
    }
    let fields = field.map(&["service", "file"]);
    match fields.get("service") {
        Some(service) => Some((service.text()?.to_owned(), fields.get("file"))),
        None => {
            field.problem("`extends` must name a service, e.g. service: base");
            None
        }
    }
}

/// Resolves a local file path. Rejects URLs and Git or OCI references.
fn local(field: &Field<'_>) -> Option<PathBuf> {
    let text = field.text()?;
    if text.contains("://") || text.starts_with("git@") || text.starts_with("oci:") {
        field.invalid("must be a local file: download it first");
        return None;
    }
    let path = field.context.path(field.node.location, text);
    path.map_err(|message| field.problem(message)).ok()
}
