//! Runs cases with Docker Engine and with `swarm`, and prints the differences visible inside the
//! containers. `tests/compare` builds and runs this program.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use clap::Parser;
use regex::Regex;
use serde_json::{from_value, json};
use swarm_lab::{IMAGE_DIR, REGISTRY};
use swarm_measure::compare::case::{self, Case};
use swarm_measure::compare::cluster_script::{self, Script};
use swarm_measure::compare::compose::{self, Stack};
use swarm_measure::compare::driver::{Client, Containers, Driver, Services};
use swarm_measure::compare::facts::{Difference, ENDS, Reason, differences, reasons};
use swarm_measure::compare::shell_script::{self, Terminal};
use swarm_measure::compare::tally::Tally;
use swarm_measure::compare::{Outcome, kernel, run, task_calls, updates};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};
use swarm_tests::engine::{self, Engine};
use swarm_tests::oci::{archive, images, samples};

/// Run the same images and flags with Docker Engine and `swarm`, and print the differences
#[derive(Parser)]
struct Args {
    /// Case names, with `*` as a wildcard (default: all except slow cases); with --compose, files
    cases: Vec<String>,
    /// Only the short selection, which takes three minutes at most
    #[arg(long, conflicts_with = "cases")]
    quick: bool,
    /// Run the CLI scripts against three-node clusters instead of the cases
    #[arg(long, conflicts_with = "quick")]
    talks: bool,
    /// Run the `docker` shell scripts against both engines instead of the cases
    #[arg(long, conflicts_with_all = ["quick", "talks"])]
    docker: bool,
    /// Run generated service updates against three-node clusters instead of the cases
    #[arg(long, conflicts_with_all = ["cases", "quick", "talks", "docker", "list"])]
    updates: bool,
    /// Run generated stacks, or these files, under Docker Compose and on three nodes instead of the cases
    #[arg(long, conflicts_with_all = ["quick", "talks", "docker", "updates"])]
    compose: bool,
    /// Number of generated sequences or stacks, for --updates, --docker and --compose
    #[arg(long, default_value_t = 4)]
    sequences: u64,
    /// Seed of the first generated sequence
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// List the cases and exit
    #[arg(long)]
    list: bool,
    /// Print every fact of the cases, not only what differs
    #[arg(long)]
    facts: bool,
    /// Also print documented differences
    #[arg(long)]
    reasons: bool,
    /// Path of the probe, which collects facts inside the containers
    #[arg(long, env = "SWARM_PROBE")]
    probe: PathBuf,
}

