//! Keeps `docker stack deploy` from lifting restrictions: it drops `network_mode` and `security_opt`
//! from a Compose file before it sends the services.

use swarm_proto::defaults::STACK_LABEL;
use swarm_proto::host::{NO_NETWORK, SecurityOption};
use swarm_proto::v1::{Service, ServiceSpec};

use crate::response::ApiError;

/// Fails if `new` lacks a restriction that `old`, a service of a stack, has.
pub(super) fn check_kept(old: &Service, new: &ServiceSpec) -> Result<(), ApiError> {
    let Some(spec) = &old.spec else {
        return Ok(());
    };
    let kept = restrictions(new);
    let lifted = restrictions(spec).into_iter().find(|it| !kept.contains(it));
    match lifted {
        Some(lifted) if old.labels().contains_key(STACK_LABEL) => {
            Err(ApiError::bad_request(format!(
                "this update would remove {lifted} from the service {}, as `docker stack deploy` \
                 does by accident: keep or remove that setting with `swarm deploy`",
                old.name()
            )))
        }
        _ => Ok(()),
    }
}

/// Returns the names of the spec's restrictions that `docker stack deploy` does not send.
fn restrictions(spec: &ServiceSpec) -> Vec<&'static str> {
    let Some(host) = spec.task.as_ref().and_then(|task| task.host.as_ref()) else {
        return Vec::new();
    };
    let options = host.security_options.iter();
    let named = options.filter_map(|text| match SecurityOption::parse(text)? {
        SecurityOption::NoNewPrivileges(true) => Some("no-new-privileges"),
        SecurityOption::SeccompProfile(_) => Some("the seccomp profile"),
        _ => None,
    });
    let network = (host.network_mode == NO_NETWORK).then_some("`network_mode: none`");
    named.chain(network).collect()
}
