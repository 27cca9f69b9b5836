//! Measures clusters on this machine and prints tables; `tests/bench` builds it and runs it.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use clap::{Parser, Subcommand};
use swarm_measure::bench::baseline::{self, Baseline};
use swarm_measure::bench::load::LoadArgs;
use swarm_measure::bench::report::Report;
use swarm_measure::bench::{Bench, PARTS, Part, load, machine, overlay};

/// Measures clusters on this machine: everything, or the parts that are named
#[derive(Parser)]
#[command(args_conflicts_with_subcommands = true)]
struct Args {
    /// Benchmarks to run (default: all); see `--list`
    parts: Vec<String>,
    /// List the benchmarks and exit
    #[arg(long)]
    list: bool,
    /// Number of samples per measurement (default: 3), or of deployments if `ageing` is the only part (default: 2000)
    #[arg(long)]
    rounds: Option<usize>,
    /// How often the leader is killed
    #[arg(long)]
    kills: Option<usize>,
    /// Duration of one write load in seconds, at least 2.5
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Duration of the failover benchmark's phase with busy cores and packet loss, in seconds
    #[arg(long, default_value_t = 60)]
    stress_seconds: u64,
    /// Size of the database in the part `backups`, in MB
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    database_megabytes: u64,
    /// Also measure Docker Swarm, if dockerd is installed
    #[arg(long)]
    with_docker: bool,
    /// In `updates`, `release` and `takeover`, also measure the build whose swarm and swarmd are in this directory
    #[arg(long, value_name = "DIR", conflicts_with = "record")]
    against: Option<PathBuf>,
    /// The commit that is measured, for the heading
    #[arg(long, default_value = "unknown")]
    commit: String,
    /// The file with the recorded results that the summary compares with
    #[arg(long)]
    baseline: Option<PathBuf>,
    /// Write this run's results to the baseline file
    #[arg(long, requires = "baseline")]
    record: bool,
    /// Write every sample to this file
    #[arg(long)]
    json: Option<PathBuf>,
    /// Write the tables to this file
    #[arg(long)]
    markdown: Option<PathBuf>,
    /// Write the memory curves of `ageing` to this SVG file
    #[arg(long)]
    plot: Option<PathBuf>,
    #[command(subcommand)]
    program: Option<Program>,
}

/// Internal subcommands that the benchmarks run on lab hosts.
#[derive(Subcommand)]
enum Program {
    /// Write as fast as possible
    #[command(hide = true)]
    Load(LoadArgs),
    /// Whether a member of etcd leads
    #[command(hide = true)]
    EtcdLeads { addr: String, identity: String },
    /// Echo each message
    #[command(hide = true)]
    Echo { addr: String },
    /// Print the median round trip in microseconds
    #[command(hide = true)]
    RoundTrip { addr: String },
}

fn main() -> Result<()> {
    let args = Args::parse();
    match args.program {
        None => measure(args),
        Some(Program::Load(load_args)) => on_two_threads(load::run(load_args)),
        Some(Program::EtcdLeads { addr, identity }) => {
            println!("{}", on_two_threads(load::etcd_leads(&addr, &identity))?);
            Ok(())
        }
        Some(Program::Echo { addr }) => overlay::echo(&addr),
        Some(Program::RoundTrip { addr }) => {
            println!("{}", overlay::round_trip(&addr)?);
            Ok(())
        }
    }
}

fn on_two_threads<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?
        .block_on(work)
}

fn measure(args: Args) -> Result<()> {
    if args.list {
        for part in PARTS {
            println!("{:10} {}", part.name, part.about);
        }
        return Ok(());
    }
    ensure!(args.rounds != Some(0), "at least one round");
    ensure!(
        args.seconds >= 2.5,
        "a load of writes takes at least 2.5 seconds"
    );
    if let Some(dir) = &args.against {
        ensure!(
            dir.join("swarm").exists() && dir.join("swarmd").exists(),
            "no swarm and swarmd in {}; give --against the directory of a release build",
            dir.display()
        );
    }
    let parts: Vec<&Part> = if args.parts.is_empty() {
        PARTS.iter().collect()
    } else {
        args.parts
            .iter()
            .map(|name| {
                let found = PARTS.iter().find(|part| part.name == name);
                found.ok_or_else(|| anyhow::anyhow!("there is no part {name:?}; see --list"))
            })
            .collect::<Result<_>>()?
    };
    let bench = Bench {
        rounds: args.rounds.unwrap_or(3),
        ageing_rounds: args
            .rounds
            .filter(|_| args.parts == ["ageing"])
            .unwrap_or(2000),
        plot: args.plot,
        kills: args.kills,
        seconds: args.seconds,
        stress: Duration::from_secs(args.stress_seconds),
        database_megabytes: args.database_megabytes,
        with_docker: args.with_docker,
        against: args.against,
    };
    let mut report = Report::new(format!(
        "Measured by `tests/bench` at commit {} on {}; servers, agents, containers and clients share the cores.",
        args.commit,
        machine::describe()
    ));
    let mut recorded: Baseline = match &args.baseline {
        Some(path) => serde_json::from_slice(&fs::read(path)?)?,
        None => Baseline::new(),
    };
    let mut failed = Vec::new();
    for part in parts {
        eprintln!("measuring {}: {}", part.name, part.about);
        // Continue after a failure, to keep the other benchmarks' results.
        if let Err(error) = (part.run)(&bench, &mut report) {
            eprintln!("{}: {error:#}", part.name);
            failed.push(part.name);
        }
    }
    let headlines = report.headlines();
    if !headlines.is_empty() {
        report.add(baseline::compare(&headlines, &recorded));
    }
    if let Some(path) = args.baseline.filter(|_| args.record) {
        baseline::record(&headlines, &mut recorded);
        fs::write(path, serde_json::to_string_pretty(&recorded)? + "\n")?;
    }
    if let Some(path) = args.json {
        fs::write(&path, serde_json::to_vec_pretty(&report.json())?)?;
    }
    if let Some(path) = args.markdown {
        fs::write(&path, report.markdown())?;
    }
    if !failed.is_empty() {
        bail!("not measured: {}", failed.join(", "));
    }
    Ok(())
}
