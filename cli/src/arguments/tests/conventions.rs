//! Checks what all commands have in common: examples, JSON output and the global options.

use swarm_flag_values::words;

use super::read;
use crate::arguments::{all_commands, examples, program};

/// The commands that change something, or whose output is a stream or a file. All others read.
const NOT_READING: &str = "attach, backup create, cert create, cert revoke, cluster update, completion, \
    certificate renew, certificate revoke, \
    config create, config rm, config update, context create, context rm, context use, \
    image push, image rm, node add, system dial-stdio, cp, create, dashboard, deploy, exec, import, init, join, \
    kill, leave, load, login, logout, man, network connect, network create, network disconnect, \
    network prune, network rm, network update, node demote, node drain, node promote, node rm, \
    node set-address, node update, notify add, notify heartbeat, notify rm, notify test, \
    pause, port-forward, pull, rebalance, recover, rename, \
    restart, restore, rm, \
    rmi, run, save, secret create, secret rm, secret update, service create, service rm, \
    service rollback, service run, service scale, service update, stack deploy, stack rm, stack rollback, start, \
    stop, tag, unlock, unpause, update, upgrade, volume adopt, volume assign, volume backup, \
    volume create, volume forget, volume move, volume prune, volume restore, volume revive, \
    volume rm, wait";

/// Returns the arguments of `swarm` in an example, without pipes and redirections.
fn arguments(example: &str) -> Vec<String> {
    let words = words(example).unwrap().into_iter();
    let words = words.skip_while(|word| word != "swarm").skip(1);
    words
        .take_while(|word| !["|", "<", ">"].contains(&word.as_str()))
        .collect()
}

/// Parses the first example of a command, with `flags` inserted after the command's name.
fn read_example(path: &str, flags: &[&str]) -> Result<crate::Cli, String> {
    let example = arguments(examples::of(path).next().unwrap());
    let mut words: Vec<&str> = example.iter().map(String::as_str).collect();
    let at = path.split(' ').count();
    words.splice(at..at, flags.iter().copied());
    read(&words)
}

fn leaves() -> Vec<String> {
    let program = program();
    let all = all_commands(&program).into_iter();
    all.filter_map(|(path, command)| (!command.has_subcommands()).then_some(path))
        .collect()
}

#[test]
fn every_command_has_examples_that_parse() {
    for (path, _) in all_commands(&program()) {
        let help: Vec<_> = path.split_whitespace().chain(["--help"]).collect();
        let help = crate::arguments::parse(["swarm"].iter().chain(&help).map(Into::into));
        let help = help.unwrap_err().to_string();
        assert_eq!(help.matches("Examples:").count(), 1, "{path}: {help}");
        assert!(
            examples::of(&path).next().is_some(),
            "{path} has no example"
        );
        for example in examples::of(&path) {
            let words = arguments(example);
            let words: Vec<_> = words.iter().map(String::as_str).collect();
            let cli = read(&words).unwrap_or_else(|error| panic!("{example}: {error}"));
            assert!(cli.invocation.command.starts_with(&path), "{example}");
        }
    }
}

#[test]
fn every_command_that_reads_accepts_format_json() {
    let mut reading = leaves();
    reading.retain(|path| !NOT_READING.split(", ").any(|other| other == path));
    assert!(reading.len() > 40, "{reading:?}");
    for path in reading {
        let words = read_example(&path, &["--format", "json"]);
        assert_eq!(words.err(), None, "{path}");
    }
    // Without a path, it shows the schedule.
    assert_eq!(read(&["backup", "--format", "json"]).err(), None);
}

#[test]
fn every_dry_run_accepts_format_json() {
    let program = program();
    let mut all = all_commands(&program);
    all.retain(|(_, command)| command.get_arguments().any(|arg| arg.get_id() == "dry_run"));
    assert!(all.len() > 5);
    for (path, _) in all {
        let example = examples::of(&path).find(|example| example.contains("--dry-run"));
        let example = arguments(example.unwrap_or_else(|| panic!("{path} has no dry run example")));
        let mut words: Vec<&str> = example.iter().map(String::as_str).collect();
        words.push("--format=json");
        assert_eq!(read(&words).err(), None, "{path}");
        words.retain(|word| *word != "--dry-run");
        assert!(read(&words).unwrap_err().contains("--dry-run"), "{path}");
    }
}

#[test]
fn every_command_accepts_the_remote_node_after_its_name() {
    for path in leaves() {
        let cli = read_example(&path, &["-H", "tcp://h1", "--cert-path", "d"]);
        let target = cli.unwrap_or_else(|error| panic!("{path}: {error}")).target;
        assert_eq!(target.remote(), Some("tcp://h1"), "{path}");
        assert_eq!(target.cert_path, Some("d".into()), "{path}");
    }
}

#[test]
fn the_remote_node_is_not_confused_with_other_arguments() {
    let remote = |line: &str| {
        let words: Vec<_> = line.split(' ').collect();
        read(&words).unwrap().target.remote().map(str::to_owned)
    };
    for line in [
        "-H h1 service create --host a:1.2.3.4 nginx",
        "--host h1 service create --host a:1.2.3.4 nginx",
        "service -H h1 create --host a:1.2.3.4 nginx",
        "service create --host a:1.2.3.4 -H h1 nginx",
        "service rm web --host=h1",
        "exec -H h1 web.1 curl -H a:b",
        "top web -H h1",
        "-H h1 top web -H",
    ] {
        assert_eq!(remote(line).as_deref(), Some("h1"), "{line}");
    }
    assert_eq!(remote("service create --host a:1.2.3.4 curl -H a:b"), None);
    assert!(read(&["rm", "web", "-H"]).is_err());
}
