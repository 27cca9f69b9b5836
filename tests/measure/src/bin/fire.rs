//! Command line of the linearizability, false-alarm and random operator tests. See `docs/internals/fault-runs.md`.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::{Parser, Subcommand};
use swarm_lab::faults::parse_span;
use swarm_lab::{Lab, LabConfig};
use swarm_tests::cluster::Cluster;
use swarm_tests::linearizability::{nemesis, run};
use swarm_tests::{bug_injection, false_alarms, operator};

/// Inject faults into a cluster under load and check that the responses are linearizable
#[derive(Parser)]
#[command(name = "tests/fire")]
struct Args {
    /// Minimum number of operations
    #[arg(long, default_value_t = 100_000)]
    ops: u64,
    /// How many managers
    #[arg(long, default_value_t = 3)]
    managers: u16,
    /// How many clients
    #[arg(long, default_value_t = 36)]
    clients: u16,
    /// Random seed for the clients and for the fault order after the first round
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Duration of each fault in milliseconds
    #[arg(long, default_value_t = 2000)]
    hold: u64,
    /// Only inject faults whose name contains this text (repeatable); "nothing" selects none
    #[arg(long)]
    only: Vec<String>,
    /// Inject this bug from docs/internals/bug-injection.md into swarmd, and pass only if it is detected
    #[arg(long)]
    bug: Option<String>,
    /// Round-trip time between any two hosts, such as 150ms
    #[arg(long, value_parser = parse_span)]
    delay: Option<Duration>,
    #[command(subcommand)]
    part: Option<Part>,
}

#[derive(Subcommand)]
enum Part {
    /// Check failure detection under CPU load, slow disks and unreachable nodes
    Alarms {
        /// Minutes with all cores busy
        #[arg(long, default_value_t = 10)]
        minutes: u64,
        /// Seconds with each stalling disk
        #[arg(long, default_value_t = 30)]
        stalled: u64,
    },
    /// Operate a generated stack with overlapping steps and check its data
    #[command(alias = "volumes")]
    Stacks(operator::stacks::Options),
    /// Operate the reference application at random and check what its users see
    App {
        /// Number of operations
        #[arg(long, default_value_t = 170)]
        steps: usize,
        #[command(flatten)]
        draw: operator::Selection,
        /// How many of the four hosts are managers [default: 1 for an odd seed, else 3]
        #[arg(long)]
        managers: Option<usize>,
        /// Round-trip time between any two hosts, such as 150ms
        #[arg(long, value_parser = parse_span)]
        delay: Option<Duration>,
    },
    /// Run the reference application on distant managers and workers behind NAT
    Regions {
        /// Minimum duration
        #[arg(long, default_value_t = 20)]
        minutes: u64,
    },
    /// Short for `app` with three managers and only its good and broken releases
    Deployments {
        /// Number of deployments
        #[arg(long, default_value_t = 50)]
        steps: usize,
        #[command(flatten)]
        draw: operator::Selection,
    },
}

fn main() -> ExitCode {
    match fire(Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("fire: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn fire(args: Args) -> Result<()> {
    let bug = args.bug.as_deref();
    if let Some(bug) = bug {
        bug_injection::inject(bug)?;
    }
    match args.part {
        None => {
            ensure!(
                (3..=9).contains(&args.managers) && (1..=1000).contains(&args.clients),
                "3 to 9 managers and 1 to 1000 clients"
            );
            let managers = usize::from(args.managers);
            let config = LabConfig::new(managers, managers)?.apart(args.delay.unwrap_or_default());
            let mut cluster = Cluster::of(Lab::up(&config)?);
            let options = run::Options {
                ops: args.ops,
                clients: args.clients,
                hold: Duration::from_millis(args.hold),
                seed: args.seed,
                faults: if args.only.is_empty() {
                    nemesis::ALL.to_vec()
                } else {
                    let named = |fault: &&nemesis::Fault| {
                        let name = fault.to_string();
                        args.only.iter().any(|only| name.contains(only))
                    };
                    nemesis::ALL.iter().filter(named).copied().collect()
                },
            };
            let summary = run::run(&mut cluster, &options)?;
            match bug {
                None => println!("{}", summary.verdict()?),
                Some(bug) => {
                    let caught = summary.caught();
                    println!("{}\n{bug}: caught", caught.context("not caught")?);
                }
            }
        }
        Some(Part::Stacks(options)) => match bug {
            None => println!("{}", operator::stacks::run(&options)?),
            Some(bug) => println!("{}\n{bug}: caught", operator::stacks::catch(&options)?),
        },
        Some(Part::App {
            steps,
            draw,
            managers,
            delay,
        }) => {
            let managers = managers.unwrap_or(if draw.seed % 2 == 1 { 1 } else { 3 });
            println!(
                "{}",
                operator::app::run(&draw, steps, managers, delay.unwrap_or_default())?
            );
        }
        Some(Part::Regions { minutes }) => {
            println!(
                "{}",
                operator::app::run_regions(Duration::from_secs(60 * minutes))?
            );
        }
        Some(Part::Deployments { steps, mut draw }) => {
            if draw.only.is_empty() {
                draw.only = operator::app::release_kinds();
            }
            println!("{}", operator::app::run(&draw, steps, 3, Duration::ZERO)?);
        }
        Some(Part::Alarms { minutes, stalled }) => {
            let mut cluster = Cluster::up(5, 3)?;
            let options = false_alarms::Options {
                busy: Duration::from_secs(60 * minutes),
                stalled: Duration::from_secs(stalled),
                ..false_alarms::Options::default()
            };
            println!("{}", false_alarms::run(&mut cluster, &options)?.verdict()?);
        }
    }
    Ok(())
}
