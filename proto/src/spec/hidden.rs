//! Replaces the secret values of a spec with placeholders, and puts them back. Pure.
//!
//! The values of environment variables, volume options and log options are secret, whatever their
//! names. The managers decide who may see them.

use std::collections::BTreeMap;

use crate::v1::{LogDriver, Mount, RegistryAuth, Task, TaskSpec};

/// The text that stands for a value.
pub const HIDDEN: &str = "(hidden)";

/// Whether `value` is [`HIDDEN`], or a numbered placeholder such as "(hidden 2)".
#[must_use]
pub fn is_placeholder(value: &str) -> bool {
    let number = value.strip_prefix("(hidden ");
    let number = number.and_then(|rest| rest.strip_suffix(')'));
    value == HIDDEN || number.is_some_and(|number| number.parse::<usize>().is_ok())
}

/// Splits a variable into the part that is not secret, and its value if it has one.
///
/// With a mistyped "=", as in "PASSWORD: x", the value is a part of the name, which is then cut.
#[must_use]
pub fn split_variable(variable: &str) -> (String, Option<&str>) {
    let (name, value) = match variable.split_once('=') {
        Some((name, value)) => (name, Some(value)),
        None => (variable, None),
    };
    // "Logging:Level=debug" is a usual name, but the "=" of "KEY:dmFsdWU=" is base64 padding.
    let lacks_value = value.is_none_or(|value| value.trim_matches('=').is_empty());
    // A URL without a name has its password before the "=" of its query.
    let is_text = name.contains([' ', '\t']) || name.contains("://");
    let words = name.trim().split_once([':', ' ', '\t']);
    match words {
        Some((first, rest)) if !rest.is_empty() && (lacks_value || is_text) => {
            (format!("{first}…"), Some(variable))
        }
        _ => (name.to_owned(), value),
    }
}

/// Returns a variable with [`HIDDEN`] as its value.
#[must_use]
pub fn variable(variable: &str) -> String {
    match split_variable(variable) {
        (name, Some(_)) => format!("{name}={HIDDEN}"),
        (name, None) => name,
    }
}

/// Hides the values in the versions of one object.
///
/// The first value of a setting becomes [`HIDDEN`], and further values get numbers, so that a
/// comparison of the versions still finds what has changed.
#[derive(Debug, Default)]
pub struct Hider {
    /// The distinct values of each setting.
    seen: BTreeMap<String, Vec<String>>,
}

impl Hider {
    fn placeholder(&mut self, setting: String, value: &str) -> String {
        let values = self.seen.entry(setting).or_default();
        let known = values.iter().position(|known| known == value);
        let position = known.unwrap_or_else(|| {
            values.push(value.to_owned());
            values.len() - 1
        });
        match position {
            0 => HIDDEN.to_owned(),
            _ => format!("(hidden {})", position + 1),
        }
    }

    /// Hides all secret values of a spec.
    pub fn task(&mut self, spec: &mut TaskSpec) {
        if let Some(container) = &mut spec.container {
            self.env("env", &mut container.env);
            for mount in &mut container.mounts {
                self.mount(mount);
            }
        }
        for (index, hook) in spec.pre_start.iter_mut().enumerate() {
            self.env(&format!("hook {index}"), &mut hook.env);
        }
        if let Some(driver) = &mut spec.log_driver {
            self.log_driver(driver);
        }
    }

    /// Hides the options of a log driver.
    pub fn log_driver(&mut self, driver: &mut LogDriver) {
        self.options("log", &mut driver.options);
    }

    /// Hides the values of the options that belong to `owner`.
    pub fn options(&mut self, owner: &str, options: &mut BTreeMap<String, String>) {
        for (key, value) in options {
            *value = self.placeholder(format!("{owner} {key}"), value);
        }
    }

    fn mount(&mut self, mount: &mut Mount) {
        self.options(&mount.target, &mut mount.volume_options);
    }

    fn env(&mut self, owner: &str, env: &mut [String]) {
        for variable in env {
            if let (name, Some(value)) = split_variable(variable) {
                let placeholder = self.placeholder(format!("{owner} {name}"), value);
                *variable = format!("{name}={placeholder}");
            }
        }
    }
}

