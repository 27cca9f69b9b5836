//! Checks the crate graph against the "Crates" table of ARCHITECTURE.md, and against the code.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde::Deserialize;

/// Product crates by name.
type Graph = BTreeMap<String, Crate>;

#[derive(Debug, PartialEq)]
struct Crate {
    /// Path relative to the repository root.
    dir: PathBuf,
    /// Direct dependencies within the workspace, except those of tests.
    dependencies: BTreeSet<String>,
}

#[test]
fn the_crate_table_matches_the_manifests() {
    let documented = table(&fs::read_to_string(root().join("ARCHITECTURE.md")).unwrap());
    let actual = workspace();
    let names: BTreeSet<_> = documented.keys().chain(actual.keys()).collect();
    let mut differences = Vec::new();
    for name in names {
        let (row, manifest) = (documented.get(name), actual.get(name));
        if row != manifest {
            differences.push(format!("{name}\n  table: {row:?}\n  cargo: {manifest:?}"));
        }
    }
    assert!(
        differences.is_empty(),
        "the crate table in ARCHITECTURE.md differs from the manifests:\n{}",
        differences.join("\n")
    );
}

#[test]
fn the_dashboard_and_the_cli_do_not_depend_on_the_agent() {
    let graph = workspace();
    let mut chains = vec![vec!["swarm-dashboard"], vec!["swarm"]];
    while let Some(chain) = chains.pop() {
        let last = &graph[chain[chain.len() - 1]];
        assert!(!last.dir.starts_with("agent"), "{}", chain.join(" -> "));
        for next in &last.dependencies {
            chains.push([&chain[..], &[next.as_str()]].concat());
        }
    }
}

#[test]
fn every_dependency_is_used() {
    let mut unused = Vec::new();
    for package in metadata().packages {
        let read = |name| code(&package.manifest_path.with_file_name(name));
        let (library, script) = (read("src"), read("build.rs"));
        let tests = read("tests") + &read("benches") + &read("examples") + &library;
        for dependency in &package.dependencies {
            let code = match dependency.kind.as_deref() {
                // These only enable features.
                _ if [&package.name, &dependency.name]
                    .iter()
                    .any(|it| *it == "workspace-hack") =>
                {
                    continue;
                }
                Some("dev") if dependency.features == ["testing"] => continue,
                Some("dev") => &tests,
                Some(_) => &script,
                None => &library,
            };
            let name = match dependency.name.as_str() {
                "swarm" => "swarm_cli".to_owned(),
                "swarmd" => "swarm_daemon".to_owned(),
                "md-5" => "md5".to_owned(),
                "rustls-webpki" => "webpki".to_owned(),
                name => name.replace('-', "_"),
            };
            let is_path =
                |(at, _)| !code[..at].ends_with(|c: char| c == '_' || c.is_alphanumeric());
            if !code.match_indices(&format!("{name}::")).any(is_path)
                && !code.contains(&format!("use {name} as"))
            {
                unused.push(format!("{}: {}", package.name, dependency.name));
            }
        }
    }
    assert!(unused.is_empty(), "unused dependencies: {unused:#?}");
}

#[test]
fn table_rows_are_parsed() {
    let graph = table(
        "## Crates\n\n| Directory | Crate | Responsibility | Depends on |\n|---|---|---|---|\n\
         | `a/` | `swarm-a` | A | none |\n\
         | `a/b/` | `swarm-b` | B | a |\n\
         | `c/` | `swarmd` | C | all of the above |\n\
         | `d/` | `swarm` | D | a, b |\n\
         ## Next\n| `e/` | `swarm-e` | E | none |\n",
    );
    assert_eq!(graph.len(), 4);
    assert_eq!(graph["swarm-b"].dir, Path::new("a/b"));
    assert!(graph["swarm-a"].dependencies.is_empty());
    let both = BTreeSet::from(["swarm-a", "swarm-b"].map(str::to_owned));
    assert_eq!(graph["swarmd"].dependencies, both);
    assert_eq!(graph["swarm"].dependencies, both);
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// Parses the table in the "Crates" section.
fn table(page: &str) -> Graph {
    let section = page.lines().skip_while(|line| *line != "## Crates").skip(1);
    let section = section.take_while(|line| !line.starts_with("## "));
    let mut graph = Graph::new();
    for row in section.filter(|line| line.starts_with("| `")) {
        let cells = row.trim_matches('|').split('|');
        let cells: Vec<_> = cells.map(|cell| cell.trim_matches([' ', '`'])).collect();
        let [dir, name, .., dependencies] = cells[..] else {
            panic!("too few columns: {row}");
        };
        let dependencies = match dependencies {
            "none" => BTreeSet::new(),
            "all of the above" => graph.keys().cloned().collect(),
            list => list
                .split(", ")
                .map(|name| format!("swarm-{name}"))
                .collect(),
        };
        let dir = dir.into();
        graph.insert(name.to_owned(), Crate { dir, dependencies });
    }
    graph
}

#[derive(Deserialize)]
struct Metadata {
    workspace_root: PathBuf,
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    manifest_path: PathBuf,
    dependencies: Vec<Dependency>,
}

#[derive(Deserialize)]
struct Dependency {
    name: String,
    /// "dev" or "build"; `None` for a normal dependency.
    kind: Option<String>,
    /// Set for a crate of this repository.
    path: Option<PathBuf>,
    features: Vec<String>,
}

fn metadata() -> Metadata {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--no-deps", "--offline", "--format-version=1"])
        .current_dir(root())
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "cargo metadata failed: {stderr}");
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Returns the Rust code at or below `path`, with the files that it includes by `#[path]`.
fn code(path: &Path) -> String {
    if let Ok(entries) = fs::read_dir(path) {
        return entries.map(|entry| code(&entry.unwrap().path())).collect();
    }
    let text = fs::read_to_string(path).unwrap_or_default();
    let lines = text
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"));
    let expand = |line: &str| match line.strip_prefix("#[path = \"") {
        Some(rest) => code(&path.with_file_name(rest.trim_end_matches("\"]"))),
        None => format!("{line}\n"),
    };
    lines.map(expand).collect()
}

/// Returns the workspace's crates, except those under `tests/`.
fn workspace() -> Graph {
    let metadata = metadata();
    let mut graph = Graph::new();
    for package in metadata.packages {
        let dir = package.manifest_path.parent().unwrap();
        let dir = dir
            .strip_prefix(&metadata.workspace_root)
            .unwrap()
            .to_owned();
        let dependencies = package
            .dependencies
            .into_iter()
            .filter(|used| used.path.is_some() && used.kind.as_deref() != Some("dev"))
            .map(|used| used.name)
            .collect();
        if !dir.starts_with("tests") {
            graph.insert(package.name, Crate { dir, dependencies });
        }
    }
    graph
}
