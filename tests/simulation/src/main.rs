//! `sim`: the deterministic simulation. See `docs/internals/simulation.md`.

mod bug_injection;
mod certificates;
mod check;
mod engine;
mod fabric;
mod failover;
mod fakes;
mod goal;
mod images;
mod libc_seam;
mod log;
mod machine;
mod net;
mod nodes;
mod pairs;
mod plan;
mod process;
mod regions;
mod rng;
mod runner;
mod scenario;
mod seams;
mod sim;
mod units;
mod updates;
mod upgrade;
mod volumes;
mod workload;
mod world;

use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

use clap::Parser;

use crate::sim::Sim;
use crate::units::SECOND;

/// Runs the deterministic simulation. Each seed simulates a whole cluster under random faults.
#[derive(Clone, Debug, Parser)]
struct Args {
    /// "bugs": inject each known bug in turn and check that it is caught.
    what: Option<What>,
    /// Inject this bug (see docs/internals/bug-injection.md).
    #[arg(long)]
    bug: Option<String>,
    /// With "bugs", test only this bug.
    #[arg(long)]
    only: Option<String>,
    /// Run only this seed, and print its statistics.
    #[arg(long)]
    seed: Option<u64>,
    /// Number of seeds (default 20; 1 with --twice; up to 1000 per bug with "bugs").
    #[arg(long)]
    seeds: Option<u64>,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// Start no more seeds after this many minutes.
    #[arg(long)]
    minutes: Option<u64>,
    /// Number of parallel processes.
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Run each seed twice and check that the traces match.
    #[arg(long)]
    twice: bool,
    /// Also print the seeds that pass.
    #[arg(long)]
    verbose: bool,
    /// Run this seed in this process.
    #[arg(long, hide = true)]
    one: Option<u64>,
    /// Number of managers (0: derived from the seed).
    #[arg(long, default_value_t = 0)]
    managers: usize,
    /// Number of workers (default: derived from the seed).
    #[arg(long)]
    agents: Option<usize>,
    /// Run the scenario of backups, standbys and restores, on one, two or four nodes.
    #[arg(long)]
    restores: bool,
    /// Duration of fault injection, in simulated seconds.
    #[arg(long, default_value_t = FAULT_SECONDS)]
    trouble: u64,
    /// Log filter, as in RUST_LOG; "info" if no value is given.
    #[arg(long, num_args = 0..=1, default_missing_value = "info")]
    log: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum What {
    /// Inject each known bug in turn.
    #[value(alias = "museum")]
    Bugs,
}

/// Default duration of fault injection, in simulated seconds.
const FAULT_SECONDS: u64 = 60;

impl Args {
    /// Returns the arguments that affect a seed's outcome, for child processes and replays.
    fn seed_args(&self) -> Vec<String> {
        let mut words = Vec::new();
        if self.restores {
            words.push("--restores".to_owned());
        }
        if self.managers != 0 {
            words.extend(["--managers".to_owned(), self.managers.to_string()]);
        }
        if let Some(agents) = self.agents {
            words.extend(["--agents".to_owned(), agents.to_string()]);
        }
        if self.trouble != FAULT_SECONDS {
            words.extend(["--trouble".to_owned(), self.trouble.to_string()]);
        }
        if let Some(bug) = &self.bug {
            words.extend(["--bug".to_owned(), bug.clone()]);
        }
        words
    }
}

/// Environment variable that marks a process as already re-executed without ASLR.
const REEXECUTED: &str = "SWARM_SIM_PLAIN";

/// Re-executes this program without ASLR and with an empty environment, for determinism.
fn reexec_without_aslr() -> Option<ExitCode> {
    if std::env::var_os(REEXECUTED).is_some() {
        return None;
    }
    // SAFETY: this only changes a flag of this process.
    unsafe { libc::personality(libc::ADDR_NO_RANDOMIZE as libc::c_ulong) };
    let error = Command::new("/proc/self/exe")
        .arg0("sim")
        .args(std::env::args_os().skip(1))
        .env_clear()
        .env(REEXECUTED, "1")
        .exec();
    eprintln!("sim: cannot re-execute: {error}");
    Some(ExitCode::FAILURE)
}

fn main() -> ExitCode {
    let args = Args::parse();
    if let Some(seed) = args.one.or(if args.twice { None } else { args.seed }) {
        return reexec_without_aslr().unwrap_or_else(|| one(&args, seed));
    }
    if args.what == Some(What::Bugs) {
        return bug_injection::run(&args);
    }
    if args.twice {
        let first = args.seed.unwrap_or(args.first);
        return runner::all_twice(&args, first..first + args.seeds.unwrap_or(1));
    }
    runner::many(&args, args.first, args.seeds.unwrap_or(20))
}

fn one(args: &Args, seed: u64) -> ExitCode {
    swarm_tls::install_provider();
    let directory = format!("/dev/shm/swarm-sim.{}", std::process::id());
    if let Err(error) =
        std::fs::create_dir_all(&directory).and_then(|()| std::env::set_current_dir(&directory))
    {
        eprintln!("sim: {directory}: {error}");
        return ExitCode::FAILURE;
    }
    log::start(args.log.as_deref());
    if let Some(bug) = &args.bug
        && let Err(reason) = bug_injection::inject(bug)
    {
        eprintln!("sim: {reason}");
        return ExitCode::FAILURE;
    }
    // Use a new thread, whose hash seeds are still undrawn whether or not logging is enabled.
    let failed = std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(STACK);
        let running = thread.spawn_scoped(scope, || {
            let failed = simulate(args, seed);
            let _ = std::fs::remove_dir_all(&directory);
            // Exit directly, without dropping the hosts or joining this thread.
            // SAFETY: `_exit` ends the process, and all output has been written.
            unsafe { libc::_exit(i32::from(failed)) }
        });
        running.map(std::thread::ScopedJoinHandle::join)
    });
    eprintln!(
        "sim: the simulation thread failed; spawn error: {:?}",
        failed.is_err()
    );
    ExitCode::FAILURE
}

