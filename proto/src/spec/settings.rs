//! Lists an object's settings as text, and describes how two such lists differ. Pure.
//!
//! Events are pasted into chats and sent to log collectors, so [secret values](crate::hidden) and
//! command lines are compared but not shown in them.

mod container;
mod service;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Debug, Display};

pub use self::service::NetworkNames;
use crate::hidden::{HIDDEN, is_placeholder, split_variable};

/// The name of the setting for `TaskSpec::force_update`.
pub const FORCED_UPDATES: &str = "forced updates";
/// Length of "sha256:" and the digits that identify an image for a reader.
const DIGEST_SHOWN: usize = 19;
/// Maximum number of characters of a name or value in a description.
const TEXT_MAX: usize = 120;

/// How a setting is shown, from the least to the most confidential.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Form {
    /// A member of a set; its key is also its text.
    Member,
    Plain,
    /// Shown to users who get it when they inspect the object, but not in logs.
    Sensitive,
    /// Never shown.
    Hidden,
}

#[derive(Debug)]
struct Setting {
    group: &'static str,
    name: String,
    /// Tells apart the entries of a map or set, which share a name.
    key: String,
    /// The exact value, which is compared; empty if it is not set.
    value: String,
    /// The value for display.
    text: String,
    form: Form,
}

impl Setting {
    fn id(&self) -> (&str, &str) {
        (&self.name, &self.key)
    }

    fn label(&self) -> String {
        if self.name.ends_with("env") {
            return format!("{} {}", self.name, split_variable(&self.value).0);
        }
        format!("{} {}", self.name, self.key).trim().to_owned()
    }
}

/// A setting that differs between two versions. It displays as "replicas 3 → 5" or "label a=b added".
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The setting's group or, if it has none, its name: "resources", "user".
    pub topic: String,
    /// The setting's name, with its key in a map: "memory limit", "env LOG".
    pub label: String,
    /// The old value; `None` if the setting was added.
    pub old: Option<String>,
    /// The new value; `None` if the setting was removed.
    pub new: Option<String>,
    form: Form,
}

impl Change {
    fn of(old: Option<&Setting>, new: Option<&Setting>) -> Option<Self> {
        let (setting, both) = (new.or(old)?, old.zip(new));
        if both.is_some_and(|(old, new)| old.value == new.value) {
            return None;
        }
        let is_hidden = |one: &Setting| one.form == Form::Sensitive && is_placeholder(&one.text);
        let form = if old.into_iter().chain(new).any(is_hidden) {
            Form::Hidden
        } else {
            setting.form.max(old.unwrap_or(setting).form)
        };
        let mut texts = [old, new].map(|one| Some(abbreviated(&one?.text)));
        // Different values can look the same, such as rounded sizes.
        if texts[0] == texts[1] && form != Form::Hidden {
            texts = [old, new].map(|one| Some(one?.value.as_str()));
        }
        let [old, new] = texts.map(|text| text.map(str::to_owned));
        let topic = match setting.group {
            "" => setting.name.clone(),
            group => group.to_owned(),
        };
        let label = match (form, both) {
            (Form::Member, None) => setting.name.clone(),
            _ => setting.label(),
        };
        Some(Self {
            topic,
            label,
            old,
            new,
            form,
        })
    }

    /// Describes the change for a log: without secret values and command lines, and with long texts cut.
    #[must_use]
    pub fn redacted(&self) -> String {
        self.describe(self.form < Form::Sensitive, cut)
    }

    /// Describes the change for a table, with long texts cut.
    #[must_use]
    pub fn brief(&self) -> String {
        self.describe(self.form < Form::Hidden, cut)
    }

    fn describe(&self, has_values: bool, fit: fn(&str) -> String) -> String {
        let label = fit(&self.label);
        let value = |text: &str| fit(if text.is_empty() { "\"\"" } else { text });
        let (text, verb) = match (&self.old, &self.new) {
            (Some(old), Some(new)) if has_values => {
                return format!("{label} {} → {}", value(old), value(new));
            }
            (None, Some(new)) => (new, "added"),
            (Some(old), None) => (old, "removed"),
            _ => return format!("{label} changed"),
        };
        match self.form {
            Form::Member => format!("{label} {} {verb}", value(text)),
            _ if has_values => format!("{label}={} {verb}", value(text)),
            _ => format!("{label} {verb}"),
        }
    }
}

impl Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(self.form < Form::Hidden, str::to_owned))
    }
}

/// The settings of one version of an object, in display order.
#[derive(Debug, Default)]
pub struct Settings {
    all: Vec<Setting>,
    group: &'static str,
}

