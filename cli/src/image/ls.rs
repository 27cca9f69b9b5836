//! `swarm images`

use std::time::Duration;

use swarm_docker_api::engine::image::ImageSummary;

use super::pull::split;
use crate::container::filters;
use crate::engine::{ApiRequest, Engine};
use crate::failure::Result;
use crate::node_choice::{Nodes, with_node};
use crate::output::fit::{self, Step};
use crate::output::human;
use crate::output::list::{self, Columns, Format, Row};

const COLUMNS: Columns = &[
    ("Repository", "REPOSITORY"),
    ("Tag", "TAG"),
    ("ID", "IMAGE ID"),
    ("CreatedSince", "CREATED"),
    ("Size", "SIZE"),
];

const WITH_DIGESTS: Columns = &[
    ("Repository", "REPOSITORY"),
    ("Tag", "TAG"),
    ("Digest", "DIGEST"),
    ("ID", "IMAGE ID"),
    ("CreatedSince", "CREATED"),
    ("Size", "SIZE"),
];

const NARROWING: &[Step] = &[Step::Below("CreatedSince"), Step::Below("Tag")];

/// The placeholder for a missing repository, tag or digest.
const NONE: &str = "<none>";

/// List images on this node
#[derive(clap::Args, Clone, Debug)]
pub struct Images {
    #[command(flatten)]
    nodes: Nodes,
    /// Show all images (accepted for compatibility; there are no intermediate images)
    #[arg(short, long)]
    all: bool,
    /// Show digests
    #[arg(long)]
    digests: bool,
    /// Filter output based on conditions provided
    #[arg(short, long)]
    filter: Vec<String>,
    /// Don't truncate output
    #[arg(long)]
    no_trunc: bool,
    #[command(flatten)]
    format: Format,
    /// Only show images that match this name or pattern
    repository: Option<String>,
}

impl Images {
    /// Prints the list of images.
    pub async fn run(self, engine: &Engine) -> Result {
        let mut given = self.filter.clone();
        given.extend(
            self.repository
                .iter()
                .map(|name| format!("reference={name}")),
        );
        let call = ApiRequest::get(&["images", "json"])
            .flag("all", self.all)
            .some("filters", filters(&given)?.as_deref());
        let mut rows = Vec::new();
        for image in self.nodes.list(&call, engine.target()).await? {
            let tags = self.rows(&image.object).into_iter();
            rows.extend(tags.map(|row| with_node(row, image.hostname.as_deref())));
        }
        let columns = if self.digests { WITH_DIGESTS } else { COLUMNS };
        let steps = fit::unless(self.no_trunc || self.digests, NARROWING);
        list::show_fitted(&self.format, &self.nodes.columns(columns), steps, &rows)?;
        if !self.format.quiet {
            self.nodes
                .note_partial_view("images", engine.target())
                .await;
        }
        Ok(())
    }

    /// Returns one row for each tag of an image.
    fn rows(&self, image: &ImageSummary) -> Vec<Row> {
        let id = image.id.as_str();
        let short = id.trim_start_matches("sha256:").get(..12).unwrap_or(id);
        let id = if self.no_trunc { id } else { short };
        let created = Duration::from_secs(image.created.try_into().unwrap_or_default());
        let since = human::duration(human::now().saturating_sub(created));
        let digests = &image.repo_digests;
        let mut tags = image.repo_tags.clone();
        if tags.is_empty() {
            let name = digests.first().and_then(|digest| digest.split('@').next());
            tags.push(name.unwrap_or(NONE).to_owned());
        }
        if self.format.quiet {
            tags.truncate(1);
        }
        let rows = tags.iter().map(|name| {
            let (repository, tag) = split(name);
            let digest = digests
                .iter()
                .find_map(|digest| digest.strip_prefix(repository)?.strip_prefix('@'));
            Row::new([
                ("ID", id.to_owned()),
                ("Repository", repository.to_owned()),
                ("Tag", tag.unwrap_or(NONE).to_owned()),
                ("Digest", digest.unwrap_or(NONE).to_owned()),
                ("CreatedSince", format!("{since} ago")),
                ("Size", human::show_bytes(image.size)),
            ])
        });
        rows.collect()
    }
}
