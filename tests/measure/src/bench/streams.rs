//! Measures the throughput of `exec` and `logs`, optionally alternating with Docker Engine.

use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use swarm_tests::cluster::{Cluster, busybox};
use swarm_tests::engine::Engine;

use super::Bench;
use super::machine::Conditions;
use super::report::{Report, Samples, Section};

/// Bytes that go into `exec -i`.
const SENT: usize = 1 << 30;
/// Log lines of 100 bytes each: the amount retained by default.
const LINES: usize = 300_000;

/// An engine under test and a factory for its CLI command.
struct Side<'a> {
    name: &'static str,
    command: Box<dyn Fn() -> Result<Command> + 'a>,
}

/// Runs the benchmark.
///
/// # Errors
/// Fails if an engine does not start or the received data differs from the data sent.
pub fn run(bench: &Bench, report: &mut Report) -> Result<()> {
    let mut conditions = Conditions::default();
    conditions.sample()?;
    let mut section = Section::with_percentiles("Streams, in MB/s");
    let mut cluster = Cluster::unformed(2)?;
    cluster.stop("h2")?;
    cluster.swarm("h1", &["init", "--advertise-addr", cluster.addr("h1")?])?;
    let program = format!("yes {} | head -n {LINES}; sleep 1000000", "x".repeat(99));
    for (name, command) in [("still", "sleep 1000000"), ("loud", program.as_str())] {
        let args = [&busybox(), "sh", "-c", command];
        cluster.service("h1", name, 1, &args)?;
    }
    let engine = if bench.with_docker {
        Some(Engine::start(&cluster, "h2")?)
    } else {
        None
    };
    let mut sides = vec![Side {
        name: "swarm",
        command: Box::new(|| cluster.command("h1", "swarm")),
    }];
    if let Some(engine) = &engine {
        for (name, command) in [("still.1", "sleep 1000000"), ("loud.1", program.as_str())] {
            engine.docker(&["run", "-d", "--name", name, &busybox(), "sh", "-c", command])?;
        }
        sides.push(Side {
            name: "docker",
            command: Box::new(|| Ok(engine.client())),
        });
    }
    let (mut hashed, mut dropped, mut read) = (
        vec![Samples::default(); sides.len()],
        vec![Samples::default(); sides.len()],
        vec![Samples::default(); sides.len()],
    );
    let sent = random(SENT)?;
    for _ in 0..bench.rounds.min(3) {
        for (place, side) in sides.iter().enumerate() {
            for (program, samples) in [("sha256sum", &mut hashed), ("cat >/dev/null", &mut dropped)]
            {
                let start = Instant::now();
                let text = exec(side, &sent, program)?;
                samples[place].push(rate(SENT, start));
                let right = format!("{}  -\n", hash(&sent));
                ensure!(
                    program != "sha256sum" || text == right,
                    "{}: {text}",
                    side.name
                );
            }
            let start = Instant::now();
            let log = (side.command)()?
                .args(["logs", "loud.1"])
                .stdin(Stdio::null())
                .output()?;
            ensure!(
                log.stdout.len() == LINES * 100,
                "{}: {} bytes of the log",
                side.name,
                log.stdout.len()
            );
            read[place].push(rate(LINES * 100, start));
        }
    }
    for (what, samples) in [
        ("exec -i sha256sum", &hashed),
        ("exec -i cat >/dev/null", &dropped),
        ("logs", &read),
    ] {
        for (side, samples) in sides.iter().zip(samples) {
            section.add_samples(&format!("{what}, {}", side.name), samples, None);
        }
    }
    section.note(
        "1 GiB of random bytes into a container's program, and 30 MB of its log, from start to end of the command.",
    );
    conditions.sample()?;
    section.set_conditions(conditions);
    report.add(section);
    // An engine ends before its host does.
    drop(sides);
    drop(engine);
    Ok(())
}

fn rate(bytes: usize, start: Instant) -> f64 {
    bytes as f64 / 1e6 / start.elapsed().as_secs_f64()
}

fn random(bytes: usize) -> Result<Vec<u8>> {
    use std::io::Read as _;
    let mut data = Vec::with_capacity(bytes);
    let source = std::fs::File::open("/dev/urandom")?;
    source.take(bytes as u64).read_to_end(&mut data)?;
    Ok(data)
}

fn hash(data: &[u8]) -> String {
    use sha2::Digest as _;
    hex::encode(sha2::Sha256::digest(data))
}

fn exec(side: &Side<'_>, sent: &[u8], program: &str) -> Result<String> {
    use std::io::Write as _;
    let mut child = (side.command)()?
        .args(["exec", "-i", "still.1", "sh", "-c", program])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut input = child.stdin.take().context("standard input")?;
    input.write_all(sent)?;
    drop(input);
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "{}: exec failed", side.name);
    Ok(String::from_utf8(output.stdout)?)
}
