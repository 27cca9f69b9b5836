//! Tests of `arguments.rs`.

mod compat;
mod conventions;
mod reference;

use super::*;
use crate::{ClusterCommand, Command, service};

fn read(words: &[&str]) -> Result<Cli, String> {
    let words = ["swarm"].iter().chain(words).map(OsString::from);
    parse(words).map_err(|error| usage(&error))
}

fn update(words: &[&str]) -> service::update::Update {
    let all = [&["service", "update"][..], words].concat();
    match read(&all).unwrap().command {
        Command::Cluster(ClusterCommand::Service(service::Command::Update(flags))) => *flags,
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_command_line_is_consistent() {
    Cli::command().debug_assert();
    adapted(Cli::command(), &next_word_is_the_value).debug_assert();
    adapted(Cli::command(), &|arg| {
        allow_explicit_bool(next_word_is_the_value(arg))
    })
    .debug_assert();
}

#[test]
fn the_next_word_is_the_value_whatever_it_looks_like() {
    let flags = update(&["--args", "-g 'daemon off;'", "web"]);
    assert_eq!(flags.args.as_deref(), Some("-g 'daemon off;'"));
    let flags = update(&["--env-add", "--x=1", "web", "--workdir", "-w"]);
    assert_eq!(flags.env_add, ["--x=1"]);
    assert_eq!(flags.common.workdir.as_deref(), Some("-w"));
    assert_eq!(flags.service, "web");
    // The same holds for every flag that takes a value, in every command.
    fn walk(command: &clap::Command, seen: &mut usize) {
        for arg in command.get_arguments() {
            let word = arg.get_action().takes_values() && !arg.is_require_equals_set();
            if word && !arg.is_positional() {
                assert!(arg.is_allow_hyphen_values_set(), "{arg}");
                *seen += 1;
            }
        }
        command
            .get_subcommands()
            .for_each(|inner| walk(inner, seen));
    }
    let mut seen = 0;
    walk(&adapted(Cli::command(), &next_word_is_the_value), &mut seen);
    assert!(seen > 100, "{seen}");
}

#[test]
fn a_repeated_flag_overrides_and_a_list_flag_appends() {
    let flags = update(&[
        "--replicas",
        "1",
        "--replicas=2",
        "--env-add",
        "A=1",
        "--env-add",
        "B=2",
        "web",
    ]);
    assert_eq!(flags.common.replicas, "2".parse().ok());
    assert_eq!(flags.env_add, ["A=1", "B=2"]);
}

#[test]
fn boolean_flags_accept_an_explicit_value() {
    assert!(update(&["--force=true", "web"]).force);
    assert!(!update(&["--force=false", "web"]).force);
    assert!(update(&["--force", "--force=1", "-q", "web"]).force);
    assert!(read(&["service", "update", "--force=maybe", "web"]).is_err());
}

#[test]
fn an_unknown_flag_is_named() {
    let error = read(&["service", "update", "--qqq", "web"]).unwrap_err();
    assert_eq!(
        error,
        "unknown flag: --qqq\n\nSee `swarm service update --help`."
    );
}

#[test]
fn unsupported_docker_commands_suggest_an_alternative() {
    for (words, expected) in [
        (&["image", "pull"][..], "`swarm pull`"),
        (&["serivce"], "did you mean service?"),
        (&["stauts"], "did you mean stats or status?"),
        (&["nonsense"], "unknown command: swarm nonsense\n"),
    ] {
        let error = read(words).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn flags_of_other_commands_are_translated() {
    for (words, meant) in [
        (["update", "--env", "A=1", "web"], "--env-add"),
        (["update", "--cpus", "1", "web"], "--limit-cpu"),
        (["create", "--memory", "64m", "web"], "--limit-memory"),
        (
            ["create", "--restart", "always", "web"],
            "--restart-condition",
        ),
        (
            ["create", "--constraints", "a", "web"],
            "did you mean --constraint?",
        ),
    ] {
        let error = read(&[&["service"][..], &words].concat()).unwrap_err();
        assert!(error.contains(meant), "{error}");
    }
    let error = read(&["service", "create", "--replicas", "-1", "web"]).unwrap_err();
    assert!(error.contains("must be a whole number"), "{error}");
    let error = read(&["exec", "web.1"]).unwrap_err();
    assert!(
        error.starts_with("swarm exec needs more arguments"),
        "{error}"
    );
}
