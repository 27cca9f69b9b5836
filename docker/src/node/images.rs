//! `docker image`: the images of this node.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::StreamExt as _;
use http::StatusCode;
use serde_json::{Value, json};
use swarm_agent::containers::{Containers, EventKind};
use swarm_agent::runtime::RuntimeError;
use swarm_agent::runtime::people::{
    Image, Progress, ProgressStream, PruneOptions, Removed, familiar,
};

use super::changes;
use crate::answer::{self, Refusal, Reply, empty, ok};
use crate::call::Call;
use crate::fields::Fields;
use crate::swarm::registry_auth;
use crate::version::ApiVersion;

fn own(call: &Call) -> Result<&Containers, Refusal> {
    super::containers(&call.api)
}

fn seconds(created: &str) -> i64 {
    created.parse().map_or(0, jiff::Timestamp::as_second)
}

/// `docker images`
pub async fn list(call: Call) -> Reply {
    let filters = call.filters()?;
    filters.only(&["dangling", "label", "before", "since", "reference", "until"])?;
    let own = own(&call)?;
    let made = async |name: &str| -> Result<Option<i64>, Refusal> {
        match filters.of(name) {
            [] => Ok(None),
            [image, ..] => Ok(Some(seconds(&own.images().inspect(image).await?.created))),
        }
    };
    let (before, since) = (made("before").await?, made("since").await?);
    let (dangling, until) = (filters.flag("dangling")?, filters.until()?);
    let containers = own.list();
    let mut images = own.images().list().await?;
    // The newest first.
    images.sort_by_key(|image| std::cmp::Reverse(seconds(&image.created)));
    let chosen = images.iter().filter(|image| {
        let created = seconds(&image.created);
        filters.labels(&image.labels())
            && dangling.is_none_or(|dangling| dangling == image.tags.is_empty())
            && before.is_none_or(|before| created < before)
            && since.is_none_or(|since| created > since)
            && until.is_none_or(|until| created < until)
            && filters.any("reference", |pattern| {
                image.tags.iter().any(|tag| matches(pattern, tag))
            })
    });
    let shown = chosen.map(|image| {
        // With the names that were asked for only.
        let mut image = image.clone();
        (image.tags).retain(|tag| filters.any("reference", |pattern| matches(pattern, tag)));
        let users = containers.iter();
        let users = users
            .filter(|view| view.container.image_id == image.id)
            .count();
        line(&image, users)
    });
    ok(&shown.collect())
}

/// A line of `docker images`, with the number of containers that are of the image.
#[must_use]
pub fn line(image: &Image, users: usize) -> Value {
    let labels = image.labels();
    json!({
        "Containers": users,
        "Created": seconds(&image.created),
        "Id": image.id,
        "Labels": if labels.is_empty() { Value::Null } else { json!(labels) },
        "ParentId": "",
        "RepoDigests": image.digests,
        "RepoTags": image.tags,
        "SharedSize": -1,
        "Size": image.size,
    })
}

/// "ngin*", "nginx", "nginx:1.*": `*` is anything but a slash.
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
    // What follows the name of an image is its tag; a colon before a slash is a port.
    let name = tag.rsplit_once(':').map_or(tag, |(name, _)| name);
    // Each star doubles what may have to be tried.
    pattern.matches('*').count() <= 8
        && (like(pattern.as_bytes(), tag.as_bytes()) || like(pattern.as_bytes(), name.as_bytes()))
}

/// `docker image inspect`
pub async fn inspect(call: Call) -> Reply {
    let image = own(&call)?.images().inspect(call.variable("name")).await?;
    let volumes = image.config["Volumes"].clone();
    let mut config = image.config;
    if call.version < ApiVersion(1, 50) {
        config = with_defaults(config);
    }
    let shown = Fields::new()
        .put("Id", image.id.as_str())
        .put("RepoTags", json!(image.tags))
        .put("RepoDigests", json!(image.digests))
        .put("Parent", "")
        .put("Comment", image.comment.as_str())
        .some("Created", image.created.as_str())
        .put("DockerVersion", "")
        .put("Author", image.author.as_str())
        .put("Config", config)
        .put("Architecture", image.architecture.as_str())
        .some("Variant", image.variant.as_str())
        .put("Os", image.os.as_str())
        .put("Size", image.size)
        .put("GraphDriver", json!({"Data": null, "Name": "overlay2"}))
        .put("RootFS", json!({"Type": "layers", "Layers": image.layers}))
        .put("Metadata", json!({"LastTagTime": "0001-01-01T00:00:00Z"}));
    let mut shown = Value::from(shown);
    // Gone since 1.45, but docker-compose 1 reads it whatever the version, when it makes a container anew.
    shown["Container"] = "".into();
    shown["ContainerConfig"] = with_defaults(json!({"Volumes": volumes}));
    if call.version < ApiVersion(1, 44) {
        shown["VirtualSize"] = shown["Size"].clone();
    }
    ok(&shown)
}