fn main() -> Result<ExitCode> {
    let args = Args::parse();
    let here = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let dir = here.join("cases");
    if args.updates {
        return compare_updates(&args);
    }
    if args.compose {
        return compare_stacks(
            &args,
            &reasons(
                &here.join("cases/docker-differences.md"),
                "## Differences from Compose",
            )?,
        );
    }
    if args.talks {
        return compare_cluster_scripts(
            &args,
            &dir.join("talks"),
            &reasons(&here.join("cases/docker-differences.md"), "")?,
        );
    }
    if args.docker {
        return compare_shell_scripts(
            &args,
            &dir.join("docker"),
            &reasons(
                &here.join("cases/docker-differences.md"),
                "## Differences in the Docker API",
            )?,
        );
    }
    let (mut all, mut images) = (case::read(&dir)?, images::read(&dir)?);
    for path in archive::extra()? {
        add_archive(&path, &mut all, &mut images)?;
    }
    let chosen = choose(&args, &all)?;
    if args.list {
        for case in chosen {
            println!("{:40} {} {}", case.name, case.image, case.flags);
        }
        return Ok(ExitCode::SUCCESS);
    }
    let reasons = reasons(&here.join("cases/docker-differences.md"), "")?;
    make_images(&images, &chosen)?;
    let start = Instant::now();
    let (docker, ours) = both(&chosen, &args.probe)?;
    let mut report = Report::default();
    for case in &chosen {
        let right = right(case, &docker)?;
        let here = &ours[&case.name];
        if args.facts {
            print_facts(case, &right, here);
        }
        let mut unexplained = false;
        let found = differences(&right.facts, &here.facts);
        for difference in &found {
            match reasons
                .iter()
                .position(|reason| reason.explains(&case.name, difference))
            {
                Some(number) => {
                    report.used.insert(number);
                    if args.reasons {
                        println!(
                            "{}: {difference:?}\n    {}",
                            case.name, reasons[number].line
                        );
                    }
                }
                None => {
                    unexplained = true;
                    let messages = [&right.message, &here.message];
                    report.add(case, difference, messages);
                }
            }
        }
        match (found.is_empty(), unexplained) {
            (true, _) => report.equal += 1,
            (false, false) => report.explained += 1,
            (false, true) => report.unexplained += 1,
        }
    }
    report.print();
    let whole = args.cases.is_empty() && !args.quick;
    for (number, reason) in reasons.iter().enumerate() {
        if whole && !report.used.contains(&number) {
            println!(
                "tests/cases/docker-differences.md explains a difference that is not there: {}",
                reason.line
            );
        }
    }
    println!(
        "{} cases in {} s: {} equal, {} different with a reason, {} different without one",
        chosen.len(),
        start.elapsed().as_secs(),
        report.equal,
        report.explained,
        report.unexplained
    );
    Ok(ExitCode::from(u8::from(report.unexplained > 0)))
}

/// Forms a `swarm` cluster on the first three of six hosts, and a Docker Swarm on the others. The
/// first host of each is its manager.
fn two_clusters() -> Result<(Cluster, Vec<Engine>)> {
    let cluster = Cluster::unformed(6)?;
    let hosts = cluster.hosts();
    let (ours, docker) = hosts.split_at(3);
    let swarm = |args: &[&str]| cluster.swarm("h1", args);
    swarm(&["init", "--advertise-addr", cluster.addr("h1")?])?;
    let token = swarm(&["join-token", "-q", "worker"])?;
    let manager = format!("{}:2377", cluster.addr("h1")?);
    for host in &ours[1..] {
        cluster.swarm(host, &["join", "--token", token.trim(), &manager])?;
    }
    let mut cluster = cluster;
    let mut engines = Vec::new();
    for host in docker {
        cluster.stop(host)?;
        engines.push(Engine::start(&cluster, host)?);
    }
    let manager = cluster.addr(&docker[0])?.to_owned();
    engines[0].docker(&["swarm", "init", "--advertise-addr", &manager])?;
    let token = engines[0].docker(&["swarm", "join-token", "-q", "worker"])?;
    for engine in &engines[1..] {
        engine.docker(&[
            "swarm",
            "join",
            "--token",
            token.trim(),
            &format!("{manager}:2377"),
        ])?;
    }
    Ok((cluster, engines))
}

/// Runs generated updates against Docker Swarm and `swarm`, and prints their effects.
fn compare_updates(args: &Args) -> Result<ExitCode> {
    let (cluster, engines) = two_clusters()?;
    // A node that is not ready yet would distort the first spread.
    swarm_lab::wait_until(WAIT_TIMEOUT, "all nodes are ready", || {
        let nodes = cluster.swarm("h1", &["node", "ls"])? + &engines[0].docker(&["node", "ls"])?;
        Ok((nodes.matches(" Ready ").count() == cluster.hosts().len()).then_some(()))
    })?;
    let (docker, ours) = (client_of(&engines[0]), client_of_ours()?);
    let mut worse = 0;
    for offset in 0..args.sequences {
        worse += updates::run(args.seed.wrapping_add(offset), &docker, &ours)?;
    }
    println!(
        "{} sequences: {worse} steps worse than with Docker",
        args.sequences
    );
    Ok(ExitCode::from(u8::from(worse > 0)))
}

