//! Flags about how a service answers its load, and the silence of a node.

use std::str::FromStr;
use std::time::Duration;

use swarm_proto::v1::{Autoscale, ServiceSpec, SilenceAction, SilencePolicy, Usage};

use crate::output::human::{parse_cpus, parse_duration, parse_size, show_duration, show_size};

/// "3" or "2..10"
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Replicas {
    Fixed(u64),
    Range(u64, u64),
}

impl FromStr for Replicas {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let number = |text: &str| {
            text.parse()
                .or(Err("it must be a whole number, or a range as 2..10"))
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
pub struct Load {
    /// With a range of replicas: CPUs that one task is to use, as 0.5 (default 70 % of its limit, its reservation or one CPU)
    #[arg(long, value_parser = parse_cpus)]
    scale_cpu: Option<i64>,
    /// With a range of replicas: memory that one task is to use
    #[arg(long, value_parser = parse_size)]
    scale_memory: Option<i64>,
    /// With a range of replicas: requests per second that one task is to get
    #[arg(long)]
    scale_requests: Option<u64>,
    /// How long fewer tasks must have been enough before any is removed (default 1m)
    #[arg(long, value_parser = parse_duration)]
    scale_down_delay: Option<Duration>,
    /// What becomes of a task whose node falls silent ("replace", "replace:5m", "keep", "stop:30s")
    #[arg(long, value_parser = silence)]
    on_silence: Option<SilencePolicy>,
}

/// What one task of a range of replicas is to use, in words.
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

/// Reads "keep", "replace", "replace:5m" or "stop:30s".
pub fn silence(text: &str) -> Result<SilencePolicy, String> {
    let (action, after) = match text.split_once([':', '=']) {
        None if text == "keep" => (SilenceAction::Keep, None),
        None if text == "replace" => (SilenceAction::Replace, None),
        Some(("replace", after)) => (SilenceAction::Replace, Some(parse_duration(after)?)),
        Some(("stop", after)) => (SilenceAction::Stop, Some(parse_duration(after)?)),
        _ => return Err("it must be keep, replace, replace:TIME or stop:TIME".to_owned()),
    };
    Ok(SilencePolicy {
        action: action.into(),
        after: after.and_then(|after| after.try_into().ok()),
    })
}

/// As [`silence`] reads it.
pub fn show_silence(policy: SilencePolicy) -> String {
    let after = show_duration(policy.delay());
    match policy.action() {
        SilenceAction::Keep => "keep".to_owned(),
        SilenceAction::Replace => format!("replace:{after}"),
        SilenceAction::Stop => format!("stop:{after}"),
    }
}

/// Changes what is given. A fixed number of replicas is set before.
pub fn set(spec: &mut ServiceSpec, flags: &Load, replicas: Option<Replicas>) -> Result<(), String> {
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
        _ if (Load {
            on_silence: None,
            ..flags.clone()
        }) == Load::default() =>
        {
            return Ok(());
        }
        _ => {
            return Err(
                "the --scale flags need a range of replicas, as --replicas 2..10".to_owned(),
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
