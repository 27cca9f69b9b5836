//! `swarm service scale`

use swarm_proto::rollout::Awaited;
use swarm_proto::v1::Service;

use super::{change, common, progress};
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output::list;
use crate::{output, volume_warnings};

/// Scale one or multiple replicated services
#[derive(clap::Args, Debug)]
pub struct Scale {
    /// Exit immediately instead of waiting for the service to converge
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    detach: std::primitive::bool,
    /// Services and their new replica counts
    #[arg(required = true, value_name = "SERVICE=REPLICAS")]
    services: Vec<String>,
}

pub(crate) fn parse(text: &str) -> std::result::Result<(String, u64), String> {
    let (name, replicas) = text.split_once('=').ok_or_else(|| {
        format!("invalid scale specifier '{text}'. Expected format is <service>=<replicas>")
    })?;
    let replicas = replicas.parse().map_err(|_| {
        let hint = if replicas.contains("..") {
            "; to set a range, use `service update --replicas`"
        } else {
            ""
        };
        format!("{name}: invalid replicas value {replicas}: must be a whole number{hint}")
    })?;
    Ok((name.to_owned(), replicas))
}

/// Scales each service and, unless detached, waits for each to converge.
pub async fn run(flags: Scale, daemon: &Daemon) -> Result {
    // Parse all arguments before changing any service.
    let wanted = swarm_flag_values::each(&flags.services, parse)?;
    let mut errors = Vec::new();
    let mut waiting: Vec<(Service, &String)> = Vec::new();
    for (name, replicas) in &wanted {
        let scaled = change(daemon, name, |service| {
            let mut new = service.spec.clone().unwrap_or_default();
            common::set_replicas(&mut new, *replicas).map_err(|()| {
                format!("{name}: scale can only be used with replicated or replicated-job mode")
            })?;
            Ok(new)
        });
        match scaled.await {
            Ok(service) => {
                output::line(&format!("{name} scaled to {replicas}"))?;
                waiting.retain(|(earlier, _)| earlier.id != service.id);
                waiting.push((service, name));
            }
            Err(failure) => errors.push(failure),
        }
    }
    let scaled = waiting.iter().map(|(service, _)| service.id.clone());
    volume_warnings::print(daemon, scaled.collect()).await;
    if !flags.detach {
        for (service, name) in waiting {
            let waited = progress::wait(daemon, &service, Awaited::Replicas, name, false).await;
            errors.extend(waited.err());
        }
    }
    list::finish(&errors)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scale_is_a_name_and_a_number() {
        assert_eq!(parse("web=3"), Ok(("web".to_owned(), 3)));
        assert!(
            parse("web")
                .unwrap_err()
                .contains("invalid scale specifier 'web'")
        );
        assert!(parse("web=many").unwrap_err().contains("many"));
        assert!(parse("web=-1").is_err());
    }
}
