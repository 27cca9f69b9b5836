//! The [`Interface`] of a command line: every spelling of every command and flag, and the values they accept.

use clap::{Arg, ArgAction, Command};

use super::interface::Interface;

/// One value of each kind. An argument's type is the set of kinds that its parser accepts.
const SAMPLES: [(&str, &str); 7] = [
    ("text", "some-text"),
    ("integer", "7"),
    ("fraction", "0.5"),
    ("boolean", "true"),
    ("duration", "10s"),
    ("size", "64MB"),
    ("pair", "key=value"),
];

/// Describes a program's command line, including what its help hides.
pub fn describe(mut program: Command) -> Interface {
    program.build();
    let mut interface = Interface::default();
    add_command(&mut interface, program.get_name(), &program, None);
    interface
}

fn add_command(interface: &mut Interface, path: &str, command: &Command, parent: Option<&Command>) {
    interface.add(path.to_owned(), None::<&str>);
    for arg in command.get_arguments() {
        let mut inherited = parent.into_iter().flat_map(Command::get_arguments);
        let is_inherited =
            arg.is_global_set() && inherited.any(|other| other.get_id() == arg.get_id());
        if !is_inherited && !matches!(arg.get_action(), ArgAction::Help) {
            let properties = properties(arg);
            for spelling in spellings(arg) {
                interface.add(format!("{path} {spelling}"), &properties);
            }
        }
    }
    let subcommands = command.get_subcommands();
    for subcommand in subcommands.filter(|subcommand| subcommand.get_name() != "help") {
        for name in subcommand.get_all_aliases().chain([subcommand.get_name()]) {
            let path = format!("{path} {name}");
            add_command(interface, &path, subcommand, Some(command));
        }
    }
}

fn spellings(arg: &Arg) -> Vec<String> {
    let longs = arg.get_all_aliases().into_iter().flatten();
    let shorts = arg.get_all_short_aliases().into_iter().flatten();
    let longs = longs.chain(arg.get_long()).map(|name| format!("--{name}"));
    let shorts = shorts.chain(arg.get_short()).map(|name| format!("-{name}"));
    let position = arg.get_index().map(|index| format!("<{index}>"));
    longs.chain(shorts).chain(position).collect()
}

fn properties(arg: &Arg) -> Vec<String> {
    let count = arg.get_num_args().unwrap_or_default();
    let takes_value = count.takes_values();
    let repeats = count.max_values() > 1 || matches!(arg.get_action(), ArgAction::Append);
    let holds = [
        ("switch", count.min_values() == 0 && !arg.is_positional()),
        ("value", takes_value && !arg.is_require_equals_set()),
        ("=value", takes_value && !arg.is_positional()),
        ("repeats", repeats),
        ("optional", !arg.is_required_set()),
        ("global", arg.is_global_set()),
    ];
    let holds = holds.into_iter().filter(|(_, holds)| *holds);
    let mut properties: Vec<String> = holds.map(|(name, _)| name.to_owned()).collect();
    properties.extend(arg.get_env().map(|name| format!("${}", name.display())));
    if takes_value {
        let samples = SAMPLES.iter().filter(|(_, sample)| accepts(arg, sample));
        properties.extend(samples.map(|(kind, _)| (*kind).to_owned()));
        for choice in arg.get_possible_values() {
            properties.extend(
                choice
                    .get_name_and_aliases()
                    .map(|name| format!("'{name}'")),
            );
        }
    }
    properties
}

fn accepts(arg: &Arg, value: &str) -> bool {
    let alone = Arg::new("value").value_parser(arg.get_value_parser().clone());
    let probe = Command::new("probe").arg(alone);
    probe.try_get_matches_from(["probe", value]).is_ok()
}
