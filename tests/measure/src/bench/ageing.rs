//! Ages a manager and a worker with thousands of deployments, and reports what grows.

mod plot;
mod reading;
mod workload;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use serde_json::json;

use self::reading::{MEMORY, Reading, THREADS, key};
use self::workload::Workload;
use super::Bench;
use super::machine::Conditions;
use super::report::{Goal, Report, Samples, Section, number};

/// Each role with its host, and its goal for anonymous memory in MiB.
const NODES: [(&str, &str, f64); 2] = [("manager", "h1", 40.0), ("worker", "h2", 15.0)];
/// The number of readings in a long run.
const READINGS: usize = 100;
/// The time without commands after which a node counts as being at rest.
const REST: Duration = Duration::from_secs(15);

/// The readings of a run, each with the number of rounds before it.
struct Run(Vec<(usize, Reading)>);

impl Run {
    fn series(&self, key: &str) -> Vec<(usize, f64)> {
        let value = |(round, reading): &(usize, Reading)| Some((*round, *reading.get(key)?));
        self.0.iter().filter_map(value).collect()
    }

    /// Returns the median of the readings in the last tenth of the run before `round`. A single
    /// reading would depend on the time since the last Raft snapshot.
    fn level(&self, key: &str, round: usize) -> Option<f64> {
        let mut series = self.series(key);
        let count = series.len().div_ceil(10);
        series.retain(|(at, _)| *at <= round);
        let mut samples = Samples::default();
        series
            .iter()
            .rev()
            .take(count)
            .for_each(|(_, value)| samples.push(*value));
        (!samples.is_empty()).then(|| samples.p50())
    }
}

/// Runs the benchmark.
///
/// # Errors
/// Fails if a command or a request fails.
pub fn run(bench: &Bench, report: &mut Report) -> Result<()> {
    let mut conditions = Conditions::default();
    conditions.sample()?;
    let rounds = bench.ageing_rounds;
    let mut workload = Workload::start()?;
    let mut run = Run(vec![(0, read(&mut workload)?)]);
    let mut recent = NODES.map(|_| Samples::default());
    for round in 1..=rounds {
        workload.round(round)?;
        // Between two trims of the heap, memory varies by more than the goal allows it to grow.
        for ((_, host, _), samples) in NODES.iter().zip(&mut recent) {
            samples.push(reading::memory(workload.cluster.swarmd(host)?.as_raw())?);
        }
        if round % rounds.div_ceil(READINGS) == 0 || round == rounds {
            let mut reading = read(&mut workload)?;
            for ((role, ..), samples) in NODES.iter().zip(std::mem::take(&mut recent)) {
                reading.insert(key(role, "swarmd", MEMORY), samples.p50());
            }
            let memory = NODES.map(|(role, ..)| number(reading[&key(role, "swarmd", MEMORY)]));
            eprintln!("round {round} of {rounds}: {} MiB", memory.join(" and "));
            run.0.push((round, reading));
        }
    }
    std::thread::sleep(REST);
    let at_rest = read(&mut workload)?;
    let mut section = table(&run, rounds, &at_rest);
    add_headlines(&mut section, &run, rounds, &at_rest);
    conditions.sample()?;
    section.set_conditions(conditions);
    report.add(section);
    if let Some(path) = &bench.plot {
        let lines = NODES.map(|(role, ..)| (role, run.series(&key(role, "swarmd", MEMORY))));
        std::fs::write(path, plot::svg("Anonymous memory of swarmd in MiB", &lines))?;
    }
    Ok(())
}

fn read(workload: &mut Workload) -> Result<Reading> {
    let mut reading = workload.take_latencies();
    for (role, host, _) in NODES {
        reading.extend(reading::of_node(&workload.cluster, role, host)?);
    }
    Ok(reading)
}

fn table(run: &Run, rounds: usize, at_rest: &Reading) -> Section {
    let columns = [0, 1, 2, 3, 4].map(|quarter| rounds * quarter / 4);
    let titles = columns.map(|round| round.to_string());
    let titles = titles.each_ref().map(String::as_str);
    let header = [&["After rounds"][..], &titles, &["at rest"]].concat();
    let mut section = Section::new("Ageing", &header);
    for key in BTreeSet::from_iter(run.0.iter().flat_map(|(_, reading)| reading.keys())) {
        let values = columns.iter().map(|round| run.level(key, *round));
        let values = values.chain([at_rest.get(key).copied()]);
        let cells = values.map(|value| value.map(number).unwrap_or_default());
        section.row([key.clone()].into_iter().chain(cells).collect());
        section.value(key, json!(run.series(key)));
    }
    section.note(workload::DESCRIPTION);
    section.note(format!(
        "A value is the median of the readings in the preceding tenth of the run, each taken right after a round. \
         The last column is one reading after {} s without commands. Processes of one kind are summed.",
        REST.as_secs()
    ));
    section
}

fn add_headlines(section: &mut Section, run: &Run, rounds: usize, at_rest: &Reading) {
    for (role, _, memory_max) in NODES {
        let level = |round| run.level(&key(role, "swarmd", MEMORY), round);
        let (Some(half), Some(end)) = (level(rounds / 2), level(rounds)) else {
            continue;
        };
        let threads = at_rest[&key(role, "swarmd", THREADS)];
        for (name, value, goal) in [
            (MEMORY, end, memory_max),
            ("memory / that at half time", end / half, 1.05),
            ("threads at rest", threads, 32.0),
        ] {
            section.headline(format!("aged {role}, {name}"), value, Goal::AtMost(goal));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_follows_growth_and_ignores_a_spike() {
        let value = |round: usize| if round == 50 { 900.0 } else { round as f64 };
        let reading = |round| (round, Reading::from([("memory".to_owned(), value(round))]));
        let run = Run((0..=100).map(reading).collect());
        let levels = [0, 50, 100].map(|round| run.level("memory", round));
        assert_eq!(levels, [Some(0.0), Some(45.0), Some(95.0)]);
        assert_eq!(run.level("threads", 100), None);
    }
}
