//! Reads a stack's files into one YAML map: interpolates variables, resolves `extends` and
//! `include`, and merges the results.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::context::{Context, Location, clean};
use super::docker_stack;
use super::fields::Field;
use super::merge::{self, Kind};
use super::read_error::ReadError;
use super::variables::{self, Substitution};
use super::yaml::{self, Map, Node, Value};

/// Maximum nesting depth of `extends` and of `include`.
const DEPTH_MAX: usize = 30;
/// The top-level sections that are imported from an included file.
const SECTIONS: [&str; 7] = [
    "services", "networks", "volumes", "secrets", "configs", "models", "jobs",
];

/// Loads the `-c` files and all files that they refer to. Returns `None` if one is unreadable.
pub fn model(context: &Context<'_>) -> Option<Node> {
    let here = context.input.current_dir;
    let files: Vec<PathBuf> = context
        .input
        .files
        .iter()
        .map(|file| match file.to_str() {
            Some("-") => file.clone(),
            _ => clean(&here.join(file)),
        })
        .collect();
    let dir = directory(&files, here);
    let scope = variables::outermost_scope(context, &dir);
    let reader = Reader {
        context,
        extended: RefCell::default(),
        including: RefCell::default(),
        is_whole: Cell::new(true),
    };
    let model = reader.project(&files, &dir, scope);
    // Return no model if a file could not be read: validating the rest would give false errors.
    model.filter(|_| reader.is_whole.get())
}

/// Returns the directory of the first file, against which relative paths are resolved.
pub fn directory(files: &[PathBuf], current_dir: &Path) -> PathBuf {
    let first = files.first().map(|file| clean(&current_dir.join(file)));
    let dir = first.as_deref().and_then(Path::parent);
    dir.unwrap_or(current_dir).to_owned()
}

struct Reader<'a> {
    context: &'a Context<'a>,
    /// A cache of the services in files named by `extends`.
    extended: RefCell<BTreeMap<PathBuf, Rc<Map>>>,
    /// The stack of files being included, outermost first.
    including: RefCell<Vec<PathBuf>>,
    /// Whether every file so far could be read and parsed.
    is_whole: Cell<bool>,
}

impl Reader<'_> {
    /// Merges `files` and imports the projects that they include.
    fn project(&self, files: &[PathBuf], dir: &Path, scope: usize) -> Option<Node> {
        let mut model: Option<Node> = None;
        for path in files {
            let documents = self.documents(path, dir, scope).unwrap_or_default();
            if let Some(second) = documents.get(1) {
                let message = "this YAML document is merged into the first, as in Compose; \
                               `docker stack deploy` reads only the first document of a file";
                self.context.warn(second.location, "", message);
            }
            for (index, document) in documents.into_iter().enumerate() {
                let document = self.with_extended(document, model.as_ref());
                if let Some(base) = model.as_mut().filter(|_| index == 0) {
                    docker_stack::merge::reconcile(self.context, base, &document);
                }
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
        let mut documents = match self.parse(path, source) {
            Ok(documents) => documents,
            Err((line, message)) => {
                self.context.problem(Location { source, line }, "", message);
                self.is_whole.set(false);
                return None;
            }
        };
        for document in &mut documents {
            Substitution::new(self.context, scope).apply(document);
        }
        Some(documents)
    }

    /// Returns the documents of a file: at least one, and each a map.
    fn parse(&self, path: &Path, source: u32) -> Result<Vec<Node>, yaml::ParseError> {
        let read = self.context.read_text(path);
        let decoded = read.map_err(|error| (0, format!("this file {error}")))?;
        self.context.note_merged(path);
        if let Some(line) = decoded.invalid_line {
            let message = "this line is not valid UTF-8: save the file as UTF-8";
            return Err((Location::new(source, line).line, message.to_owned()));
        }
        let documents = yaml::documents(self.context, &decoded.text, source)?;
        if documents.is_empty() {
            Err((0, "this file is empty".to_owned()))
        } else {
            Ok(documents)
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
        let extended: Vec<(String, Node)> = own
            .iter()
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
            Some(dir) => local_directory(&dir),
            None => first.parent().map(Path::to_owned),
        };
        let dir = dir.unwrap_or_default();
        let given: Option<Vec<_>> =
            get("env_file").map(|given| given.one_or_more().iter().filter_map(local).collect());
        let scope = variables::scope(self.context, Some(scope), given.as_deref(), &dir);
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

/// Resolves the path of a directory, and reports it if it is none.
fn local_directory(field: &Field<'_>) -> Option<PathBuf> {
    let path = local(field)?;
    if !matches!(field.context.read(&path), Err(ReadError::Directory)) {
        field.invalid("must be a directory that exists and can be read");
    }
    Some(path)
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
