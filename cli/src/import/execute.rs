//! Carries out the plan of one batch.
//!
//! Every step can be repeated, and the next plan follows from what the two systems then contain,
//! so a run that was killed is continued by running it again.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use swarm_proto::rollout::Awaited;
use swarm_proto::v1::{FileSpec, ImportOutcome, ImportPass};

use super::batch::Batch;
use super::docker::Docker;
use super::interrupt::Interrupts;
use super::report::{WRITES_ARE_LOST, say};
use super::snapshot::Snapshot;
use super::source::Source;
use super::{anonymous, copy, deploy, handover, secrets, way_back};
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::service::{self, progress};

/// Maximum time to wait for an imported service to converge.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum number of services that are watched at a time.
const WAITS_MAX: usize = 64;

pub struct Run<'a> {
    pub docker: Docker<'a>,
    pub snapshot: &'a Snapshot,
    pub batch: &'a Batch,
    pub interrupts: &'a mut Interrupts,
}

impl Run<'_> {
    pub async fn execute(mut self) -> Result {
        let Batch {
            title, arguments, ..
        } = self.batch;
        say(&format!("Importing {title}"));
        let mut created = BTreeSet::new();
        if let Err(failure) = self.hand_over().await {
            return Err(self.undo(&failure, &created).await);
        }
        if self.batch.services.is_empty() {
            return Ok(());
        }
        let (daemon, batch) = (self.docker.daemon, self.batch);
        if let Err(failure) = deploy::create_services(daemon, batch, &mut created).await {
            return Err(self.undo(&failure, &created).await);
        }
        let way_back = format!("The way back is `swarm import --revert {arguments}`.");
        say(&format!("Deployed {title}. {way_back} {WRITES_ARE_LOST}"));
        let converged = self.interrupts.allow(converge(daemon, batch));
        converged.await.map_err(|failure| {
            let mut lines = vec![format!("deployed {title}, but it has not converged:")];
            lines.extend(failure.lines());
            lines.push(format!("See `swarm status`. {way_back}"));
            Failure::Lines(lines)
        })
    }

    /// Copies everything, and stops the services in Docker. Writes to Docker cannot be interrupted,
    /// so that none is still in flight when [`Self::undo`] reads its state.
    async fn hand_over(&mut self) -> Result {
        let (docker, batch, hosts) = (self.docker, self.batch, &self.snapshot.hosts);
        let daemon = docker.daemon;
        let secrets = self.read_secrets().await?;
        let while_running = async {
            deploy::create_objects(daemon, batch, secrets).await?;
            copy::images(daemon, batch).await?;
            copy::pull_images(daemon, batch).await?;
            copy::volumes(daemon, batch, ImportPass::First).await
        };
        self.interrupts.allow(while_running).await?;
        anonymous::keep(docker, hosts, batch).await?;
        handover::stop_in_docker(docker, batch).await?;
        let while_stopped = async {
            handover::wait_for_docker(docker, hosts, batch).await?;
            copy::volumes(daemon, batch, ImportPass::Final).await?;
            deploy::wait_for_reports(daemon, batch).await
        };
        self.interrupts.allow(while_stopped).await
    }

    async fn read_secrets(&mut self) -> Result<Vec<FileSpec>> {
        let (docker, wanted) = (self.docker, &self.batch.secrets);
        if wanted.is_empty() {
            return Ok(Vec::new());
        }
        let host = secrets::reader_host(self.snapshot).ok_or(
            "no Docker node can run the task that reads the secrets; make one active, or create them with `swarm secret create`",
        )?;
        say(&format!(
            "Reading secrets with a Docker task on {}",
            host.place.hostname
        ));
        let read = match secrets::start(docker, host, wanted).await {
            Ok(()) => {
                self.interrupts
                    .allow(secrets::read(docker, host, wanted))
                    .await
            }
            Err(failure) => Err(failure),
        };
        let cleaned = secrets::clean_up(docker, std::slice::from_ref(host)).await;
        read.and_then(|secrets| cleaned.map(|()| secrets))
    }

    /// Returns the services to Docker after `failure`, and returns the error to report. `created`
    /// are the services that this run has created, or may have.
    async fn undo(&self, failure: &Failure, created: &BTreeSet<String>) -> Failure {
        let Batch {
            title,
            arguments,
            services,
            ..
        } = self.batch;
        let mut names: BTreeSet<String> = services.iter().map(|it| it.spec.name().into()).collect();
        let mut lines = vec![format!("cannot import {title}: {}", failure.reason())];
        let undone = async {
            let daemon = self.docker.daemon;
            let mut volumes = self.batch.volumes.iter();
            if volumes.any(|it| it.is_resumed && it.outcome == ImportOutcome::KeptUsed) {
                return Err("the data here is newer than Docker's".into());
            }
            if !created.is_empty() {
                handover::stop_here(daemon, created).await?;
            }
            // Another user has deployed these, or another import that ran at the same time.
            for service in daemon
                .services(Default::default())
                .await
                .unwrap_or_default()
            {
                let name = service.name();
                if !created.contains(name) && names.remove(name) {
                    lines.push(format!(
                        "Service {name} exists here, but this import has not created it, so it is neither removed nor started in Docker."
                    ));
                }
            }
            let pins = way_back::pins(daemon, self.snapshot, &names).await;
            way_back::start(self.docker, &names, &pins).await
        };
        let state = match undone.await {
            Ok(()) if lines.len() > 1 => "Any other services stay in Docker.".to_owned(),
            Ok(()) => "The services stay in Docker.".to_owned(),
            Err(failure) => format!(
                "The services may be stopped in Docker, and were not started again: {}. Continue with `swarm import {arguments}`, or go back with `swarm import --revert {arguments}`.",
                failure.reason()
            ),
        };
        copy::discard(self.docker.daemon, self.batch).await;
        lines.push(state);
        Failure::Lines(lines)
    }
}

/// Waits for all services at once, except for those that were down in Docker or have no replicas.
/// Fails with a line for each that has not converged.
async fn converge(daemon: &Daemon, batch: &Batch) -> Result {
    let wait = async |source: &Source| {
        let name = source.name();
        let waiting = async {
            progress::wait(
                daemon,
                &service::get(daemon, name).await?,
                Awaited::Version,
                name,
                true,
            )
            .await
        };
        let why = match tokio::time::timeout(CONVERGE_TIMEOUT, waiting).await {
            Ok(Ok(())) => {
                say(&format!("Service {name} converged"));
                return None;
            }
            Ok(Err(failure)) => failure.reason(),
            Err(_) => "timed out; it keeps trying".to_owned(),
        };
        Some(format!("service {name}: {why}"))
    };
    let sources = batch.services.iter().map(|service| &service.source);
    let awaited = sources.filter(|it| it.replicas() > 0 && !it.is_down);
    let ended = stream::iter(awaited).map(wait).buffer_unordered(WAITS_MAX);
    let lines: Vec<String> = ended.filter_map(std::future::ready).collect().await;
    if lines.is_empty() {
        Ok(())
    } else {
        Err(Failure::Lines(lines))
    }
}
