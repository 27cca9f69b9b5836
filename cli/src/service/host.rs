//! Applies the flags for host options (devices, ulimits, logging …) and for jobs to a spec. No I/O.

use std::time::Duration;

use swarm_flag_values::{
    each, generic_resources, gpus, key_values, keyword, security_option, service_device, ulimit,
};
use swarm_proto::cron::CronSchedule;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    HostOptions, JobSchedule, LogDriver, ReplicatedJob, ServiceMode, ServiceSpec, TaskSpec,
};

use super::flags::{Create, Update};
use super::host_flags::Host;
use crate::output::human;

/// Applies the flags that `create` and `update` share. `replicas` is a fixed `--replicas` value.
pub(super) fn set(
    spec: &mut ServiceSpec,
    flags: &Host,
    replicas: Option<u64>,
) -> Result<(), String> {
    if flags
        .isolation
        .as_deref()
        .is_some_and(|mode| mode != "default")
    {
        return Err(
            "--isolation applies only to Windows containers, and nodes run Linux".to_owned(),
        );
    }
    if flags.credential_spec.is_some() {
        return Err(
            "--credential-spec applies only to Windows containers, and nodes run Linux".to_owned(),
        );
    }
    concurrency(spec, flags, replicas)?;
    schedule(spec, flags)?;
    let task = spec.task.get_or_insert_default();
    if flags.log_driver.is_some() || !flags.log_opt.is_empty() {
        let driver = task.log_driver.get_or_insert_default();
        if let Some(name) = &flags.log_driver {
            // Drop the options of the previous driver.
            *driver = LogDriver {
                name: name.clone(),
                ..LogDriver::default()
            };
        }
        driver.options.extend(key_values(&flags.log_opt)?);
    }
    change(task, |host| {
        if let Some(score) = flags.oom_score_adj {
            host.oom_score_adj = score;
        }
        if let Some(bytes) = flags.memory_swap {
            host.limits.get_or_insert_default().memory_swap = bytes;
        }
        if flags.memory_swappiness.is_some() {
            host.limits.get_or_insert_default().memory_swappiness = flags.memory_swappiness;
        }
        if let Some(bytes) = flags.shm_size {
            host.shm_size = bytes;
        }
        if let Some(privileged) = flags.privileged {
            host.privileged = privileged;
        }
        if !flags.security_opt.is_empty() {
            host.security_options = each(&flags.security_opt, security_option)?;
        }
        Ok(())
    })
}

/// Edits the task's host options. Stores `None` if all options have their default values, so that
/// equal settings give equal specs.
fn change(
    task: &mut TaskSpec,
    write: impl FnOnce(&mut HostOptions) -> Result<(), String>,
) -> Result<(), String> {
    let mut host = task.host.clone().unwrap_or_default();
    write(&mut host)?;
    task.host = (host != HostOptions::default()).then_some(host);
    Ok(())
}

/// Sets a job's concurrency and total completions. By default, all its tasks run concurrently.
fn concurrency(spec: &mut ServiceSpec, flags: &Host, replicas: Option<u64>) -> Result<(), String> {
    let Some(ServiceMode {
        mode: Some(Mode::ReplicatedJob(job)),
    }) = &mut spec.mode
    else {
        return match flags.max_concurrent {
            Some(_) => Err("max-concurrent can only be used with replicated-job mode".to_owned()),
            None => Ok(()),
        };
    };
    let before = (job.max_concurrent, job.total_completions);
    let most = match (flags.max_concurrent, replicas, before) {
        (Some(most), ..) => Some(most),
        // If all of the job's tasks ran concurrently before, they still do with the new total.
        (None, Some(total), (Some(most), Some(all))) if most == all => Some(total),
        (None, Some(total), (None, _)) => Some(total),
        (None, _, (most, _)) => most,
    };
    *job = ReplicatedJob {
        total_completions: replicas.or(job.total_completions).or(most),
        max_concurrent: most,
    };
    Ok(())
}

