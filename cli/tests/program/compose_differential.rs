//! Compares `swarm stack config` with Compose and `docker stack config` on generated projects.
//!
//! `SWARM_COMPOSE_CASES` sets the number of projects, and `SWARM_COMPOSE_SEED` the first seed.

#![allow(clippy::unwrap_used)]

mod generate;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use generate::{Project, SHELL};
use serde_json::{Value, json};

/// Where `tests/install` puts Compose and `docker`.
const TOOLS: &str = "/var/cache/swarm-lab/conda/bin";

/// The output of a program that accepted a project.
struct Output {
    text: String,
    warnings: String,
}

/// Runs a program in `dir`. Fails with its error message if it rejects the project.
fn run(program: &Path, args: &[&str], dir: &Path) -> Result<Output, String> {
    let mut command = Command::new(program);
    command.args(args).current_dir(dir).env_clear().envs(SHELL);
    let output = command.env("HOME", dir).output();
    let output = output.unwrap_or_else(|error| {
        panic!(
            "cannot run {}: {error}; run tests/install",
            program.display()
        )
    });
    let warnings = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!warnings.contains("panicked at"), "{warnings}");
    let text = String::from_utf8(output.stdout).unwrap();
    if output.status.success() {
        Ok(Output { text, warnings })
    } else {
        Err(warnings)
    }
}

fn stack_config(program: &Path, files: &[&str], dir: &Path) -> Result<Output, String> {
    let mut args = vec!["stack", "config"];
    args.extend(files.iter().flat_map(|file| ["-c", file]));
    run(program, &args, dir)
}

fn swarm(files: &[&str], dir: &Path) -> Result<Output, String> {
    stack_config(Path::new(env!("CARGO_BIN_EXE_swarm")), files, dir)
}

fn compose(files: &[&str], dir: &Path) -> Result<Output, String> {
    let mut args = vec!["--project-name", "stack"];
    args.extend(files.iter().flat_map(|file| ["-f", file]));
    args.extend(["config", "--format", "json"]);
    run(&Path::new(TOOLS).join("docker-compose"), &args, dir)
}

/// Returns the generated values of the service, by key path. `dollar` is how the program prints a
/// dollar sign.
fn values(output: &Output, dollar: &str) -> BTreeMap<String, Value> {
    // The extension keys come last in YAML, and may hold numbers that JSON cannot represent.
    let yaml = output.text.split_inclusive('\n');
    let yaml: String = yaml.take_while(|line| !line.starts_with("x-")).collect();
    let parsed = serde_json::from_str(&output.text);
    let model: Value = parsed.unwrap_or_else(|_| serde_saphyr::from_str(&yaml).unwrap());
    let service = &model["services"]["web"];
    let plain = |value: &Value| match value.as_str() {
        Some(text) => json!(text.replace(dollar, "$")),
        None => value.clone(),
    };
    let mut values = BTreeMap::new();
    for key in ["environment", "labels"] {
        for (name, value) in service[key].as_object().into_iter().flatten() {
            values.insert(format!("{key}.{name}"), plain(value));
        }
    }
    let words = service["command"].as_array().into_iter().flatten();
    values.insert("command".to_owned(), words.map(plain).collect());
    values
}

fn differences(ours: &BTreeMap<String, Value>, theirs: &BTreeMap<String, Value>) -> Vec<String> {
    let keys = ours
        .keys()
        .chain(theirs.keys().filter(|key| !ours.contains_key(*key)));
    keys.filter(|key| ours.get(*key) != theirs.get(*key))
        .map(|key| {
            format!(
                "{key}: {:?} here, {:?} there",
                ours.get(key),
                theirs.get(key)
            )
        })
        .collect()
}

/// Returns the values that `docker stack config` reads differently, unless a warning names it.
fn silent_differences(files: &[&str], dir: &Path) -> Vec<String> {
    let docker = stack_config(&Path::new(TOOLS).join("docker"), files, dir);
    match (swarm(files, dir), docker) {
        (Ok(ours), Ok(docker)) if !ours.warnings.contains("`docker stack deploy`") => {
            differences(&values(&ours, "$$"), &values(&docker, "$"))
        }
        _ => Vec::new(),
    }
}

/// Checks one project. Returns whether Compose accepted it, so that its values were compared.
fn check(project: &Project) -> Result<bool, String> {
    let dir = tempfile::tempdir().unwrap();
    let (dir, files) = (dir.path(), &project.compose_files);
    for (name, data) in &project.files {
        std::fs::write(dir.join(name), data).unwrap();
    }
    // Compose reads a stray "=" or ":" as a variable without a name, which no engine accepts.
    let is_usable = |output: &Output| !values(output, "$$").contains_key("environment.");
    let compose = compose(files, dir).ok().filter(is_usable);
    let docker = stack_config(&Path::new(TOOLS).join("docker"), files, dir).ok();
    let ours = match swarm(files, dir) {
        Ok(ours) => ours,
        Err(_) if compose.is_none() && docker.is_none() => return Ok(false),
        // Only Docker takes an invalid environment file literally, or does not read it at all.
        Err(error) if compose.is_none() && error.contains("env:") => return Ok(false),
        Err(error) => return Err(format!("only swarm rejects the project: {error}")),
    };
    let read = values(&ours, "$$");
    if let Some(compose) = &compose {
        let differences = differences(&read, &values(compose, "$$"));
        if !differences.is_empty() {
            return Err(format!("differs from Compose: {differences:#?}"));
        }
    }
    if docker.is_some() && !silent_differences(files, dir).is_empty() {
        // Environment files are read as in Compose, without a warning. Nothing else may differ.
        for name in project
            .files
            .iter()
            .map(|it| it.0)
            .filter(|it| it.ends_with("env"))
        {
            std::fs::write(dir.join(name), "").unwrap();
        }
        let differences = silent_differences(files, dir);
        if !differences.is_empty() {
            return Err(format!("differs silently from Docker: {differences:#?}"));
        }
    }
    // The output of Compose and our own output must each give the same values again.
    for output in compose.iter().chain([&ours]) {
        let elsewhere = tempfile::tempdir().unwrap();
        std::fs::write(elsewhere.path().join("output"), &output.text).unwrap();
        let again = swarm(&["output"], elsewhere.path());
        let again = again.map_err(|error| format!("{error} in\n{}", output.text))?;
        if values(&again, "$$") != read {
            return Err(format!("{}\nis read as\n{}", output.text, again.text));
        }
    }
    Ok(compose.is_some())
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |value| value.parse().unwrap())
}

#[test]
#[ignore = "needs Compose and docker"]
fn generated_projects_are_read_as_compose_and_docker_read_them() {
    let first = setting("SWARM_COMPOSE_SEED", 1);
    let cases = setting("SWARM_COMPOSE_CASES", 60);
    let (mut compared, mut failures) = (0, Vec::new());
    for seed in first..first + cases {
        let project = Project::generate(seed);
        match check(&project) {
            Ok(is_compared) => compared += u64::from(is_compared),
            Err(failure) => failures.push(format!("seed {seed}: {failure}\n{project}")),
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(
        compared >= cases / 3,
        "Compose accepted only {compared} of {cases} projects"
    );
}
