//! Groups the flags of `service create` and `service update` under headings.

use clap::{Arg, Command};

/// The headings, each with its flags. A name also stands for the flags that continue it after a
/// hyphen, as "env" does for `--env-add`.
const HEADINGS: [(&str, &str); 12] = [
    (
        "Image Options",
        "image pull with-registry-auth no-resolve-image",
    ),
    (
        "Container Options",
        "args entrypoint env workdir user group hostname container-label init tty stop",
    ),
    (
        "Scaling and Placement Options",
        "mode replicas scale constraint placement-pref on-silence",
    ),
    (
        "Network Options",
        "route publish network endpoint-mode prefer-backends dns host",
    ),
    ("Storage and Secret Options", "mount secret config"),
    (
        "Health and Restart Options",
        "health no-healthcheck restart",
    ),
    ("Update and Rollback Options", "update rollback force"),
    (
        "Resource Options",
        "limit reserve memory shm-size ulimit oom-score-adj generic-resource device gpus",
    ),
    ("Job Options", "max-concurrent schedule"),
    ("Logging Options", "log"),
    (
        "Security Options",
        "read-only cap privileged security-opt sysctl isolation credential-spec",
    ),
    ("Global Options", ""),
];

/// Adds the headings to both commands of the program.
pub(super) fn added(program: Command) -> Command {
    program.mut_subcommand("service", |service| {
        service.mut_subcommands(|command| match command.get_name() {
            "create" | "update" => grouped(command),
            _ => command,
        })
    })
}

fn grouped(mut command: Command) -> Command {
    for (heading, names) in HEADINGS {
        let members = command.get_arguments().filter(|arg| {
            arg.get_help_heading() == Some(heading) || names.split(' ').any(|it| is_named(arg, it))
        });
        // This moves each flag to the end, and clap prints the headings in the order of the flags.
        for id in Vec::from_iter(members.map(|arg| arg.get_id().clone())) {
            command = command.mut_arg(id, |arg| arg.help_heading(heading));
        }
    }
    command
}

fn is_named(arg: &Arg, name: &str) -> bool {
    let rest = arg.get_long().and_then(|long| long.strip_prefix(name));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
}

#[cfg(test)]
mod tests {
    use crate::arguments::program;

    #[test]
    fn only_the_general_flags_have_no_heading() {
        let program = program();
        let service = program.find_subcommand("service").unwrap();
        for (name, expected) in [
            ("create", "detach quiet name label"),
            ("update", "detach quiet label-add label-rm"),
        ] {
            let flags = service.find_subcommand(name).unwrap().get_arguments();
            let general = flags.filter(|arg| arg.get_help_heading().is_none());
            let general = Vec::from_iter(general.filter_map(|arg| arg.get_long()));
            assert_eq!(general.join(" "), expected);
        }
    }
}