/// With all that older clients expect in every image's configuration.
fn with_defaults(config: Value) -> Value {
    let mut all = json!({
        "Hostname": "",
        "Domainname": "",
        "User": "",
        "AttachStdin": false,
        "AttachStdout": false,
        "AttachStderr": false,
        "Tty": false,
        "OpenStdin": false,
        "StdinOnce": false,
        "Env": null,
        "Cmd": null,
        "Image": "",
        "Volumes": null,
        "WorkingDir": "",
        "Entrypoint": null,
        "OnBuild": null,
        "Labels": null,
    });
    for (key, value) in config.as_object().into_iter().flatten() {
        all[key] = value.clone();
    }
    all
}

/// `docker history`
pub async fn history(call: Call) -> Reply {
    let steps = own(&call)?.images().history(call.variable("name")).await?;
    let shown = steps.into_iter().map(|step| {
        json!({
            "Comment": step.comment,
            "Created": seconds(&step.created),
            "CreatedBy": step.created_by,
            "Id": step.id,
            "Size": step.size,
            "Tags": if step.tags.is_empty() { Value::Null } else { json!(step.tags) },
        })
    });
    ok(&shown.collect())
}

/// `docker tag`
pub async fn tag(call: Call) -> Reply {
    let name = match (call.query.get("repo"), call.query.get("tag")) {
        (repo, "") => repo.to_owned(),
        (repo, tag) => format!("{repo}:{tag}"),
    };
    let own = own(&call)?;
    own.images().tag(call.variable("name"), &name).await?;
    told(own, "tag", call.variable("name"), &name).await;
    Ok(empty(StatusCode::CREATED))
}

async fn told(own: &Containers, action: &str, image: &str, name: &str) {
    let found = own.images().inspect(image).await;
    let id = found.map_or_else(|_| image.to_owned(), |image| image.id);
    let attributes = BTreeMap::from([("name".to_owned(), familiar(name).to_owned())]);
    own.tell(EventKind::Image, action, &id, attributes);
}

/// Tells of it, and shows it. `image` is the ID of what had the names, if that is known.
fn removed(own: &Containers, image: &str, removed: Vec<Removed>) -> Vec<Value> {
    let shown = removed.into_iter().map(|removed| {
        let (action, what) = match &removed {
            Removed::Untagged(name) => ("untag", name),
            Removed::Deleted(id) => ("delete", id),
        };
        let attributes = BTreeMap::from([("name".to_owned(), what.clone())]);
        let id = if image.is_empty() { what } else { image };
        own.tell(EventKind::Image, action, id, attributes);
        match removed {
            Removed::Untagged(name) => json!({"Untagged": name}),
            Removed::Deleted(id) => json!({"Deleted": id}),
        }
    });
    shown.collect()
}

/// `docker rmi`
pub async fn remove(call: Call) -> Reply {
    let own = own(&call)?;
    let force = call.query.flag("force");
    let image = own.images().inspect(call.variable("name")).await;
    let image = image.map_or_else(|_| String::new(), |image| image.id);
    let gone = own.images().remove(call.variable("name"), force).await?;
    ok(&removed(own, &image, gone).into())
}

/// `docker image prune`
pub async fn prune(call: Call) -> Reply {
    let filters = call.filters()?;
    filters.only(&["dangling", "label", "label!", "until"])?;
    let options = PruneOptions {
        all: filters.flag("dangling")? == Some(false),
        until: filters.until()?,
        labels: filters.owned("label"),
        without_labels: filters.owned("label!"),
    };
    let own = own(&call)?;
    let (gone, freed) = own.images().prune(&options).await?;
    let gone = removed(own, "", gone);
    let gone = (!gone.is_empty()).then_some(gone);
    ok(&json!({"ImagesDeleted": gone, "SpaceReclaimed": freed}))
}

/// A line of progress, as clients draw it.
fn step(progress: &Progress) -> Value {
    match progress {
        Progress::Text(text) => json!({"stream": text}),
        Progress::Status { id, status, bytes } => {
            let bytes = bytes.map(|(done, all)| json!({"current": done, "total": all}));
            Fields::new()
                .put("status", status.as_str())
                .maybe("progressDetail", bytes)
                .some("id", id.as_str())
                .into()
        }
    }
}

fn lines(progress: ProgressStream) -> impl futures::Stream<Item = Bytes> + Send + 'static {
    progress.map(|next| {
        let shown = match next {
            Ok(progress) => step(&progress),
            // The status of the answer was sent long ago: clients look for this.
            Err(error) => {
                let text = swarm_text::escape(&Refusal::from(error).message).into_owned();
                json!({"errorDetail": {"message": text}, "error": text})
            }
        };
        Bytes::from(format!("{shown}\r\n"))
    })
}

/// `docker pull`, and `docker import`
pub async fn create(call: Call) -> Reply {
    match call.query.get("fromImage") {
        "" => import(call).await,
        _ => pull(call).await,
    }
}

