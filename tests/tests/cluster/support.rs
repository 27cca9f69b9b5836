//! Runs `swarm` command lines and shell scripts on the hosts of a cluster.

use std::process::Output;

use anyhow::{Context as _, Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, TaskLine, WAIT_TIMEOUT};

/// Commands on a host. A `line` holds the arguments of `swarm`, quoted as in a shell.
pub(crate) trait Commands {
    /// Runs `swarm`, which must succeed, and returns its stdout.
    fn cli(&self, host: &str, line: &str) -> Result<String>;

    /// Runs `swarm` and returns its exit status and both streams.
    fn cli_output(&self, host: &str, line: &str) -> Result<Output>;

    /// Runs `swarm` and returns its exit code and stderr.
    fn try_cli(&self, host: &str, line: &str) -> Result<(Option<i32>, String)>;

    /// Runs `swarm` and returns its exit code and its stdout and stderr, interleaved. Leaves out the
    /// progress lines, which appear only when the command is slow.
    fn try_cli_merged(&self, host: &str, line: &str) -> Result<(Option<i32>, String)>;

    /// Checks that `swarm` fails and prints `expected`.
    fn cli_fails(&self, host: &str, line: &str, expected: &str) -> Result<()>;

    /// Repeats `swarm` until it prints `expected`, with any exit code, and returns its output.
    fn wait_output(&self, host: &str, line: &str, expected: &str) -> Result<String>;

    /// Creates a service from the flags, image and command in `line`, and waits until `count` of
    /// its tasks run.
    fn create_service(
        &self,
        host: &str,
        name: &str,
        count: usize,
        line: &str,
    ) -> Result<Vec<TaskLine>>;

    /// Runs a script with `set -e` and returns its trimmed stdout. `docker` uses the host's own
    /// socket, and the backup passphrase is set.
    fn script(&self, host: &str, script: &str) -> Result<String>;

    /// Repeats a script until it succeeds.
    fn wait_script(&self, host: &str, script: &str) -> Result<String>;

    /// Checks that a script fails and prints `expected`.
    fn script_fails(&self, host: &str, script: &str, expected: &str) -> Result<()>;

    /// Waits until `manager` lists exactly `count` nodes as Ready.
    fn wait_ready_nodes(&self, manager: &str, count: usize) -> Result<()>;
}

impl Commands for Cluster {
    fn cli(&self, host: &str, line: &str) -> Result<String> {
        with_args(&[], line, |args| self.swarm(host, args))
    }

    fn cli_output(&self, host: &str, line: &str) -> Result<Output> {
        with_args(&["swarm"], line, |argv| self.run(host, argv))
    }

    fn try_cli(&self, host: &str, line: &str) -> Result<(Option<i32>, String)> {
        with_args(&["swarm"], line, |argv| self.attempt(host, argv))
    }

    fn try_cli_merged(&self, host: &str, line: &str) -> Result<(Option<i32>, String)> {
        let shell = ["sh", "-c", "exec swarm \"$@\" >&2", "sh"];
        let (code, output) = with_args(&shell, line, |argv| self.attempt(host, argv))?;
        let lines = output.split_inclusive('\n');
        Ok((code, lines.filter(|line| !is_progress(line)).collect()))
    }

    fn cli_fails(&self, host: &str, line: &str, expected: &str) -> Result<()> {
        let (code, output) = self.try_cli_merged(host, line)?;
        ensure!(
            code != Some(0) && output.contains(expected),
            "{line}: {code:?} {output}"
        );
        Ok(())
    }

    fn wait_output(&self, host: &str, line: &str, expected: &str) -> Result<String> {
        wait_until(WAIT_TIMEOUT, &format!("{line} prints {expected:?}"), || {
            let (_, output) = self.try_cli_merged(host, line)?;
            ensure!(output.contains(expected), "{output}");
            Ok(Some(output))
        })
    }

    fn create_service(
        &self,
        host: &str,
        name: &str,
        count: usize,
        line: &str,
    ) -> Result<Vec<TaskLine>> {
        with_args(&[], line, |args| self.service(host, name, count, args))
    }

    fn script(&self, host: &str, script: &str) -> Result<String> {
        let env = "DOCKER_HOST=unix:///run/swarm/docker.sock SWARM_PASSPHRASE=sesame";
        let script = format!("set -e; export {env}\n{script}");
        Ok(self.host_sh(host, &script)?.trim().to_owned())
    }

    fn wait_script(&self, host: &str, script: &str) -> Result<String> {
        wait_until(WAIT_TIMEOUT, script, || self.script(host, script).map(Some))
    }

    fn script_fails(&self, host: &str, script: &str, expected: &str) -> Result<()> {
        let output = self.script(host, &format!("! ({script}) 2>&1"))?;
        ensure!(output.contains(expected), "{script}: {output}");
        Ok(())
    }

    fn wait_ready_nodes(&self, manager: &str, count: usize) -> Result<()> {
        let script = format!("swarm node ls >&2; [ $(swarm node ls | grep -c Ready) = {count} ]");
        self.wait_script(manager, &script).map(drop)
    }
}

/// Returns whether the line is one such as "Checking the network (5s)".
fn is_progress(line: &str) -> bool {
    let elapsed = line
        .strip_suffix("s)\n")
        .and_then(|line| line.rsplit_once(" ("));
    elapsed.is_some_and(|(_, seconds)| seconds.parse::<u32>().is_ok())
}

/// Quotes `argument` so that it stays one argument in a command line.
pub(crate) fn quote(argument: &str) -> String {
    format!("'{}'", argument.replace('\'', r"'\''"))
}

/// Calls `run` with `prefix` followed by the arguments in `line`. Nothing is expanded.
fn with_args<T>(prefix: &[&str], line: &str, run: impl FnOnce(&[&str]) -> Result<T>) -> Result<T> {
    let words = shlex::split(line).with_context(|| format!("unclosed quote in {line}"))?;
    let mut args: Vec<&str> = prefix.to_vec();
    args.extend(words.iter().map(String::as_str));
    run(&args)
}
