//! `swarm stack deploy`, `config`, `rm` and `rollback`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use swarm_compose as compose;
use swarm_proto::difference::REPLACES_TASKS;
use swarm_proto::v1::object::Object;
use swarm_proto::v1::stack_part::Part;
use swarm_proto::v1::{
    ObjectKind, PullPolicy, ServiceSpec, StackAction, StackHead, StackPart, StackPlan, StackStep,
    UndoStackRequest, WatchAction, WatchRequest,
};
use tonic::Code;

use super::wait::Waiting;
use super::{IMAGE, build, equivalent, errors, history, nothing_in, services_of};
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output::DryRunFormat;
use crate::service::{features, image};
use crate::volume::inventory;
use crate::{output, retry, volume_warnings};

/// The flags that select the Compose files, variables and profiles.
#[derive(clap::Args, Debug)]
pub struct Files {
    /// Path to a Compose file, or "-" to read from stdin
    #[arg(short, long = "compose-file", required = true)]
    compose_file: Vec<PathBuf>,
    /// File of variables for interpolation (default: .env next to the first Compose file)
    #[arg(long)]
    env_file: Vec<PathBuf>,
    /// Enable the services of a profile
    #[arg(long)]
    profile: Vec<String>,
}

/// Output the final Compose file, after merging and interpolation
#[derive(clap::Args, Debug)]
pub struct Config {
    #[command(flatten)]
    files: Files,
    /// Format output
    #[arg(long, value_parser = ["yaml", "json"], default_value = "yaml")]
    format: String,
}

/// Deploy a new stack or update an existing stack
#[derive(clap::Args, Debug)]
pub struct Deploy {
    #[command(flatten)]
    files: Files,
    /// Prune services, networks, secrets and configs that are no longer in the file
    #[arg(long)]
    prune: bool,
    /// Show the planned changes without applying them
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    format: DryRunFormat,
    /// Query the registry to resolve image digest and supported platforms ("always", "changed",
    /// "never")
    #[arg(long, default_value = "always")]
    resolve_image: String,
    /// Do not build the images of services with `build`; use those in the cluster or the registry
    #[arg(long)]
    no_build: bool,
    /// Send registry authentication details to Swarm agents
    #[arg(long)]
    with_registry_auth: bool,
    /// Revert the whole deployment, with its configs and secrets, if a part fails or --timeout passes
    #[arg(long)]
    rollback_on_failure: bool,
    #[command(flatten)]
    waiting: Waiting,
    /// Stack name
    stack: String,
}

/// Remove one or more stacks, with their services, networks, secrets and configs
#[derive(clap::Args, Debug)]
pub struct Rm {
    /// Do not wait for stack removal
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true")]
    detach: std::primitive::bool,
    /// Stack names
    #[arg(required = true)]
    stacks: Vec<String>,
}

/// Revert the last deployment of a stack
#[derive(clap::Args, Debug)]
pub struct Undo {
    /// Show the planned changes without applying them
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    format: DryRunFormat,
    #[command(flatten)]
    waiting: Waiting,
    /// Stack name
    stack: String,
}

