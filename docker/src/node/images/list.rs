//! `docker images`, and the images of `docker system df`.

use std::collections::BTreeMap;

use jiff::Timestamp;
use swarm_docker_api::engine::image::ImageSummary;
use swarm_docker_api::serialize::non_default;
use swarm_engine::Containers;
use swarm_runtime::image_service::{Image, repository_of};

use super::{handle, seconds};
use crate::filters::Filters;
use crate::node::tasks;
use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult, ok};
use crate::version::ApiVersion;

/// `docker images`
pub async fn list(req: ApiRequest) -> ApiResult {
    let filters = with_legacy_filter(&req)?;
    filters.only(&["dangling", "label", "before", "since", "reference", "until"])?;
    let handle = handle(&req)?;
    let before = creation_times(handle, filters.of("before")).await?;
    let since = creation_times(handle, filters.of("since")).await?;
    let (dangling, until) = (filters.flag("dangling")?, filters.until()?);
    let mut images = handle.images().list().await?;
    // Sort the newest images first.
    images.sort_by_key(|image| std::cmp::Reverse(created(image)));
    let users = users(handle).await;
    let shared = req.version >= ApiVersion(1, 42) && req.query.flag("shared-size");
    let shared = shared.then(|| Usage::of(&images, |image| image.layer_sizes.iter().collect()));
    let shown = images.iter().filter_map(|image| {
        let mut item = summary(image, &users);
        // Show only the names that match the reference filter.
        let is_named = |name: &String| filters.any("reference", |pattern| matches(pattern, name));
        item.repo_tags.retain(is_named);
        item.repo_digests.retain(is_named);
        let has_name = !(item.repo_tags.is_empty() && item.repo_digests.is_empty());
        let is_chosen = filters.labels(&image.labels())
            && dangling.is_none_or(|dangling| dangling == image.tags.is_empty())
            && before.iter().all(|before| created(image) < *before)
            && since.iter().all(|since| created(image) > *since)
            && until.is_none_or(|until| item.created < until)
            && (has_name || filters.of("reference").is_empty());
        if let Some(usage) = &shared {
            item.shared_size = usage.shared_by(image);
        }
        for_version(&mut item, req.version);
        is_chosen.then_some(item)
    });
    ok(&shown.collect::<Vec<_>>())
}

/// Returns the request's filters, with the `filter` parameter that API 1.41 removed.
///
/// # Errors
/// Fails if the filters are malformed.
pub fn with_legacy_filter(req: &ApiRequest) -> Result<Filters, ApiError> {
    let (filters, pattern) = (req.filters()?, req.query.get("filter"));
    let applies = req.version < ApiVersion(1, 41) && filters.of("reference").is_empty();
    Ok(if applies && !pattern.is_empty() {
        filters.with("reference", &[pattern])
    } else {
        filters
    })
}

/// Adds what clients of older API versions expect in a list item.
pub fn for_version(item: &mut ImageSummary, version: ApiVersion) {
    if version < ApiVersion(1, 43) && item.repo_tags.is_empty() && item.repo_digests.is_empty() {
        item.repo_tags.push("<none>:<none>".to_owned());
        item.repo_digests.push("<none>@<none>".to_owned());
    }
    item.virtual_size = (version < ApiVersion(1, 44)).then_some(item.size);
}

/// Returns the bytes that all images take on disk, and the images. Their sizes include the blobs
/// that are kept for `save` and `push`.
///
/// # Errors
/// Fails if the image store cannot be read.
pub async fn disk_usage(
    handle: &Containers,
    version: ApiVersion,
) -> Result<(u64, Vec<ImageSummary>), ApiError> {
    let (images, users) = (handle.images().list().await?, users(handle).await);
    let usage = Usage::of(&images, layers_and_blobs);
    let items = images.iter().map(|image| {
        let mut item = summary(image, &users);
        item.size += image.blob_sizes.values().sum::<u64>();
        item.shared_size = usage.shared_by(image);
        for_version(&mut item, version);
        item
    });
    Ok((usage.total(), items.collect()))
}

/// Lists the parts of an image that take disk space, each with its digest and size.
type Parts = fn(&Image) -> Vec<(&String, &u64)>;

fn layers_and_blobs(image: &Image) -> Vec<(&String, &u64)> {
    image.layer_sizes.iter().chain(&image.blob_sizes).collect()
}

/// The number of images that use each part.
struct Usage<'a> {
    parts: Parts,
    /// Keyed by size too, because an uncompressed blob has the same digest as its unpacked layer.
    counts: BTreeMap<(&'a String, &'a u64), usize>,
}

