//! Completes the specs of a stack with what only the cluster, a build or a registry knows.

use std::collections::BTreeMap;

use swarm_compose::{self as compose, Stack};
use swarm_proto::v1::{PullPolicy, Service, ServiceSpec};

use super::{IMAGE, build, equivalent, errors, hooks, services_of};
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;
use crate::service::image;

/// The flags that say where the images come from.
#[derive(clap::Args, Debug)]
pub struct Images {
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
}

impl Images {
    /// Fails if `--resolve-image` has an unknown value.
    pub fn check(&self) -> Result {
        if ["always", "changed", "never"].contains(&self.resolve_image.as_str()) {
            return Ok(());
        }
        Err(format!(
            "Invalid option {} for flag --resolve-image: must be always, changed or never",
            self.resolve_image
        )
        .into())
    }
}

/// The preparation of one deployment.
pub struct Preparation<'a> {
    pub daemon: &'a Daemon,
    /// The name of the stack.
    pub name: &'a str,
    pub images: &'a Images,
    pub dry_run: bool,
    pub quiet: bool,
}

impl Preparation<'_> {
    /// Builds, pushes and pins the images, and keeps what is equivalent in the deployed specs.
    /// Leaves only the builds that can run in `stack.builds`. Returns the deployed services, by ID.
    pub async fn run(&self, stack: &mut Stack) -> Result<BTreeMap<String, Service>> {
        let (daemon, images) = (self.daemon, self.images);
        if images.no_build {
            stack.builds.clear();
        }
        stack.builds = build::possible(std::mem::take(&mut stack.builds))?;
        let pushed = if self.dry_run {
            BTreeMap::new()
        } else {
            build::run(
                daemon,
                self.name,
                &stack.services,
                &stack.builds,
                self.quiet,
            )
            .await?
        };
        let known = services_of(daemon, self.name).await?;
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
            } else if let Some(build) = stack.builds.get(spec.name()) {
                let name = &build.image;
                output::warn(&format!(
                    "{name} is not built in a dry run; the plan leaves out its changes"
                ));
                old.inspect(|old| image::take(spec, old));
            } else {
                let pinned = pin(daemon, images, spec, old).await;
                pinned.map_err(|failure| errors::of_image(failure, spec.name(), &stack.places))?;
            }
            if images.with_registry_auth {
                hooks::attach_credentials(spec)?;
            }
            hooks::pin(daemon, &images.resolve_image, spec, old).await?;
            if let Some(old) = old {
                equivalent::keep(old, spec);
            }
        }
        Ok(known)
    }
}

/// Pins the image to a digest. Keeps the deployed digest if the image reference is unchanged,
/// and `--resolve-image` is not "always" or the pull policy is "missing".
async fn pin(
    daemon: &Daemon,
    flags: &Images,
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
            image::attach_credentials(spec)?;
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