/// Stack size in bytes. Large, because the futures are deeply nested.
const STACK: usize = 64 << 20;

/// Runs one seed, prints its verdict and returns whether it failed.
fn simulate(args: &Args, seed: u64) -> bool {
    let began = libc_seam::real_nanos();
    let mut sim = Sim::new(seed);
    let size = plan::Size {
        managers: args.managers,
        agents: args.agents.unwrap_or(usize::MAX),
        fault_duration: args.trouble * SECOND,
        restores: args.restores,
    };
    plan::make(&mut sim, seed, size);
    sim.run_until(args.trouble * SECOND + 600 * SECOND);
    if !sim.is_done() && sim.failure().is_none() {
        sim.fail("the scenario did not complete in time".to_owned());
    }
    if args.restores && sim.failure().is_some() {
        volumes::content::log_copies();
    }
    let simulated = world::now();
    let (hash, traced) = world::with(|world| world.trace_hash());
    let real = (libc_seam::real_nanos() - began).max(1);
    let network = world::with(|world| world.fabric.counts);
    eprintln!(
        "seed {seed}: trace {hash:016x} of {traced}; {:.1} s simulated in {:.2} s ({:.0} times); {} steps, {} faults",
        simulated as f64 / SECOND as f64,
        real as f64 / SECOND as f64,
        simulated as f64 / real as f64,
        sim.steps(),
        scenario::faults(),
    );
    eprintln!(
        "  {network:?}\n  {:?}\n  {:?}\n  {:?}\n  {:?}\n  {:?}, {} certificates, {} rollouts",
        workload::counts(),
        check::with(|c| c.counts),
        volumes::ledger::counts(),
        failover::counts(),
        images::ledger::counts(),
        certificates::ledger::count(),
        updates::ledger::count(),
    );
    if args.restores {
        eprintln!("  {:?}", volumes::content::counts());
    }
    world::with(|world| eprintln!("  {:?}", world.fabric.regions));
    let failovers = failover::counts().without_quorum;
    println!("pairs {}", pairs::covered());
    let failure = sim.failure();
    match failure {
        None => println!("verdict ok {hash:016x} {simulated} {failovers}"),
        Some(reason) => println!("verdict failed {hash:016x} {simulated} {failovers} {reason}"),
    }
    failure.is_some()
}
