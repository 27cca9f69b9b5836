//! `swarm backup ls`

use jiff::Timestamp;
use serde_json::json;
use swarm_backup::destination::Destination;
use swarm_backup::inventory::{self, Inventory};

use super::location::{self, Access};
use super::record::unseen::Records;
use crate::daemon::Daemon;
use crate::engine::Target;
use crate::failure::Result;
use crate::output::fit::Step;
use crate::output::list::{self, Columns, Format, Row};
use crate::output::{self, human};

const COLUMNS: Columns = &[
    ("Kind", "KIND"),
    ("Name", "NAME"),
    ("Node", "NODE"),
    ("CreatedSince", "CREATED"),
    ("Size", "SIZE"),
    ("ID", "PATH"),
];
const NARROWING: &[Step] = &[Step::Below("ID")];

/// The place whose backups a command reads.
#[derive(clap::Args, Debug)]
pub struct Place {
    #[command(flatten)]
    access: Access,
    /// A directory or s3://BUCKET[/PATH] (default: that of the backup schedule)
    #[arg(value_hint = clap::ValueHint::DirPath)]
    location: Option<String>,
}

impl Place {
    /// Opens the place. Needs a daemon only for what the user has not named.
    pub async fn open(&self, target: &Target) -> Result<Destination> {
        let Some(given) = &self.location else {
            return location::open_scheduled(&self.access, &Daemon::connect(target).await?).await;
        };
        match location::open(given, &self.access, None).await {
            Err(failure) => match Daemon::connect(target).await {
                Ok(daemon) => location::open(given, &self.access, Some(&daemon)).await,
                Err(_) => Err(failure),
            },
            opened => opened,
        }
    }

    /// Whether the user has left the place to the schedule.
    pub fn is_default(&self) -> bool {
        self.location.is_none()
    }

    /// Returns the cluster's records of the last backups. A named place needs no cluster.
    pub async fn records(&self, target: &Target) -> Result<Records> {
        match Records::fetch(target).await {
            Err(failure) if self.is_default() => Err(format!(
                "cannot tell whether these are all backups: {}",
                failure.reason()
            )
            .into()),
            fetched => Ok(fetched.unwrap_or_default()),
        }
    }
}

/// List the backups in a directory or an S3 bucket
#[derive(clap::Args, Debug)]
pub struct Ls {
    #[command(flatten)]
    format: Format,
    #[command(flatten)]
    place: Place,
}

pub async fn run(flags: Ls, target: &Target) -> Result {
    let destination = flags.place.open(target).await?;
    let records = flags.place.records(target).await.unwrap_or_else(|failure| {
        output::warn(&format!("WARNING: {}", failure.reason()));
        Records::default()
    });
    let warn_of_unseen = |all: &Inventory| {
        for unseen in records.unseen(&destination, all) {
            output::warn(&format!("WARNING: {}", unseen.describe(human::now())));
        }
    };
    let listed = inventory::read(&destination).await;
    let all = listed.inspect_err(|_| warn_of_unseen(&Inventory::default()))?;
    warn_of_unseen(&all);
    for path in all.archived() {
        output::warn(&format!(
            "WARNING: {path} is archived, and cannot be restored until it is retrieved"
        ));
    }
    list::show_fitted(&flags.format, COLUMNS, NARROWING, &rows(&destination, &all))
}

fn rows(destination: &Destination, all: &Inventory) -> Vec<Row> {
    let row = |[kind, name, node, path]: [&str; 4], time: Option<Timestamp>, size: u64| {
        let at = time.map(swarm_proto::time::from_jiff);
        let since = at.map(|at| human::ago(Some(&at), human::now()));
        Row::new([
            ("ID", path.to_owned()),
            ("Kind", kind.to_owned()),
            ("Name", name.to_owned()),
            ("Node", node.to_owned()),
            ("CreatedSince", since.unwrap_or_default()),
            (
                "Size",
                human::show_size(size.try_into().unwrap_or(i64::MAX)),
            ),
            ("Location", destination.show(path)),
        ])
        .with("CreatedAt", json!(time.map(|time| time.to_string())))
        .with("SizeBytes", json!(size))
    };
    let mut rows = Vec::new();
    if let Some(path) = &all.cluster_file {
        let modified = match destination {
            Destination::Directory(dir) => {
                dir.join(path).metadata().and_then(|it| it.modified()).ok()
            }
            Destination::S3(_) => None,
        };
        let time = modified.and_then(|time| time.try_into().ok());
        rows.push(row(["state", "", "", path], time, all.cluster_file_size));
    }
    for it in &all.states {
        rows.push(row(
            ["state", "", "", &it.path],
            Some(it.file.time),
            it.size,
        ));
    }
    for it in &all.volumes {
        let texts = ["volume", &it.file.name, &it.file.hostname, &it.path];
        rows.push(row(texts, Some(it.file.time), it.size).with("VolumeID", json!(it.file.id)));
    }
    for it in &all.images {
        let short = output::short(it.file.digest.trim_start_matches("sha256:"));
        let image = row(["image", &it.file.digest, "", &it.path], None, it.size);
        rows.push(image.displayed_as("Name", short.to_owned()));
    }
    rows
}