/// Runs stacks under Docker Compose and on `swarm`, and prints the differences in what their services read.
fn compare_stacks(args: &Args, reasons: &[Reason]) -> Result<ExitCode> {
    let stacks = selected_stacks(args)?;
    if args.list {
        for stack in &stacks {
            println!("{} {}", stack.name, stack.file(1));
        }
        return Ok(ExitCode::SUCCESS);
    }
    let mut answers = Tally::new(reasons, args.reasons);
    for batch in stacks.chunks(compose::STACKS_PER_LAB) {
        for (stack, (right, here)) in batch.iter().zip(compose::run(batch)?) {
            if args.facts {
                for (fact, content) in &right {
                    println!("{}: {fact}: {content}", stack.name);
                }
            }
            answers.compare(&stack.name, &right, &here);
        }
    }
    Ok(answers.finish())
}

/// Returns the stacks in the given files, or else generated ones.
fn selected_stacks(args: &Args) -> Result<Vec<Stack>> {
    if args.cases.is_empty() {
        let seeds = (0..args.sequences).map(|offset| args.seed.wrapping_add(offset));
        let stacks = seeds.map(|seed| Stack::new(&format!("seed{seed}"), compose::generate(seed)));
        return stacks.collect();
    }
    let read = |path: &Path| {
        let name = path.file_stem().context("not a file")?.to_string_lossy();
        Stack::new(&name, serde_json::from_slice(&fs::read(path)?)?)
    };
    let files = args.cases.iter();
    files
        .map(|path| read(Path::new(path)).with_context(|| path.clone()))
        .collect()
}

/// Runs the cluster scripts against Docker Swarm and `swarm`, and prints the differences.
fn compare_cluster_scripts(args: &Args, dir: &Path, reasons: &[Reason]) -> Result<ExitCode> {
    let chosen = selected_scripts(args, dir)?;
    if args.list {
        return Ok(ExitCode::SUCCESS);
    }
    let (cluster, engines) = two_clusters()?;
    let hosts = cluster.hosts();
    let (ours, docker) = hosts.split_at(3);
    let theirs = client_of(&engines[0]);
    let here = client_of_ours()?;
    let mut answers = Tally::new(reasons, args.reasons);
    for script in &chosen {
        let (right, here) = std::thread::scope(|scope| {
            let right = scope.spawn(|| cluster_script::run(script, &theirs, docker));
            let here = cluster_script::run(script, &here, ours);
            let right = right
                .join()
                .unwrap_or_else(|_| Err(anyhow::anyhow!("it panicked")));
            (right, here)
        });
        let (right, here) = (right.context("docker")?, here.context("swarm")?);
        if args.facts {
            right
                .iter()
                .for_each(|(line, answer)| println!("{line}: {answer}"));
        }
        answers.compare(&script.name, &right, &here);
    }
    Ok(answers.finish())
}

/// Returns the selected scripts in a directory, and prints their names for `--list`.
fn selected_scripts(args: &Args, dir: &Path) -> Result<Vec<Script>> {
    let patterns = patterns(&args.cases)?;
    let mut talks = cluster_script::read(dir)?;
    if args.docker {
        talks.extend((0..args.sequences).map(|it| task_calls::script(args.seed.wrapping_add(it))));
    }
    talks.retain(|script| {
        patterns.is_empty()
            || patterns
                .iter()
                .any(|pattern| pattern.is_match(&script.name))
    });
    ensure!(
        !talks.is_empty(),
        "no script matches; use --list to see the names"
    );
    if args.list {
        for script in &talks {
            println!("{:24} {} lines", script.name, script.lines.len());
        }
    }
    Ok(talks)
}

