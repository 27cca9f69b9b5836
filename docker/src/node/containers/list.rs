//! `docker ps` and its filters.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use prost_types::Timestamp;
use swarm_engine::{ContainerView, Containers};
use swarm_proto::v1::ContainerPhase;

use super::range::range;
use crate::filters::Filters;
use crate::node::{show, status, tasks};
use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult, ok};

/// `docker ps`
pub async fn list(req: ApiRequest) -> ApiResult {
    let filters = req.filters()?;
    filters.only(&[
        "ancestor",
        "before",
        "exited",
        "expose",
        "health",
        "id",
        "is-task",
        "isolation",
        "label",
        "name",
        "network",
        "publish",
        "since",
        "status",
        "volume",
    ])?;
    let limit = req.query.number::<i64>("limit")?.unwrap_or_default();
    let handle = req.api.require_containers()?;
    let context = show::Context::of(&req).await?;
    let mut chosen = ListFilter::new(&filters, handle, &context)?;
    for ancestor in filters.of("ancestor") {
        let image = handle.images().inspect(ancestor).await;
        chosen.ancestors.extend(image.map(|image| image.id));
    }
    // A `limit` parameter, or a `status` or `exited` filter, implies `--all`.
    let all = req.query.flag("all")
        || limit > 0
        || ["status", "exited"]
            .iter()
            .any(|name| !filters.of(name).is_empty());
    let mut found = handle.list();
    found.retain(|view| all || view.is_running() || view.phase() == ContainerPhase::Restarting);
    let found = tasks::completed(handle, found).await.into_iter();
    let found = found.filter(|view| chosen.has(view));
    let limit = usize::try_from(limit).ok().filter(|limit| *limit > 0);
    let mut lines = Vec::new();
    let mut image_ids = BTreeMap::new();
    for view in found.take(limit.unwrap_or(usize::MAX)) {
        let sizes = if req.query.flag("size") {
            // The container may have been removed meanwhile.
            Some(handle.sizes(&view.docker_id).await.unwrap_or_default())
        } else {
            None
        };
        let mut line = show::summary(&view, &context, sizes);
        if view.task.is_none() {
            if !image_ids.contains_key(&line.image) {
                let image = handle.images().inspect(&line.image).await;
                image_ids.insert(line.image.clone(), image.unwrap_or_default().id);
            }
            // Show the image's ID if its name was removed or now refers to another image.
            if image_ids[&line.image] != line.image_id {
                line.image.clone_from(&line.image_id);
            }
        }
        lines.push(line);
    }
    ok(&lines)
}

/// The parsed filters of a container list.
struct ListFilter<'a> {
    filters: &'a Filters,
    context: &'a show::Context,
    /// The IDs of the images that the `ancestor` filter names.
    ancestors: BTreeSet<String>,
    exited: BTreeSet<i32>,
    before: Option<Timestamp>,
    since: Option<Timestamp>,
}

impl<'a> ListFilter<'a> {
    fn new(
        filters: &'a Filters,
        handle: &Containers,
        context: &'a show::Context,
    ) -> Result<Self, ApiError> {
        let code = |text: &String| {
            text.parse()
                .map_err(|_| ApiError::bad_request(format!("invalid filter 'exited={text}'")))
        };
        let states = [
            "created",
            "running",
            "paused",
            "restarting",
            "exited",
            "removing",
            "dead",
        ];
        if let Some(state) = filters
            .of("status")
            .iter()
            .find(|state| !states.contains(&state.as_str()))
        {
            return Err(ApiError::bad_request(format!(
                "invalid filter 'status={state}'"
            )));
        }
        let healths = ["none", "starting", "healthy", "unhealthy"];
        if let Some(health) = filters
            .of("health")
            .iter()
            .find(|health| !healths.contains(&health.as_str()))
        {
            let text = format!("unrecognised filter value for health: {health}");
            return Err(ApiError::bad_request(text));
        }
        for port in filters.of("publish").iter().chain(filters.of("expose")) {
            port_range(port)?;
        }
        filters.flag("is-task")?;
        let made = |name: &str| -> Result<Option<Timestamp>, ApiError> {
            match filters.of(name) {
                [] => Ok(None),
                [reference, ..] => Ok(handle.find(reference)?.container.created_at),
            }
        };
        Ok(Self {
            exited: filters
                .of("exited")
                .iter()
                .map(code)
                .collect::<Result<_, _>>()?,
            before: made("before")?,
            since: made("since")?,
            filters,
            context,
            ancestors: BTreeSet::new(),
        })
    }

