//! Converts a service's `pre_start` hooks.

use swarm_proto::image::ImageRef;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{OneOffSpec, ServiceMode};
use swarm_proto::validate::container as validate;

use super::fields::{Field, Fields};
use super::{command, environment, keys};

/// The keys in which a hook can differ from its service.
const SUPPORTED: [&str; 9] = [
    "command",
    "entrypoint",
    "env_file",
    "environment",
    "image",
    "per_replica",
    "privileged",
    "user",
    "working_dir",
];

/// Returns the hooks in the order in which they run.
pub fn pre_start(service: &Fields<'_>, mode: ServiceMode) -> Vec<OneOffSpec> {
    let is_single = matches!(mode.mode, Some(Mode::Replicated(it)) if it.replicas.unwrap_or(1) <= 1 && it.autoscale.is_none());
    let hooks = service.items("pre_start");
    hooks.iter().map(|field| hook(field, is_single)).collect()
}

fn hook(field: &Field<'_>, is_single: bool) -> OneOffSpec {
    let mut others = keys::service_keys();
    others.retain(|key| !SUPPORTED.contains(key));
    let fields = field.map(&[&SUPPORTED[..], &others].concat());
    for other in others.into_iter().filter_map(|key| fields.get(key)) {
        other.problem(
            "is not supported in a hook, which has the mounts, secrets, networks and settings of its service: set it on the service, or make the step a service with `deploy.mode: replicated-job`, and wait for it with `depends_on`",
        );
    }
    if fields.boolean("per_replica") {
        if is_single {
            field.warn(
                "per_replica: the hook does not share the replica's tmpfs mounts or anonymous volumes, and does not run for replicas that are added later",
            );
        } else {
            field.problem(
                "per_replica: true needs a service with one replica: run the step from the service's `entrypoint`",
            );
        }
    }
    let image = fields.get("image").and_then(|image| {
        image.read("must be an image reference, e.g. busybox:1", |text| {
            ImageRef::parse(text).map(|_| text.to_owned())
        })
    });
    let (command, args) = command::program(&fields);
    OneOffSpec {
        image: image.unwrap_or_default(),
        command,
        args,
        env: environment::lines(&fields),
        user: fields.text("user"),
        dir: fields.validated_text("working_dir", validate::working_dir),
        privileged: fields.boolean("privileged"),
        ..OneOffSpec::default()
    }
}