impl Files {
    fn load<T>(
        &self,
        load: impl FnOnce(&compose::Input<'_>) -> std::result::Result<T, Vec<compose::Problem>>,
    ) -> Result<T> {
        let current_dir = std::env::current_dir()
            .map_err(|error| format!("cannot determine the current directory: {error}"))?;
        // As in Docker, one flag can list several files, separated by commas.
        let split = |path: &PathBuf| match path.to_str().filter(|_| !path.exists()) {
            Some(list) => list.split(',').map(PathBuf::from).collect(),
            None => vec![path.clone()],
        };
        let files: Vec<PathBuf> = self.compose_file.iter().flat_map(split).collect();
        let loaded = load(&compose::Input {
            files: &files,
            current_dir: &current_dir,
            env: &|name| std::env::var(name).ok(),
            env_files: &self.env_file,
            profiles: &self.profile,
            read: &read,
        });
        loaded.map_err(|problems| to_failure(&problems))
    }
}

fn to_failure(problems: &[compose::Problem]) -> Failure {
    Failure::Lines(problems.iter().map(ToString::to_string).collect())
}

/// Prints the merged Compose file.
pub fn config(flags: &Config) -> Result {
    let merged = flags.files.load(compose::merged)?;
    merged.warnings.iter().for_each(|text| output::warn(text));
    match flags.format.as_str() {
        "json" => output::json(&merged.json),
        _ => output::print(&output::Text::document(&merged.yaml)),
    }
}

/// Loads the Compose files and sends the stack to the managers, which apply it.
pub async fn run(flags: Deploy, daemon: &Daemon) -> Result {
    if !["always", "changed", "never"].contains(&flags.resolve_image.as_str()) {
        return Err(format!(
            "Invalid option {} for flag --resolve-image: must be always, changed or never",
            flags.resolve_image
        )
        .into());
    }
    let mut stack = flags
        .files
        .load(|input| compose::load(&flags.stack, input))?;
    if flags.rollback_on_failure {
        check_rollback(daemon, &flags.stack).await?;
    }
    for spec in &stack.services {
        features::check(daemon, spec).await?;
    }
    let mut missing = Vec::new();
    for (name, problem) in stack.external {
        let found = daemon.network(&name, false).await;
        if found.is_err_and(|failure| failure.has_code(Code::NotFound)) {
            missing.push(problem);
        }
    }
    if !missing.is_empty() {
        return Err(to_failure(&missing));
    }
    stack.warnings.iter().for_each(|text| output::warn(text));
    warn_about_external_volumes(daemon, &stack.external_volumes).await;
    let builds = if flags.no_build {
        BTreeMap::new()
    } else {
        build::possible(daemon, std::mem::take(&mut stack.builds)).await?
    };
    let pushed = if flags.dry_run {
        BTreeMap::new()
    } else {
        build::run(
            daemon,
            &flags.stack,
            &stack.services,
            &builds,
            flags.waiting.quiet,
        )
        .await?
    };
    let known = services_of(daemon, &flags.stack).await?;
    let cluster = daemon.cluster().await?.spec.unwrap_or_default();
    let networks = if known.is_empty() {
        Vec::new()
    } else {
        daemon.networks(Default::default()).await?
    };
    for spec in &mut stack.networks {
        equivalent::keep_gateways(spec, &networks);
    }
    for spec in &mut stack.services {
        let old = known.values().find(|old| old.name() == spec.name());
        let old = old.and_then(|old| old.spec.as_ref());
        for warning in compose::restrict(spec, old, &cluster.allowed, &stack.places) {
            output::warn(&warning.to_string());
        }
        if let Some(pushed) = pushed.get(spec.name()) {
            build::apply(spec, pushed);
        } else if let Some(build) = builds.get(spec.name()) {
            let name = &build.image;
            output::warn(&format!(
                "{name} is not built in a dry run; the plan leaves out its changes"
            ));
            old.inspect(|old| image::take(spec, old));
        } else {
            let pinned = pin(daemon, &flags, spec, old).await;
            pinned.map_err(|failure| errors::of_image(failure, spec.name(), &stack.places))?;
        }
        if flags.with_registry_auth {
            super::hooks::attach_credentials(spec);
        }
        super::hooks::pin(daemon, &flags.resolve_image, spec, old).await?;
        if let Some(old) = old {
            equivalent::keep(old, spec, &networks);
        }
    }
    let head = StackHead {
        name: flags.stack.clone(),
        prune: flags.prune,
        dry_run: flags.dry_run,
        timeout: flags.waiting.timeout(),
        rollback_on_failure: flags.rollback_on_failure,
    };
    let parts = [Part::Head(head)].into_iter();
    let parts = parts
        .chain(stack.networks.into_iter().map(Part::Network))
        .chain(stack.secrets.into_iter().map(Part::Secret))
        .chain(stack.configs.into_iter().map(Part::Config))
        .chain(stack.services.into_iter().map(Part::Service));
    let parts: Vec<Part> = parts.collect();
    let plan = if flags.waiting.detach {
        send(daemon, parts).await
    } else {
        // If the first request was committed after all, the next one joins its deployment.
        retry::across_failover(async || send(daemon, parts.clone()).await).await
    };
    let plan = plan.map_err(|failure| errors::located(failure, &stack.places))?;
    if flags.format.is_json(flags.dry_run) {
        return output::json(&as_json(&plan));
    }
    let keeps_all = plan
        .steps
        .iter()
        .all(|step| step.action() == StackAction::Keep);
    if flags.dry_run && keeps_all && !builds.is_empty() {
        plan.warnings.iter().for_each(|text| output::warn(text));
        return output::line("Nothing to change, unless a build gives a new image.");
    }
    show(&plan, flags.dry_run)?;
    warn_about_volumes(daemon, &plan, flags.dry_run).await;
    if flags.dry_run {
        return Ok(());
    }
    flags
        .waiting
        .wait(daemon, &flags.stack, &plan, &known)
        .await
}

/// Fails if the managers are too old for `--rollback-on-failure`, which they would ignore.
async fn check_rollback(daemon: &Daemon, stack: &str) -> Result {
    if history::get(daemon, stack).await?.records_outcomes {
        Ok(())
    } else {
        Err("--rollback-on-failure needs a newer swarmd on every manager: upgrade them, or deploy without it".into())
    }
}

/// Warns about each of these volumes that has no record. Docker accepts such a stack, so neither
/// that nor an error fails the command.
async fn warn_about_external_volumes(daemon: &Daemon, names: &BTreeSet<String>) {
    for name in names {
        let Ok(found) = inventory::volumes(daemon, inventory::named(name)).await else {
            return;
        };
        if found.iter().all(|volume| volume.name() != name) {
            output::warn(&format!(
                "no node is known to have the external volume {name}, so tasks get a new, empty \
                 volume of that name; check the name with `swarm volume ls --all-nodes`"
            ));
        }
    }
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    let file: Box<dyn Read> = match path.to_str() {
        Some("-") => Box::new(io::stdin()),
        _ => Box::new(std::fs::File::open(path)?),
    };
    // Bound the read: a pipe or a device may be endless.
    let mut text = Vec::new();
    file.take(compose::FILE_MAX as u64 + 1)
        .read_to_end(&mut text)?;
    Ok(text)
}

/// Pins the image to a digest. Keeps the deployed digest if the image reference is unchanged,
/// and `--resolve-image` is not "always" or the pull policy is "missing".
async fn pin(
    daemon: &Daemon,
    flags: &Deploy,
    spec: &mut ServiceSpec,
    old: Option<&ServiceSpec>,
) -> Result {
    let written = |spec: &ServiceSpec| {
        let annotations = spec.annotations.as_ref();
        annotations.and_then(|known| known.labels.get(IMAGE).cloned())
    };
    let unchanged = old.filter(|old| written(old).is_some() && written(old) == written(spec));
    let keeps_digest = match spec.container().map(|container| container.pull_policy()) {
        Some(PullPolicy::Never) => false,
        Some(PullPolicy::Missing) => true,
        _ => flags.resolve_image != "always",
    };
    if let Some(old) = unchanged.filter(|_| keeps_digest) {
        image::take(spec, old);
        if flags.with_registry_auth {
            image::attach_credentials(spec);
        }
        return Ok(());
    }
    let options = image::Options {
        with_registry_auth: flags.with_registry_auth,
        resolve: flags.resolve_image != "never",
        skip_flag: "--resolve-image never",
    };
    image::pin(daemon, spec, old, options).await?.warn();
    Ok(())
}

async fn send(daemon: &Daemon, parts: Vec<Part>) -> Result<StackPlan> {
    let parts = parts.into_iter().map(|part| StackPart { part: Some(part) });
    let parts = futures::stream::iter(parts.collect::<Vec<_>>());
    Ok(daemon.control().deploy_stack(parts).await?.into_inner())
}

/// Returns the words for an action that is carried out, and for one that is planned.
fn verbs(action: StackAction) -> (&'static str, &'static str) {
    match action {
        StackAction::Create => ("Creating", "create"),
        StackAction::Update => ("Updating", "update"),
        StackAction::Remove => ("Removing", "remove"),
        StackAction::Keep => ("Keeping", "keep"),
    }
}

fn as_json(plan: &StackPlan) -> Value {
    let steps = plan.steps.iter().map(|step| {
        json!({
            "Action": verbs(step.action()).1,
            "Type": step.kind().word(),
            "Name": step.name,
            "Detail": step.detail,
            "Changes": step.changes,
            "ReplacesTasks": step.replaces_tasks,
        })
    });
    json!({"Steps": steps.collect::<Value>(), "Warnings": plan.warnings})
}

/// Prints one line per change, in Docker's wording. A dry run also prints the changed settings.
fn show(plan: &StackPlan, dry_run: bool) -> Result {
    for step in &plan.steps {
        if step.action() == StackAction::Keep && step.detail.is_empty() && !dry_run {
            continue;
        }
        let (done, planned) = verbs(step.action());
        output::line(&line(step, if dry_run { planned } else { done }))?;
        for change in step.changes.iter().filter(|_| dry_run) {
            output::line(&format!("    {change}"))?;
        }
    }
    plan.warnings.iter().for_each(|text| output::warn(text));
    let changes = plan
        .steps
        .iter()
        .any(|step| step.action() != StackAction::Keep);
    if changes {
        Ok(())
    } else {
        output::line("Nothing to change.")
    }
}

/// Prints the warnings about the volumes of the services that an applied plan leaves in the stack.
async fn warn_about_volumes(daemon: &Daemon, plan: &StackPlan, dry_run: bool) {
    let services = plan.steps.iter().filter(|step| {
        !dry_run && step.kind() == ObjectKind::Service && step.action() != StackAction::Remove
    });
    volume_warnings::print(daemon, services.map(|step| step.name.clone()).collect()).await;
}

fn line(step: &StackStep, verb: &str) -> String {
    let detail = match step.detail.as_str() {
        "" => String::new(),
        detail => format!(" ({detail})"),
    };
    let line = format!("{verb} {} {}{detail}", step.kind().word(), step.name);
    if step.replaces_tasks {
        format!("{line}: {REPLACES_TASKS}")
    } else {
        line
    }
}

/// Removes all objects of each stack.
pub async fn remove(flags: Rm, daemon: &Daemon) -> Result {
    let mut missing = Vec::new();
    for stack in flags.stacks {
        let services = services_of(daemon, &stack).await?;
        let head = StackHead {
            name: stack.clone(),
            prune: true,
            dry_run: false,
            ..StackHead::default()
        };
        let plan = send(daemon, vec![Part::Head(head)]).await?;
        if plan.steps.is_empty() {
            missing.push(Failure::Missing(nothing_in(&stack)));
            continue;
        }
        show(&plan, false)?;
        if !flags.detach {
            wait_gone(daemon, services.into_keys().collect()).await?;
        }
    }
    output::list::finish(&missing)
}

/// Waits until all tasks of these services have been removed.
async fn wait_gone(daemon: &Daemon, services: Vec<String>) -> Result {
    if services.is_empty() {
        return Ok(());
    }
    let request = WatchRequest {
        kinds: vec![ObjectKind::Task.into(), ObjectKind::Node.into()],
        service_ids: services,
        ..WatchRequest::default()
    };
    let mut messages = daemon.control().watch(request).await?.into_inner();
    // The node of each task, and the hostname of each node that is down.
    let (mut left, mut down) = (BTreeMap::new(), BTreeMap::new());
    let mut complete = false;
    while let Some(message) = messages.message().await? {
        for event in message.events {
            let is_gone = event.action() == WatchAction::Remove;
            match event.object.and_then(|it| it.object) {
                Some(Object::Task(task)) if is_gone => left.remove(&task.id),
                Some(Object::Task(task)) => left.insert(task.id, task.node_id),
                Some(Object::Node(node)) if node.is_ready() => down.remove(&node.id),
                Some(Object::Node(node)) => {
                    down.insert(node.id.clone(), node.hostname().to_owned())
                }
                _ => None,
            };
        }
        complete |= message.snapshot_done;
        if complete && left.values().all(|node| down.contains_key(node)) {
            break;
        }
    }
    for host in BTreeSet::from_iter(left.values().filter_map(|node| down.get(node))) {
        output::warn(&format!(
            "node {host} is down, and stops its tasks of the stack when it returns"
        ));
    }
    Ok(())
}

/// Reverts the last deployment.
pub async fn undo(flags: Undo, daemon: &Daemon) -> Result {
    let known = services_of(daemon, &flags.stack).await?;
    let request = UndoStackRequest {
        name: flags.stack.clone(),
        dry_run: flags.dry_run,
        timeout: flags.waiting.timeout(),
    };
    let plan = daemon.control().undo_stack(request).await?.into_inner();
    if flags.format.is_json(flags.dry_run) {
        return output::json(&as_json(&plan));
    }
    show(&plan, flags.dry_run)?;
    warn_about_volumes(daemon, &plan, flags.dry_run).await;
    if flags.dry_run {
        return Ok(());
    }
    flags
        .waiting
        .wait(daemon, &flags.stack, &plan, &known)
        .await
}
