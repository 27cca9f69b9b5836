//! `swarm backup schedule`

use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};
use swarm_backup::encryption::ScheduleKey;
use swarm_backup::layout::{MANUAL, StateFile};
use swarm_backup::selection::check_default_covers;
use swarm_proto::v1::{
    BackupSchedule, Cluster, ImageBackupKey, ListNodesRequest, ListVolumesRequest,
    ScheduleBackupsRequest, VolumeBackupSchedule,
};

use super::create::{Coverage, Options};
use super::location::{self, is_url};
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output::human::{parse_duration, show_duration};
use crate::volume::backup::warn_of_omissions;
use crate::{output, volume};

/// The number of backups that a new schedule keeps by default.
const KEEP: u32 = 14;

/// Schedule backups of the state, the volumes and the pushed images; without options, show the schedule
#[derive(clap::Args, Debug)]
pub struct Schedule {
    /// Schedule backups at this interval (e.g. "6h"); each manager writes to the bucket, or to its
    /// local directory PATH
    #[arg(long, value_parser = parse_duration, requires = "path")]
    pub every: Option<Duration>,
    /// Number of scheduled backups to keep on each manager (default: 14, or the present schedule's
    /// if that is more)
    #[arg(long, requires = "every")]
    keep: Option<u32>,
    /// Also keep the last backup of each of this many days (default: as in the present schedule)
    #[arg(long, value_name = "N", requires = "every")]
    keep_daily: Option<u32>,
    /// Also keep the last backup of each of this many weeks (default: as in the present schedule)
    #[arg(long, value_name = "N", requires = "every")]
    keep_weekly: Option<u32>,
    /// Disable scheduled backups; existing files are kept
    #[arg(long, conflicts_with = "path")]
    off: bool,
    /// Format the schedule
    #[arg(long, value_parser = ["json"], conflicts_with_all = ["path", "off"])]
    format: Option<String>,
    #[command(flatten)]
    pub options: Options,
    /// Directory on each manager, or s3://BUCKET[/PATH][?endpoint=URL]
    pub path: Option<PathBuf>,
}

impl Schedule {
    /// Whether the command line has any argument. Those that are not checked here require a path.
    pub fn is_given(&self) -> bool {
        let names_file = self.options.passphrase.names_file() || self.options.access.is_given();
        names_file || self.off || self.format.is_some() || self.path.is_some()
    }

    /// Whether the command line states all the limits on the backups to keep.
    fn has_retention(&self) -> bool {
        self.keep.is_some() && self.keep_daily.is_some() && self.keep_weekly.is_some()
    }
}

pub async fn run(flags: Schedule, daemon: &Daemon) -> Result {
    let options = &flags.options;
    let has_retention = flags.has_retention();
    let request = match flags.path.zip(flags.every) {
        Some((dir, every)) => {
            // An omitted flag must not delete a backup that the present schedule keeps.
            let cluster = daemon.cluster().await?;
            if cluster.backup_schedule.is_none() && !has_retention {
                check_not_resumed(&cluster, &dir.display().to_string(), options, daemon).await?;
            }
            let present = cluster.backup_schedule.unwrap_or_default();
            let mut schedule = BackupSchedule {
                dir: dir.display().to_string(),
                every: every.try_into().ok(),
                keep: flags.keep.unwrap_or(present.keep.max(KEEP)),
                keep_daily: flags.keep_daily.unwrap_or(present.keep_daily),
                keep_weekly: flags.keep_weekly.unwrap_or(present.keep_weekly),
                ..BackupSchedule::default()
            };
            if is_url(&schedule.dir) {
                let found = location::resolve(&schedule.dir, &options.access, Some(daemon));
                let (address, credentials) = found.await?;
                (schedule.dir, schedule.credentials) = (address.to_string(), Some(credentials));
            } else if options.access.is_given() {
                return Err("--credentials-file is only for a bucket: remove it, or write the location as s3://BUCKET/PATH".into());
            }
            let names = volume_names(options.coverage(), daemon).await?;
            let passphrase = options.passphrase.for_writing()?;
            add_key(&mut schedule, names, &passphrase)?;
            ScheduleBackupsRequest {
                without_volumes: schedule.volumes.is_none(),
                schedule: Some(schedule),
                passphrase,
            }
        }
        None if flags.off => ScheduleBackupsRequest::default(),
        None if flags.format.is_some() => {
            let schedule = daemon.cluster().await?.backup_schedule;
            return output::json(&json!({"Schedule": schedule.map(as_json)}));
        }
        None => return show(daemon.cluster().await?.backup_schedule),
    };
    let cluster = daemon.control().schedule_backups(request).await?;
    show(output::warned(cluster).backup_schedule)
}