/// Gives `new` the values of `stored` for which it has the placeholders, so that a client can
/// return a spec as it has read it. The options of a mount or a log driver are restored only as a
/// whole, because one option decides where another is sent.
pub fn restore(stored: &TaskSpec, new: &mut TaskSpec) {
    let mut shown = stored.clone();
    Hider::default().task(&mut shown);
    if let (Some(stored), Some(shown), Some(new)) =
        (&stored.container, &shown.container, &mut new.container)
    {
        restore_items(&stored.env, &shown.env, &mut new.env);
        for mount in &mut new.mounts {
            let is_same = |shown: &Mount| {
                (&shown.target, &shown.source) == (&mount.target, &mount.source)
                    && shown.volume_options == mount.volume_options
            };
            if let Some(at) = shown.mounts.iter().position(is_same) {
                let options = &stored.mounts[at].volume_options;
                mount.volume_options.clone_from(options);
            }
        }
    }
    let hooks = stored.pre_start.iter().zip(&shown.pre_start);
    for ((stored, shown), new) in hooks.zip(&mut new.pre_start) {
        restore_items(&stored.env, &shown.env, &mut new.env);
    }
    if new.log_driver == shown.log_driver {
        new.log_driver.clone_from(&stored.log_driver);
    }
}

fn restore_items(stored: &[String], shown: &[String], new: &mut [String]) {
    let originals: BTreeMap<&String, &String> = shown.iter().zip(stored).collect();
    for item in new {
        if let Some(original) = originals.get(item) {
            item.clone_from(original);
        }
    }
}

/// Names the settings of `spec` whose value is a placeholder.
#[must_use]
pub fn placeholders(spec: &TaskSpec) -> Vec<String> {
    let containers = spec.container.iter();
    let hooks = spec.pre_start.iter().flat_map(|hook| &hook.env);
    let env = containers.clone().flat_map(|it| &it.env).chain(hooks);
    let env = env.filter_map(|variable| variable.split_once('='));
    let env = env.map(|(name, value)| ("variable", name, value));
    let mounts = containers.flat_map(|it| &it.mounts);
    let volume = mounts.flat_map(|mount| &mount.volume_options);
    let volume = volume.map(|(key, value)| ("volume option", key.as_str(), value.as_str()));
    let log = spec.log_driver.iter().flat_map(|driver| &driver.options);
    let log = log.map(|(key, value)| ("log option", key.as_str(), value.as_str()));
    env.chain(volume)
        .chain(log)
        .filter(|(_, _, value)| is_placeholder(value))
        .map(|(kind, name, _)| format!("{kind} {name}"))
        .collect()
}

impl RegistryAuth {
    /// Returns what a node stores in place of a login.
    #[must_use]
    pub fn hidden() -> Self {
        Self {
            password: HIDDEN.to_owned(),
            ..Self::default()
        }
    }

    /// Whether this only stands for a login.
    #[must_use]
    pub fn is_hidden(&self) -> bool {
        *self == Self::hidden()
    }
}

impl TaskSpec {
    /// Returns the registry logins of the container and the hooks.
    pub fn logins(&self) -> impl Iterator<Item = &RegistryAuth> {
        let own = self.container.iter().flat_map(|it| &it.pull_auth);
        own.chain(self.pre_start.iter().flat_map(|hook| &hook.pull_auth))
    }

    /// Replaces each registry login with the result of `replace`.
    pub fn map_logins(&mut self, replace: impl Fn(RegistryAuth) -> Option<RegistryAuth>) {
        let own = self.container.iter_mut().map(|it| &mut it.pull_auth);
        let hooks = self.pre_start.iter_mut().map(|hook| &mut hook.pull_auth);
        for login in own.chain(hooks) {
            *login = login.take().and_then(&replace);
        }
    }
}

impl Task {
    /// Returns the registry logins of the task's spec.
    pub fn logins(&self) -> impl Iterator<Item = &RegistryAuth> {
        self.spec.iter().flat_map(|spec| spec.logins())
    }
}

