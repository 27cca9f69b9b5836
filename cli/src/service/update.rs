//! `swarm service update`

use swarm_proto::rollout::Awaited;
use swarm_proto::v1::{Service, ServiceSpec};

use super::flags::Common;
pub use super::flags::Update;
use super::{change, get, image, progress, rollback, spec, unmatched};
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::{output, volume_warnings};

/// Updates the service and, unless detached, waits until it has converged.
pub async fn run(mut flags: Update, daemon: &Daemon) -> Result {
    if flags.rollback {
        return rollback::run(to_rollback(flags)?, daemon).await;
    }
    resolve_networks(&mut flags, daemon).await?;
    let (old, level) = tokio::try_join!(get(daemon, &flags.service), daemon.check_level())?;
    let old = old.spec.unwrap_or_default();
    warn_of_unmatched(&old, &mut flags, daemon).await?;
    // Prepare the image once, outside the retry loop, since the registry may be slow.
    let mut prepared: Option<ServiceSpec> = None;
    let mut findings = image::Findings::default();
    if flags.image.is_some() || flags.common.with_registry_auth {
        let wanted = prepared.insert(spec::update(&old, &flags)?);
        if flags.image.is_some() {
            // The new image may support other platforms.
            wanted.task.get_or_insert_default().placement = None;
            findings = image::pin(daemon, wanted, Some(&old), (&flags.common).into()).await?;
        } else {
            image::attach_credentials(wanted)?;
        }
    }
    let service = change(daemon, &flags.service, |service: &Service| {
        let old = service.spec.clone().unwrap_or_default();
        let mut new = spec::update(&old, &flags)?;
        let image_of = |spec| ServiceSpec::container(spec).map(|container| &container.image);
        // Credentials alone must not undo a concurrent change of the image.
        let applies = |prepared| flags.image.is_some() || image_of(prepared) == image_of(&old);
        match &prepared {
            Some(prepared) if applies(prepared) => image::take(&mut new, prepared),
            Some(_) => image::attach_credentials(&mut new)?,
            None => {}
        }
        level.check_service(&new)?;
        Ok(new)
    })
    .await?;
    findings.warn();
    volume_warnings::print(daemon, vec![service.id.clone()]).await;
    output::line(&flags.service)?;
    if flags.common.detach {
        return Ok(());
    }
    // Scaling alone creates no revision.
    let is_revised = service.revised_at == service.meta.and_then(|meta| meta.updated_at);
    let awaited = match flags.common.replicas {
        None => Awaited::Version,
        Some(_) if is_revised => Awaited::Both,
        Some(_) => Awaited::Replicas,
    };
    progress::wait(
        daemon,
        &service,
        awaited,
        &flags.service,
        flags.common.quiet,
    )
    .await
}

/// Replaces the networks' names in `flags` with their IDs, by which the spec refers to them.
async fn resolve_networks(flags: &mut Update, daemon: &Daemon) -> Result {
    let others = |name: &&mut String| !["host", "none", "bridge"].contains(&name.as_str());
    for name in flags.network_rm.iter_mut().filter(others) {
        let found = daemon.network(name, false).await?;
        *name = found.network.unwrap_or_default().id;
    }
    for text in flags.network_add.iter_mut().filter(others) {
        let target = swarm_flag_values::network(text)?.target;
        let found = daemon.network(&target, false).await?;
        let id = found.network.unwrap_or_default().id;
        *text = if text.contains('=') {
            text.replacen(&format!("name={target}"), &format!("name={id}"), 1)
        } else {
            id
        };
    }
    Ok(())
}

/// Warns of the flags that match nothing in the service's spec.
async fn warn_of_unmatched(old: &ServiceSpec, flags: &mut Update, daemon: &Daemon) -> Result {
    let networks = if flags.network_rm.is_empty() {
        Vec::new()
    } else {
        daemon.networks(Default::default()).await?
    };
    let shown = |text: &String| {
        networks
            .iter()
            .find(|it| it.id == *text)
            .map_or(text.as_str(), |it| it.name())
            .to_owned()
    };
    for text in unmatched::warnings(old, flags, shown) {
        output::warn(&text);
    }
    Ok(())
}

/// Converts `update --rollback` into the equivalent `rollback` command.
fn to_rollback(flags: Update) -> std::result::Result<rollback::Rollback, String> {
    let (detach, quiet) = (flags.common.detach, flags.common.quiet);
    let alone = Update {
        common: Common {
            detach,
            quiet,
            ..Common::default()
        },
        rollback: true,
        service: flags.service.clone(),
        ..Update::default()
    };
    if flags != alone {
        return Err("other flags may not be combined with --rollback".to_owned());
    }
    Ok(rollback::Rollback {
        detach,
        quiet,
        to: None,
        service: flags.service,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rollback_excludes_other_flags() {
        let mut flags = Update {
            rollback: true,
            service: "web".to_owned(),
            ..Update::default()
        };
        flags.common.detach = true;
        let rollback = to_rollback(flags.clone()).unwrap();
        assert!(rollback.detach && rollback.service == "web");
        flags.common.replicas = "3".parse().ok();
        assert!(to_rollback(flags).unwrap_err().contains("--rollback"));
    }
}