/// Fails if a schedule that is off now has written to `dir`, since its retention is unknown.
async fn check_not_resumed(
    cluster: &Cluster,
    dir: &str,
    options: &Options,
    daemon: &Daemon,
) -> Result {
    let Some(last) = &cluster.last_backup else {
        return Ok(());
    };
    if is_scheduled_in(&last.location, dir) || has_scheduled_backups(dir, options, daemon).await? {
        return Err(format!(
            "this location has the backups of an earlier schedule, which may have kept more: give all of --keep, --keep-daily and --keep-weekly; `--keep {KEEP} --keep-daily 0 --keep-weekly 0` deletes all but the newest {KEEP}"
        )
        .into());
    }
    Ok(())
}

/// Whether the recorded `location` of a backup is that of a scheduled one in `dir`.
fn is_scheduled_in(location: &str, dir: &str) -> bool {
    let [location, dir] = [location, dir].map(|it| it.split('?').next().unwrap_or_default());
    location.rsplit_once('/').is_some_and(|(place, name)| {
        scheduling_manager(name).is_some() && place.ends_with(dir.trim_end_matches('/'))
    })
}

/// Whether this machine sees a scheduled backup of one of the cluster's nodes in `dir`. The record
/// of the last backup is not enough, because a backup to any other location replaces it.
async fn has_scheduled_backups(dir: &str, options: &Options, daemon: &Daemon) -> Result<bool> {
    let destination = location::open(dir, &options.access, Some(daemon)).await?;
    // The location need not exist yet, or may be accessible only to the managers, which test it.
    let Ok(entries) = destination.list("", false).await else {
        return Ok(false);
    };
    let nodes = daemon.nodes(ListNodesRequest::default()).await?;
    let mut writers = entries.iter().filter_map(|it| scheduling_manager(&it.name));
    Ok(writers.any(|id| nodes.iter().any(|node| node.id == id)))
}

/// Returns the ID of the manager whose schedule has written the backup of the state with this name.
fn scheduling_manager(name: &str) -> Option<String> {
    let file = StateFile::parse(name).filter(|file| file.writer != MANUAL)?;
    Some(file.writer.trim_end_matches("-early").to_owned())
}

/// Returns the names of the volumes to back up, if any are. An empty list means all.
async fn volume_names(coverage: Coverage, daemon: &Daemon) -> Result<Option<Vec<String>>> {
    let (names, former) = match coverage {
        Coverage::Nothing => return Ok(None),
        Coverage::Volumes(names) => (names, None),
        Coverage::Unspecified => (Vec::new(), daemon.cluster().await?.backup_schedule),
    };
    let volumes = volume::inventory::volumes(daemon, ListVolumesRequest::default()).await;
    let volumes = volumes.map_err(|failure| {
        format!(
            "the schedule cannot cover the volumes: {}; to back up no volume, use --volumes=false",
            failure.reason()
        )
    })?;
    let is_known = |name: &&String| volumes.iter().any(|volume| volume.name() == *name);
    if let Some(name) = names.iter().find(|name| !is_known(name)) {
        return Err(format!(
            "no node is known to have the volume {name}, so the schedule is unchanged: check the name with `swarm volume ls --all-nodes`"
        )
        .into());
    }
    if let Some(former) = former.and_then(|it| it.volumes) {
        let services = daemon.services(Default::default()).await?;
        let nodes = volume::inventory::nodes(daemon).await?;
        check_default_covers(&former.names, &volumes, &services, |id| nodes.get(id))
            .map_err(|dropped| dropped.to_string())?;
    }
    warn_of_omissions(daemon).await?;
    Ok(Some(names))
}

