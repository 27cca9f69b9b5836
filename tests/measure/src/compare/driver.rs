//! Drivers that run a case on an engine. Each engine or interface implements [`Driver`]; the rest
//! of the comparison is shared.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};

use super::case::Case;

/// How a container has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Termination {
    /// Exited, with the exit status and the engine's message.
    Exited(i32, String),
    /// Its program was never started, for this reason.
    NotStarted(String),
    /// Stopped, and the engine no longer has a record of it.
    Gone,
    /// Still running or pending when the case timed out.
    TimedOut,
}

/// An engine.
pub trait Driver: Sync {
    /// Display name, also used as the directory name for its facts.
    fn name(&self) -> &'static str;

    /// Starts a case without waiting. `mount` holds the probe and is mounted at [`PROBE_DIR`].
    ///
    /// # Errors
    /// Fails if the engine rejects the request; the error is its message.
    fn start(&self, case: &Case, mount: &std::path::Path) -> Result<()>;

    /// Returns the cases in `running` that have ended.
    ///
    /// # Errors
    /// Fails if the engine does not answer.
    fn ended(&self, running: &[&Case]) -> Result<Vec<(String, Termination)>>;

    /// Requests a graceful stop without waiting for it.
    ///
    /// # Errors
    /// Fails if the engine rejects the request.
    fn stop(&self, case: &Case) -> Result<()>;

    /// Returns the container's standard output and standard error.
    ///
    /// # Errors
    /// Fails if the logs are unavailable.
    fn output(&self, case: &Case) -> Result<(String, String)>;

    /// Removes the case's container or service.
    ///
    /// # Errors
    /// Fails if the engine rejects the request.
    fn remove(&self, case: &Case) -> Result<()>;
}

/// Directory in the container that holds the probe and its output.
pub const PROBE_DIR: &str = "/.probe";

/// Factory for a CLI command without arguments.
pub type Client = Box<dyn Fn() -> Result<Command> + Sync + Send>;

/// Runs a command that must succeed, and returns its standard output and standard error.
pub(super) fn call(client: &Client, args: &[String]) -> Result<(String, String)> {
    let output = client()?.args(args).stdin(Stdio::null()).output()?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    ensure!(output.status.success(), "{}", text(&output.stderr).trim());
    Ok((text(&output.stdout), text(&output.stderr)))
}

fn words(words: &[&str]) -> Vec<String> {
    words.iter().map(|&word| word.to_owned()).collect()
}

/// Builds the arguments that `run` and `service create` share.
fn common(
    case: &Case,
    mount: &std::path::Path,
    flags: Vec<String>,
    image: &str,
) -> Result<Vec<String>> {
    let mut args = vec![
        "--mount".to_owned(),
        format!("type=bind,src={},dst={PROBE_DIR}", mount.display()),
    ];
    if !case.own_entrypoint {
        args.extend(["--entrypoint".to_owned(), format!("{PROBE_DIR}/probe")]);
    }
    args.extend(flags);
    args.push(image.to_owned());
    args.extend(case.args()?);
    Ok(args)
}

/// Runs cases with `docker run`, translating their service flags.
pub struct Containers {
    /// Docker's client.
    pub client: Client,
    /// A user-defined network. Docker provides its DNS server only there; `swarm` always does.
    pub network: &'static str,
    /// Prefix of image names: "HOST:PORT/".
    pub registry: String,
}

/// Flags that `run` calls by another name.
const RUN: &[(&str, &str)] = &[
    ("--limit-memory", "--memory"),
    ("--limit-cpu", "--cpus"),
    ("--limit-pids", "--pids-limit"),
    ("--reserve-memory", "--memory-reservation"),
    ("--host", "--add-host"),
    ("--group", "--group-add"),
    ("--container-label", "--label"),
    ("--dns-option", "--dns-option"),
];

/// Translates a `service create` flag to its `run` equivalent.
fn for_run(flag: &str) -> Result<String> {
    let (name, value) = flag
        .split_once('=')
        .map_or((flag, None), |(name, value)| (name, Some(value)));
    let name = RUN
        .iter()
        .find(|(service, _)| *service == name)
        .map_or(name, |(_, run)| run);
    let value = match (name, value) {
        ("--stop-grace-period", Some(time)) => {
            let seconds = time
                .strip_suffix('s')
                .context("a grace period is written as =5s")?;
            return Ok(format!("--stop-timeout={seconds}"));
        }
        ("--stop-grace-period", None) => bail!("a grace period is written as =5s"),
        (_, value) => value,
    };
    Ok(value.map_or(name.to_owned(), |value| format!("{name}={value}")))
}

