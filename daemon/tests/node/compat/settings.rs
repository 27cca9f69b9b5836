//! The keys of `swarmd.toml` and the values they accept.

use serde::Deserialize;
use serde::de::DeserializeOwned;
use swarm_daemon::config::File;

use super::interface::{Interface, check_text};

/// One TOML value of each kind. A setting's type is the set of kinds that it accepts.
const SAMPLES: [(&str, &str); 8] = [
    ("boolean", "true"),
    ("integer", "7"),
    ("64-bit integer", "5_000_000_000"),
    ("fraction", "0.5"),
    ("text", "'some-text'"),
    ("address", "'127.0.0.1:9323'"),
    ("list", "['some-text']"),
    ("table", "{ key = 'some-text' }"),
];

fn describe<T: DeserializeOwned>() -> Interface {
    // serde's error names the unknown key, then every known key and alias, each in backticks.
    let error = toml::from_str::<T>("no-such-key = 1").err();
    let error = error.expect("unknown keys are rejected");
    let mut interface = Interface::default();
    for key in error.message().split('`').skip(3).step_by(2) {
        let accepted = SAMPLES
            .iter()
            .filter(|(_, value)| toml::from_str::<T>(&format!("{key} = {value}")).is_ok());
        interface.add(key.to_owned(), accepted.map(|(kind, _)| *kind));
    }
    interface
}

#[test]
fn settings_of_every_release_are_kept() {
    check_text("settings.txt", &describe::<File>());
}

#[test]
fn removed_and_retyped_settings_are_detected_and_aliases_are_accepted() {
    #[derive(Default, Deserialize)]
    #[serde(deny_unknown_fields, default)]
    struct Settings {
        #[serde(rename = "new", alias = "renamed")]
        _renamed: String,
        #[serde(rename = "narrowed")]
        _narrowed: u32,
        #[serde(rename = "retyped")]
        _retyped: Vec<String>,
    }
    let release = Interface::parse(
        "gone: text\nnarrowed: integer, 64-bit integer\nrenamed: text\nretyped: text",
    );
    assert_eq!(
        release.breaks(&describe::<Settings>()),
        [
            "gone: removed",
            "narrowed: lost 64-bit integer",
            "retyped: lost text"
        ]
    );
}