/// Returns the name of a command's program, for events and the audit. Its arguments may be secret,
/// and a user may have put a whole command line in the program's place.
#[must_use]
pub fn program_name(command: &[String]) -> String {
    const CHARACTERS_MAX: usize = 120;
    let is_end = |it: char| it.is_whitespace() || it == '=';
    let name = command.first().and_then(|it| it.split(is_end).next());
    name.unwrap_or_default()
        .chars()
        .take(CHARACTERS_MAX)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{ContainerSpec, OneOffSpec};

    #[test]
    fn a_url_without_a_name_is_hidden() {
        let url = "postgres://ann:sesame@db/shop?sslmode=disable";
        assert_eq!(variable(url), "postgres…=(hidden)");
        assert_eq!(variable("Logging:Level=debug"), "Logging:Level=(hidden)");
    }

    fn spec(value: &str) -> TaskSpec {
        let options = BTreeMap::from([("o".to_owned(), value.to_owned())]);
        let env = [
            format!("PIN={value}"),
            "PIN=second".to_owned(),
            format!("TYPO: {value}"),
            "UNSET".to_owned(),
        ];
        TaskSpec {
            container: Some(ContainerSpec {
                env: env.to_vec(),
                mounts: vec![Mount {
                    volume_options: options.clone(),
                    ..Mount::default()
                }],
                ..ContainerSpec::default()
            }),
            pre_start: vec![OneOffSpec {
                env: env.to_vec(),
                ..OneOffSpec::default()
            }],
            log_driver: Some(LogDriver {
                name: "otlp".to_owned(),
                options,
            }),
            ..TaskSpec::default()
        }
    }

    fn hidden(hider: &mut Hider, value: &str) -> TaskSpec {
        let mut spec = spec(value);
        hider.task(&mut spec);
        spec
    }

    #[test]
    fn a_hidden_spec_has_no_value_and_is_restored_exactly() {
        let mut shown = hidden(&mut Hider::default(), "hunter2");
        assert!(!format!("{shown:?}").contains("hunter2"), "{shown:?}");
        assert_eq!(
            shown.container.as_ref().unwrap().env,
            ["PIN=(hidden)", "PIN=(hidden 2)", "TYPO…=(hidden)", "UNSET"]
        );
        assert_eq!(placeholders(&shown).len(), 8);
        restore(&spec("hunter2"), &mut shown);
        assert_eq!(shown, spec("hunter2"));
        assert_eq!(placeholders(&shown), [""; 0]);
    }

    #[test]
    fn versions_differ_exactly_if_their_values_do() {
        let mut hider = Hider::default();
        let [first, second, third] = ["a", "b", "a"].map(|value| hidden(&mut hider, value));
        assert_ne!(first, second);
        assert_eq!(first, third);
    }

    #[test]
    fn an_option_is_not_restored_beside_a_changed_one() {
        let mut shown = hidden(&mut Hider::default(), "hunter2");
        let options = &mut shown.log_driver.as_mut().unwrap().options;
        options.insert("otlp-endpoint".to_owned(), "http://other".to_owned());
        restore(&spec("hunter2"), &mut shown);
        assert_eq!(placeholders(&shown), ["log option o"]);
    }

    #[test]
    fn a_mistyped_variable_keeps_only_its_first_word() {
        for (given, shown) in [
            ("PIN: 1234", "PIN…=(hidden)"),
            (" PIN 1234", "PIN…=(hidden)"),
            ("PIN:MTIzNA==", "PIN…=(hidden)"),
            ("DB: u:x@db?a=b", "DB…=(hidden)"),
            ("Logging:Level=debug", "Logging:Level=(hidden)"),
            ("EMPTY=", "EMPTY=(hidden)"),
        ] {
            assert_eq!(variable(given), shown);
        }
    }

    #[test]
    fn the_name_of_a_program_has_no_argument() {
        for (first, expected) in [("/bin/sh", "/bin/sh"), ("mysql -px", "mysql"), ("A=x", "A")] {
            assert_eq!(program_name(&[first.to_owned(), "x".to_owned()]), expected);
        }
    }
}
