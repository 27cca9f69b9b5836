//! Runs each seed in its own process and reports the results.

#[cfg(feature = "bug-injection")]
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::io::Write as _;
use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::{Args, pairs, plan};

/// Number of seeds among which at least one must check a failover without a quorum.
const FAILOVER_SEEDS: u64 = 5;

/// The result of one seed.
pub struct Verdict {
    /// Hash of the event trace.
    pub trace: String,
    /// Simulated time.
    pub simulated: Duration,
    /// Number of checks in which a backend had to be skipped without a quorum.
    pub failovers: u64,
    /// The operations and faults that have overlapped.
    pub pairs: Vec<String>,
    /// The reason for the failure, if the seed failed.
    pub failure: Option<String>,
}

/// Runs one seed in a process of its own.
pub fn child(args: &Args, seed: u64) -> Verdict {
    let failed = |reason: String| Verdict {
        trace: String::new(),
        simulated: Duration::ZERO,
        failovers: 0,
        pairs: Vec::new(),
        failure: Some(reason),
    };
    let mut command = Command::new("/proc/self/exe");
    command
        .arg("--one")
        .arg(seed.to_string())
        .args(args.seed_args())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let output = match command.output() {
        Ok(output) => output,
        Err(error) => return failed(format!("its process cannot be started: {error}")),
    };
    let stdout = String::from_utf8_lossy(&output.stdout);
    let Some(at) = stdout.find("verdict ") else {
        let last = String::from_utf8_lossy(&output.stderr);
        let last: Vec<&str> = last.lines().rev().take(40).collect();
        let last: Vec<&str> = last.into_iter().rev().collect();
        return failed(format!("{}: {}", output.status, last.join("\n")));
    };
    let mut words = stdout[at..].splitn(6, ' ').skip(1);
    let mut word = || words.next().unwrap_or_default().trim().to_owned();
    let (outcome, trace, simulated) = (word(), word(), word());
    let (failovers, rest) = (word(), word());
    let pairs = stdout.lines().filter_map(|it| it.strip_prefix("pairs "));
    Verdict {
        trace,
        pairs: pairs
            .flat_map(|it| it.split(','))
            .map(str::to_owned)
            .collect(),
        simulated: Duration::from_nanos(simulated.parse().unwrap_or(0)),
        failovers: failovers.parse().unwrap_or(0),
        failure: (outcome != "ok").then_some(rest),
    }
}

/// Returns the command that replays a seed with the same binary; other builds may check
/// differently.
pub fn replay(args: &Args, seed: u64) -> String {
    let program = std::env::var("SWARM_BIN_DIR").unwrap_or_default();
    let mut line = if program.is_empty() {
        String::new()
    } else {
        format!("SWARM_BIN_DIR={program} ")
    };
    line.push_str(&format!("tests/sim --seed {seed}"));
    for word in args.seed_args() {
        line.push(' ');
        line.push_str(&word);
    }
    line
}

