//! Lists an object's settings as text, and describes how two such lists differ. Pure.
//!
//! Events are pasted into chats and sent to log collectors, so a value that may be a credential is
//! compared but never shown.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Debug, Display};

use swarm_manager::clock::span;

/// Maximum number of characters of a name or value in a description.
const TEXT_MAX: usize = 120;
/// Maximum length of an environment variable's value that is shown. Tokens and connection strings
/// are longer, whatever their variable is called.
const ENV_VALUE_MAX: usize = 16;
/// Text that contains one of these, in any case, may be or hold a credential.
const SENSITIVE_WORDS: [&str; 11] = [
    "auth",
    "credential",
    "header",
    "hook",
    "key",
    "pass",
    "private",
    "pw",
    "salt",
    "secret",
    "token",
];

#[derive(Debug)]
struct Setting {
    name: String,
    value: String,
    is_shown: bool,
}

impl Setting {
    /// Describes that the setting was "added" or "removed".
    fn was(&self, verb: &str) -> String {
        match self.is_shown {
            true => format!("{}={} {verb}", cut(&self.name), cut(&self.value)),
            false => format!("{} {verb}", cut(&self.name)),
        }
    }
}

/// The settings of one version of an object, in the order in which changes are listed.
#[derive(Debug, Default)]
pub(super) struct Settings(Vec<Setting>);

impl Settings {
    /// Describes each setting that differs between two versions: "replicas 3 → 5", "label a=b
    /// added", "env TOKEN changed". `list` adds the settings of one version.
    pub fn changes<T: PartialEq>(old: &T, new: &T, list: impl Fn(&mut Self, &T)) -> Vec<String> {
        if old == new {
            return Vec::new();
        }
        let [old, new] = [old, new].map(|version| {
            let mut settings = Self::default();
            list(&mut settings, version);
            settings
        });
        let (before, after) = (old.by_name(), new.by_name());
        let changed = new.distinct().filter_map(|setting| {
            let now = after[setting.name.as_str()];
            Some(match before.get(setting.name.as_str()) {
                None => now.was("added"),
                Some(then) if then.value == now.value => return None,
                Some(then) if then.is_shown && now.is_shown => {
                    let [name, then, now] =
                        [&now.name, &then.value, &now.value].map(|text| cut(text));
                    format!("{name} {then} → {now}")
                }
                Some(_) => format!("{} changed", cut(&now.name)),
            })
        });
        let removed = old.distinct();
        let removed = removed.filter(|setting| !after.contains_key(setting.name.as_str()));
        changed
            .chain(removed.map(|setting| setting.was("removed")))
            .collect()
    }

    /// If a name is repeated, its last setting applies.
    fn by_name(&self) -> BTreeMap<&str, &Setting> {
        let all = self.0.iter();
        all.map(|setting| (setting.name.as_str(), setting))
            .collect()
    }

    fn distinct(&self) -> impl Iterator<Item = &Setting> {
        let mut seen = BTreeSet::new();
        self.0.iter().filter(move |one| seen.insert(&one.name))
    }

    fn push(&mut self, name: impl Into<String>, value: String, is_shown: bool) {
        self.0.push(Setting {
            name: name.into(),
            value,
            is_shown,
        });
    }

    /// Adds a value. An empty one is shown as "none".
    pub fn value(&mut self, name: &str, value: impl Display) {
        let text = Some(value.to_string()).filter(|text| !text.is_empty());
        self.push(name, text.unwrap_or_else(|| "none".to_owned()), true);
    }

    /// Adds a value that has a default.
    pub fn optional(&mut self, name: &str, value: Option<impl Display>) {
        match value {
            Some(value) => self.value(name, value),
            None => self.value(name, "default"),
        }
    }

    pub fn switch(&mut self, name: &str, is_on: bool) {
        self.value(name, if is_on { "on" } else { "off" });
    }

    pub fn duration(&mut self, name: &str, value: Option<prost_types::Duration>) {
        self.optional(name, value.as_ref().map(duration));
    }

    /// Adds a size; 0 means none.
    pub fn bytes(&mut self, name: &str, bytes: i64) {
        match bytes {
            0 => self.value(name, ""),
            ..0 => self.value(name, "unlimited"),
            _ => self.value(name, swarm_proto::size::show(bytes)),
        }
    }

    /// Adds a number of cores, given in billionths; 0 means none.
    pub fn cpus(&mut self, name: &str, nano_cpus: i64) {
        match nano_cpus {
            0 => self.value(name, ""),
            _ => self.value(name, nano_cpus as f64 / 1e9),
        }
    }

