//! Tests of `completion.rs`.

use super::*;
use crate::arguments::all_commands;

/// The words in a placeholder, such as `<SERVICE|TASK>` or `<NETWORK_ADD>`, that name objects.
const OBJECTS: [&str; 9] = [
    "SERVICE",
    "TASK",
    "STACK",
    "NODE",
    "NETWORK",
    "SECRET",
    "CONFIG",
    "VOLUME",
    "CONTAINER",
];

/// The arguments that take free text or a new name, although they are positional or their
/// placeholder names an object. An entry without an argument stands for the whole command.
const FREE_TEXT: [&str; 19] = [
    "cert create name",
    "config create name",
    "context create context_name",
    "import",
    "join",
    "network create network",
    "service run command",
    "node set-address",
    "notify add name",
    "notify add url",
    "notify heartbeat url",
    "port private_port",
    "port-forward mappings",
    "rename new_name",
    "secret create name",
    "tag target_image",
    "top ps_options",
    "volume create volume",
    "whatif add",
];

fn is_completed(argument: &Arg) -> bool {
    argument.get::<ArgValueCompleter>().is_some()
        || !argument.get_possible_values().is_empty()
        || argument.get_value_hint() != ValueHint::Unknown
}

fn needs_completion(argument: &Arg) -> bool {
    let placeholders = argument.get_value_names().unwrap_or_default().iter();
    let mut words = placeholders.flat_map(|name| name.split(['|', '=']));
    let is_object = |word: &str| {
        let word = word.trim_end_matches("_ADD").trim_end_matches("_RM");
        OBJECTS.contains(&word.trim_end_matches('S'))
    };
    let help = argument.get_help().cloned().unwrap_or_default().to_string();
    let lists_choices = help.contains("\", \"") && !help.contains("e.g.");
    argument.is_positional() || words.any(is_object) || lists_choices
}

#[test]
fn every_argument_that_names_an_object_or_has_fixed_values_is_completed() {
    let mut missing = Vec::new();
    for (path, command) in all_commands(&command()) {
        for argument in command.get_arguments() {
            let name = format!("{path} {}", argument.get_id());
            let is_free = FREE_TEXT.contains(&name.as_str()) || FREE_TEXT.contains(&path.as_str());
            let takes_value = argument.get_action().takes_values();
            if takes_value && needs_completion(argument) && !is_free && !is_completed(argument) {
                missing.push(name);
            }
        }
    }
    assert_eq!(missing, [""; 0]);
}

#[test]
fn fixed_values_are_offered() {
    for (line, expected) in [
        ("node update --role ", "worker manager"),
        ("cert create --role d", "deploy"),
        ("service create --on-silence k", "keep"),
        (
            "service update --update-order=sta",
            "--update-order=start-first",
        ),
        ("join-token w", "worker"),
        ("run --cap-add NET_A", "NET_ADMIN"),
        ("inspect --type se", "service"),
        ("service ls --format j", "json"),
        ("events --filter t", "type= task="),
    ] {
        let words: Vec<_> = format!("swarm {line}").split(' ').map(Into::into).collect();
        let last = words.len() - 1;
        let found = clap_complete::engine::complete(&mut command(), words, last, None).unwrap();
        let found: Vec<_> = found
            .iter()
            .map(|one| one.get_value().to_string_lossy())
            .collect();
        assert_eq!(found.join(" "), expected, "{line}");
    }
}

#[test]
fn names_come_from_the_daemon_that_the_line_selects() {
    let target = |line: &str| target(line.split(' ').map(Into::into)).unwrap();
    let remote = target("swarm service rm -H tcp://h1:2376 --cert-path d ");
    assert_eq!(remote.remote(), Some("tcp://h1:2376"));
    assert_eq!(remote.cert_path, Some("d".into()));
    assert_eq!(
        target("swarm --cert-path ~/d service rm ").cert_path,
        std::env::home_dir().map(|home| home.join("d"))
    );
    assert_eq!(
        target("swarm --socket /s exec w").socket,
        PathBuf::from("/s")
    );
}

#[test]
fn a_kind_limits_the_names() {
    for (command, rest, expected) in [
        ("why", "node ", Some(&[Kind::Node][..])),
        ("show", "service --at 1h w", Some(&[Kind::Service])),
        ("why", "node", None),
        ("exec", "node ", None),
    ] {
        let line = format!("swarm {command} {rest}");
        assert_eq!(
            selected(command, line.split(' ').map(Into::into)),
            expected,
            "{line}"
        );
    }
}