/// Runs the shell scripts against Docker Engine and `swarmd`. Prints the differences and any kernel
/// resources that `swarmd` leaked.
fn compare_shell_scripts(args: &Args, dir: &Path, reasons: &[Reason]) -> Result<ExitCode> {
    let scripts = selected_scripts(args, dir)?;
    if args.list {
        return Ok(ExitCode::SUCCESS);
    }
    let start = Instant::now();
    let mut cluster = Cluster::unformed(2)?;
    cluster.stop("h2")?;
    let engine = Engine::start(&cluster, "h2")?;
    let terminal = |host: &str, socket: PathBuf| -> Result<Terminal> {
        let terminal = Terminal {
            socket,
            dir: swarm_lab::host_dir(host).join("typed"),
            addr: cluster.addr(host)?.to_owned(),
            host: host.to_owned(),
        };
        terminal.prepare().context(host.to_owned())?;
        Ok(terminal)
    };
    let theirs = terminal("h2", engine.socket().to_owned())?;
    let ours = terminal("h1", swarm_lab::host_dir("h1").join("run/docker.sock"))?;
    let mut answers = Tally::new(reasons, args.reasons);
    for script in &scripts {
        let before = kernel::snapshot(&cluster, "h1")?;
        let execute = |terminal: &Terminal| -> Result<shell_script::Transcript> {
            let answers = shell_script::run(script, terminal);
            let cleared = terminal.clear();
            let answers =
                answers.with_context(|| format!("{} on {}", script.name, terminal.host))?;
            cleared.with_context(|| format!("after {}", script.name))?;
            Ok(answers)
        };
        let (right, here) = std::thread::scope(|scope| {
            let right = scope.spawn(|| execute(&theirs));
            let here = execute(&ours);
            let right = right.join();
            (
                right.unwrap_or_else(|_| Err(anyhow::anyhow!("it panicked"))),
                here,
            )
        });
        match (right, here) {
            (Ok(right), Ok(here)) => {
                let [right, here] = shell_script::comparable(&right, &here)?;
                if args.facts {
                    right
                        .iter()
                        .for_each(|(line, answer)| println!("{line}: {answer}"));
                }
                answers.compare(&script.name, &right, &here);
            }
            (right, here) => {
                for error in [right.err(), here.err()].into_iter().flatten() {
                    answers.fail(&format!("{}: {error:#}", script.name));
                }
            }
        }
        // `swarm leave` stops the node's DNS server, and the next container starts it for good.
        let is_dns_server = |line: &String| line.contains("swarmd names ");
        let may_start = !before.iter().any(is_dns_server);
        let mut leaked = kernel::leaked(&cluster, "h1", &before)?;
        if may_start && let Some(at) = leaked.iter().position(is_dns_server) {
            leaked.remove(at);
        }
        for left in leaked {
            answers.fail(&format!("{}: left in the kernel: {left}", script.name));
        }
    }
    if args.cases.is_empty() {
        let names: Vec<&str> = scripts.iter().map(|script| script.name.as_str()).collect();
        for reason in answers.unused(&names) {
            println!(
                "tests/cases/docker-differences.md explains a difference that is not there: {}",
                reason.line
            );
        }
    }
    let lines: usize = scripts.iter().map(|script| script.lines.len()).sum();
    println!("{lines} commands in {} s", start.elapsed().as_secs());
    Ok(answers.finish())
}

fn client_of(engine: &Engine) -> Client {
    let socket = engine.socket().to_owned();
    Box::new(move || Ok(engine::client(&socket)))
}

fn client_of_ours() -> Result<Client> {
    // The CLI only needs the socket, so it runs outside the host's namespaces.
    let swarm = swarm_lab::bin_dir()?.join("swarm");
    let socket = swarm_lab::host_dir("h1").join("run/swarm.sock");
    Ok(Box::new(move || {
        let mut command = std::process::Command::new(&swarm);
        command.env("SWARM_SOCKET", &socket);
        Ok(command)
    }))
}

fn patterns(names: &[String]) -> Result<Vec<Regex>> {
    let patterns = names.iter().map(|name| {
        let name = regex::escape(name).replace("\\*", ".*");
        Ok(Regex::new(&format!("^{name}$"))?)
    });
    patterns.collect()
}

