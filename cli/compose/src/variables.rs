//! Loads a project's variables, and substitutes them in its YAML documents.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::context::{Context, Definition, Location, TEXT_UNIT, clean};
use super::docker_stack::cast;
use super::interpolate::{self, Interpolator};
use super::read_error::ReadError;
use super::unset::Unset;
use super::yaml::{Mark, Node, Value, scalar};
use super::{docker_stack, dotenv, mode};

/// The keys of maps whose values are strings, whatever their YAML type.
const STRING_MAPS: [&str; 6] = [
    "annotations",
    "driver_opts",
    "environment",
    "labels",
    "options",
    "sysctls",
];

type Variables = BTreeMap<String, Definition>;

/// Registers the scope of the `--env-file` files or, without any, of the `.env` in `dir`.
pub fn outermost_scope(context: &Context<'_>, dir: &Path) -> usize {
    let input = context.input;
    let absolute = |file: &PathBuf| clean(&input.current_dir.join(file));
    let given: Vec<PathBuf> = input.env_files.iter().map(absolute).collect();
    let given = Some(given.as_slice()).filter(|given| !given.is_empty());
    scope(context, None, given, dir)
}

/// Registers a variable scope and returns its index. The variables come from `files` or, if that
/// is `None`, from the optional `.env` in `dir`.
pub fn scope(
    context: &Context<'_>,
    parent: Option<usize>,
    files: Option<&[PathBuf]>,
    dir: &Path,
) -> usize {
    let mut variables = Variables::new();
    let default = match files {
        Some(_) => None,
        None => default_file(context, dir),
    };
    for path in files.unwrap_or(default.as_slice()) {
        let source = context.source(path, path, 0);
        if let Err((line, message)) = load(context, parent, (path, source), &mut variables) {
            context.problem(Location::new(source, line), "", message);
        }
    }
    context.scope(parent, variables)
}

/// Returns the path of the `.env` in `dir`, if there is one, even if it cannot be read. As in
/// Compose, a directory of that name does not count: it is often a Python environment.
pub fn default_file(context: &Context<'_>, dir: &Path) -> Option<PathBuf> {
    let path = dir.join(".env");
    match context.read(&path) {
        Err(ReadError::Missing | ReadError::Directory) => None,
        _ => Some(path),
    }
}

/// Adds the variables of a file.
fn load(
    context: &Context<'_>,
    parent: Option<usize>,
    (path, source): (&Path, u32),
    variables: &mut Variables,
) -> Result<(), dotenv::ParseError> {
    let read = context.read_text(path);
    let text = dotenv::text(read.map_err(|error| (0, format!("this file {error}")))?)?;
    if !text.is_empty() {
        context.note_variables(path);
    }
    let outer = |name: &str| {
        let inherited = parent.and_then(|parent| context.variable(parent, name));
        inherited.or_else(|| (context.input.env)(name))
    };
    let earlier = |name: &str| Some(variables.get(name)?.value.clone());
    for variable in dotenv::read(&text, &outer, &earlier)? {
        let lacked_by = |name: &String| match outer(name) {
            Some(_) => Some(context.incomplete_variable(parent?, name)?.unset),
            None => variables.get(name)?.unset.clone(),
        };
        let unset = variable
            .unset
            .or_else(|| variable.substituted.iter().find_map(lacked_by));
        if let Some(value) = variable.value
            && let Some(value) = context.counted(Location::new(source, 0), value)
        {
            variables.insert(variable.name, Definition { value, unset });
        }
    }
    Ok(())
}

/// Substitutes the variables of one scope in a document.
pub struct Substitution<'a> {
    context: &'a Context<'a>,
    scope: usize,
    /// The keys that lead to the current value.
    path: Vec<String>,
}

impl<'a> Substitution<'a> {
    pub fn new(context: &'a Context<'a>, scope: usize) -> Self {
        Self {
            context,
            scope,
            path: Vec::new(),
        }
    }

    /// Interpolates a value and its descendants, and converts the values of [`STRING_MAPS`] to
    /// strings.
    pub fn apply(&mut self, node: &mut Node) {
        let location = node.location;
        match &mut node.value {
            Value::Text { text, .. } if text.contains('$') => {
                node.value = match self.interpolate(text, location) {
                    Ok(filled) => self.typed(filled, location),
                    Err(message) => {
                        self.context.problem(location, &self.key(), message);
                        Value::Invalid
                    }
                };
            }
            Value::Text {
                text,
                is_quoted: false,
            } if node.mark == Mark::None && self.is_in_string_map() => {
                let canonical = scalar::canonical(text).unwrap_or_else(|| text.clone());
                if !canonical.eq_ignore_ascii_case(text) {
                    let message = "is a number or date in YAML, so Docker's tools and this one \
                                   reformat it, e.g. 1.10 as 1.1: quote it to keep it as written";
                    self.context.warn(location, &self.key(), message);
                }
                node.value = Value::string(canonical);
            }
            Value::List(items) => items.iter_mut().for_each(|item| self.apply(item)),
            Value::Map(map) => {
                for (key, node) in map {
                    self.path.push(key.clone());
                    self.apply(node);
                    self.path.pop();
                }
            }
            _ => {}
        }
    }

