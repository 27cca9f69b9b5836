//! `sim bugs`: injects known bugs one at a time, to check that the simulation catches them.

#[cfg(not(feature = "bug-injection"))]
pub use disabled::{inject, run};
#[cfg(feature = "bug-injection")]
pub use enabled::{inject, run};

#[cfg(feature = "bug-injection")]
mod enabled {
    use std::io::Write as _;
    use std::process::ExitCode;
    use std::sync::Mutex;
    use std::time::Instant;

    pub use swarm_proto::bug_injection::enable_by_name as inject;
    use swarm_proto::bug_injection::{ALL, Bug};

    use crate::{Args, runner};

    /// The bugs that only the scenario of restores can find.
    const OF_RESTORES: [Bug; 6] = [
        Bug::TornStandby,
        Bug::AsideLosesOrigin,
        Bug::CopyClaimsNothing,
        Bug::NewerCopyIgnored,
        Bug::PremiseCheckedOnce,
        Bug::RoundErasesRollback,
    ];

    /// Injects each bug and runs seeds until one catches it.
    pub fn run(args: &Args) -> ExitCode {
        let mut args = args.clone();
        let only = args.only.clone().or_else(|| args.bug.clone());
        let baseline = Mutex::default();
        let chosen = |name: &str| only.as_deref().is_none_or(|only| only == name);
        let exhibits: Vec<_> = ALL.iter().filter(|it| chosen(it.name)).collect();
        let mut caught = 0;
        for exhibit in &exhibits {
            let began = Instant::now();
            args.bug = Some(exhibit.name.to_owned());
            args.restores = OF_RESTORES.contains(&exhibit.bug);
            let seeds = args.seeds.unwrap_or(1000);
            match runner::until_caught(&args, args.first, seeds, &baseline) {
                Some((seed, reason)) => {
                    caught += 1;
                    println!(
                        "{}: caught by seed {seed} after {:.0} s: {}\n  replay: {}",
                        exhibit.name,
                        began.elapsed().as_secs_f64(),
                        reason.lines().next().unwrap_or_default(),
                        runner::replay(&args, seed),
                    );
                }
                None => println!(
                    "{}: NOT caught in {} seeds, {:.0} s ({}; expected check: {})",
                    exhibit.name,
                    seeds,
                    began.elapsed().as_secs_f64(),
                    exhibit.what,
                    exhibit.caught_by,
                ),
            }
            let _ = std::io::stdout().flush();
        }
        println!("caught {caught} of {}", exhibits.len());
        // Pass if at least 90 % of the bugs are caught.
        if caught * 10 >= exhibits.len() * 9 {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        }
    }
}

#[cfg(not(feature = "bug-injection"))]
mod disabled {
    use std::process::ExitCode;

    use crate::Args;

    /// Always fails, because this build has no bug injection.
    pub fn inject(_: &str) -> Result<(), String> {
        Err("this build has no bug injection: build with --features bug-injection".to_owned())
    }

    /// Always fails, because this build has no bug injection.
    pub fn run(_: &Args) -> ExitCode {
        eprintln!("sim: this build has no bug injection: build with --features bug-injection");
        ExitCode::FAILURE
    }
}
