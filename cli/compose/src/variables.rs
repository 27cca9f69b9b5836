//! Loads a project's variables, and substitutes them in its YAML documents.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use swarm_text::secrets::{is_secret_name, mask};

use super::context::{Context, Location, TEXT_UNIT, clean};
use super::docker_stack::cast;
use super::interpolate::{self, Interpolator};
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

type Variables = BTreeMap<String, String>;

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
    for path in files.unwrap_or(&[dir.join(".env")]) {
        let source = context.source(path, path, 0);
        let (line, message) = match load(context, parent, (path, source), &mut variables) {
            Ok(false) if files.is_some() => (0, "this file does not exist".to_owned()),
            Ok(_) => continue,
            Err(error) => error,
        };
        let location = Location::new(source, line);
        // `docker stack deploy` does not read `.env`, so a faulty one must not reject the stack.
        if files.is_none() && parent.is_none() {
            context.warn(location, "", format!("{message}; the file is ignored"))
        } else {
            context.problem(location, "", message)
        }
    }
    context.scope(parent, variables)
}

/// Adds the variables of a file. Returns whether it exists.
fn load(
    context: &Context<'_>,
    parent: Option<usize>,
    (path, source): (&Path, u32),
    variables: &mut Variables,
) -> Result<bool, dotenv::ParseError> {
    let read = context.read_text(path);
    let Some(decoded) = read.map_err(|message| (0, format!("this file {message}")))? else {
        return Ok(false);
    };
    let text = dotenv::checked(context, source, decoded);
    let outer = |name: &str| {
        let inherited = parent.and_then(|parent| context.variable(parent, name));
        inherited.or_else(|| (context.input.env)(name))
    };
    let earlier = |name: &str| variables.get(name).cloned();
    let warn = |line, message| context.warn(Location::new(source, line), "", message);
    let found = dotenv::read(&text, &outer, &earlier, warn)?.into_iter();
    let counted = |value| context.counted(Location::new(source, 0), value);
    variables.extend(found.filter_map(|it| Some((it.name, counted(it.value?)?))));
    Ok(true)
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
        self.note_variables(&interpolator.used, location);
        if dockers.is_some_and(|dockers| dockers != filled) && !self.is_in_extension() {
            let message = "is interpolated as in Compose; `docker stack deploy` gives another \
                           value, because it does not nest variables or braces and reads any `-` \
                           after a name as the start of a default";
            context.warn(location, &key, message);
        }
        for name in interpolator.unset {
            if is_part_of_password(&key, text, &name) {
                let message = "the word after a `$` is taken for a variable, which is not set: \
                               using an empty string; write `$$` for a dollar sign";
                context.warn(location, &key, message);
            } else {
                context.warn_unset(location, &key, name);
            }
        }
        Ok(filled)
    }

    fn note_variables(&self, names: &BTreeSet<String>, location: Location) {
        for name in names {
            self.context.inherit(location, &self.key(), name);
        }
    }
}

/// Returns whether the unset variable `name` in `text` is probably the rest of a password that
/// contains a dollar sign, as in `PASSWORD: pa$sword`.
fn is_part_of_password(key: &str, text: &str, name: &str) -> bool {
    let value = text.split_once('=').map_or(text, |(_, value)| value);
    let is_conventional = !name.contains(char::is_lowercase);
    let begins_word = |(at, _)| at == 0 || text[..at].ends_with([':', '=', '/', ' ']);
    let is_intended = text.contains(&format!("${{{name}"))
        || value.strip_prefix('$') == Some(name)
        || (is_conventional && text.match_indices(&format!("${name}")).any(begins_word));
    let field = key.rsplit('.').next().unwrap_or(key);
    let before = text.split('$').next().unwrap_or(text);
    !is_intended
        && (is_secret_name(field)
            || (before.contains(['=', ' ']) && is_secret_name(before))
            || mask(text) != text)
}
