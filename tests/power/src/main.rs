//! Runs a given number of power cuts and prints statistics. See `tests/powercut --help`.

use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Result, bail};
use clap::{Parser, Subcommand, ValueEnum};
use swarm_powercut::run::{Control, Kind, Run, Stats};

/// Power cuts against a manager's log and snapshots, the agent's store and the key file.
#[derive(Debug, Parser)]
#[command(name = "tests/powercut")]
struct Args {
    /// Number of power cuts.
    #[arg(long, default_value_t = 200)]
    cuts: u32,
    /// Seed to replay; random by default.
    #[arg(long)]
    seed: Option<u64>,
    /// Test only this component.
    #[arg(long)]
    only: Option<Only>,
    /// Negative control: the disk ignores syncs. Passes if data loss is detected.
    #[arg(long)]
    lying_disk: bool,
    /// Negative control: the code under test skips its syncs. Passes if data loss is detected.
    #[arg(long, conflicts_with = "lying_disk")]
    unsynced: bool,
    /// Keep the working directory after a failure.
    #[arg(long)]
    keep: bool,
    #[command(subcommand)]
    role: Option<Role>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Only {
    One,
    Three,
    Agent,
    Keys,
    Database,
}

#[derive(Debug, Subcommand)]
enum Role {
    /// Run as the child process under test.
    #[command(hide = true)]
    Child,
}

/// Percentage of the cuts that each component gets.
const SHARES: [(Kind, u32); 5] = [
    (Kind::One, 40),
    (Kind::Three, 25),
    (Kind::Agent, 15),
    (Kind::Keys, 10),
    (Kind::Database, 10),
];

fn main() -> ExitCode {
    match cut(&Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("powercut: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn cut(args: &Args) -> Result<()> {
    if args.role.is_some() {
        return swarm_powercut::member::run();
    }
    let seed = args.seed.unwrap_or_else(rand::random);
    println!("seed {seed}");
    let control = match (args.lying_disk, args.unsynced) {
        (true, _) => Some(Control::LyingDisk),
        (_, true) => Some(Control::UnsyncedCode),
        _ => None,
    };
    let run = Run {
        seed,
        cuts: args.cuts,
        control,
        binary: std::env::current_exe()?,
        keep: args.keep,
    };
    let parts: Vec<(Kind, u32)> = match args.only {
        None => SHARES
            .map(|(kind, share)| (kind, (args.cuts * share).div_ceil(100)))
            .to_vec(),
        Some(Only::One) => vec![(Kind::One, args.cuts)],
        Some(Only::Three) => vec![(Kind::Three, args.cuts)],
        Some(Only::Agent) => vec![(Kind::Agent, args.cuts)],
        Some(Only::Keys) => vec![(Kind::Keys, args.cuts)],
        Some(Only::Database) => vec![(Kind::Database, args.cuts)],
    };
    let begun = Instant::now();
    let mut all = Stats::default();
    for (kind, cuts) in parts {
        if kind == Kind::Keys && control == Some(Control::UnsyncedCode) {
            // The key store has no switch for skipping syncs.
            continue;
        }
        let part = Run {
            cuts,
            ..run.clone()
        };
        let begun = Instant::now();
        match part.execute(kind) {
            Ok(stats) if control.is_some() => {
                bail!(
                    "{kind:?}: syncs are disabled, but no data loss was detected in {} cuts",
                    stats.cuts
                )
            }
            Err(error) if control.is_some() => println!("{kind:?}: loss detected: {error:#}"),
            Err(error) => return Err(error),
            Ok(stats) => {
                println!("{kind:?}: {} in {:.1?}", describe(stats), begun.elapsed());
                all = all.merge(stats);
            }
        }
    }
    if control.is_none() {
        let rate = f64::from(all.cuts) / begun.elapsed().as_secs_f64();
        println!("all: {}, {rate:.1} cuts/s", describe(all));
    }
    Ok(())
}

fn describe(stats: Stats) -> String {
    format!(
        "{} cuts ({} while starting), {} unsynced writes, {} acknowledgements verified",
        stats.cuts, stats.while_starting, stats.unsynced, stats.acknowledged
    )
}
