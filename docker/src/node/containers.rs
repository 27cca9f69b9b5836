//! `docker container`: people's own containers, and those of this node's tasks.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _};
use http::StatusCode;
use prost_types::Timestamp;
use serde_json::{Value, json};
use swarm_agent::containers::{
    ContainerView, Containers, ErrorKind, Remove, StopOptions, UpdateContainer, WaitUntil,
};
use swarm_agent::runtime::LogOptions;
use swarm_agent::runtime::personal::ChangeKind;
use swarm_proto::v1::{
    ContainerPhase, ListLocalNetworksRequest, LogLine, ResourceRequirements, Resources,
};

use super::input::{Create, HostConfig};
use super::show::{NetworkName, NetworkNames};
use super::{create, show, status, warnings};
use crate::Api;
use crate::answer::{self, Refusal, Reply, empty, ok};
use crate::call::{Call, read};
use crate::filters::Filters;
use crate::hijack::{MULTIPLEXED, RAW};
use crate::swarm::logs::Wanted;
use crate::version::ApiVersion;

/// Clients of older versions expect that others may join a container's shared memory.
const SHARES_MEMORY_BEFORE: ApiVersion = ApiVersion(1, 40);

fn own(call: &Call) -> Result<&Containers, Refusal> {
    super::containers(&call.api)
}

fn done() -> Reply {
    Ok(empty(StatusCode::NO_CONTENT))
}

/// Names of the networks that containers of this node can be on.
pub async fn network_names(api: &Api) -> Result<NetworkNames, Refusal> {
    let request = ListLocalNetworksRequest {};
    let held = api.local().list_local_networks(request).await?.into_inner();
    let held = held.networks.into_iter().map(|network| {
        let (name, id) = (network.name, network.id);
        let gateway = String::new();
        (id.clone(), NetworkName { name, id, gateway })
    });
    let bridges = super::containers(api)?.networks().await?.into_iter();
    let bridges = bridges.map(|view| {
        let (name, id) = (view.network.name, view.docker_id);
        let gateway = view
            .network
            .pool
            .map(|pool| pool.gateway)
            .unwrap_or_default();
        (view.network.id, NetworkName { name, id, gateway })
    });
    Ok(held.chain(bridges).collect())
}

/// `docker ps`
pub async fn list(call: Call) -> Reply {
    let filters = call.filters()?;
    filters.only(&[
        "ancestor", "before", "exited", "expose", "health", "id", "is-task", "label", "name",
        "network", "publish", "since", "status", "volume",
    ])?;
    let limit = call.query.number::<i64>("limit")?.unwrap_or_default();
    let own = own(&call)?;
    let names = network_names(&call.api).await?;
    let chosen = Chosen::new(&filters, own, &names)?;
    // A state that is asked for by name is shown, as are the last containers whatever their state.
    let all = call.query.flag("all")
        || limit > 0
        || ["status", "exited"]
            .iter()
            .any(|name| !filters.of(name).is_empty());
    let found = own.list().into_iter();
    let is_up =
        |view: &ContainerView| view.is_running() || view.phase() == ContainerPhase::Restarting;
    let found = found.filter(|view| (all || is_up(view)) && chosen.has(view));
    let limit = usize::try_from(limit).ok().filter(|limit| *limit > 0);
    let mut lines = Vec::new();
    for view in found.take(limit.unwrap_or(usize::MAX)) {
        let sizes = match call.query.flag("size") {
            true => Some(own.sizes(&view.docker_id).await?),
            false => None,
        };
        lines.push(show::line(&view, &names, sizes, call.api.data_dir()));
    }
    ok(&lines.into())
}

/// Which containers a list is of.
struct Chosen<'a> {
    filters: &'a Filters,
    names: &'a NetworkNames,
    exited: BTreeSet<i32>,
    before: Option<Timestamp>,
    since: Option<Timestamp>,
}