impl<'a> Usage<'a> {
    fn of(images: &'a [Image], parts: Parts) -> Self {
        let mut counts = BTreeMap::new();
        for part in images.iter().flat_map(parts) {
            *counts.entry(part).or_default() += 1;
        }
        Self { parts, counts }
    }

    fn total(&self) -> u64 {
        self.counts.keys().map(|(_, size)| **size).sum()
    }

    /// Returns the bytes of `image` that other images use too.
    fn shared_by(&self, image: &'a Image) -> i64 {
        let parts = (self.parts)(image).into_iter();
        let shared = parts.filter(|part| self.counts.get(part).is_some_and(|count| *count > 1));
        let bytes: u64 = shared.map(|(_, size)| size).sum();
        bytes.try_into().unwrap_or(i64::MAX)
    }
}

/// Returns the number of containers of each image, by image ID.
async fn users(handle: &Containers) -> BTreeMap<String, usize> {
    let mut users = BTreeMap::new();
    for view in tasks::completed(handle, handle.list()).await {
        *users.entry(view.container.image_id.clone()).or_default() += 1;
    }
    users
}

fn created(image: &Image) -> Timestamp {
    image.created.parse().unwrap_or_default()
}

async fn creation_times(handle: &Containers, names: &[String]) -> Result<Vec<Timestamp>, ApiError> {
    let mut times = Vec::new();
    for name in names {
        times.push(created(&handle.images().inspect(name).await?));
    }
    Ok(times)
}

fn summary(image: &Image, users: &BTreeMap<String, usize>) -> ImageSummary {
    ImageSummary {
        containers: users.get(&image.id).copied().unwrap_or_default(),
        created: seconds(&image.created),
        labels: non_default(image.labels()),
        id: image.id.clone(),
        repo_digests: image.digests.clone(),
        repo_tags: image.tags.clone(),
        shared_size: -1,
        size: image.size,
        ..ImageSummary::default()
    }
}

/// Matches a tag or a repository digest against a glob such as "ngin*" or "nginx:1.*". `*` does not match a slash.
fn matches(pattern: &str, tag: &str) -> bool {
    fn like(pattern: &[u8], text: &[u8]) -> bool {
        match (pattern.split_first(), text.split_first()) {
            (None, None) => true,
            (Some((b'*', rest)), _) if like(rest, text) => true,
            (Some((b'*', _)), Some((next, text))) => *next != b'/' && like(pattern, text),
            (Some((b'?', rest)), Some((next, text))) => *next != b'/' && like(rest, text),
            (Some((wanted, rest)), Some((next, text))) => wanted == next && like(rest, text),
            _ => false,
        }
    }
    let name = repository_of(tag);
    // Limit backtracking, which grows exponentially with the number of stars.
    pattern.matches('*').count() <= 8
        && (like(pattern.as_bytes(), tag.as_bytes()) || like(pattern.as_bytes(), name.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_match_with_stars() {
        for (pattern, tag, expected) in [
            ("nginx", "nginx:1.27", true),
            ("nginx:1.*", "nginx:1.27", true),
            ("ngin*", "nginx:1.27", true),
            ("*", "host/nginx:1", false),
            ("*/nginx", "host/nginx:1", true),
            ("nginx", "nginx@sha256:0", true),
            ("ng", "nginx:1", false),
        ] {
            assert_eq!(matches(pattern, tag), expected, "{pattern} {tag}");
        }
    }

    #[test]
    fn disk_usage_counts_each_layer_and_each_blob_once() {
        let image = |own: &str| Image {
            layer_sizes: [("base".to_owned(), 100), (own.to_owned(), 10)].into(),
            blob_sizes: [("base".to_owned(), 1000)].into(),
            ..Image::default()
        };
        let images = [image("a"), image("b")];
        let usage = Usage::of(&images, layers_and_blobs);
        assert_eq!((usage.total(), usage.shared_by(&images[0])), (1120, 1100));
    }

    #[test]
    fn old_clients_get_placeholder_names_and_a_virtual_size() {
        let shown = |minor| {
            let mut item = ImageSummary::default();
            for_version(&mut item, ApiVersion(1, minor));
            (item.repo_tags.concat(), item.virtual_size)
        };
        assert_eq!(shown(42), ("<none>:<none>".to_owned(), Some(0)));
        assert_eq!(shown(43), (String::new(), Some(0)));
        assert_eq!(shown(44), (String::new(), None));
    }
}
