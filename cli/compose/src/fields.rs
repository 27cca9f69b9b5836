//! Typed access to YAML values: strings, numbers, lists and maps. A value of the wrong type is
//! reported with its key and location.

use std::collections::BTreeMap;
use std::str::FromStr;

use swarm_flag_values::{parse_cpus, parse_duration, parse_size};
use swarm_proto::validate::{self, Invalid};

use super::context::{Context, Problem};
use super::mode;
use super::yaml::{Map, Node, Value, scalar};

/// Maximum number of characters of a value quoted in a message.
const SHOWN: usize = 60;

/// A function of [`swarm_proto::validate`] that checks a string.
type Validator = fn(&str) -> Result<(), Invalid>;
/// The keys of an object below which values may be passwords or tokens.
const SECRET_KEYS: [&str; 6] = [
    "args",
    "command",
    "driver_opts",
    "entrypoint",
    "environment",
    "otlp-headers",
];

/// A YAML value with its key path.
#[derive(Clone)]
pub struct Field<'a> {
    pub context: &'a Context<'a>,
    pub node: &'a Node,
    /// The key path, e.g. "services.web.ports".
    pub key: String,
}

/// A YAML map with a fixed set of keys.
#[derive(Clone)]
pub struct Fields<'a> {
    pub field: Field<'a>,
    map: Option<&'a Map>,
}

/// An entry written as "KEY=value" or "KEY: value".
pub struct Pair<'a> {
    pub name: String,
    pub value: Option<String>,
    pub field: Field<'a>,
}

/// Whether an extension key was probably meant to be `x-routes`. Ignoring it silently would take a
/// site offline.
fn is_like_routes(name: &str) -> bool {
    ["x-route", "x-routes", "x-routing"].contains(&&*name.to_ascii_lowercase())
}

impl<'a> Field<'a> {
    pub fn new(context: &'a Context<'a>, node: &'a Node, key: impl Into<String>) -> Self {
        let key = key.into();
        Self { context, node, key }
    }

    pub fn problem(&self, message: impl Into<String>) {
        if !matches!(self.node.value, Value::Invalid) {
            self.context.problem(self.node.location, &self.key, message);
        }
    }

    pub fn warn(&self, message: impl Into<String>) {
        self.context.warn(self.node.location, &self.key, message);
    }

    /// Warns that the value has no effect, and why.
    pub fn ignore(&self, reason: &str) {
        self.warn(format!("is ignored: {reason}"));
    }

    /// Reads a value that `docker stack deploy` does not check. If `read` reports a problem, the
    /// value is ignored with a warning.
    pub fn or_ignore<T>(&self, read: impl FnOnce(&Self) -> Option<T>) -> Option<T> {
        self.context.tolerate(|| read(self)).flatten()
    }

    /// Builds a message about this value without reporting it.
    pub fn place(&self, message: impl Into<String>) -> Problem {
        self.context
            .deferred_problem(self.node.location, &self.key, message.into())
    }

    /// Reports the error of a validator, if any, at this value's location.
    pub fn check(&self, result: Result<(), Invalid>) {
        if let Err(error) = result {
            self.problem(error.to_string());
        }
    }

    /// Returns the value as a string, and reports it if `validate` rejects it.
    pub fn validated(&self, validate: Validator) -> Option<String> {
        let text = self.text()?;
        self.check(validate(text));
        Some(text.to_owned())
    }

    /// Returns whether text in this place may be a secret. So may a whole file that is one string,
    /// such as an environment file that was taken for a Compose file.
    fn may_be_secret(&self) -> bool {
        let mut keys = self.key.split('.');
        matches!(keys.next(), Some("" | "secrets"))
            || keys.skip(1).any(|key| SECRET_KEYS.contains(&key))
            || self.key.ends_with(".logging.options")
    }

    /// Reports that the value violates `rule`, quoting the value unless it may be a secret.
    pub fn invalid(&self, rule: &str) {
        let given = match &self.node.value {
            Value::Null | Value::Invalid => "nothing".to_owned(),
            Value::List(_) => "a list".to_owned(),
            Value::Map(_) => "a map".to_owned(),
            Value::Text { .. } if self.may_be_secret() => "a string".to_owned(),
            Value::Text { text, .. } => match text.char_indices().nth(SHOWN) {
                Some((at, _)) => format!("{:?}…", &text[..at]),
                None => format!("{text:?}"),
            },
        };
        self.problem(format!("{rule} (given: {given})"));
    }