impl Settings {
    /// Returns the settings that differ between two versions. `list` adds those of one version.
    pub fn compare<T: PartialEq>(old: &T, new: &T, list: impl Fn(&mut Self, &T)) -> Vec<Change> {
        if old == new {
            return Vec::new();
        }
        let [old, new] = [old, new].map(|version| {
            let mut settings = Self::default();
            list(&mut settings, version);
            settings.all
        });
        let mut suspects = outside_common_ends(&old, &new);
        // If a setting is repeated, the last one applies.
        let [before, after] = [&old, &new].map(|all| {
            let wanted = all.iter().filter(|one| suspects.contains(&one.id()));
            BTreeMap::from_iter(wanted.map(|one| (one.id(), one)))
        });
        let ids = new.iter().chain(&old).map(Setting::id);
        ids.filter(|id| suspects.remove(id))
            .filter_map(|id| Change::of(before.get(&id).copied(), after.get(&id).copied()))
            .collect()
    }

    /// Like [`Self::compare`], but returns the [redacted](Change::redacted) descriptions.
    pub fn changes<T: PartialEq>(old: &T, new: &T, list: impl Fn(&mut Self, &T)) -> Vec<String> {
        let changes = Self::compare(old, new, list);
        changes.iter().map(Change::redacted).collect()
    }

    /// Returns the group, capitalised name and value of each setting that is set and not hidden.
    pub fn rows(&self) -> impl Iterator<Item = (&str, String, &str)> {
        let is_shown = |one: &&Setting| !one.value.is_empty() && one.form != Form::Hidden;
        self.all.iter().filter(is_shown).map(|one| {
            let mut name = match one.form {
                Form::Member => one.name.clone(),
                _ => one.label(),
            };
            if let Some(first) = name.get_mut(..1).filter(|_| !one.name.is_empty()) {
                first.make_ascii_uppercase();
            }
            (one.group, name, one.text.as_str())
        })
    }

    /// Puts the following settings into a group; "" is none.
    pub fn group(&mut self, title: &'static str) -> &mut Self {
        self.group = title;
        self
    }

    fn push(&mut self, name: &str, key: &str, value: &str, text: &str, form: Form) {
        self.all.push(Setting {
            group: self.group,
            name: name.to_owned(),
            key: key.to_owned(),
            value: value.to_owned(),
            text: text.to_owned(),
            form,
        });
    }

    /// Adds a value that is compared as `value` and shown as `text`.
    fn shown_as(&mut self, name: &str, value: impl Display, text: &str) {
        self.push(name, "", &value.to_string(), text, Form::Plain);
    }

    /// Adds a value. An empty one is shown as "none".
    pub fn value(&mut self, name: &str, value: impl Display) {
        let value = value.to_string();
        self.shown_as(name, &value, if value.is_empty() { "none" } else { &value });
    }

    /// Adds a value that has a default.
    pub fn optional(&mut self, name: &str, value: Option<impl Display>) {
        match value {
            Some(value) => self.value(name, value),
            None => self.shown_as(name, "", "default"),
        }
    }

    /// Adds a number; 0 means that it is not set.
    pub fn number<T: Default + Display + PartialEq>(&mut self, name: &str, number: T) {
        if number == T::default() {
            self.shown_as(name, "", "0")
        } else {
            self.value(name, number)
        }
    }

    /// Adds a flag.
    pub fn switch(&mut self, name: &str, is_on: bool) {
        if is_on {
            self.value(name, "on")
        } else {
            self.shown_as(name, "", "off")
        }
    }

    /// Adds a duration that has a default.
    pub fn duration(&mut self, name: &str, value: Option<prost_types::Duration>) {
        self.optional(name, value.as_ref().map(duration));
    }

    /// Adds a duration for which 0 selects the default.
    fn period(&mut self, name: &str, value: Option<prost_types::Duration>) {
        self.duration(name, value.filter(|value| *value != Default::default()));
    }