fn schedule(spec: &mut ServiceSpec, flags: &Host) -> Result<(), String> {
    if flags.schedule.as_deref() == Some("") {
        spec.schedule = None;
        return Ok(());
    }
    let old = spec.schedule.clone();
    if let Some(cron) = &flags.schedule {
        spec.schedule.get_or_insert_default().cron.clone_from(cron);
    }
    let more = flags.schedule_zone.is_some() || flags.schedule_overlap.is_some();
    if more && old.is_none() && flags.schedule.is_none() {
        return Err("--schedule-zone and --schedule-overlap need a --schedule".to_owned());
    }
    let Some(schedule) = &mut spec.schedule else {
        return Ok(());
    };
    if let Some(zone) = &flags.schedule_zone {
        schedule.time_zone.clone_from(zone);
    }
    if let Some(text) = &flags.schedule_overlap {
        schedule.set_overlap(keyword("overlap", text)?);
    }
    Ok(())
}

/// Formats a schedule, e.g. "*/5 * * * * (Europe/Berlin)".
pub(crate) fn show(schedule: &JobSchedule) -> String {
    match schedule.time_zone.as_str() {
        "" => schedule.cron.clone(),
        zone => format!("{} ({zone})", schedule.cron),
    }
}

/// Returns the time of the next run since the Unix epoch, if there is one.
pub(super) fn next_at(schedule: &JobSchedule, now: Duration) -> Option<Duration> {
    CronSchedule::parse(schedule).ok()?.after(now)
}

/// Formats the time until the next run, e.g. "in 4m12s". Empty if there is no next run.
pub(crate) fn next(schedule: &JobSchedule, now: Duration) -> String {
    next_at(schedule, now).map_or_else(String::new, |next| {
        let left = Duration::from_secs(next.saturating_sub(now).as_secs());
        format!("in {}", human::show_duration(left))
    })
}

/// Applies the flags specific to `service create`.
pub(super) fn create(task: &mut TaskSpec, flags: &Create) -> Result<(), String> {
    task.generic_resources = generic_resources(&flags.generic_resource)?;
    change(task, |host| {
        host.sysctls = key_values(&flags.sysctl)?;
        host.ulimits = each(&flags.ulimit, ulimit)?;
        host.devices = flags
            .device
            .iter()
            .map(|text| service_device(text))
            .collect();
        for text in &flags.gpus {
            host.devices.extend(gpus(text)?);
        }
        Ok(())
    })
}

/// Applies the `-add` and `-rm` flags of `service update`.
pub(super) fn update(task: &mut TaskSpec, flags: &Update) -> Result<(), String> {
    let gone = &flags.generic_resource_rm;
    task.generic_resources
        .retain(|kind, _| !gone.contains(kind));
    task.generic_resources
        .extend(generic_resources(&flags.generic_resource_add)?);
    change(task, |host| {
        host.sysctls
            .retain(|name, _| !flags.sysctl_rm.contains(name));
        host.sysctls.extend(key_values(&flags.sysctl_add)?);
        host.ulimits
            .retain(|limit| !flags.ulimit_rm.contains(&limit.name));
        for text in &flags.ulimit_add {
            let new = ulimit(text)?;
            host.ulimits.retain(|limit| limit.name != new.name);
            host.ulimits.push(new);
        }
        host.devices
            .retain(|device| !flags.device_rm.contains(&device.path_on_host));
        host.devices
            .extend(flags.device_add.iter().map(|text| service_device(text)));
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_concurrency_defaults_to_the_replica_count() {
        let job = |total, most| ServiceSpec {
            mode: Some(ServiceMode {
                mode: Some(Mode::ReplicatedJob(ReplicatedJob {
                    total_completions: total,
                    max_concurrent: most,
                })),
            }),
            ..ServiceSpec::default()
        };
        let after = |mut spec: ServiceSpec, most, replicas| {
            let flags = Host {
                max_concurrent: most,
                ..Host::default()
            };
            set(&mut spec, &flags, replicas).unwrap();
            spec
        };
        for (before, most, replicas, expected) in [
            ((None, None), None, Some(5), (Some(5), Some(5))),
            ((None, None), Some(2), Some(5), (Some(5), Some(2))),
            ((Some(5), Some(2)), None, Some(9), (Some(9), Some(2))),
            ((Some(5), Some(5)), None, Some(9), (Some(9), Some(9))),
        ] {
            let changed = after(job(before.0, before.1), most, replicas);
            assert_eq!(changed.mode, job(expected.0, expected.1).mode);
        }
    }
}
