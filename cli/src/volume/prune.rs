//! `swarm volume prune`

use swarm_docker_api::engine::prune::{
    ConfirmedPrune, PrunableVolume, PruneReport as _, VolumePruneReport,
};
use swarm_docker_api::engine::system::Info;

use crate::container::filters;
use crate::engine::{ApiRequest, Engine, Target};
use crate::failure::Result;
use crate::node_choice::OneNode;
use crate::output;
use crate::output::human::show_bytes;

/// Remove unused local volumes
#[derive(clap::Args, Clone, Debug)]
pub struct Prune {
    #[command(flatten)]
    node: OneNode,
    /// Remove all unused volumes, not just anonymous ones
    #[arg(short, long)]
    all: bool,
    /// Provide filter values (e.g. "label=<label>")
    #[arg(long)]
    filter: Vec<String>,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
}

/// Removes the unused volumes. After a prompt, removes only those that it has listed.
pub async fn run(flags: Prune, target: &Target) -> Result {
    let engine = flags.node.engine(target).await?;
    let mut given = flags.filter.clone();
    if flags.all {
        given.push("all=true".to_owned());
    }
    let filters = filters(&given)?;
    let report: VolumePruneReport = if flags.force {
        let call = ApiRequest::post(&["volumes", "prune"]).some("filters", filters.as_deref());
        engine.fetch(call).await?
    } else {
        let warning = warning(&flags, &engine, target).await?;
        let volumes = prunable(&engine, filters.as_deref()).await?;
        let names: Vec<&str> = volumes.iter().map(|it| it.name.as_str()).collect();
        if !output::confirmed_list(&warning, &names)? {
            return Ok(());
        }
        let call = ApiRequest::post(&["prunable-volumes", "prune"]);
        engine.submit(call, &ConfirmedPrune { volumes }).await?
    };
    let (removed, freed) = report.into_parts();
    if !removed.is_empty() {
        output::line("Deleted Volumes:")?;
        output::lines(&removed)?;
        output::line("")?;
    }
    let freed = show_bytes(freed);
    output::line(&format!("Total reclaimed space: {freed}"))
}

async fn warning(flags: &Prune, engine: &Engine, target: &Target) -> Result<String> {
    let what = if flags.all {
        "all local volumes not used by at least one container"
    } else {
        "anonymous local volumes not used by at least one container, and the old copies of moved volumes"
    };
    let place = if target.remote().is_some() || flags.node.is_given() {
        let Info { name, .. } = engine.fetch(ApiRequest::get(&["info"])).await?;
        format!(", on node {},", swarm_text::escape(&name))
    } else {
        String::new()
    };
    Ok(format!("WARNING! This will remove{place} {what}."))
}

async fn prunable(engine: &Engine, filters: Option<&str>) -> Result<Vec<PrunableVolume>> {
    let call = ApiRequest::get(&["prunable-volumes"]).some("filters", filters);
    engine.fetch(call).await.map_err(|failure| {
        if failure.is_too_old() {
            format!("{}, or use --force", failure.reason()).into()
        } else {
            failure
        }
    })
}