/// An image with the files of an archive.
async fn import(call: Call) -> Reply {
    if call.query.get("fromSrc") != "-" {
        return Err(Refusal::unsupported(
            "importing from a URL is not supported by this engine: give the archive itself",
        ));
    }
    let name = match (call.query.get("repo"), call.query.get("tag")) {
        (repo, "") => repo.to_owned(),
        (repo, tag) => format!("{repo}:{tag}"),
    };
    let comment = match call.query.get("message") {
        "" => "Imported from -",
        message => message,
    };
    let now = jiff::Timestamp::now().to_string();
    let architecture = match call.query.get("platform").split('/').nth(1) {
        Some(architecture) => architecture,
        None if cfg!(target_arch = "aarch64") => "arm64",
        None => "amd64",
    };
    let config = json!({
        "architecture": architecture,
        "os": "linux",
        "created": now,
        "comment": comment,
        "config": changes::config(call.query.all("changes"))?,
        "history": [{"created": now, "comment": comment}],
    });
    let own = own(&call)?.clone();
    let id = own.images().import(call.body(), config, &name).await?;
    told(&own, "import", &id, &name).await;
    let line = Bytes::from(format!("{}\r\n", json!({"status": id})));
    let all = futures::stream::iter([line]);
    Ok(answer::stream("application/json", all))
}

async fn pull(call: Call) -> Reply {
    let (image, tag) = (call.query.get("fromImage"), call.query.get("tag"));
    let name = match tag {
        "" => image.to_owned(),
        digest if digest.contains(':') => format!("{image}@{digest}"),
        tag => format!("{image}:{tag}"),
    };
    let auth = registry_auth(&call.headers)?;
    let own = own(&call)?.clone();
    let platform = call.query.get("platform");
    // In Docker's words, which programs look for.
    let unknown = |error: RuntimeError| match error {
        RuntimeError::NoSuchImage { .. } => Refusal::missing(format!(
            "manifest for {name} not found: manifest unknown: manifest unknown"
        )),
        _ => error.into(),
    };
    let mut steps = own
        .images()
        .fetch(&name, platform, auth)
        .await
        .map_err(unknown)?;
    // A refusal that comes first is one of the whole request.
    let first = steps.next().await.transpose().map_err(unknown)?;
    let first = futures::stream::iter(first.map(Ok));
    let end = async move {
        told(&own, "pull", &name, &name).await;
        Bytes::new()
    };
    let end = futures::stream::once(end).filter(|_| std::future::ready(false));
    let all = lines(Box::pin(first.chain(steps))).chain(end);
    Ok(answer::stream("application/json", all))
}

/// `docker load`
pub async fn load(call: Call) -> Reply {
    let own = own(&call)?.clone();
    let steps = own.images().load(call.body()).await?;
    Ok(answer::stream("application/json", lines(steps)))
}

/// `docker save`
pub async fn save(call: Call) -> Reply {
    let names: Vec<String> = match call.variable("name") {
        "" => call.query.all("names").map(str::to_owned).collect(),
        name => vec![name.to_owned()],
    };
    let archive = own(&call)?.images().save(&names).await?;
    Ok(super::files::archive(archive))
}

/// `docker search`, which nobody but Docker Hub answers.
pub async fn search(_: Call) -> Reply {
    Err(Refusal::unsupported(
        "searching registries is not supported by this engine",
    ))
}

/// `docker push`
pub async fn push(call: Call) -> Reply {
    let own = own(&call)?;
    let repository = call.variable("name");
    let auth = registry_auth(&call.headers)?;
    let tags: Vec<String> = match call.query.get("tag") {
        // All that there are.
        "" => {
            let all = own.images().list().await?.into_iter();
            let tags = all.flat_map(|image| image.tags);
            let of_it = |tag: &String| {
                tag.rsplit_once(':')
                    .is_some_and(|(name, _)| name == repository)
            };
            tags.filter(of_it).collect()
        }
        tag => vec![format!("{repository}:{tag}")],
    };
    if tags.is_empty() {
        return Err(Refusal::missing(format!(
            "An image does not exist locally with the tag: {repository}"
        )));
    }
    let missing = |_| {
        Refusal::missing(format!(
            "An image does not exist locally with the tag: {repository}"
        ))
    };
    own.images().inspect(&tags[0]).await.map_err(missing)?;
    let own = own.clone();
    // One after the other: each is packed on this node's disk first.
    let all = futures::stream::iter(tags).then(move |tag| {
        let (own, auth) = (own.clone(), auth.clone());
        async move {
            let pushed = own.images().push(&tag, auth).await;
            pushed.unwrap_or_else(|error| -> ProgressStream {
                Box::pin(futures::stream::iter([Err(error)]))
            })
        }
    });
    let all = all.flatten();
    Ok(answer::stream("application/json", lines(Box::pin(all))))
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
            ("ng", "nginx:1", false),
        ] {
            assert_eq!(matches(pattern, tag), expected, "{pattern} {tag}");
        }
    }

    #[test]
    fn progress_is_what_clients_draw() {
        let progress = Progress::Status {
            id: "abc".to_owned(),
            status: "Downloading".to_owned(),
            bytes: Some((1, 2)),
        };
        assert_eq!(
            step(&progress).to_string(),
            r#"{"status":"Downloading","progressDetail":{"current":1,"total":2},"id":"abc"}"#
        );
    }
}
