//! `swarm image …`: the images that are stored in the cluster.

use std::collections::BTreeMap;

use serde_json::json;
use swarm_proto::v1::{ClusterImage, ListImagesRequest, Node, RemoveImageRequest};

use super::push::Push;
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output::fit::Step;
use crate::output::list::{self, Columns, Format, Row};
use crate::output::{self, human, short};
use crate::volume::inventory;

const COLUMNS: Columns = &[
    ("Name", "NAME"),
    ("ID", "DIGEST"),
    ("PushedSince", "PUSHED"),
    ("PushedBy", "PUSHED BY"),
    ("Size", "SIZE"),
    ("InUse", "IN USE"),
    ("Nodes", "NODES"),
];
const NARROWING: &[Step] = &[
    Step::Below("PushedBy"),
    Step::Below("Nodes"),
    Step::Below("PushedSince"),
];

/// The commands for the cluster's images.
#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Push(Push),
    /// List the images that are stored in the cluster (`swarm images` lists those on this node)
    #[command(alias = "list")]
    Ls {
        #[command(flatten)]
        format: Format,
    },
    /// Remove one or more unused images from the cluster
    #[command(alias = "remove")]
    Rm {
        /// NAME[:TAG] for all its versions, or NAME@DIGEST for one
        #[arg(required = true, value_name = "IMAGE")]
        pushed: Vec<String>,
    },
}

/// Runs the subcommand.
pub async fn run(command: Command, daemon: &Daemon) -> Result {
    match command {
        Command::Push(flags) => flags.run(daemon).await,
        Command::Ls { format } => ls(&format, daemon).await,
        Command::Rm { pushed } => {
            let mut errors = Vec::new();
            for image in pushed {
                match daemon
                    .images()
                    .remove_image(RemoveImageRequest { image })
                    .await
                {
                    Ok(response) => output::lines(response.into_inner().removed)?,
                    Err(status) => errors.push(Failure::from(status)),
                }
            }
            list::finish(&errors)
        }
    }
}

async fn ls(format: &Format, daemon: &Daemon) -> Result {
    let found = daemon.images().list_images(ListImagesRequest {}).await?;
    let images = found.into_inner().images;
    if format.quiet {
        return output::lines(images.iter().map(ClusterImage::short_reference));
    }
    // A user who may not list the nodes sees their IDs.
    let hosts = inventory::nodes(daemon).await.unwrap_or_default();
    let rows: Vec<Row> = images.iter().map(|image| row(image, &hosts)).collect();
    list::show_fitted(format, COLUMNS, NARROWING, &rows)
}

fn row(image: &ClusterImage, hosts: &BTreeMap<String, Node>) -> Row {
    let nodes = image.holders().map(|id| inventory::hostname(hosts, id));
    let mut nodes: Vec<&str> = nodes.collect();
    nodes.sort_unstable();
    let (platform, is_used) = (
        image.platform.clone().unwrap_or_default(),
        image.unused_since.is_none(),
    );
    Row::new([
        ("Name", image.short_name().to_owned()),
        (
            "ID",
            short(image.digest.trim_start_matches("sha256:")).to_owned(),
        ),
        ("Digest", image.digest.clone()),
        (
            "Platform",
            format!("{}/{}", platform.os, platform.architecture),
        ),
        ("PushedAt", human::rfc3339(image.pushed_at.as_ref())),
        (
            "PushedSince",
            human::ago(image.pushed_at.as_ref(), human::now()),
        ),
        ("PushedBy", image.shown_pusher()),
        ("Size", human::show_bytes(image.size_bytes)),
        ("Nodes", nodes.join(",")),
    ])
    .with("InUse", json!(is_used))
    .displayed_as("InUse", if is_used { "yes" } else { "no" }.to_owned())
    .with_labels(image.labels.clone())
}
