//! Carries out the plan of one batch.
//!
//! Every step can be repeated, and the next plan follows from what the two systems then contain,
//! so a run that was killed is continued by running it again.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_proto::v1::{FileSpec, ImportOutcome, ImportPass};

use super::batch::Batch;
use super::docker::Docker;
use super::interrupt::Interrupts;
use super::report::{WRITES_ARE_LOST, say};
use super::snapshot::Snapshot;
use super::{anonymous, copy, deploy, handover, secrets};
use crate::failure::{Failure, Result};
use crate::service::{self, progress};

/// Maximum time to wait for the imported services to converge.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(300);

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
        if let Err(failure) = self.hand_over().await {
            return Err(self.undo(&failure, false).await);
        }
        if self.batch.services.is_empty() {
            return Ok(());
        }
        let (daemon, batch) = (self.docker.daemon, self.batch);
        if let Err(failure) = deploy::create_services(daemon, batch).await {
            return Err(self.undo(&failure, true).await);
        }
        let way_back = format!("The way back is `swarm import --revert {arguments}`.");
        say(&format!("Deployed {title}. {way_back} {WRITES_ARE_LOST}"));
        let waiting = async {
            for name in batch.services.iter().map(|it| it.spec.name()) {
                progress::wait(daemon, &service::get(daemon, name).await?, name, false).await?;
            }
            Ok(())
        };
        let converged = self.interrupts.allow(async {
            let waited = tokio::time::timeout(CONVERGE_TIMEOUT, waiting).await;
            waited.unwrap_or_else(|_| Err("timed out; it keeps trying".into()))
        });
        converged.await.map_err(|failure| {
            let why = format!(
                "deployed {title}, but it has not converged: {}",
                failure.reason()
            );
            Failure::Lines(vec![why, format!("See `swarm status`. {way_back}")])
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
            for (place, image) in &batch.images {
                say(&format!("Copying image {image} on {}", place.hostname));
                copy::image(daemon, place, image, false).await?;
            }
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

    /// Returns the services to Docker after `failure`, and returns the error to report. A failed
    /// deployment may have succeeded in part, or without a response.
    async fn undo(&self, failure: &Failure, was_deploying: bool) -> Failure {
        let Batch {
            title,
            arguments,
            services,
            ..
        } = self.batch;
        let mut names: BTreeSet<String> = services.iter().map(|it| it.spec.name().into()).collect();
        let undone = async {
            let daemon = self.docker.daemon;
            let mut volumes = self.batch.volumes.iter();
            if volumes.any(|it| it.is_resumed && it.outcome == ImportOutcome::KeptUsed) {
                return Err("the data here is newer than Docker's".into());
            }
            if was_deploying {
                handover::stop_here(daemon, &names).await?;
            } else if let Ok(here) = daemon.services(Default::default()).await {
                // Another import, which ran at the same time, has deployed these.
                names.retain(|name| here.iter().all(|service| service.name() != name));
            }
            handover::start_in_docker(self.docker, &names).await
        };
        let state = match undone.await {
            Ok(()) => "The services stay in Docker.".to_owned(),
            Err(failure) => format!(
                "The services may be stopped in Docker, and were not started again: {}. Continue with `swarm import {arguments}`, or go back with `swarm import --revert {arguments}`.",
                failure.reason()
            ),
        };
        copy::discard(self.docker.daemon, self.batch).await;
        Failure::Lines(vec![
            format!("cannot import {title}: {}", failure.reason()),
            state,
        ])
    }
}
