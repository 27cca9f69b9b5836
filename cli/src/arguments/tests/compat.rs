//! Checks that the command line stays compatible with every release.

#[path = "../../../../tests/compat/command_line.rs"]
mod command_line;
#[path = "../../../../tests/compat/interface.rs"]
mod interface;

use clap::{Arg, ArgAction, Command, CommandFactory as _, value_parser};

use self::command_line::describe;
use self::interface::Interface;
use crate::Cli;
use crate::arguments::{adapted, allow_explicit_bool, next_word_is_the_value};

#[test]
fn commands_and_flags_of_every_release_are_kept() {
    let program = adapted(Cli::command(), &|arg| {
        allow_explicit_bool(next_word_is_the_value(arg))
    });
    interface::check_text("swarm.txt", &describe(program));
}

fn example() -> Command {
    let env = Arg::new("env").long("env").short('e').alias("environment");
    let list = Command::new("ls").alias("list").args([
        env.action(ArgAction::Append),
        Arg::new("quiet").long("quiet").action(ArgAction::SetTrue),
        Arg::new("mode").long("mode").value_parser(["a", "b"]),
        Arg::new("name"),
    ]);
    Command::new("x").subcommand(list)
}

fn breaks(changed: Command) -> Vec<String> {
    Interface::parse(&describe(example()).to_text()).breaks(&describe(changed))
}

fn with_arg(id: &str, change: fn(Arg) -> Arg) -> Command {
    example().mut_subcommand("ls", |list| list.mut_arg(id, change))
}

#[test]
fn each_kind_of_command_line_break_is_detected() {
    let list = |change: fn(Command) -> Command| example().mut_subcommand("ls", change);
    for (changed, expected) in [
        (Command::new("x"), "x ls: removed"),
        (list(|list| list.name("show")), "x ls: removed"),
        (list(|list| list.alias(None)), "x list: removed"),
        (with_arg("env", |a| a.long("var")), "x ls --env: removed"),
        (with_arg("env", |a| a.short(None)), "x ls -e: removed"),
        (
            with_arg("env", |a| a.alias(None)),
            "x ls --environment: removed",
        ),
        (
            with_arg("env", |a| a.action(ArgAction::Set)),
            "x ls --env: lost repeats",
        ),
        (
            with_arg("env", |a| a.require_equals(true)),
            "x ls --env: lost value",
        ),
        (
            with_arg("env", |a| a.value_parser(value_parser!(u32))),
            "x ls --env: lost boolean, duration, fraction, pair, size, text",
        ),
        (
            with_arg("quiet", |a| a.action(ArgAction::Set)),
            "x ls --quiet: lost switch",
        ),
        (
            with_arg("mode", |a| a.value_parser(["a"])),
            "x ls --mode: lost 'b'",
        ),
        (
            with_arg("mode", |a| {
                Arg::new(a.get_id()).long("mode").action(ArgAction::SetTrue)
            }),
            "x ls --mode: lost 'a', 'b', =value, value",
        ),
        (
            with_arg("name", |a| a.required(true)),
            "x ls <1>: lost optional",
        ),
    ] {
        let found = breaks(changed);
        assert!(found.contains(&expected.into()), "{expected}: {found:?}");
    }
}

#[test]
fn additions_and_aliased_renames_are_no_breaks() {
    for changed in [
        example().subcommand(Command::new("rm")),
        example().mut_subcommand("ls", |list| list.arg(Arg::new("all").long("all"))),
        example().mut_subcommand("ls", |list| list.name("show").alias("ls")),
        with_arg("quiet", |a| a.long("silent").alias("quiet").short('q')),
        with_arg("mode", |a| a.value_parser(["a", "b", "c"])),
    ] {
        assert_eq!(breaks(changed), Vec::<String>::new());
    }
}
