//! Applies the flags for host options (devices, ulimits, logging …) and for jobs to a spec. No I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_proto::cron::CronSchedule;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    HostDevice, HostOptions, JobSchedule, LogDriver, Overlap, ReplicatedJob, ServiceMode,
    ServiceSpec, TaskSpec, Ulimit,
};

use super::flags::{Create, Update};
use super::host_flags::Host;
use crate::flag_values::key_value;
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
        for option in &flags.log_opt {
            driver.options.extend([key_value(option)?]);
        }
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
            host.security_options.clone_from(&flags.security_opt);
        }
        Ok(())
    })
}

/// Edits the task's host options. If all have their defaults, stores `None`, so that the service
/// can also run on nodes with an older swarmd release.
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
        schedule.set_overlap(overlap(text)?);
    }
    Ok(())
}

/// Parses "skip", "replace" or "allow".
pub(crate) fn overlap(text: &str) -> Result<Overlap, String> {
    match text {
        "skip" => Ok(Overlap::Skip),
        "replace" => Ok(Overlap::Replace),
        "allow" => Ok(Overlap::Allow),
        other => Err(format!(
            "invalid overlap {other:?}: it must be \"skip\", \"replace\" or \"allow\""
        )),
    }
}

/// Formats a schedule, e.g. "*/5 * * * * (Europe/Berlin)".
pub(crate) fn show(schedule: &JobSchedule) -> String {
    match schedule.time_zone.as_str() {
        "" => schedule.cron.clone(),
        zone => format!("{} ({zone})", schedule.cron),
    }
}

/// Formats the time until the next run, e.g. "in 4m12s". Empty if there is no next run.
pub(crate) fn next(schedule: &JobSchedule, now: Duration) -> String {
    let next = CronSchedule::parse(schedule)
        .ok()
        .and_then(|timer| timer.after(now));
    next.map_or_else(String::new, |next| {
        let left = Duration::from_secs(next.saturating_sub(now).as_secs());
        format!("in {}", human::show_duration(left))
    })
}

/// Applies the flags specific to `service create`.
pub(super) fn create(task: &mut TaskSpec, flags: &Create) -> Result<(), String> {
    task.generic_resources = generic_resources(&flags.generic_resource)?;
    change(task, |host| {
        host.sysctls = flags
            .sysctl
            .iter()
            .map(|text| key_value(text))
            .collect::<Result<_, _>>()?;
        host.ulimits = flags
            .ulimit
            .iter()
            .map(|text| ulimit(text))
            .collect::<Result<_, _>>()?;
        host.devices = flags.device.iter().map(|text| device(text)).collect();
        host.devices
            .extend(flags.gpus.iter().map(|text| gpus(text)));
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
        for text in &flags.sysctl_add {
            host.sysctls.extend([key_value(text)?]);
        }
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
            .extend(flags.device_add.iter().map(|text| device(text)));
        Ok(())
    })
}

/// Parses generic resources such as "gpu=2". A value may list several, separated by commas.
pub(crate) fn generic_resources(texts: &[String]) -> Result<BTreeMap<String, u64>, String> {
    let mut counts = BTreeMap::new();
    for text in texts.iter().flat_map(|text| text.split(',')) {
        let read = text.split_once('=').and_then(|(kind, count)| {
            let count = count.parse().ok().filter(|count| *count > 0)?;
            (!kind.is_empty()).then(|| (kind.to_owned(), count))
        });
        let (kind, count) = read.ok_or_else(|| {
            format!("invalid generic resource {text:?}: expected KIND=COUNT, as in \"gpu=2\"")
        })?;
        counts.insert(kind, count);
    }
    Ok(counts)
}

/// Parses "nofile=1024:2048" or "nofile=1024".
pub(crate) fn ulimit(text: &str) -> Result<Ulimit, String> {
    let invalid = || format!("invalid ulimit argument: {text}, as in \"nofile=1024:2048\"");
    let (name, values) = text.split_once('=').ok_or_else(invalid)?;
    let (soft, hard) = values.split_once(':').unwrap_or((values, values));
    Ok(Ulimit {
        name: name.to_owned(),
        soft: soft.parse().map_err(|_| invalid())?,
        hard: hard.parse().map_err(|_| invalid())?,
    })
}

/// Parses "/dev/sda:/dev/xvda:r" or a CDI device name ("nvidia.com/gpu=all").
pub(crate) fn device(text: &str) -> HostDevice {
    let mut parts = text.split(':');
    let path = parts.next().unwrap_or_default().to_owned();
    let (second, third) = (parts.next(), parts.next());
    let is_access = |part: &str| !part.is_empty() && part.chars().all(|c| "rwm".contains(c));
    let (inside, access) = match (second, third) {
        (Some(part), None) if is_access(part) => (None, Some(part)),
        both => both,
    };
    HostDevice {
        path_in_container: inside.unwrap_or(&path).to_owned(),
        access: access.unwrap_or("rwm").to_owned(),
        path_on_host: path,
    }
}

/// Parses `--gpus`. "all" and "0" select NVIDIA GPUs; other vendors need a full CDI device name.
pub(crate) fn gpus(text: &str) -> HostDevice {
    match text.contains('=') {
        true => device(text),
        false => device(&format!("nvidia.com/gpu={text}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_and_devices_are_read_as_docker_reads_them() {
        let limit = ulimit("nofile=10:20").unwrap();
        assert_eq!(
            (limit.name.as_str(), limit.soft, limit.hard),
            ("nofile", 10, 20)
        );
        assert_eq!(ulimit("core=-1").unwrap().hard, -1);
        assert!(ulimit("nofile").unwrap_err().contains("nofile=1024:2048"));
        let read = |text: &str| {
            let device = device(text);
            (device.path_on_host, device.path_in_container, device.access)
        };
        let three = |a: &str, b: &str, c: &str| (a.to_owned(), b.to_owned(), c.to_owned());
        assert_eq!(read("/dev/a"), three("/dev/a", "/dev/a", "rwm"));
        assert_eq!(read("/dev/a:r"), three("/dev/a", "/dev/a", "r"));
        assert_eq!(read("/dev/a:/dev/b:rw"), three("/dev/a", "/dev/b", "rw"));
        assert_eq!(gpus("all").path_on_host, "nvidia.com/gpu=all");
    }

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