impl Driver for Containers {
    fn name(&self) -> &'static str {
        "docker"
    }

    fn start(&self, case: &Case, mount: &std::path::Path) -> Result<()> {
        let mut args = words(&[
            "run",
            "--detach",
            "--name",
            &case.name,
            "--network",
            self.network,
        ]);
        let flags = case.flags()?;
        let flags: Result<Vec<String>> = flags.iter().map(|flag| for_run(flag)).collect();
        args.extend(common(
            case,
            mount,
            flags?,
            &format!("{}{}", self.registry, case.image),
        )?);
        call(&self.client, &args).map(drop)
    }

    fn ended(&self, running: &[&Case]) -> Result<Vec<(String, Termination)>> {
        let format =
            "{{.Name}}|{{.State.Status}}|{{.State.ExitCode}}|{{.State.OOMKilled}}|{{.State.Error}}";
        let mut args = words(&["inspect", "--type=container", "--format", format]);
        args.extend(running.iter().map(|case| case.name.clone()));
        let (text, _) = call(&self.client, &args)?;
        let parse = |line: &str| {
            let parts: Vec<&str> = line.splitn(5, '|').collect();
            let [name, "exited" | "dead", status, killed, error] = parts[..] else {
                return None;
            };
            let killed = if killed == "true" {
                "out of memory "
            } else {
                ""
            };
            let ending = Termination::Exited(status.parse().ok()?, format!("{killed}{error}"));
            Some((name.trim_start_matches('/').to_owned(), ending))
        };
        Ok(text.lines().filter_map(parse).collect())
    }

    fn stop(&self, case: &Case) -> Result<()> {
        client_in_background(&self.client, &["stop", &case.name])
    }

    fn output(&self, case: &Case) -> Result<(String, String)> {
        call(&self.client, &words(&["logs", &case.name]))
    }

    fn remove(&self, case: &Case) -> Result<()> {
        call(
            &self.client,
            &words(&["rm", "--force", "--volumes", &case.name]),
        )
        .map(drop)
    }
}

/// `service create`, of Docker or of `swarm`.
pub struct Services {
    /// Display name and directory name.
    pub name: &'static str,
    /// The client program.
    pub client: Client,
    /// Prefix of image names: "HOST:PORT/".
    pub registry: String,
    /// Returns the arguments that print the logs of a service's only task.
    pub logs: fn(&str) -> Vec<String>,
}

impl Driver for Services {
    fn name(&self) -> &'static str {
        self.name
    }

    fn start(&self, case: &Case, mount: &std::path::Path) -> Result<()> {
        let mut args = words(&[
            "service",
            "create",
            "--detach",
            "--restart-condition=none",
            "--name",
            &case.name,
        ]);
        let image = format!("{}{}", self.registry, case.image);
        args.extend(common(case, mount, case.flags()?, &image)?);
        call(&self.client, &args).map(drop)
    }

    fn ended(&self, running: &[&Case]) -> Result<Vec<(String, Termination)>> {
        let mut args = words(&[
            "service",
            "ps",
            "--no-trunc",
            "--format",
            "{{.Name}}|{{.CurrentState}}|{{.Error}}",
        ]);
        args.extend(running.iter().map(|case| case.name.clone()));
        let (text, _) = call(&self.client, &args)?;
        let parse = |line: &str| {
            let parts: Vec<&str> = line.splitn(3, '|').collect();
            let [name, state, error] = parts[..] else {
                return None;
            };
            let exit_code = error
                .split("non-zero exit (")
                .nth(1)
                .and_then(|text| text.split([')', ':']).next());
            let status = exit_code.and_then(|number| number.parse().ok());
            let error = error.trim_matches('"').to_owned();
            let ending = match (state.split(' ').next()?, status) {
                ("Complete" | "Shutdown", status) => {
                    Some(Termination::Exited(status.unwrap_or(0), error))
                }
                ("Failed", Some(status)) => Some(Termination::Exited(status, error)),
                ("Failed" | "Rejected" | "Orphaned", _) => Some(Termination::NotStarted(error)),
                // The task would stay pending until another node joins.
                ("Pending", _) if error.contains("no suitable node") => {
                    Some(Termination::NotStarted(error))
                }
                _ => None,
            };
            let name = name
                .rsplit_once('.')
                .map_or(name, |(service, _)| service)
                .to_owned();
            Some((name, ending))
        };
        let tasks: Vec<(String, Option<Termination>)> = text.lines().filter_map(parse).collect();
        let gone = running
            .iter()
            .filter(|case| case.stop && !tasks.iter().any(|(name, _)| *name == case.name))
            .map(|case| (case.name.clone(), Termination::Gone));
        let gone: Vec<_> = gone.collect();
        Ok(tasks
            .into_iter()
            .filter_map(|(name, ending)| Some((name, ending?)))
            .chain(gone)
            .collect())
    }

    fn stop(&self, case: &Case) -> Result<()> {
        call(
            &self.client,
            &words(&["service", "scale", "--detach", &format!("{}=0", case.name)]),
        )
        .map(drop)
    }

    fn output(&self, case: &Case) -> Result<(String, String)> {
        call(&self.client, &(self.logs)(&case.name))
    }

    fn remove(&self, case: &Case) -> Result<()> {
        call(&self.client, &words(&["service", "rm", &case.name])).map(drop)
    }
}

/// Spawns a command that blocks until a container exits, without waiting for it.
fn client_in_background(client: &Client, args: &[&str]) -> Result<()> {
    let mut child = client()?
        .args(args)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    std::thread::spawn(move || child.wait());
    Ok(())
}

/// Returns the host directory for one case's probe and output.
#[must_use]
pub fn place(root: &std::path::Path, driver: &dyn Driver, case: &Case) -> PathBuf {
    root.join(driver.name()).join(&case.name)
}

#[cfg(test)]
mod tests {
    use super::for_run;

    #[test]
    fn service_flags_translate_to_run_flags() {
        let translated = |flag| for_run(flag).unwrap_or_default();
        assert_eq!(translated("--limit-memory=64m"), "--memory=64m");
        assert_eq!(translated("--host"), "--add-host");
        assert_eq!(translated("--stop-grace-period=2s"), "--stop-timeout=2");
        assert_eq!(translated("--env=A=b"), "--env=A=b");
        assert_eq!(translated("a value"), "a value");
    }
}