/// Returns the selected cases, plus the cases that their `like` fields refer to.
fn choose<'a>(args: &Args, all: &'a [Case]) -> Result<Vec<&'a Case>> {
    let patterns = patterns(&args.cases)?;
    let wanted = |case: &&Case| match (args.quick, patterns.is_empty()) {
        (true, _) => case.quick && !case.slow,
        (false, true) => !case.slow,
        (false, false) => patterns.iter().any(|pattern| pattern.is_match(&case.name)),
    };
    let named: BTreeSet<&str> = all
        .iter()
        .filter(wanted)
        .map(|case| case.name.as_str())
        .collect();
    ensure!(
        !named.is_empty(),
        "no such case; `tests/compare --list` prints them"
    );
    let like: BTreeSet<&str> = all
        .iter()
        .filter(|case| named.contains(case.name.as_str()))
        .filter_map(|case| case.like.as_deref())
        .collect();
    Ok(all
        .iter()
        .filter(|case| named.contains(case.name.as_str()) || like.contains(case.name.as_str()))
        .collect())
}

/// Adds a case that compares the files of the first image in an additional archive.
fn add_archive(path: &Path, cases: &mut Vec<Case>, images: &mut Vec<images::Image>) -> Result<()> {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy();
    let words = stem.split(|c: char| !c.is_ascii_alphanumeric());
    let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    // The number keeps names unique, and the whole fits into a service name.
    let name = format!("extra-{:.30}-{}", words.join("-"), cases.len());
    let name = name.to_lowercase().replace("--", "-");
    let mut add = |name: &str, decompress: bool, like: Option<&str>| -> Result<()> {
        images.push(from_value(json!({
            "name": name, "archive": path, "decompress": decompress,
            // Only the probe runs in it.
            "top": {"architecture": "amd64"}, "without": ["variant"],
        }))?);
        let case =
            json!({"name": name, "image": name, "args": "tree", "quick": true, "like": like});
        cases.push(from_value(case)?);
        Ok(())
    };
    let saved = archive::read(path)?;
    if !saved[0].layers.iter().any(archive::Layer::is_zstd) {
        return add(&name, false, None);
    }
    // Debian's engine cannot unpack zstd.
    let plain = format!("{name}-plain");
    add(&plain, true, None)?;
    add(&name, false, Some(&plain))
}

/// Builds the images of the cases, including their base images.
fn make_images(all: &[images::Image], cases: &[&Case]) -> Result<()> {
    let archives = tempfile::tempdir()?;
    let storage = images::Storage::new(&Path::new(IMAGE_DIR).join("registry"), archives.path());
    samples::write(archives.path(), &storage.base_layer("busybox")?)?;
    let mut wanted: BTreeSet<&str> = cases.iter().map(|case| case.image.as_str()).collect();
    for image in all.iter().rev() {
        if wanted.contains(image.name.as_str()) {
            wanted.extend(image.needs());
        }
    }
    for image in all
        .iter()
        .filter(|image| wanted.contains(image.name.as_str()))
    {
        storage
            .make(image)
            .with_context(|| format!("making the image {}", image.name))?;
    }
    Ok(())
}

/// Docker's network.
const NETWORK: &str = "compare";

type Outcomes = BTreeMap<String, Outcome>;

