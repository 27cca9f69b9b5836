//! `swarm stack deploy`, and `swarm deploy`, which is the same command with other defaults.

use clap::builder::BoolishValueParser;
use swarm_compose::{self as compose, Stack};
use swarm_proto::v1::stack_part::Part;
use swarm_proto::v1::{StackAction, StackHead, StackPlan};

use super::files::{self, Files};
use super::prepare::{Images, Preparation};
use super::wait::Waiting;
use super::{checks, errors, plan, urls};
use crate::daemon::Daemon;
use crate::engine::Target;
use crate::failure::Result;
use crate::output::{self, DryRunFormat};
use crate::retry;

/// Deploy a new stack or update an existing stack
#[derive(clap::Args, Debug)]
pub struct Deploy {
    #[command(flatten)]
    files: Files,
    /// Prune services, networks, secrets and configs that the file does not declare, for any profile
    #[arg(long)]
    prune: bool,
    /// Show the planned changes without applying them
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    format: DryRunFormat,
    #[command(flatten)]
    images: Images,
    /// Revert the whole deployment, with its configs and secrets, if a part fails or --timeout passes
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    rollback_on_failure: Option<bool>,
    #[command(flatten)]
    waiting: Waiting,
    /// Stack name
    #[arg(required = true)]
    stack: Option<String>,
}

/// Which of the two commands is run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defaults {
    /// `stack deploy`, which has Docker's defaults.
    Docker,
    /// `deploy`, which waits, rolls back a failed deployment, and prints the stack's URLs.
    Safe,
}

/// Gives an argument of [`Deploy`] the default and the help that it has in `swarm deploy`.
pub fn with_safe_default(arg: clap::Arg) -> clap::Arg {
    match arg.get_id().as_str() {
        "stack" => arg.required(false).help(
            "Stack name (default: $COMPOSE_PROJECT_NAME, the file's `name`, or the name of its directory)",
        ),
        "detach" => arg.default_value("false"),
        "rollback_on_failure" => arg.help(
            "Revert the whole deployment, with its configs and secrets, if a part fails or --timeout passes (default true)",
        ),
        _ => files::with_discovery(arg),
    }
}

/// Loads the Compose files and sends the stack to the managers, which apply it.
pub async fn run(mut flags: Deploy, defaults: Defaults, target: &Target) -> Result {
    flags.images.check()?;
    if defaults == Defaults::Safe {
        flags.files.follow_compose_settings()?;
    }
    let (name, mut stack) = flags.load()?;
    let daemon = &Daemon::connect(target).await?;
    let head = StackHead {
        name: name.clone(),
        prune: flags.prune,
        disabled: stack.disabled.clone(),
        dry_run: flags.dry_run,
        timeout: flags.waiting.timeout(),
        rollback_on_failure: flags
            .rollback_on_failure
            .unwrap_or(defaults == Defaults::Safe),
    };
    let (level, checked) = tokio::join!(daemon.check_level(), checks::run(daemon, &name, &stack));
    checks::for_level(level?, &stack, flags.prune)?;
    checked?;
    let preparation = Preparation {
        daemon,
        name: &name,
        images: &flags.images,
        dry_run: flags.dry_run,
        quiet: flags.waiting.quiet,
    };
    let before = preparation.run(&mut stack).await?;
    let has_builds = !stack.builds.is_empty();
    let plan = submit(daemon, head, stack, flags.waiting.detach).await?;
    if flags.dry_run {
        return flags.show_dry_run(&plan, has_builds);
    }
    plan::show(&plan, false)?;
    plan::warn_about_volumes(daemon, &plan, false).await;
    flags.waiting.wait(daemon, &name, &plan, &before).await?;
    if defaults == Defaults::Safe && !flags.waiting.detach {
        // The deployment has succeeded, so the exit status must say so.
        if let Err(failure) = urls::print(daemon, &name).await {
            output::warn(&format!("cannot show the URLs: {}", failure.reason()));
        }
    }
    Ok(())
}

impl Deploy {
    /// Returns the stack's name and its specs, and prints from which files they come.
    fn load(&mut self) -> Result<(String, Stack)> {
        self.files.discover()?;
        let (name, stack) = match &self.stack {
            Some(name) => (
                name.clone(),
                self.files.load(|input| compose::load(name, input))?,
            ),
            None => self.files.load_project()?,
        };
        output::warn(&format!("Stack {name}, from {}", stack.origin));
        Ok((name, stack))
    }

    fn show_dry_run(&self, plan: &StackPlan, has_builds: bool) -> Result {
        if self.format.is_json(true) {
            return output::json(&plan::as_json(plan));
        }
        let mut steps = plan.steps.iter();
        if has_builds && steps.all(|step| step.action() == StackAction::Keep) {
            plan.warnings.iter().for_each(|text| output::warn(text));
            return output::line("Nothing to change, unless a build gives a new image.");
        }
        plan::show(plan, true)
    }
}

/// Sends the stack. An error names the place in the Compose files that it concerns.
async fn submit(daemon: &Daemon, head: StackHead, stack: Stack, detach: bool) -> Result<StackPlan> {
    let parts: Vec<Part> = std::iter::once(Part::Head(head))
        .chain(stack.networks.into_iter().map(Part::Network))
        .chain(stack.secrets.into_iter().map(Part::Secret))
        .chain(stack.configs.into_iter().map(Part::Config))
        .chain(stack.services.into_iter().map(Part::Service))
        .collect();
    let plan = if detach {
        plan::send(daemon, parts).await
    } else {
        // If the first request was committed after all, the next one joins its deployment.
        retry::across_failover(async || plan::send(daemon, parts.clone()).await).await
    };
    plan.map_err(|failure| errors::located(failure, &stack.places))
}
