//! The service flags for autoscaling, and `--on-silence`, which sets what happens to a task when
//! its node is unreachable.

use std::str::FromStr;
use std::time::Duration;

use swarm_flag_values::silence;
use swarm_proto::v1::{Autoscale, ServiceSpec, SilenceAction, SilencePolicy, Usage};

use crate::output::human::{parse_cpus, parse_duration, parse_size, show_duration, show_size};

/// The value of `--replicas`: a fixed count ("3") or an autoscaling range ("2..10").
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Replicas {
    Fixed(u64),
    Range(u64, u64),
}

impl FromStr for Replicas {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let number = |text: &str| {
            text.parse().or(Err(
                "the replica count must be a whole number, or a range such as 2..10",
            ))
        };
        match text.split_once("..") {
            Some((min, max)) => Ok(Self::Range(number(min)?, number(max)?)),
            None => number(text).map(Self::Fixed),
        }
    }
}

impl Replicas {
    pub fn fixed(self) -> Option<u64> {
        match self {
            Self::Fixed(count) => Some(count),
            Self::Range(..) => None,
        }
    }
}

#[derive(clap::Args, Clone, Debug, Default, PartialEq)]
pub struct AutoscaleFlags {
    /// Autoscaling target: CPUs per task (e.g. 0.5; default 70% of the task's limit, its
    /// reservation, or one CPU)
    #[arg(long, value_parser = parse_cpus)]
    scale_cpu: Option<i64>,
    /// Autoscaling target: memory per task
    #[arg(long, value_parser = parse_size)]
    scale_memory: Option<i64>,
    /// Autoscaling target: requests per second per task
    #[arg(long)]
    scale_requests: Option<u64>,
    /// Time that the load must stay low before scaling down (default 1m)
    #[arg(long, value_parser = parse_duration)]
    scale_down_delay: Option<Duration>,
    /// Action on a task when its node is unreachable ("replace", "replace:5m", "keep", "stop:30s")
    #[arg(long, value_parser = silence)]
    on_silence: Option<SilencePolicy>,
}

/// Formats the autoscaling target per task.
pub fn show_target(target: Usage) -> String {
    let mut parts = Vec::new();
    if target.nano_cpus > 0 {
        parts.push(format!("{} CPUs", target.nano_cpus as f64 / 1e9));
    }
    if target.memory_bytes > 0 {
        parts.push(show_size(
            target.memory_bytes.try_into().unwrap_or(i64::MAX),
        ));
    }
    if target.requests > 0 {
        parts.push(format!("{} requests/s", target.requests));
    }
    if parts.is_empty() {
        return "70 % of a task's CPU limit, its reservation or one CPU".to_owned();
    }
    format!("{} per task", parts.join(", "))
}

/// Formats a policy in the syntax that [`silence`] parses.
pub fn show_silence(policy: SilencePolicy) -> String {
    let after = show_duration(policy.delay());
    match policy.action() {
        SilenceAction::Keep => "keep".to_owned(),
        SilenceAction::Replace => format!("replace:{after}"),
        SilenceAction::Stop => format!("stop:{after}"),
    }
}

/// Applies the flags to `spec`. The caller has already applied a fixed replica count.
pub fn set(
    spec: &mut ServiceSpec,
    flags: &AutoscaleFlags,
    replicas: Option<Replicas>,
) -> Result<(), String> {
    if let Some(policy) = flags.on_silence {
        spec.task.get_or_insert_default().silence =
            Some(policy).filter(|policy| *policy != SilencePolicy::default());
    }
    let mut range = match (replicas, spec.autoscale()) {
        (Some(Replicas::Range(min, max)), old) => Autoscale {
            min,
            max,
            ..old.unwrap_or_default()
        },
        (_, Some(old)) => old,
        _ if (AutoscaleFlags {
            on_silence: None,
            ..flags.clone()
        }) == AutoscaleFlags::default() =>
        {
            return Ok(());
        }
        _ => {
            return Err(
                "the --scale flags require a range of replicas, such as --replicas 2..10"
                    .to_owned(),
            );
        }
    };
    let mode = spec
        .replicated()
        .ok_or("a range of replicas can only be used with replicated mode")?;
    let target = range.target.get_or_insert_default();
    target.nano_cpus = flags.scale_cpu.map_or(target.nano_cpus, i64::unsigned_abs);
    target.memory_bytes = flags
        .scale_memory
        .map_or(target.memory_bytes, i64::unsigned_abs);
    target.requests = flags.scale_requests.unwrap_or(target.requests);
    range.down_delay = flags
        .scale_down_delay
        .and_then(|delay| delay.try_into().ok())
        .or(range.down_delay);
    spec.replicate(mode.replicas.unwrap_or(1), Some(range));
    Ok(())
}
