//! Runs shell scripts of `docker` commands against an engine and records the output.
//!
//! The scripts are in `tests/cases/docker`. Each starts in an empty directory, with `docker`
//! pointing at the engine under test and `$IMAGES` set to the registry's address. `await VALUE
//! COMMAND…` repeats the command until it prints the value or times out.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use swarm_lab::{REGISTRY, wait_until};

use super::cluster_script::Script;
use super::facts::Facts;
use super::normalizer::{self, Normalizer};

/// Timeout for an `await` directive.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of one command in seconds, as an argument for `timeout`.
const LIMIT: &str = "60";

/// A shell environment that points at one engine.
#[derive(Debug)]
pub struct Terminal {
    /// The engine's API socket.
    pub socket: PathBuf,
    /// A directory that the engine's host sees at the same path.
    pub dir: PathBuf,
    /// Address of the engine's host.
    pub addr: String,
    /// Name of the engine's host.
    pub host: String,
}

impl Terminal {
    /// Runs one shell command.
    ///
    /// # Errors
    /// Fails if there is no shell.
    pub fn line(&self, line: &str) -> Result<Output> {
        let output = Command::new("timeout")
            .args([LIMIT, "sh", "-c", line])
            .current_dir(&self.dir)
            .env("DOCKER_HOST", format!("unix://{}", self.socket.display()))
            // The newest version that Debian's engine supports.
            .env("DOCKER_API_VERSION", "1.41")
            .env("DOCKER_CONFIG", self.dir.join(".docker"))
            .env("DOCKER_CLI_HINTS", "false")
            .env("IMAGES", REGISTRY)
            .env("ADDR", &self.addr)
            .env("TZ", "UTC")
            .stdin(Stdio::null())
            .output();
        output.with_context(|| format!("running {line}"))
    }

    /// Runs a command that must succeed, and returns its standard output.
    ///
    /// # Errors
    /// Fails if the command fails; the error includes its standard error.
    pub fn run_checked(&self, line: &str) -> Result<String> {
        let output = self.line(line)?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{line}: {}", stderr.trim());
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    /// Gives the engine the images of the scripts: busybox and nginx, by their short names only.
    ///
    /// # Errors
    /// Fails if the registry does not have them.
    pub fn prepare(&self) -> Result<()> {
        fs::create_dir_all(&self.dir)?;
        for image in ["busybox", "nginx"] {
            self.run_checked(&format!("docker pull -q $IMAGES/{image}"))?;
            self.run_checked(&format!("docker tag $IMAGES/{image} {image}"))?;
            self.run_checked(&format!("docker rmi $IMAGES/{image}"))?;
        }
        // Create the resources that persist after the first container, so they are not seen as
        // leaks.
        self.run_checked("docker run --rm -p 9999:80 busybox true")?;
        Ok(())
    }

    /// Removes everything that a script created, except images.
    ///
    /// # Errors
    /// Fails if the engine does not answer any more.
    pub fn clear(&self) -> Result<()> {
        for line in [
            "docker swarm leave --force 2>/dev/null || true",
            "docker ps -aq | xargs -r docker rm -fv",
            "docker volume ls -q | xargs -r docker volume rm",
            "docker network ls -qf type=custom | xargs -r docker network rm",
        ] {
            self.run_checked(line)?;
        }
        fs::remove_dir_all(&self.dir)?;
        Ok(fs::create_dir_all(&self.dir)?)
    }
}

/// The raw outputs of one script on one engine.
#[derive(Debug)]
pub struct Transcript {
    /// Engine-specific words and their placeholders.
    own: Vec<(String, &'static str)>,
    /// Each command with its output.
    lines: Vec<(String, Output)>,
}

/// Runs a script.
///
/// # Errors
/// Fails if a command cannot be started or an `await` times out.
pub fn run(script: &Script, terminal: &Terminal) -> Result<Transcript> {
    let own = [
        (terminal.dir.to_string_lossy().into_owned(), "(here)"),
        (terminal.socket.to_string_lossy().into_owned(), "(socket)"),
        (terminal.addr.clone(), "(address)"),
        (terminal.host.clone(), "(host)"),
    ];
    let root = terminal.run_checked("docker info --format '{{.DockerRootDir}}'")?;
    // Replacement order matters: the root contains the host name, and may contain the working
    // directory.
    let [here, socket, addr, host] = own;
    let own = vec![here, socket, (root, "(root)"), addr, host];
    let mut lines = Vec::new();
    for (number, line) in script.lines.iter().enumerate() {
        if let Some(awaited) = line.strip_prefix("await ") {
            let (value, command) = awaited
                .split_once(' ')
                .with_context(|| format!("await VALUE COMMAND: {line}"))?;
            wait_until(WAIT_TIMEOUT, &format!("it is {value}"), || {
                Ok((terminal.run_checked(command)? == value).then_some(()))
            })
            .with_context(|| line.clone())?;
            continue;
        }
        lines.push((format!("{:02} {line}", number + 1), terminal.line(line)?));
    }
    Ok(Transcript { own, lines })
}

/// Normalizes the outputs of two engines for comparison.
///
/// # Errors
/// Fails only if a built-in regular expression is invalid.
pub fn comparable(one: &Transcript, other: &Transcript) -> Result<[Facts; 2]> {
    let both = &one.identifiers()? & &other.identifiers()?;
    Ok([one.facts(&both)?, other.facts(&both)?])
}

impl Transcript {
    /// Returns all ID-like strings in the outputs.
    fn identifiers(&self) -> Result<BTreeSet<String>> {
        let mut found = BTreeSet::new();
        for (_, output) in &self.lines {
            for text in [&output.stdout, &output.stderr] {
                found.extend(normalizer::identifiers(&String::from_utf8_lossy(text))?);
            }
        }
        Ok(found)
    }

