//! Refuses the settings of a service that managers of an older release would drop or misread.

use swarm_proto::level::{DATA, DEPLOYMENTS, REGIONS, SITES};
use swarm_proto::v1::ServiceSpec;

use crate::daemon::Daemon;
use crate::failure::Result;

/// Fails if the managers are too old for `spec`.
pub async fn check(daemon: &Daemon, spec: &ServiceSpec) -> Result {
    let Some((feature, level)) = new_feature(spec) else {
        return Ok(());
    };
    // A node that is no manager reports level 0, and has its own error for the request.
    if (1..level).contains(&daemon.info().await?.feature_level) {
        let name = spec.name();
        return Err(format!(
            "service {name}: a manager is too old for {feature}: upgrade all managers to feature level {level} with `swarm upgrade`"
        )
        .into());
    }
    Ok(())
}

/// Names a feature of `spec` that older managers lack, with its level.
fn new_feature(spec: &ServiceSpec) -> Option<(&'static str, u32)> {
    let container = spec.container()?;
    if container.mounts.iter().any(|it| it.shared) {
        Some(("consistency=shared", DATA))
    } else if spec.routes().iter().any(|it| it.has_site_options()) {
        Some(("these options of routes", SITES))
    } else if spec.prefer_backends != 0 {
        Some(("preferred backends", REGIONS))
    } else if container.secrets.iter().any(|it| it.variable().is_some()) {
        Some(("secrets as environment variables", DEPLOYMENTS))
    } else if container.port_check().is_some() {
        Some(("HTTP and TCP health checks", DEPLOYMENTS))
    } else {
        (!spec.hooks().is_empty()).then_some(("pre_start hooks", DEPLOYMENTS))
    }
}

#[cfg(test)]
mod tests {
    use swarm_flag_values::file_reference;

    use super::*;

    #[test]
    fn only_new_kinds_of_secrets_and_checks_need_new_managers() {
        for (secret, kind, is_new) in [
            ("a", "CMD", false),
            ("a,type=env", "CMD", true),
            ("a", "TCP", true),
        ] {
            let mut spec = ServiceSpec::default();
            let container = spec
                .task
                .get_or_insert_default()
                .container
                .get_or_insert_default();
            container.secrets = vec![file_reference(secret).unwrap()];
            container.healthcheck.get_or_insert_default().test =
                vec![kind.to_owned(), "80".to_owned()];
            assert_eq!(new_feature(&spec).is_some(), is_new, "{secret} {kind}");
        }
    }
}