    /// Adds a value that is never shown.
    pub fn hidden(&mut self, name: &str, value: impl Debug) {
        self.push(name, format!("{value:?}"), false);
    }

    /// Adds a command line, which is hidden if it may hold a credential.
    pub fn command(&mut self, name: &str, words: &[String]) {
        let line = format!("{words:?}");
        // Database clients take a password as "-pSECRET" or "-a SECRET".
        let mut flags = words.iter().flat_map(|word| word.split_whitespace());
        let has_password = flags.any(|flag| flag.starts_with("-p") || flag == "-a");
        let is_shown = !has_password && !is_sensitive(&line);
        self.push(name, line, is_shown);
    }

    /// Adds the members of a set, each of which can be added or removed.
    pub fn items(&mut self, name: &str, items: impl IntoIterator<Item = impl Display>) {
        for item in items {
            self.push(format!("{name} {item}"), String::new(), false);
        }
    }

    /// Adds the entries of a map, and hides the values that may be credentials.
    pub fn map(&mut self, name: &str, map: &BTreeMap<String, impl Display>) {
        for (key, value) in map {
            let value = value.to_string();
            let is_shown = !is_sensitive(key) && !is_sensitive(&value);
            self.push(format!("{name} {key}"), value, is_shown);
        }
    }

    /// Adds environment variables. Only short values that do not look like credentials are shown.
    pub fn env(&mut self, variables: &[String]) {
        for variable in variables {
            match variable.split_once('=') {
                Some((key, value)) => {
                    let is_shown = value.len() <= ENV_VALUE_MAX && !is_sensitive(variable);
                    self.push(format!("env {key}"), value.to_owned(), is_shown);
                }
                None => self.hidden(&format!("env {variable}"), ()),
            }
        }
    }
}

fn is_sensitive(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    let has_login = text
        .split_once(':')
        .is_some_and(|(_, rest)| rest.contains('@'));
    has_login || SENSITIVE_WORDS.iter().any(|word| text.contains(word))
}

/// Formats a duration exactly: "2h", "90s", "500ms".
pub(super) fn duration(value: &prost_types::Duration) -> String {
    let value = span(Some(value), std::time::Duration::ZERO);
    match value.as_secs() {
        0 if value.is_zero() => "0s".to_owned(),
        seconds if value.subsec_nanos() == 0 && seconds % 3600 == 0 => {
            format!("{}h", seconds / 3600)
        }
        seconds if value.subsec_nanos() == 0 && seconds % 60 == 0 => format!("{}m", seconds / 60),
        _ => format!("{value:?}"),
    }
}

fn cut(text: &str) -> String {
    match text.char_indices().nth(TEXT_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None if text.is_empty() => "\"\"".to_owned(),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes(old: &[&str], new: &[&str], list: impl Fn(&mut Settings, &[String])) -> String {
        let [old, new] =
            [old, new].map(|all| Vec::from_iter(all.iter().map(|&one| one.to_owned())));
        Settings::changes(&old, &new, |settings, all| list(settings, all)).join(", ")
    }

    #[test]
    fn short_and_harmless_environment_values_are_shown() {
        let (old, new) = (
            ["LOG=info", "A=1", "B=1", "B=2"],
            ["B=2", "LOG=debug", "C="],
        );
        assert_eq!(
            changes(&old, &new, Settings::env),
            "env LOG info → debug, env C=\"\" added, env A=1 removed"
        );
    }

    #[test]
    fn possible_credentials_are_named_but_not_shown() {
        for variable in [
            "DB_PASSWORD=hunter2",
            "api_key=hunter2",
            "DB=u:hunter2@db",
            "X=hunter2hunter2hunter2",
        ] {
            let (name, _) = variable.split_once('=').unwrap();
            let env = |old: &[&str], new: &[&str]| changes(old, new, Settings::env);
            assert_eq!(env(&[], &[variable]), format!("env {name} added"));
            assert_eq!(env(&[variable], &[]), format!("env {name} removed"));
            let short = format!("{name}=1");
            assert_eq!(env(&[variable], &[&short]), format!("env {name} changed"));
        }
        let args = |new: &[&str]| changes(&["-v"], new, |all, words| all.command("args", words));
        assert_eq!(args(&["--requirepass", "hunter2"]), "args changed");
        assert_eq!(args(&["mysqladmin -phunter2"]), "args changed");
        assert_eq!(args(&["a b"]), r#"args ["-v"] → ["a b"]"#);
    }

    #[test]
    fn long_values_are_cut_between_characters() {
        let text = changes(&[], &[&"é".repeat(1000)], |all, items| {
            all.items("x", items)
        });
        assert_eq!(text, format!("x {}… added", "é".repeat(TEXT_MAX - 2)));
    }
}
