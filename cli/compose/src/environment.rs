//! Resolves a service's environment and container labels from their keys and files.

use std::collections::BTreeMap;

use super::context::Location;
use super::dotenv::{self, Variable};
use super::fields::{Field, Fields};
use super::interpolate::{Interpolator, Lookup};
use super::read_error::ReadError;

/// Variables by name. A variable without a value is removed from the image's environment.
pub type Environment = BTreeMap<String, Option<String>>;

/// Returns the variables of `env_file` and `environment`; the latter take precedence.
pub fn environment(service: &Fields<'_>) -> Environment {
    let pairs = service.get("environment").map(|field| field.pairs());
    let mut given = Environment::new();
    let mut sources = BTreeMap::new();
    for pair in pairs.unwrap_or_default() {
        let (context, location) = (pair.field.context, pair.field.node.location);
        if pair.value.as_deref() == Some("") {
            warn_if_in_shell(&pair.field, location, &pair.name);
        }
        let inherited = || {
            let value = context.inherit(location, &pair.field.key, &pair.name)?;
            context.counted(location, value)
        };
        let value = pair.value.clone().or_else(inherited);
        sources.insert(pair.name.clone(), location.source);
        given.insert(pair.name, value);
    }
    let mut all = Environment::new();
    for file in files(service, "env_file") {
        file.read_into(&mut all, &given, |variable, loses_text, location| {
            let (field, name) = (&file.path, &variable.name);
            match sources.get(name) {
                Some(source) if *source >= field.node.location.source => {}
                Some(_) => field.warn(format!(
                    "{name} keeps its value from `environment` in an earlier file, as in \
                     Compose; `docker stack deploy` takes it from this env_file"
                )),
                None if loses_text => {
                    let message = format!(
                        "{name} refers to a variable that is not set, which gives an empty \
                         string: to keep a `$`, put the value in single quotes"
                    );
                    field.context.warn(location, "", message);
                }
                None if variable.value.as_deref() == Some("") => {
                    warn_if_in_shell(field, location, name);
                }
                None => {}
            }
        });
    }
    all.extend(given);
    all
}

/// Returns the [`environment`] in the form of a spec.
pub fn lines(fields: &Fields<'_>) -> Vec<String> {
    let all = environment(fields);
    let line = |(name, value)| match value {
        Some(value) => format!("{name}={value}"),
        // A name without a value unsets the variable if the image defines it.
        None => name,
    };
    all.into_iter().map(line).collect()
}

/// Returns the labels of `label_file` and `labels`; the latter take precedence.
pub fn labels(service: &Fields<'_>) -> BTreeMap<String, String> {
    let mut all = Environment::new();
    for file in files(service, "label_file") {
        file.read_into(&mut all, &Environment::new(), |_, _, _| {});
    }
    if let Some(field) = service.get("label_file") {
        all.retain(|name, _| field.accepts_label(name));
    }
    let all = all.into_iter();
    all.filter_map(|(name, value)| Some((name, value?)))
        .chain(service.labels("labels"))
        .collect()
}

/// Warns about an empty variable that `docker stack deploy` would take from the shell.
fn warn_if_in_shell(field: &Field<'_>, location: Location, name: &str) {
    if (field.context.input.env)(name).is_some_and(|value| !value.is_empty()) {
        let message = format!(
            "{name} stays empty, as in Compose; `docker stack deploy` takes its value from the \
             shell. To do the same, write the name without a value"
        );
        field.context.warn(location, &field.key, message);
    }
}

/// An entry of `env_file` or `label_file`.
struct File<'a> {
    path: Field<'a>,
    is_required: bool,
    format: Format,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Format {
    /// The short syntax, which `docker stack deploy` accepts too.
    Unspecified,
    Compose,
    Raw,
}

fn files<'a>(service: &Fields<'a>, key: &str) -> Vec<File<'a>> {
    let entries = service.get(key).map(|field| {
        if field.is_map() {
            vec![field]
        } else {
            field.one_or_more()
        }
    });
    let entries = entries.into_iter().flatten();
    entries.filter_map(File::of).collect()
}

impl<'a> File<'a> {
    fn of(entry: Field<'a>) -> Option<Self> {
        if !entry.is_map() {
            return Some(Self {
                path: entry,
                is_required: true,
                format: Format::Unspecified,
            });
        }
        let long = entry.map(&["format", "path", "required"]);
        let required = long.get("required").and_then(|field| field.boolean());
        let format = long
            .get("format")
            .and_then(|field| field.keyword(&[("raw", Format::Raw)]));
        let Some(path) = long.get("path") else {
            entry.invalid("must name a file, e.g. path: ./app.env");
            return None;
        };
        Some(Self {
            path,
            is_required: required.unwrap_or(true),
            format: format.unwrap_or(Format::Compose),
        })
    }