    /// Normalizes the outputs. `both` holds the ID-like strings that both engines print.
    fn facts(&self, both: &BTreeSet<String>) -> Result<Facts> {
        let mut normalizer = Normalizer::new(self.own.clone(), both)?;
        let mut facts = Facts::new();
        for (key, output) in &self.lines {
            normalizer.next_line();
            let status = output
                .status
                .code()
                .map_or("none".to_owned(), |code| code.to_string());
            facts.insert(format!("{key} / status"), status);
            let stderr = normalizer.text(&String::from_utf8_lossy(&output.stderr));
            // Newer engines print the same messages in lower case.
            let stderr = stderr.to_lowercase();
            facts.insert(format!("{key} / stderr"), stderr);
            let printed = String::from_utf8_lossy(&output.stdout);
            match serde_json::from_str(&printed) {
                Ok(value @ (Value::Array(_) | Value::Object(_))) => {
                    for (path, value) in leaves(&value) {
                        facts.insert(format!("{key} / {path}"), normalizer.text(&value));
                    }
                }
                _ => {
                    facts.insert(format!("{key} / stdout"), normalizer.text(&printed));
                }
            }
        }
        Ok(facts)
    }
}

/// Flattens JSON into values by path, so that each differing value is one difference.
fn leaves(value: &Value) -> BTreeMap<String, String> {
    fn walk(path: &str, value: &Value, found: &mut BTreeMap<String, String>) {
        match value {
            Value::Object(fields) if !fields.is_empty() => {
                // Storage paths are an implementation detail.
                for (name, value) in fields.iter().filter(|(name, _)| *name != "GraphDriver") {
                    walk(&format!("{path}.{name}"), value, found);
                }
            }
            Value::Array(items) if items.iter().any(Value::is_object) => {
                for (number, value) in items.iter().enumerate() {
                    walk(&format!("{path}[{number}]"), value, found);
                }
            }
            Value::Array(items) if path.ends_with(".ContainerSpec.Env") => {
                // The client's `service update --env-add` writes them in another order each time.
                let mut items: Vec<String> = items.iter().map(Value::to_string).collect();
                items.sort();
                found.insert(path.to_owned(), format!("[{}]", items.join(",")));
            }
            _ => {
                found.insert(path.to_owned(), value.to_string());
            }
        }
    }
    let mut found = BTreeMap::new();
    walk("", value, &mut found);
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_of_a_service_are_compared_without_their_order() {
        let spec = |env: [&str; 2]| serde_json::json!({"ContainerSpec": {"Env": env}});
        assert_eq!(leaves(&spec(["A=1", "B=2"])), leaves(&spec(["B=2", "A=1"])));
        assert_ne!(leaves(&spec(["A=1", "B=2"])), leaves(&spec(["A=1", "B=3"])));
    }

    #[test]
    fn values_of_json_are_compared_one_by_one() {
        let value = serde_json::json!([{"A": {"b": [1, 2], "c": {}}, "D": [{"e": null}]}]);
        let found: Vec<(String, String)> = leaves(&value).into_iter().collect();
        let expected = [
            ("[0].A.b", "[1,2]"),
            ("[0].A.c", "{}"),
            ("[0].D[0].e", "null"),
        ];
        assert_eq!(
            found,
            expected.map(|(path, value)| (path.to_owned(), value.to_owned()))
        );
    }
}
