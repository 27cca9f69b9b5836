//! Builds the images of a stack with the user's `docker`, and pushes them to the cluster.

use std::collections::BTreeMap;

use swarm_compose::{Build, Problem};
use swarm_proto::v1::{PushedImage, ServiceSpec};

use super::NAMESPACE;
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::image::docker;
use crate::image::push::{Architectures, Options, Source, push};
use crate::output::{self, activity};

/// The builds or the images of a stack, by the name of their service.
type ByService<T> = BTreeMap<String, T>;

fn at(build: &Build, message: String) -> String {
    let place = build.place.clone();
    Problem { message, ..place }.to_string()
}

/// Returns the builds that can run on this machine. A service that names its image uses the
/// registry's if it cannot be built, as it does with `docker stack deploy`.
pub async fn possible(daemon: &Daemon, mut builds: ByService<Build>) -> Result<ByService<Build>> {
    if builds.is_empty() {
        return Ok(builds);
    }
    let is_too_old = daemon.info().await?.feature_level < swarm_proto::level::IMAGES;
    let too_old = is_too_old.then(|| "the managers are too old to store images".to_owned());
    let (obstacle, mut errors) = (too_old.or_else(|| docker::check().err()), Vec::new());
    builds.retain(|_, build| {
        let missing = build.directory().filter(|path| !path.is_dir());
        let missing = missing.map(|path| format!("the directory {} does not exist", path.display()));
        let pinned = (build.image.contains('@')).then(|| "`image` has a digest".to_owned());
        let Some(why) = pinned.or(missing).or(obstacle.clone()) else {
            return true;
        };
        let image = &build.image;
        match build.is_named {
            true => output::warn(&at(build, format!("is ignored, so {image} must already be in the cluster or its registry: {why}"))),
            false => errors.push(at(build, format!("cannot build the image: {why}; use --no-build for the {image} that was last pushed"))),
        }
        false
    });
    output::list::finish(&errors).map(|()| builds)
}

/// Builds and pushes the images. Services that build the same image share one build.
pub async fn run(
    daemon: &Daemon,
    stack: &str,
    builds: &ByService<Build>,
    quiet: bool,
) -> Result<ByService<PushedImage>> {
    let mut pushed = ByService::new();
    if builds.is_empty() {
        return Ok(pushed);
    }
    let architectures = Architectures::of(daemon).await;
    for (service, build) in builds {
        let is_same = |other: &Build| {
            *build
                == Build {
                    place: build.place.clone(),
                    ..other.clone()
                }
        };
        let done = pushed.iter().find(|(other, _)| is_same(&builds[*other]));
        let image = match done {
            Some((_, image)) => PushedImage::clone(image),
            None => one(daemon, stack, build, &architectures, quiet)
                .await
                .map_err(|failure| Failure::Plain(at(build, failure.text().unwrap_or_default())))?,
        };
        pushed.insert(service.clone(), image);
    }
    Ok(pushed)
}

async fn one(
    daemon: &Daemon,
    stack: &str,
    build: &Build,
    architectures: &Architectures,
    quiet: bool,
) -> Result<PushedImage> {
    if !quiet {
        output::warn(&format!("Building {}", build.image));
    }
    let platform = (build.platform.clone()).unwrap_or_else(|| architectures.usual_platform());
    let wanted = build.clone();
    let built = tokio::task::spawn_blocking(move || docker::build(&wanted, &platform, quiet));
    activity::hidden(built)
        .await
        .map_err(|error| error.to_string())??;
    let options = Options {
        name: Some(build.image.clone()),
        labels: [(NAMESPACE.to_owned(), stack.to_owned())].into(),
        platform: build.platform.clone(),
        quiet,
    };
    push(
        daemon,
        Source::Docker(build.image.clone()),
        options,
        architectures,
    )
    .await
}

/// Makes a service run the image that was pushed for it.
pub fn apply(spec: &mut ServiceSpec, pushed: &PushedImage) {
    let task = spec.task.get_or_insert_default();
    (task.container.get_or_insert_default().image).clone_from(&pushed.image);
    task.placement.get_or_insert_default().platforms = Vec::from_iter(pushed.platform.clone());
}
