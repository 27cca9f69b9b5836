//! Pins the images of a service's `pre_start` hooks.

use swarm_proto::v1::{OneOffSpec, PullPolicy, ServiceSpec};

use crate::auth;
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::image::pull::tagged;
use crate::service::image;

/// Stores the user's credentials for each hook image that the service's do not cover.
pub fn attach_credentials(spec: &mut ServiceSpec) -> Result {
    let covered = spec.container().filter(|it| it.pull_auth.is_some());
    let covered = covered.map(|it| it.image.clone()).unwrap_or_default();
    for hook in &mut spec.task.get_or_insert_default().pre_start {
        if !hook.image.is_empty() && !hook.has_registry_of(&covered) {
            hook.pull_auth = auth::for_nodes(&hook.image)?;
        }
    }
    Ok(())
}

/// Pins each hook's own image by the rules for the service's. `resolve` is the value of
/// `--resolve-image`, and `old` the deployed spec.
pub async fn pin(
    daemon: &Daemon,
    resolve: &str,
    spec: &mut ServiceSpec,
    old: Option<&ServiceSpec>,
) -> Result {
    let keeps_digest = match spec.container().map(|container| container.pull_policy()) {
        Some(PullPolicy::Never) => false,
        Some(PullPolicy::Missing) => true,
        _ => resolve != "always",
    };
    let deployed = old.map_or(&[][..], ServiceSpec::hooks);
    let options = image::Options {
        with_registry_auth: false,
        resolve: resolve != "never",
        skip_flag: "--resolve-image never",
    };
    let service = spec.task.clone().unwrap_or_default();
    let as_service = |hook: &OneOffSpec| ServiceSpec {
        annotations: spec.annotations.clone(),
        task: Some(hook.applied_to(&service).into()),
        ..ServiceSpec::default()
    };
    let hooks = spec.task.get_or_insert_default().pre_start.iter_mut();
    for hook in hooks.filter(|hook| !hook.image.is_empty()) {
        let name = tagged(&hook.image);
        let unchanged = deployed
            .iter()
            .find(|old| old.image.split('@').next() == Some(name.as_str()));
        if let Some(old) = unchanged.filter(|_| keeps_digest) {
            hook.image.clone_from(&old.image);
            continue;
        }
        let (mut alone, before) = (as_service(hook), unchanged.map(as_service));
        image::pin(daemon, &mut alone, before.as_ref(), options)
            .await?
            .warn();
        hook.image = alone
            .container()
            .map_or(name, |pinned| pinned.image.clone());
    }
    Ok(())
}