/// Runs the cases with both engines, each on a host of its own, at the same time.
fn both(cases: &[&Case], probe: &Path) -> Result<(Outcomes, Outcomes)> {
    let mut cluster = Cluster::unformed(2)?;
    cluster.stop("h2")?;
    cluster.swarm("h1", &["init", "--advertise-addr", cluster.addr("h1")?])?;
    let engine = Engine::start(&cluster, "h2")?;
    engine.docker(&["network", "create", NETWORK])?;
    let client = || client_of(&engine);
    let registry = format!("{REGISTRY}/");
    let (services, containers): (Vec<&Case>, Vec<&Case>) =
        cases.iter().partition(|case| case.service);
    if !services.is_empty() {
        engine.docker(&["swarm", "init", "--advertise-addr", cluster.addr("h2")?])?;
    }
    let drivers: [(Box<dyn Driver>, Vec<&Case>); 3] = [
        (
            Box::new(Containers {
                client: client(),
                network: NETWORK,
                registry: registry.clone(),
            }),
            containers,
        ),
        (
            Box::new(Services {
                name: "docker-service",
                client: client(),
                registry: registry.clone(),
                logs: |name| {
                    ["service", "logs", "--raw", name]
                        .map(str::to_owned)
                        .to_vec()
                },
            }),
            services,
        ),
        (
            Box::new(Services {
                name: "swarm",
                client: client_of_ours()?,
                registry,
                logs: |name| ["logs".to_owned(), format!("{name}.1")].to_vec(),
            }),
            cases.to_vec(),
        ),
    ];
    // On the file system of the containers, so that the probe is linked and not copied.
    let root = swarm_lab::host_dir("h1").join("probe");
    fs::create_dir_all(&root)?;
    let placed = root.join("probe");
    fs::copy(probe, &placed).with_context(|| format!("copying {}", probe.display()))?;
    let mut results = std::thread::scope(|scope| {
        let threads = drivers.each_ref().map(|(driver, cases)| {
            let (root, placed) = (&root, &placed);
            scope.spawn(move || run(driver.as_ref(), cases, root, placed).context(driver.name()))
        });
        threads
            .map(|thread| {
                thread
                    .join()
                    .unwrap_or_else(|_| Err(anyhow::anyhow!("a driver panicked")))
            })
            .into_iter()
    });
    let mut next = || results.next().context("three drivers")?;
    let (mut docker, services, ours) = (next()?, next()?, next()?);
    docker.extend(services);
    Ok((docker, ours))
}

/// Returns the expected outcome: Docker's, with the case's overrides applied.
fn right(case: &Case, docker: &Outcomes) -> Result<Outcome> {
    let model = case.like.as_ref().unwrap_or(&case.name);
    let mut right = docker
        .get(model)
        .with_context(|| format!("{} is like {model}, which is no case", case.name))?
        .clone();
    for (fact, value) in &case.right {
        right.facts.insert(fact.clone(), value.clone());
    }
    Ok(right)
}

fn print_facts(case: &Case, right: &Outcome, here: &Outcome) {
    println!("== {} ({} {})", case.name, case.image, case.flags);
    for (engine, outcome) in [("docker", right), ("swarm", here)] {
        println!("-- {engine}: {}", outcome.message);
        for (fact, value) in &outcome.facts {
            println!("{fact} = {value}");
        }
    }
}

/// Undocumented differences, each with the cases that show it.
#[derive(Default)]
struct Report {
    found: BTreeMap<Difference, Vec<String>>,
    messages: BTreeMap<String, [String; 2]>,
    used: BTreeSet<usize>,
    equal: usize,
    explained: usize,
    unexplained: usize,
}

impl Report {
    fn add(&mut self, case: &Case, difference: &Difference, messages: [&String; 2]) {
        self.found
            .entry(difference.clone())
            .or_default()
            .push(case.name.clone());
        if difference.fact == ENDS {
            self.messages
                .insert(case.name.clone(), messages.map(Clone::clone));
        }
    }

    fn print(&self) {
        for (difference, cases) in &self.found {
            let first: Vec<&str> = cases.iter().take(4).map(String::as_str).collect();
            let more = cases.len() - first.len();
            let more = if more > 0 {
                format!(" and {more} more")
            } else {
                String::new()
            };
            println!(
                "{}\n    docker  {}\n    swarm   {}",
                difference.fact, difference.expected, difference.actual
            );
            println!("    in      {}{more}", first.join(", "));
        }
        for (case, [docker, ours]) in &self.messages {
            println!("{case} ended differently\n    docker  {docker}\n    swarm   {ours}");
        }
    }
}