    pub fn is_map(&self) -> bool {
        matches!(self.node.value, Value::Map(_))
    }

    /// Returns whether the value is null, empty or "false".
    pub fn is_empty_or_false(&self) -> bool {
        match &self.node.value {
            Value::Null => true,
            Value::Text { text, .. } => matches!(text.as_str(), "" | "false"),
            Value::List(items) => items.is_empty(),
            Value::Map(map) => map.is_empty(),
            Value::Invalid => false,
        }
    }

    fn below(&self, node: &'a Node, name: &str) -> Self {
        let key = match self.key.as_str() {
            "" => name.to_owned(),
            key => format!("{key}.{name}"),
        };
        Self::new(self.context, node, key)
    }

    pub fn text(&self) -> Option<&'a str> {
        let text = self.node.text();
        if text.is_none() {
            self.invalid("must be a string");
        }
        text
    }

    /// Parses the value with `read`. On failure, reports a problem with `rule` as the message.
    pub fn read<T, E>(&self, rule: &str, read: impl Fn(&str) -> Result<T, E>) -> Option<T> {
        let value = self.node.text().and_then(|text| read(text.trim()).ok());
        if value.is_none() {
            self.invalid(rule);
        }
        value
    }

    pub fn integer<T: FromStr>(&self) -> Option<T> {
        let is_plain = matches!(
            self.node.value,
            Value::Text {
                is_quoted: false,
                ..
            }
        );
        self.read("must be a whole number, e.g. 3", |text| {
            let decimal = is_plain.then(|| scalar::canonical(text)).flatten();
            decimal.as_deref().unwrap_or(text).parse()
        })
    }

    pub fn boolean(&self) -> Option<bool> {
        self.read("must be true or false", |text| {
            match text.to_ascii_lowercase().as_str() {
                "true" | "yes" | "on" | "y" => Ok(true),
                "false" | "no" | "off" | "n" => Ok(false),
                _ => Err(()),
            }
        })
    }

    pub fn duration(&self) -> Option<prost_types::Duration> {
        let span = self.read("must be a duration, e.g. 1m30s", parse_duration)?;
        span.try_into().ok()
    }

    pub fn size(&self) -> Option<i64> {
        self.read("must be a size, e.g. 512M", parse_size)
    }

    pub fn cpus(&self) -> Option<i64> {
        self.read("must be a number of CPUs, e.g. 0.5", parse_cpus)
    }

    /// Parses a file mode, and rejects a decimal one that was probably meant to be octal.
    pub fn mode(&self) -> Option<u32> {
        let is_quoted = matches!(self.node.value, Value::Text { is_quoted, .. } if is_quoted);
        let parse = |text: &str| mode::parse(text, is_quoted).ok_or(());
        let mode = self.read("must be a file mode up to 07777, e.g. 0440", parse)?;
        let text = self.node.text()?.trim();
        if !is_quoted && mode::looks_octal(text) {
            self.problem(format!(
                "{text} is decimal in YAML: write 0{text} for that octal mode, or 0{mode:o} for the mode that Docker gives it"
            ));
        }
        Some(mode)
    }

    /// Reads the file at `path`, which this value names, and reports it if that fails.
    pub fn read_file(&self, path: &str) -> Option<Vec<u8>> {
        let read = self
            .context
            .path(self.node.location, path)
            .and_then(|path| {
                let data = self.context.read(&path);
                data.map_err(|error| format!("the file {} {error}", self.context.shown_path(&path)))
            });
        read.map_err(|message| self.problem(message)).ok()
    }

    /// Parses one of the given keywords into its associated value.
    pub fn keyword<T: Copy>(&self, words: &[(&str, T)]) -> Option<T> {
        self.keyword_by(words, str::eq)
    }

    /// Like [`Self::keyword`], but ignores case.
    pub fn keyword_in_any_case<T: Copy>(&self, words: &[(&str, T)]) -> Option<T> {
        self.keyword_by(words, str::eq_ignore_ascii_case)
    }

    fn keyword_by<T: Copy>(&self, words: &[(&str, T)], eq: fn(&str, &str) -> bool) -> Option<T> {
        let names: Vec<&str> = words.iter().map(|(name, _)| *name).collect();
        let rule = match names.split_last() {
            Some((last, rest)) if !rest.is_empty() => {
                format!("must be {} or {last}", rest.join(", "))
            }
            _ => format!("must be {}", names.concat()),
        };
        self.read(&rule, |text| {
            let found = words.iter().find(|(name, _)| eq(name, text));
            found.map(|(_, value)| *value).ok_or(())
        })
    }

    /// Returns the items of a list.
    pub fn items(&self) -> Vec<Self> {
        match &self.node.value {
            Value::List(items) => items.iter().map(|item| self.item(item)).collect(),
            Value::Null => Vec::new(),
            _ => {
                self.invalid("must be a list, e.g. [a, b]");
                Vec::new()
            }
        }
    }

    fn item(&self, node: &'a Node) -> Self {
        Self::new(self.context, node, self.key.clone())
    }

    /// Returns the items of a list, treating a single string as a list of one.
    pub fn one_or_more(&self) -> Vec<Self> {
        match &self.node.value {
            Value::Text { .. } => vec![self.clone()],
            _ => self.items(),
        }
    }

    /// Returns the strings of a list, treating a single string as a list of one.
    pub fn texts(&self) -> Vec<String> {
        let all = self.one_or_more();
        let texts = all.iter().filter_map(Field::text);
        texts.map(str::to_owned).collect()
    }

    /// Returns the entries of a map whose keys are user-chosen names.
    pub fn entries(&self) -> Vec<(&'a str, Self)> {
        match &self.node.value {
            Value::Map(map) => map
                .iter()
                .map(|(name, node)| (name.as_str(), self.below(node, name)))
                .collect(),
            Value::Null => Vec::new(),
            _ => {
                self.invalid("must be a map, e.g. name: value");
                Vec::new()
            }
        }
    }

    /// Reads a map, and reports every key that is neither in `known` nor starts with "x-".
    pub fn map(&self, known: &[&str]) -> Fields<'a> {
        let map = match &self.node.value {
            Value::Map(map) => Some(map),
            Value::Null => None,
            _ => {
                self.invalid(&format!(
                    "must be a map, e.g. {}: …",
                    known.first().unwrap_or(&"")
                ));
                None
            }
        };
        let fields = Fields {
            field: self.clone(),
            map,
        };
        for (name, node) in map.into_iter().flatten() {
            if !name.starts_with("x-") && !known.contains(&name.as_str()) {
                self.below(node, name).unknown(name, known);
            } else if is_like_routes(name)
                && !known.contains(&name.as_str())
                && !self.key.is_empty()
            {
                // At the top level, it may hold an anchor.
                self.below(node, name)
                    .ignore("routes are listed in a service's own `x-routes`");
            }
        }
        fields
    }

    /// Like [`Self::map`], for a map in which Docker allows any key: unknown keys are only warned
    /// about.
    pub fn open_map(&self, known: &[&str]) -> Fields<'a> {
        if !self.is_map() {
            return self.map(known);
        }
        self.context.tolerate(|| self.map(known));
        self.unchecked()
    }

    /// Reads a map without checking its keys, for a map that was already checked.
    pub fn unchecked(&self) -> Fields<'a> {
        Fields {
            field: self.clone(),
            map: self.node.map(),
        }
    }

    fn unknown(&self, name: &str, known: &[&str]) {
        let near = if self.context.is_full() {
            None
        } else {
            swarm_text::spelling::nearest(name, known)
        };
        self.problem(match near {
            Some(near) => format!("unknown key: did you mean `{near}`?"),
            None => "unknown key".to_owned(),
        });
    }

    /// Reads pairs written either as a list of "KEY=value" or as a map.
    pub fn pairs(&self) -> Vec<Pair<'a>> {
        if !self.is_map() {
            let pair = |item: Self| match item.node.text() {
                Some(_) => item.or_ignore(|line| Pair::of_line(line.clone())),
                None => Pair::of_line(item),
            };
            return self.items().into_iter().filter_map(pair).collect();
        }
        let pair = |(name, field): (&str, Field<'a>)| Pair {
            name: name.to_owned(),
            value: if field.node.is_null() {
                None
            } else {
                field.text().map(str::to_owned).or(Some(String::new()))
            },
            field,
        };
        self.entries().into_iter().map(pair).collect()
    }

    /// Reads pairs as labels, where a missing value is the empty string. Ignores a label whose key
    /// the managers would reject.
    pub fn labels(&self) -> BTreeMap<String, String> {
        let pairs = self.pairs().into_iter();
        let valid = pairs.filter(|pair| pair.field.accepts_label(&pair.name));
        valid
            .map(|pair| (pair.name, pair.value.unwrap_or_default()))
            .collect()
    }

    /// Returns whether the managers accept a label with the key `name`, and warns if not.
    pub fn accepts_label(&self, name: &str) -> bool {
        let key = BTreeMap::from([(name.to_owned(), String::new())]);
        let check = || self.check(validate::text::labels("the", &key));
        self.context.tolerate(check).is_some()
    }
}

