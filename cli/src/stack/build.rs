//! Builds the images of a stack with the user's `docker`, and pushes them to the cluster.

mod order;

use std::collections::BTreeMap;
use std::path::Path;

use swarm_compose::{Build, FILE_MAX, Problem};
use swarm_flag_values::Decoded;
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
pub fn possible(mut builds: ByService<Build>) -> Result<ByService<Build>> {
    if builds.is_empty() {
        return Ok(builds);
    }
    let obstacle = docker::check().err();
    let mut errors = Vec::new();
    builds.retain(|_, build| build.is_deployed || obstacle.is_none());
    builds.retain(|_, build| {
        let missing = build.directory().filter(|path| !path.is_dir());
        let missing = missing.map(|path| format!("the directory {} does not exist", path.display()));
        let pinned = build.image.contains('@').then(|| "`image` has a digest".to_owned());
        let Some(why) = pinned.or(missing).or(obstacle.clone()) else {
            return true;
        };
        let image = &build.image;
        if build.is_named {
            output::warn(&at(build, format!("is ignored, so {image} must already be in the cluster or its registry: {why}")))
        } else {
            errors.push(at(build, format!("cannot build the image: {why}; use --no-build for the {image} that was last pushed")))
        }
        false
    });
    // A dry run also reports a cycle.
    errors.extend(order::sorted(&builds, &[], |_| None).err());
    output::list::finish(&errors).map(|()| builds)
}

/// Returns the text of a build's Dockerfile, if it is inline or a local file.
fn dockerfile(build: &Build) -> Option<String> {
    build
        .dockerfile
        .clone()
        .or_else(|| read_text(&build.dockerfile_path()?))
}

/// Decodes a regular file of at most [`FILE_MAX`] bytes.
fn read_text(path: &Path) -> Option<String> {
    let is_small = path
        .metadata()
        .is_ok_and(|it| it.is_file() && it.len() <= FILE_MAX as u64);
    let data = is_small.then(|| std::fs::read(path))?.ok()?;
    Some(Decoded::new(&data).text)
}

/// Builds the images in dependency order, and pushes those that are deployed. Services that build
/// the same image share one build.
pub async fn run(
    daemon: &Daemon,
    stack: &str,
    services: &[ServiceSpec],
    builds: &ByService<Build>,
    quiet: bool,
) -> Result<ByService<PushedImage>> {
    let mut pushed = ByService::<PushedImage>::new();
    if builds.is_empty() {
        return Ok(pushed);
    }
    let architectures = Architectures::of(daemon).await;
    for (service, build) in order::sorted(builds, services, dockerfile)? {
        let is_same = |other: &Build| {
            *build
                == Build {
                    place: build.place.clone(),
                    ..other.clone()
                }
        };
        let done = pushed.iter().find(|(other, _)| is_same(&builds[*other]));
        let image = match done {
            Some((_, image)) => Some(PushedImage::clone(image)),
            None => one(daemon, stack, build, &architectures, quiet)
                .await
                .map_err(|failure| Failure::Plain(at(build, failure.text().unwrap_or_default())))?,
        };
        pushed.extend(image.map(|image| (service.clone(), image)));
    }
    Ok(pushed)
}

async fn one(
    daemon: &Daemon,
    stack: &str,
    build: &Build,
    architectures: &Architectures,
    quiet: bool,
) -> Result<Option<PushedImage>> {
    if !quiet {
        output::warn(&format!("Building {}", build.image));
    }
    let platform = build
        .platform
        .clone()
        .unwrap_or_else(|| architectures.usual_platform());
    let wanted = build.clone();
    let built = tokio::task::spawn_blocking(move || docker::build(&wanted, &platform, quiet));
    activity::hidden(built)
        .await
        .map_err(|error| error.to_string())??;
    if !build.is_deployed {
        return Ok(None);
    }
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
    .map(Some)
}

/// Makes a service run the image that was pushed for it.
pub fn apply(spec: &mut ServiceSpec, pushed: &PushedImage) {
    let task = spec.task.get_or_insert_default();
    task.container
        .get_or_insert_default()
        .image
        .clone_from(&pushed.image);
    task.placement.get_or_insert_default().platforms = Vec::from_iter(pushed.platform.clone());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dockerfile_may_have_a_byte_order_mark_or_another_encoding() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let marked = "\u{feff}FROM base\r\n";
        let utf16 = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_le_bytes));
        for data in [marked.as_bytes(), &utf16[..], &b"FROM base\n# caf\xe9"[..]] {
            std::fs::write(file.path(), data).unwrap();
            assert_eq!(
                read_text(file.path()).unwrap().lines().next(),
                Some("FROM base")
            );
        }
    }
}