    /// Returns the result of an interpolation as a value. It is a string even if it looks like a
    /// number, unless its key takes a number or a boolean.
    fn typed(&self, text: String, location: Location) -> Value {
        let is_typed = if cast::is_file_mode(&self.path) {
            // Compose reads an octal number and rejects other digits; Docker reads a decimal one.
            let octal = mode::parse(&text, true);
            if octal
                .zip(text.parse::<u32>().ok())
                .is_some_and(|(octal, decimal)| octal != decimal)
            {
                let message = "is an octal mode, as in Compose; `docker stack deploy` reads a mode \
                               from a variable as a decimal number";
                self.context.warn(location, &self.key(), message);
            }
            octal.is_none()
        } else {
            cast::is_typed(&self.path) && !self.is_in_string_map()
        };
        let is_quoted = !is_typed || scalar::canonical(&text).as_ref() != Some(&text);
        Value::Text { text, is_quoted }
    }

    fn key(&self) -> String {
        self.path.join(".")
    }

    /// Returns whether the value is in a top-level `x-` key. Such a value matters only where an
    /// alias repeats it.
    fn is_in_extension(&self) -> bool {
        self.path.first().is_some_and(|key| key.starts_with("x-"))
    }

    fn is_in_string_map(&self) -> bool {
        // The first two keys are a section and the name of an object, which the user chooses.
        matches!(&self.path[..], [_, _, .., map, _] if STRING_MAPS.contains(&map.as_str()))
            && !self.is_in_extension()
    }

    fn interpolate(&self, text: &str, location: Location) -> Result<String, String> {
        let (context, key) = (self.context, self.key());
        let variable = |name: &str| context.variable(self.scope, name);
        let mut interpolator = Interpolator::new(&variable);
        let dockers = docker_stack::interpolate::interpolate(text, &variable);
        let filled = match (interpolator.interpolate(text), &dockers) {
            (Ok(filled), _) => filled,
            (Err(interpolate::Error::Syntax(why)), Some(filled)) => {
                let message = format!("is interpolated as in `docker stack deploy`: {why}");
                context.warn(location, &key, message);
                filled.clone()
            }
            (Err(error), _) => return Err(error.to_string()),
        };
        if !context.take(filled.len() / TEXT_UNIT) {
            return Err("the files are too large after interpolation".to_owned());
        }
        for name in &interpolator.used {
            context.warn_if_hidden(location, &key, name);
        }
        if dockers.is_some_and(|dockers| dockers != filled) && !self.is_in_extension() {
            let message = "is interpolated as in Compose; `docker stack deploy` gives another \
                           value, because it does not nest variables or braces and reads any `-` \
                           after a name as the start of a default";
            context.warn(location, &key, message);
        }
        if let Some(reason) = self.why_incomplete(text, &interpolator) {
            context.note_incomplete(location, &filled, reason);
        }
        for name in &interpolator.substituted {
            context.warn_if_incomplete(self.scope, location, &key, name);
        }
        for name in interpolator.unset {
            if Unset::new(&key, text, &name) == Unset::InPassword {
                let message = "the word after a `$` is taken for a variable, which is not set: \
                               using an empty string; write `$$` for a dollar sign";
                context.warn(location, &key, message);
            } else {
                context.warn_unset(location, &key, name);
            }
        }
        Ok(filled)
    }

    /// Names a variable that was not set when `interpolator` expanded `text`, if there is one.
    fn why_incomplete(&self, text: &str, interpolator: &Interpolator<'_>) -> Option<String> {
        if let Some(name) = interpolator.unset.first() {
            return Some(match Unset::new(&self.key(), text, name) {
                Unset::Named(name) => format!("the variable {name} is not set"),
                Unset::InPassword => "uses a variable that is not set".to_owned(),
            });
        }
        let incomplete = interpolator
            .substituted
            .iter()
            .find_map(|name| self.context.incomplete_variable(self.scope, name))?;
        Some(incomplete.to_string())
    }
}