    /// Adds a size; 0 means none.
    pub fn bytes(&mut self, name: &str, bytes: i64) {
        match bytes {
            0 => self.value(name, ""),
            ..0 => self.shown_as(name, bytes, "unlimited"),
            _ => self.shown_as(name, bytes, &crate::size::show(bytes)),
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
        self.push(name, "", &format!("{value:?}"), HIDDEN, Form::Hidden);
    }

    /// Adds a command line, which may hold a credential.
    fn command(&mut self, name: &str, words: &[String]) {
        let line = format!("{words:?}");
        let value = if words.is_empty() { "" } else { &line };
        self.push(name, "", value, &line, Form::Sensitive);
    }

    /// Adds a list whose order matters, as one value.
    pub fn list(&mut self, name: &str, items: impl IntoIterator<Item = impl Display>) {
        let items = items.into_iter().map(|item| item.to_string());
        self.value(name, Vec::from_iter(items).join(" "));
    }

    /// Adds the members of a set, each of which can be added or removed.
    pub fn items(&mut self, name: &str, items: impl IntoIterator<Item = impl Display>) {
        for item in items {
            self.member(name, &item.to_string(), "present");
        }
    }

    /// Adds a member of a set, with a detail that is shown only if it alone changes.
    fn member(&mut self, name: &str, item: &str, detail: &str) {
        self.push(name, item, detail, item, Form::Member);
    }

    /// Adds "KEY=VALUE" or "KEY:VALUE" items, whose order matters only among those of one key.
    fn keyed_items(&mut self, name: &str, items: &[String]) {
        let mut by_key: BTreeMap<_, Vec<&str>> = BTreeMap::new();
        for item in items {
            let key = item.split([':', '=']).next();
            by_key.entry(key).or_default().push(item);
        }
        self.items(name, by_key.values().map(|items| items.join(" ")));
    }

    /// Adds the entries of a map.
    pub fn map(&mut self, name: &str, map: &BTreeMap<String, impl Display>) {
        self.entries(name, map, Form::Plain);
    }

    /// Adds options, whose values are secret.
    pub fn options(&mut self, name: &str, options: &BTreeMap<String, String>) {
        self.entries(name, options, Form::Sensitive);
    }

    fn entries(&mut self, name: &str, map: &BTreeMap<String, impl Display>, form: Form) {
        for (key, value) in map {
            let text = value.to_string();
            self.push(name, key, &format!("{text:?}"), &text, form);
        }
    }

    /// Adds environment variables, whose values are secret.
    fn env(&mut self, variables: &[String]) {
        for variable in variables {
            let (key, text) = variable.split_once('=').unwrap_or((variable, "(unset)"));
            self.push("env", key, variable, text, Form::Sensitive);
        }
    }
}

/// Returns the settings between the lists' equal beginnings and ends. No other can differ.
fn outside_common_ends<'a>(old: &'a [Setting], new: &'a [Setting]) -> BTreeSet<(&'a str, &'a str)> {
    let is_same =
        |(old, new): &(&Setting, &Setting)| old.id() == new.id() && old.value == new.value;
    let start = old.iter().zip(new).take_while(is_same).count();
    let [old, new] = [old, new].map(|all| all[start..].iter().rev());
    let end = old.clone().zip(new.clone()).take_while(is_same).count();
    old.skip(end)
        .chain(new.skip(end))
        .map(Setting::id)
        .collect()
}

/// Shortens a digest, and leaves any other text.
fn abbreviated(text: &str) -> &str {
    let start = text.get(..DIGEST_SHOWN);
    start
        .filter(|start| start.starts_with("sha256:"))
        .unwrap_or(text)
}

/// Formats a duration exactly: "2h", "90s", "500ms".
fn duration(value: &prost_types::Duration) -> String {
    let value = std::time::Duration::try_from(*value).unwrap_or_default();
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
    fn the_last_value_of_a_variable_counts() {
        let (old, new) = (
            ["LOG=info", "A=1", "B=1", "B=2"],
            ["B=2", "LOG=debug", "C="],
        );
        assert_eq!(
            changes(&old, &new, Settings::env),
            "env LOG changed, env C added, env A removed"
        );
    }

    #[test]
    fn variables_and_commands_are_named_but_not_shown() {
        for variable in [
            "DB_PASSWORD=hunter2",
            "SMTP_PIN=1234",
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
        for mistyped in [
            "API_KEY: hunter2",
            "API_KEY hunter2",
            "API_KEY:hunter2==",
            " API_KEY hunter2",
        ] {
            assert_eq!(
                changes(&[], &[mistyped], Settings::env),
                "env API_KEY… added"
            );
        }
        assert_eq!(
            changes(&[], &["DB: u:x@db"], Settings::env),
            "env DB… added"
        );
        let args = |new: &[&str]| changes(&["-v"], new, |all, words| all.command("args", words));
        assert_eq!(args(&["--requirepass", "hunter2"]), "args changed");
        assert_eq!(args(&["mysqladmin -phunter2"]), "args changed");
        assert_eq!(args(&["a b"]), "args changed");
    }

    #[test]
    fn long_values_are_cut_between_characters() {
        let text = changes(&[], &[&"é".repeat(1000)], |all, items| {
            all.items("x", items)
        });
        assert_eq!(text, format!("x {}… added", "é".repeat(TEXT_MAX)));
    }
}