impl<'a> Chosen<'a> {
    fn new(
        filters: &'a Filters,
        own: &Containers,
        names: &'a NetworkNames,
    ) -> Result<Self, Refusal> {
        let code = |text: &String| {
            text.parse()
                .map_err(|_| Refusal::bad(format!("invalid filter 'exited={text}'")))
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
        if let Some(state) =
            (filters.of("status").iter()).find(|state| !states.contains(&state.as_str()))
        {
            return Err(Refusal::bad(format!("invalid filter 'status={state}'")));
        }
        let healths = ["none", "starting", "healthy", "unhealthy"];
        if let Some(health) =
            (filters.of("health").iter()).find(|health| !healths.contains(&health.as_str()))
        {
            let text = format!("unrecognised filter value for health: {health}");
            return Err(Refusal::bad(text));
        }
        for port in filters.of("publish").iter().chain(filters.of("expose")) {
            port_range(port)?;
        }
        filters.flag("is-task")?;
        let made = |name: &str| -> Result<Option<Timestamp>, Refusal> {
            match filters.of(name) {
                [] => Ok(None),
                [reference, ..] => Ok(own.find(reference)?.container.created_at),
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
            names,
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
                    let known = self.names.get(&endpoint.network_id);
                    known.is_some_and(|known| known.id.starts_with(wanted) || known.name == *wanted)
                })
        };
        let of_port = |wanted: &String, host: bool| {
            port_range(wanted).is_ok_and(|(range, protocol)| {
                networking.ports.iter().any(|port| {
                    let number = match host {
                        true => port.bound_port.max(port.host_port),
                        false => port.target_port,
                    };
                    range.contains(&number) && port.protocol().word() == protocol
                })
            })
        };
        let image = |wanted: &String| {
            let bare = spec.image.split('@').next().unwrap_or_default();
            let name = bare.rsplit_once(':').map_or(bare, |(name, _)| name);
            bare == wanted
                || name == wanted
                // Without a tag it is the one that is called latest.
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
        filters.any("id", |id| view.docker_id.starts_with(id))
            && filters.container(&container.name)
            && filters.labels(&spec.labels)
            && filters.any("status", |state| status::word(view.phase()) == state)
            && filters.any("health", |wanted| wanted == health)
            && filters.any("is-task", |is| (is == "true") == view.task.is_some())
            && filters.any("ancestor", image)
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

/// "3", "0-3"
fn range(text: &str) -> Option<RangeInclusive<u32>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?)
}

/// "80", "8000-8080/udp"
fn port_range(text: &str) -> Result<(RangeInclusive<u32>, &str), Refusal> {
    let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let wrong = || Refusal::bad(format!("invalid port specification: {text:?}"));
    Ok((range(number).ok_or_else(wrong)?, protocol))
}

/// Refuses processors that this machine does not have.
fn check_processors(host: &HostConfig) -> Result<(), Refusal> {
    let number = std::thread::available_parallelism().map_or(1, usize::from);
    let most = i64::try_from(number)
        .unwrap_or(i64::MAX)
        .saturating_mul(1_000_000_000);
    if host.nano_cpus < 0 || host.nano_cpus > most {
        return Err(Refusal::bad(format!(
            "range of CPUs is from 0.01 to {number}.00, as there are only {number} CPUs available"
        )));
    }
    let online = std::fs::read_to_string("/sys/devices/system/cpu/online").unwrap_or_default();
    let numbers = |list: &str| -> BTreeSet<u32> {
        let ranges = list.trim().split(',').filter_map(range);
        ranges.flat_map(|range| range.take(1 << 16)).collect()
    };
    let there = numbers(&online);
    if !there.is_empty() && !numbers(&host.cpuset_cpus).is_subset(&there) {
        return Err(Refusal::bad(format!(
            "requested CPUs are not available - requested {}, available: {}",
            host.cpuset_cpus,
            online.trim()
        )));
    }
    Ok(())
}

/// `docker create`, and the first half of `docker run`
pub async fn create(mut call: Call) -> Reply {
    let given = call.value().await?;
    let own = own(&call)?.clone();
    let image = given.as_object().into_iter().flatten();
    let mut image = image.filter(|(key, _)| key.eq_ignore_ascii_case("Image"));
    let image = image.next().and_then(|(_, image)| image.as_str());
    let image = match image {
        None | Some("") => return Err(Refusal::bad("no image was specified")),
        Some(image) => own.images().inspect(image).await?,
    };
    let mut new = create::container(call.query.get("name"), &given, &image.config)?;
    if call.version < SHARES_MEMORY_BEFORE
        && let Some(host) = &mut new.container.host
        && host.ipc_mode.is_empty()
    {
        "shareable".clone_into(&mut host.ipc_mode);
    }
    let host = read::<Create>(given)?.host_config;
    check_processors(&host)?;
    let made = own.create(new).await.map_err(|error| match error.kind {
        // Clients would take the image for missing, and fetch it.
        ErrorKind::NotFound => Refusal::bad(error.message),
        _ => error.into(),
    })?;
    let warnings = warnings::of(&host);
    Ok(answer::json(
        StatusCode::CREATED,
        &json!({"Id": made.docker_id, "Warnings": warnings}),
    ))
}

/// `docker inspect`
pub async fn inspect(call: Call) -> Reply {
    let own = own(&call)?;
    let view = own.find(call.variable("id"))?;
    let names = network_names(&call.api).await?;
    let sizes = match call.query.flag("size") {
        true => Some(own.sizes(&view.docker_id).await?),
        false => None,
    };
    let exec_ids = own.exec_ids(&view);
    let data_dir = call.api.data_dir();
    ok(&show::inspect(&view, &names, &exec_ids, sizes, data_dir))
}

/// 204, or 304 if there was nothing to do.
fn changed(changed: bool) -> Reply {
    Ok(empty(match changed {
        true => StatusCode::NO_CONTENT,
        false => StatusCode::NOT_MODIFIED,
    }))
}

/// `docker start`, and the second half of `docker run`
pub async fn start(call: Call) -> Reply {
    changed(own(&call)?.start(call.variable("id")).await?)
}

fn stop_options(call: &Call) -> Result<StopOptions, Refusal> {
    let signal = call.query.get("signal");
    let seconds = call.query.number::<i64>("t")?;
    Ok(StopOptions {
        signal: (!signal.is_empty()).then(|| signal.to_owned()),
        grace: seconds
            .map(|seconds| u64::try_from(seconds).map_or(Duration::MAX, Duration::from_secs)),
    })
}

/// `docker stop`
pub async fn stop(call: Call) -> Reply {
    let how = stop_options(&call)?;
    changed(own(&call)?.stop(call.variable("id"), how).await?)
}

/// `docker restart`
pub async fn restart(call: Call) -> Reply {
    let how = stop_options(&call)?;
    own(&call)?.restart(call.variable("id"), how).await?;
    done()
}

/// `docker kill`
pub async fn kill(call: Call) -> Reply {
    own(&call)?
        .kill(call.variable("id"), call.query.get("signal"))
        .await?;
    done()
}

/// `docker pause`
pub async fn pause(call: Call) -> Reply {
    own(&call)?.pause(call.variable("id")).await?;
    done()
}

/// `docker unpause`
pub async fn unpause(call: Call) -> Reply {
    own(&call)?.unpause(call.variable("id")).await?;
    done()
}

/// `docker rename`
pub async fn rename(call: Call) -> Reply {
    let name = call.query.get("name").trim_start_matches('/');
    own(&call)?.rename(call.variable("id"), name).await?;
    done()
}

/// `docker update`
pub async fn update(mut call: Call) -> Reply {
    let host: HostConfig = read(call.value().await?)?;
    let change = UpdateContainer {
        resources: Some(ResourceRequirements {
            limits: Some(Resources {
                nano_cpus: host.nano_cpus,
                memory_bytes: host.memory,
            }),
            reservations: None,
            pids_limit: host.pids_limit.unwrap_or_default(),
        }),
        limits: Some(create::limits(&host)),
        restart: match host.restart_policy.name.as_str() {
            "" => None,
            _ => Some(create::restart_rule(&host.restart_policy)?),
        },
        docker_config: None,
    };
    own(&call)?.update(call.variable("id"), change).await?;
    ok(&json!({"Warnings": null}))
}

/// `docker rm`
pub async fn remove(call: Call) -> Reply {
    if call.query.flag("link") {
        // "box/database": what box calls another one.
        let (reference, alias) = (call.variable("id").rsplit_once('/')).ok_or_else(|| {
            Refusal::bad("Conflict, cannot remove the default link name of the container")
        })?;
        own(&call)?.unlink(reference, alias).await?;
        return done();
    }
    let how = Remove {
        force: call.query.flag("force"),
        volumes: call.query.flag("v"),
    };
    own(&call)?.remove(call.variable("id"), how).await?;
    done()
}

/// `docker wait`, and how `docker run` learns the exit code. The headers are sent at once: clients start the container then.
pub async fn wait(call: Call) -> Reply {
    let until = match call.query.get("condition") {
        "" | "not-running" => WaitUntil::NotRunning,
        "next-exit" => WaitUntil::NextExit,
        "removed" => WaitUntil::Removed,
        other => return Err(Refusal::bad(format!("invalid condition: {other:?}"))),
    };
    let ended = own(&call)?.wait(call.variable("id"), until)?;
    let told = ended.map(|ended| {
        let mut told = match ended.error.as_str() {
            "" => json!({"StatusCode": ended.code}),
            error => {
                json!({"StatusCode": ended.code, "Error": {"Message": swarm_text::escape(error)}})
            }
        }
        .to_string();
        told.push('\n');
        Bytes::from(told)
    });
    Ok(answer::stream("application/json", told.into_stream()))
}

/// `docker logs`
pub async fn logs(call: Call) -> Reply {
    let own = own(&call)?;
    let view = own.find(call.variable("id"))?;
    // A number that is none is all of it here.
    let wanted = match call.query.get("tail").parse::<i64>() {
        Ok(_) => Wanted::of(&call.query)?,
        Err(_) => Wanted::of(&call.query.clone().with("tail", ""))?,
    };
    let kept: Value = serde_json::from_str(&view.container.docker_config).unwrap_or_default();
    if kept["HostConfig"]["LogConfig"]["Type"] == "none" {
        return Err(Refusal::unsupported(
            "configured logging driver does not support reading",
        ));
    }
    let framed = !view.container.spec.as_ref().is_some_and(|spec| spec.tty);
    let nanos = |at: Timestamp| i128::from(at.seconds) * 1_000_000_000 + i128::from(at.nanos);
    let options = LogOptions {
        // What does not run says nothing more.
        follow: wanted.request.follow && view.phase() != ContainerPhase::Created,
        tail: wanted.request.tail,
        since_nanos: wanted.request.since.map(nanos),
        until_nanos: wanted.request.until.map(nanos),
    };
    let lines = own.logs(&view.docker_id, options).await?;
    let pieces = lines.filter_map(move |line| {
        let line = line.ok().and_then(|line| {
            let at = line.time_nanos;
            let line = LogLine {
                stderr: line.stderr,
                timestamp: Some(Timestamp {
                    seconds: i64::try_from(at.div_euclid(1_000_000_000)).unwrap_or_default(),
                    nanos: i32::try_from(at.rem_euclid(1_000_000_000)).unwrap_or_default(),
                }),
                data: line.data,
            };
            wanted.written(&line, "", framed)
        });
        std::future::ready(line)
    });
    Ok(answer::stream(
        if framed { MULTIPLEXED } else { RAW },
        pieces,
    ))
}

/// `docker top`
pub async fn top(call: Call) -> Reply {
    let arguments = match call.query.get("ps_args") {
        "" => "-ef",
        arguments => arguments,
    };
    let arguments: Vec<String> = arguments.split_whitespace().map(str::to_owned).collect();
    let table = own(&call)?.top(call.variable("id"), &arguments).await?;
    ok(&json!({"Titles": table.titles, "Processes": table.processes}))
}

/// `docker diff`
pub async fn changes(call: Call) -> Reply {
    let changes = own(&call)?.changes(call.variable("id")).await?;
    let shown = changes.iter().map(|change| {
        let kind = match change.kind {
            ChangeKind::Modified => 0,
            ChangeKind::Added => 1,
            ChangeKind::Deleted => 2,
        };
        json!({"Path": change.path.to_string_lossy(), "Kind": kind})
    });
    let shown: Vec<Value> = shown.collect();
    ok(&match shown.is_empty() {
        true => Value::Null,
        false => shown.into(),
    })
}

/// `docker container prune`
pub async fn prune(call: Call) -> Reply {
    let filters = call.filters()?;
    filters.only(&["label", "label!", "until"])?;
    let until = filters.until()?;
    let chosen = |view: &ContainerView| {
        let spec = view.container.spec.clone().unwrap_or_default();
        let made = view.container.created_at.unwrap_or_default();
        filters.labels(&spec.labels) && until.is_none_or(|until| made.seconds < until)
    };
    let pruned = own(&call)?.prune(chosen).await?;
    let removed = (!pruned.removed.is_empty()).then_some(pruned.removed);
    ok(&json!({"ContainersDeleted": removed, "SpaceReclaimed": pruned.reclaimed}))
}
