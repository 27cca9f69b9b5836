//! Commands for the images on this node: `images`, `pull`, `load`, `save`, `tag` and `rmi`.
//! [`stored`] has those for the images of the cluster.

mod archive;
pub mod docker;
mod ls;
pub mod pull;
pub mod push;
pub mod restore;
pub mod stored;
mod upload;

use swarm_docker_api::engine::image::ImageDeleteItem;

use crate::engine::{ApiRequest, Engine};
use crate::failure::Result;
use crate::node_choice::OneNode;
use crate::output;
use crate::output::list;

/// The image commands.
#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Images(ls::Images),
    Pull(pull::Pull),
    Load(archive::Load),
    Save(archive::Save),
    Tag(Tag),
    Rmi(Rmi),
}

/// Create a tag TARGET_IMAGE that refers to SOURCE_IMAGE
#[derive(clap::Args, Clone, Debug)]
pub struct Tag {
    /// Name or ID of an image on this node
    source_image: String,
    /// New name, optionally with a tag
    target_image: String,
}

/// Remove one or more images from this node
#[derive(clap::Args, Clone, Debug)]
pub struct Rmi {
    #[command(flatten)]
    node: OneNode,
    /// Force removal of the image
    #[arg(short, long)]
    force: bool,
    /// Image names or IDs
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,
}

/// Runs the subcommand.
pub async fn run(command: Command, engine: &Engine) -> Result {
    match command {
        Command::Images(flags) => flags.run(engine).await,
        Command::Pull(flags) => flags.run(engine).await,
        Command::Load(flags) => flags.run(engine).await,
        Command::Save(flags) => flags.run(engine).await,
        Command::Tag(flags) => {
            let (repo, tag) = pull::split(&flags.target_image);
            let call = ApiRequest::post(&["images", &flags.source_image, "tag"]);
            engine
                .call(call.with("repo", repo).some("tag", tag))
                .await?;
            Ok(())
        }
        Command::Rmi(flags) => remove(&flags, engine).await,
    }
}

async fn remove(flags: &Rmi, engine: &Engine) -> Result {
    let engine = &flags.node.engine(engine.target()).await?;
    let mut errors = Vec::new();
    for image in &flags.images {
        let call = ApiRequest::delete(&["images", image]).flag("force", flags.force);
        match engine.fetch::<Vec<ImageDeleteItem>>(call).await {
            Ok(gone) => {
                for step in gone {
                    output::lines(step.untagged.map(|name| format!("Untagged: {name}")))?;
                    output::lines(step.deleted.map(|id| format!("Deleted: {id}")))?;
                }
            }
            Err(failure) => errors.push(failure),
        }
    }
    list::finish(&errors)
}