/// Runs `count` seeds in parallel, and succeeds if all pass and some have checked a failover.
pub fn many(args: &Args, first: u64, count: u64) -> ExitCode {
    let began = Instant::now();
    let next = AtomicU64::new(0);
    let failovers = AtomicU64::new(0);
    let all = Mutex::new((0u64, Duration::ZERO, Vec::new(), BTreeSet::new()));
    std::thread::scope(|scope| {
        for _ in 0..args.jobs.max(1) {
            scope.spawn(|| {
                loop {
                    let at = next.fetch_add(1, Relaxed);
                    let late = args
                        .minutes
                        .is_some_and(|minutes| began.elapsed() > Duration::from_secs(60 * minutes));
                    if at >= count || late {
                        break;
                    }
                    let seed = first + at;
                    let verdict = child(args, seed);
                    failovers.fetch_add(verdict.failovers, Relaxed);
                    let mut all = all.lock().unwrap_or_else(PoisonError::into_inner);
                    all.0 += 1;
                    all.3.extend(verdict.pairs);
                    all.1 += verdict.simulated;
                    if let Some(reason) = verdict.failure {
                        println!(
                            "seed {seed} FAILED: {reason}\n  replay: {}",
                            replay(args, seed)
                        );
                        all.2.push(seed);
                    } else if args.verbose {
                        println!("seed {seed} ok {}", verdict.trace);
                    }
                    let _ = std::io::stdout().flush();
                }
            });
        }
    });
    let (ran, simulated, failed, covered) =
        all.into_inner().unwrap_or_else(PoisonError::into_inner);
    println!(
        "{}",
        pairs::summary(&plan::paired_kinds(args.restores), &covered)
    );
    let took = began.elapsed().as_secs_f64().max(0.001);
    println!(
        "{ran} seeds in {took:.0} s: {:.0} seeds per hour, {:.0} simulated hours per hour",
        ran as f64 * 3600.0 / took,
        simulated.as_secs_f64() / took,
    );
    println!(
        "{} passed, {} failed",
        ran - failed.len() as u64,
        failed.len()
    );
    let is_vacuous = !args.restores && ran >= FAILOVER_SEEDS && failovers.into_inner() == 0;
    if is_vacuous {
        println!("FAILED: no seed had a backend to skip without a quorum, so failover is untested");
    }
    if failed.is_empty() && !is_vacuous {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Runs seeds until one fails with the bug in `args` and passes without it. Returns the lowest such
/// seed among those started, with its failure. `baseline` caches the results without a bug, by
/// seed and scenario.
#[cfg(feature = "bug-injection")]
pub fn until_caught(
    args: &Args,
    first: u64,
    count: u64,
    baseline: &Mutex<BTreeMap<(u64, bool), bool>>,
) -> Option<(u64, String)> {
    let without = Args {
        bug: None,
        ..args.clone()
    };
    let passes = |seed: u64| {
        let known = |baseline: &Mutex<BTreeMap<(u64, bool), bool>>| {
            let baseline = baseline.lock().unwrap_or_else(PoisonError::into_inner);
            baseline.get(&(seed, args.restores)).copied()
        };
        known(baseline).unwrap_or_else(|| {
            let passes = child(&without, seed).failure.is_none();
            let mut baseline = baseline.lock().unwrap_or_else(PoisonError::into_inner);
            baseline.insert((seed, args.restores), passes);
            passes
        })
    };
    let next = AtomicU64::new(0);
    let found: Mutex<Option<(u64, String)>> = Mutex::new(None);
    std::thread::scope(|scope| {
        for _ in 0..args.jobs.max(1) {
            scope.spawn(|| {
                loop {
                    let at = next.fetch_add(1, Relaxed);
                    let lock = || found.lock().unwrap_or_else(PoisonError::into_inner);
                    if at >= count || lock().is_some() {
                        break;
                    }
                    let seed = first + at;
                    if let Some(reason) = child(args, seed).failure
                        && passes(seed)
                    {
                        let mut found = lock();
                        if found.as_ref().is_none_or(|(known, _)| *known > seed) {
                            *found = Some((seed, reason));
                        }
                    }
                }
            });
        }
    });
    found.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// Runs each of these seeds twice.
pub fn all_twice(args: &Args, seeds: std::ops::Range<u64>) -> ExitCode {
    for seed in seeds {
        let same = twice(args, seed);
        if same != ExitCode::SUCCESS {
            return same;
        }
    }
    ExitCode::SUCCESS
}

/// Runs a seed twice and checks that both traces match.
fn twice(args: &Args, seed: u64) -> ExitCode {
    let (one, two) = std::thread::scope(|scope| {
        let one = scope.spawn(|| child(args, seed));
        let two = child(args, seed);
        (one.join(), two)
    });
    let Ok(one) = one else {
        return ExitCode::FAILURE;
    };
    for verdict in [&one, &two] {
        if let Some(reason) = &verdict.failure {
            println!(
                "seed {seed} FAILED: {reason}\n  replay: {}",
                replay(args, seed)
            );
            return ExitCode::FAILURE;
        }
    }
    if one.trace != two.trace {
        println!(
            "seed {seed} is not deterministic: traces {} and {}",
            one.trace, two.trace
        );
        return ExitCode::FAILURE;
    }
    println!("seed {seed} twice: trace {} both times", one.trace);
    ExitCode::SUCCESS
}
