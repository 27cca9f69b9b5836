//! `swarm backup schedule`

use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};
use swarm_backup::encryption::ScheduleKey;
use swarm_proto::v1::{
    BackupSchedule, ImageBackupKey, ListVolumesRequest, ScheduleBackupsRequest,
    VolumeBackupSchedule,
};

use super::create::Options;
use super::location::{self, is_url};
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output::human::{parse_duration, show_duration};
use crate::volume::backup::warn_of_omissions;
use crate::{output, volume};

/// Schedule backups; without options, show the schedule
#[derive(clap::Args, Debug)]
pub struct Schedule {
    /// Schedule backups at this interval (e.g. "6h"); each manager writes to the bucket, or to its
    /// local directory PATH
    #[arg(long, value_parser = parse_duration, requires = "path")]
    pub every: Option<Duration>,
    /// Number of scheduled backups to keep on each manager
    #[arg(long, default_value_t = 14, requires = "every")]
    keep: u32,
    /// Also keep the last backup of each of this many days
    #[arg(long, value_name = "N", default_value_t = 0, requires = "every")]
    keep_daily: u32,
    /// Also keep the last backup of each of this many weeks
    #[arg(long, value_name = "N", default_value_t = 0, requires = "every")]
    keep_weekly: u32,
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
}

pub async fn run(flags: Schedule, daemon: &Daemon) -> Result {
    let options = &flags.options;
    let request = match flags.path.zip(flags.every) {
        Some((dir, every)) => {
            let mut schedule = BackupSchedule {
                dir: dir.display().to_string(),
                every: every.try_into().ok(),
                keep: flags.keep,
                keep_daily: flags.keep_daily,
                keep_weekly: flags.keep_weekly,
                ..BackupSchedule::default()
            };
            if is_url(&schedule.dir) {
                let found = location::resolve(&schedule.dir, &options.access, Some(daemon));
                let (address, credentials) = found.await?;
                (schedule.dir, schedule.credentials) = (address.to_string(), Some(credentials));
            }
            let passphrase = options.passphrase.for_writing()?;
            add_key(&mut schedule, options.names(), &passphrase, daemon).await?;
            ScheduleBackupsRequest {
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
    let stored = output::warned(cluster).backup_schedule;
    let periods = stored
        .as_ref()
        .map_or((0, 0), |it| (it.keep_daily, it.keep_weekly));
    show(stored)?;
    if periods == (flags.keep_daily, flags.keep_weekly) {
        Ok(())
    } else {
        Err("the managers are too old for --keep-daily and --keep-weekly: upgrade them, and set the schedule again".into())
    }
}

/// Gives the schedule a key for the images, and for the volumes with these `names`.
async fn add_key(
    schedule: &mut BackupSchedule,
    names: Option<Vec<String>>,
    passphrase: &str,
    daemon: &Daemon,
) -> Result {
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
    // An older manager would ignore this part of the schedule, so fail here if it cannot list.
    volume::inventory::volumes(daemon, ListVolumesRequest::default()).await?;
    warn_of_omissions(daemon).await?;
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
        None => return Ok(()),
        Some(volumes) if volumes.names.is_empty() => "All local volumes".to_owned(),
        Some(volumes) => format!("The volumes named {}", volumes.names.join(", ")),
    };
    let location = if is_url(&dir) {
        ""
    } else {
        " The first manager by hostname that does not hold a volume stores its backups."
    };
    output::line(&format!("{which} are included.{location}"))
}