    /// Adds the file's variables to `all`. They can refer to the project's variables, to `given`
    /// and to `all`, in that order of precedence.
    ///
    /// If `docker stack deploy` accepts the file, calls `compare` with the last definition of each
    /// variable, whether it refers to an unset variable, and its location.
    fn read_into(
        &self,
        all: &mut Environment,
        given: &Environment,
        compare: impl Fn(&Variable, bool, Location),
    ) {
        let Some((text, source)) = self.text() else {
            return;
        };
        let context = self.path.context;
        let scope = context.scope_of(self.path.node.location);
        let outer = |name: &str| {
            let given = || given.get(name).cloned().flatten();
            context.variable(scope, name).or_else(given)
        };
        let earlier = |name: &str| all.get(name).cloned().flatten();
        let Some(variables) = self.parse(&text, source, &outer, &earlier) else {
            return;
        };
        if self.format == Format::Unspecified
            && let Ok(literal) = dotenv::raw(&text)
        {
            let literal = by_name(&literal);
            let own = by_name(&variables);
            let lookup = |name: &str| {
                let in_file = || own.get(name)?.value.clone();
                outer(name).or_else(in_file).or_else(|| earlier(name))
            };
            for (name, variable) in &own {
                let location = Location::new(source, variable.line);
                let written = literal.get(name).and_then(|it| it.value.as_deref());
                let loses_text = written.is_some_and(|text| has_unset_variable(text, &lookup));
                compare(variable, loses_text, location);
            }
        }
        for Variable {
            name,
            value,
            line,
            substituted,
            ..
        } in variables
        {
            for part in &substituted {
                context.warn_if_incomplete(scope, Location::new(source, line), "", part);
            }
            let inherited = || context.inherit(self.path.node.location, &self.path.key, &name);
            if let Some(value) = value.or_else(inherited)
                && let Some(value) = context.counted(self.path.node.location, value)
            {
                all.insert(name, Some(value));
            }
        }
    }

    /// Reads the file and registers it as a source. Returns `None` if it is missing or unreadable.
    fn text(&self) -> Option<(String, u32)> {
        let (field, context) = (&self.path, self.path.context);
        let path = context.path(field.node.location, field.text()?);
        let path = path.map_err(|message| field.problem(message)).ok()?;
        let decoded = match context.read_text(&path) {
            Ok(decoded) => decoded,
            Err(ReadError::Missing | ReadError::Dangling) if !self.is_required => return None,
            Err(error) => {
                field.problem(format!("the file {} {error}", context.shown_path(&path)));
                return None;
            }
        };
        let source = context.source(&path, &path, 0);
        let text = dotenv::text(decoded).map_err(|error| self.report(source, error));
        Some((text.ok()?, source))
    }

    fn parse(
        &self,
        text: &str,
        source: u32,
        outer: Lookup<'_>,
        earlier: Lookup<'_>,
    ) -> Option<Vec<Variable>> {
        let read = match self.format {
            Format::Raw => dotenv::raw(text),
            _ => dotenv::read(text, outer, earlier).map_err(|(line, mut message)| {
                if dotenv::raw(text).is_ok() {
                    message += "; to take all values literally, as `docker stack deploy` does, give the file as {path: FILE, format: raw}";
                }
                (line, message)
            }),
        };
        read.map_err(|error| self.report(source, error)).ok()
    }

    fn report(&self, source: u32, (line, message): dotenv::ParseError) {
        let location = self.path.context.shown(Location::new(source, line));
        self.path.problem(format!("{location}: {message}"));
    }
}

/// Returns whether a value, as it is written, refers to a variable without a value or a default.
/// That is often a password with a dollar sign.
fn has_unset_variable(written: &str, lookup: Lookup<'_>) -> bool {
    if written.trim_start().starts_with('\'') {
        return false;
    }
    let value = written.split(" #").next().unwrap_or(written);
    let mut interpolator = Interpolator::new(lookup);
    interpolator.interpolate(&value.replace("\\$", "")).is_ok() && !interpolator.unset.is_empty()
}

/// Returns the last definition of each variable.
fn by_name(variables: &[Variable]) -> BTreeMap<&str, &Variable> {
    let named = variables.iter();
    named.map(|one| (one.name.as_str(), one)).collect()
}