impl<'a> Pair<'a> {
    fn of_line(field: Field<'a>) -> Option<Self> {
        // White space around the name and the value belongs to them.
        let text = field.node.text().unwrap_or_default();
        let (name, value) = match text.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (text.trim(), None),
        };
        if name.is_empty() {
            field.invalid("must be KEY=value, e.g. TZ=UTC");
            return None;
        }
        let name = name.to_owned();
        Some(Self { name, value, field })
    }
}

impl<'a> Fields<'a> {
    /// Returns the value of a key, unless it is missing or null.
    pub fn get(&self, name: &str) -> Option<Field<'a>> {
        let node = self.map?.get(name).filter(|node| !node.is_null())?;
        Some(self.field.below(node, name))
    }

    /// Like [`Self::get`], but an empty string, as an unset variable leaves, counts as missing.
    pub fn non_empty(&self, name: &str) -> Option<Field<'a>> {
        self.get(name).filter(|field| field.node.text() != Some(""))
    }

    /// Parses the keyword under a key; `None` if it is missing or empty.
    pub fn keyword<T: Copy>(&self, name: &str, words: &[(&str, T)]) -> Option<T> {
        self.non_empty(name)?.keyword(words)
    }

    /// Returns the non-null entries, except for "x-" extension keys.
    pub fn given(&self) -> Vec<(&'a str, Field<'a>)> {
        let all = self.map.into_iter().flatten();
        all.filter(|(name, node)| !name.starts_with("x-") && !node.is_null())
            .map(|(name, node)| (name.as_str(), self.field.below(node, name)))
            .collect()
    }

    /// Returns the map under a key, or an empty map if the key is missing.
    pub fn section(&self, name: &str, known: &[&str]) -> Self {
        let none = || Self {
            field: self.field.clone(),
            map: None,
        };
        self.get(name).map_or_else(none, |field| field.map(known))
    }

    /// Returns the string under a key, or an empty string if the key is missing.
    pub fn text(&self, name: &str) -> String {
        let text = self.get(name).and_then(|field| field.text());
        text.unwrap_or_default().to_owned()
    }

    /// Like [`Self::text`], but also reports a string that `validate` rejects.
    pub fn validated_text(&self, name: &str, validate: Validator) -> String {
        let text = self.get(name).and_then(|field| field.validated(validate));
        text.unwrap_or_default()
    }

    /// Like [`Self::texts`], but also reports each string that `validate` rejects.
    pub fn validated_texts(&self, name: &str, validate: Validator) -> Vec<String> {
        let items = self.get(name).map(|field| field.one_or_more());
        let items = items.iter().flatten();
        items.filter_map(|item| item.validated(validate)).collect()
    }

    /// Like [`Self::texts`], but ignores each string that `validate` rejects, with a warning.
    pub fn valid_texts(&self, name: &str, validate: Validator) -> Vec<String> {
        let items = self.get(name).map(|field| field.one_or_more());
        let valid = |item: &Field<'a>| item.or_ignore(|item| item.validated(validate));
        items.iter().flatten().filter_map(valid).collect()
    }

    pub fn boolean(&self, name: &str) -> bool {
        let boolean = self.get(name).and_then(|field| field.boolean());
        boolean.unwrap_or_default()
    }

    pub fn texts(&self, name: &str) -> Vec<String> {
        let texts = self.get(name).map(|field| field.texts());
        texts.unwrap_or_default()
    }

    pub fn labels(&self, name: &str) -> BTreeMap<String, String> {
        let labels = self.get(name).map(|field| field.labels());
        labels.unwrap_or_default()
    }

    pub fn items(&self, name: &str) -> Vec<Field<'a>> {
        let items = self.get(name).map(|field| field.items());
        items.unwrap_or_default()
    }
}