/// Gives the schedule a key for the images, and for the volumes with these `names`.
fn add_key(schedule: &mut BackupSchedule, names: Option<Vec<String>>, passphrase: &str) -> Result {
    let key = ScheduleKey::generate(passphrase)
        .map_err(|error| format!("cannot create the key for the backups: {error}"))?;
    let (recipient, key_file) = (key.recipient, key.key_file.into());
    let Some(names) = names else {
        schedule.image_key = Some(ImageBackupKey {
            recipient,
            key_file,
        });
        return Ok(());
    };
    schedule.volumes = Some(VolumeBackupSchedule {
        names,
        recipient,
        key_file,
    });
    Ok(())
}

fn as_json(schedule: BackupSchedule) -> Value {
    json!({
        "Directory": schedule.dir,
        "EverySeconds": schedule.every.map(|every| every.seconds),
        "Keep": schedule.keep,
        "KeepDaily": schedule.keep_daily,
        "KeepWeekly": schedule.keep_weekly,
        "Volumes": schedule.volumes.map(|volumes| json!({"Names": volumes.names})),
    })
}

fn show(schedule: Option<BackupSchedule>) -> Result {
    let Some(BackupSchedule {
        dir,
        every,
        keep,
        keep_daily,
        keep_weekly,
        volumes,
        ..
    }) = schedule
    else {
        return output::line(
            "No backups are scheduled. Run `swarm backup create FILE` to create one now.",
        );
    };
    let every = show_duration(
        every
            .and_then(|every| every.try_into().ok())
            .unwrap_or_default(),
    );
    output::line(&format!(
        "Each manager writes a backup into {dir} every {every}, and keeps the newest {keep}. `swarm status` reports failed backups."
    ))?;
    for (count, periods) in [(keep_daily, "days"), (keep_weekly, "weeks")] {
        if count > 0 {
            output::line(&format!(
                "It also keeps the last backup of each of {count} {periods}."
            ))?;
        }
    }
    let which = match volumes {
        None => {
            return output::line(
                "Volume data is not included. To include it, set the schedule again with --volumes.",
            );
        }
        Some(volumes) if volumes.names.is_empty() => {
            "All local volumes are included, except those with the label swarm.backup=false. Shared and ephemeral volumes are not.".to_owned()
        }
        Some(volumes) => format!("Only the volumes named {} are included.", volumes.names.join(", ")),
    };
    let location = if is_url(&dir) {
        ""
    } else {
        " The first manager by hostname that does not hold a volume stores its backups."
    };
    output::line(&format!("{which}{location}"))
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;

    #[test]
    fn only_all_three_flags_state_the_retention() {
        for (flags, expected) in [
            ("--keep 2", false),
            ("--keep 2 --keep-daily 7", false),
            ("--keep-daily 7 --keep-weekly 4", false),
            ("--keep 2 --keep-daily 0 --keep-weekly 0", true),
        ] {
            let line = format!("schedule --every 1h {flags} /mnt/b");
            let command = Schedule::augment_args(clap::Command::new("schedule"));
            let schedule = Schedule::from_arg_matches(&command.get_matches_from(line.split(' ')));
            assert_eq!(schedule.unwrap().has_retention(), expected, "{flags}");
        }
    }

    #[test]
    fn an_earlier_schedule_is_recognized_by_the_names_of_its_backups() {
        let name = |writer| format!("swarm-20270101T000000Z-{writer}.backup");
        assert_eq!(scheduling_manager(&name("m1-early")).unwrap(), "m1");
        assert_eq!(scheduling_manager(&name(MANUAL)), None);
        let location = format!("h1:/mnt/b/{}", name("m1"));
        assert!(is_scheduled_in(&location, "/mnt/b/"));
        assert!(!is_scheduled_in(&location, "/mnt/c"));
    }
}
