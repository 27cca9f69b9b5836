//! `swarm service create`

use swarm_proto::rollout::Awaited;
use swarm_proto::v1::CreateServiceRequest;

pub use super::flags::Create;
use super::{image, progress, spec};
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::{output, volume_warnings};

/// Creates the service and, unless detached, waits until it has converged.
pub async fn run(flags: Create, daemon: &Daemon) -> Result {
    let mut spec = spec::create(&flags)?;
    let (level, findings) = tokio::join!(
        daemon.check_level(),
        image::pin(daemon, &mut spec, None, (&flags.common).into()),
    );
    level?.check_service(&spec)?;
    let findings = findings?;
    let response = daemon
        .control()
        .create_service(CreateServiceRequest { spec: Some(spec) })
        .await?
        .into_inner();
    let service = response.service.unwrap_or_default();
    findings.warn();
    for text in response.warnings {
        output::warn(&text);
    }
    volume_warnings::print(daemon, vec![service.id.clone()]).await;
    output::line(&service.id)?;
    if flags.common.detach {
        return Ok(());
    }
    progress::wait(
        daemon,
        &service,
        Awaited::Both,
        &service.id,
        flags.common.quiet,
    )
    .await
}