    fn has(&self, view: &ContainerView) -> bool {
        let container = &view.container;
        let spec = container.spec.clone().unwrap_or_default();
        let progress = container.progress.clone().unwrap_or_default();
        let networking = container.networking.clone().unwrap_or_default();
        let order = |at: &Timestamp| (at.seconds, at.nanos);
        let made = container.created_at.unwrap_or_default();
        let of_network = |wanted: &String| {
            *wanted == networking.mode
                || networking.endpoints.iter().any(|endpoint| {
                    let known = self.context.names.get(&endpoint.network_id);
                    endpoint.network_id == *wanted
                        || known.is_some_and(|known| {
                            known.id.starts_with(wanted) || known.name == *wanted
                        })
                })
        };
        let of_port = |wanted: &String, host: bool| {
            port_range(wanted).is_ok_and(|(range, protocol)| {
                let ports = show::summary(view, self.context, None).ports;
                ports.iter().any(|port| {
                    let number = if host {
                        port.public_port
                    } else {
                        Some(port.private_port)
                    };
                    number.is_some_and(|number| range.contains(&number)) && port.r#type == protocol
                })
            })
        };
        let image = |wanted: &String| {
            let bare = spec.image.split('@').next().unwrap_or_default();
            let name = bare.rsplit_once(':').map_or(bare, |(name, _)| name);
            bare == wanted
                || name == wanted
                // An image without a tag means "latest".
                || (name == bare && *wanted == format!("{bare}:latest"))
                || container.image_id == *wanted
                || container
                    .image_id
                    .trim_start_matches("sha256:")
                    .starts_with(wanted.as_str())
        };
        let health = match progress.health.as_str() {
            "" => "none",
            health => health,
        };
        let filters = self.filters;
        filters.any("id", |id| {
            view.docker_id.starts_with(id) || (view.is_running() && view.has_default_hostname(id))
        }) && filters.container(&container.name)
            && filters.labels(&spec.labels)
            && filters.any("status", |state| status::word(view.phase()) == state)
            && filters.any("health", |wanted| wanted == health)
            && filters.any("is-task", |is| {
                matches!(is.as_str(), "true" | "1") == view.task.is_some()
            })
            && (filters.any("ancestor", image) || self.ancestors.contains(&container.image_id))
            && filters.any("network", of_network)
            && filters.any("publish", |port| of_port(port, true))
            && filters.any("expose", |port| of_port(port, false))
            && filters.any("volume", |wanted| {
                let mut mounts = spec.mounts.iter();
                mounts.any(|mount| mount.source == *wanted || mount.target == *wanted)
            })
            && (self.exited.is_empty()
                || (view.phase() == ContainerPhase::Exited
                    && self.exited.contains(&progress.exit_code)))
            && self
                .before
                .is_none_or(|before| order(&made) < order(&before))
            && self.since.is_none_or(|since| order(&made) > order(&since))
    }
}

/// Parses a port or port range, such as "80" or "8000-8080/udp".
fn port_range(text: &str) -> Result<(RangeInclusive<u32>, &str), ApiError> {
    let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let wrong = || ApiError::bad_request(format!("invalid port specification: {text:?}"));
    Ok((range(number).ok_or_else(wrong)?, protocol))
}
