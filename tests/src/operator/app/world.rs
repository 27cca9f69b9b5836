//! The lab with the application and its clients, and the check that follows each step.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs;
use std::ops::{Deref, DerefMut, Range};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;
use serde_json::Value;
use swarm_lab::{IMAGE_DIR, LabConfig, wait_until};

use super::clients::{CERTIFICATE, Clients, stored_keys};
use super::containers::{self, Container, Service};
use super::notifications::Deployments;
use super::verdict::{Allowed, Version, judge_keys, judge_status, judge_version};
use crate::cluster::WAIT_TIMEOUT;
use crate::operator::site::{CONSOLE, FileSystem, HOSTS, Site};
use crate::operator::status::Sampling;
use crate::operator::steps::pick;
use crate::s3::S3;
use crate::webhook::Receiver;

const COMPOSE_FILE: &str = include_str!("../../../../deploy/production/compose.yaml");
const DISK_MEGABYTES: u64 = 2048;
/// Time for the application to serve again after a step.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// Prints what a step does.
pub(super) fn log(action: impl Display) {
    eprintln!("{:14}{action}", "");
}

/// The cluster and what the application's users expect of it.
pub(super) struct World {
    pub(super) clients: Clients,
    status: Sampling<(Instant, Value)>,
    site: Site,
    /// The running containers, as of the last check.
    pub(super) containers: Vec<Container>,
    /// The version that serves, according to the exit status of the commands.
    pub(super) version: Version,
    acknowledged: BTreeMap<Service, BTreeSet<u64>>,
    /// The stores that this step has restored, and the period whose writes the backups may lack.
    pub(super) reverted: Option<(Vec<Service>, Range<Instant>)>,
    /// Started by the first step that needs it.
    pub(super) bucket: Option<S3>,
    pub(super) receiver: Receiver,
    pub(super) deployments: Deployments,
}

impl World {
    pub(super) fn start(config: &LabConfig) -> Result<Self> {
        ensure!(
            Path::new(IMAGE_DIR).join("production/version").exists(),
            "the application's images are not built: run `deploy/production/images`"
        );
        let site = Site::start(config, DISK_MEGABYTES, FileSystem::Ext4)?;
        fs::write(site.path("compose.yaml"), COMPOSE_FILE)?;
        let script = format!(
            "cd {}
            openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=shop \
                -addext subjectAltName=DNS:shop.example -keyout key.pem -out {CERTIFICATE}
            cat {CERTIFICATE} key.pem | swarm secret create tls -
            openssl rand -hex 16 | swarm secret create db_password -
            swarm image push --tag shop:1 {IMAGE_DIR}/production/shop.tar
            swarm image push --tag etcd:1 {IMAGE_DIR}/production/etcd.tar",
            site.path("").display()
        );
        site.sh(CONSOLE, &script)?;
        Ok(Self {
            clients: Clients::start(&site)?,
            receiver: Receiver::start(&site.cluster)?,
            deployments: Deployments::default(),
            status: Sampling::start(|console| {
                console.status().map(|report| (Instant::now(), report))
            })?,
            site,
            containers: Vec::new(),
            version: Version {
                release: 1,
                banner: 1,
            },
            acknowledged: BTreeMap::new(),
            reverted: None,
            bucket: None,
        })
    }

    /// Deploys the first release, with the database on a worker.
    pub(super) fn install(&mut self) -> Result<()> {
        self.sh(HOSTS[3], "swarm volume create shop_db")?;
        self.wait_sh(CONSOLE, "swarm volume ls --all-nodes | grep shop_db")?;
        self.deploy()?;
        // The image does not sync pg_hba.conf, which it changes at its first start.
        for host in self.hosts {
            self.sh(host, "sync -f /var/lib/swarm")?;
        }
        self.ignore_status();
        self.check(&Allowed::fault())
    }

    /// Discards this step's reports so far, because clients have used a service that was not meant to run.
    pub(super) fn ignore_status(&self) {
        self.status.take();
    }

    /// Runs `swarm ARGS` on the console, once. A valid command must succeed in a healthy cluster.
    pub(super) fn swarm(&self, args: impl Display) -> Result<String> {
        log(format_args!("swarm {args}"));
        let (dir, Version { release, banner }) = (self.path(""), self.version);
        self.sh(
            CONSOLE,
            &format!(
                "cd {}; export RELEASE={release} BANNER={banner}; swarm {args}",
                dir.display()
            ),
        )
    }

    /// Like [`Self::swarm`], for a command that must fail and mention `cause`. Returns its output.
    pub(super) fn swarm_fails(&self, args: impl Display, cause: &str) -> Result<String> {
        let output = self.swarm(format_args!("{args} 2>&1 || echo exit $?"))?;
        ensure!(
            output.ends_with("exit 1\n") && output.contains(cause),
            "swarm {args} has not failed with {cause:?}: {output}"
        );
        Ok(output)
    }

    /// Deploys the current release, and checks that its migration has run when the command returns.
    pub(super) fn deploy(&self) -> Result<()> {
        self.swarm("stack deploy -c compose.yaml --detach=false shop")?;
        self.ensure_migrated()
    }

    /// Fails unless the migration of the current release has run.
    pub(super) fn ensure_migrated(&self) -> Result<()> {
        let query = "swarm exec shop_db.1 psql -h /tmp -Atc 'TABLE releases'";
        let (migrated, release) = (self.sh(CONSOLE, query)?, self.version.release.to_string());
        ensure!(
            migrated.lines().any(|line| line == release),
            "the deployment has succeeded without the migration of release {release}"
        );
        Ok(())
    }

    /// Returns the container of a service's first slot.
    pub(super) fn container(&self, service: Service) -> Result<&Container> {
        let found = self
            .containers
            .iter()
            .find(|container| container.service == service);
        found.with_context(|| format!("{service} has no container"))
    }

    /// Draws a host, most often that of the database.
    pub(super) fn pick_host(&self, rng: &mut StdRng) -> Result<&'static str> {
        if rng.random_bool(0.4) {
            Ok(self.container(Service::Db)?.host)
        } else {
            Ok(pick(rng, &HOSTS))
        }
    }

    /// Waits until all clients are served again, and judges the time since the last check.
    pub(super) fn check(&mut self, allowed: &Allowed) -> Result<()> {
        let returned = Instant::now();
        let after = self.wait_recovered()?;
        let before = std::mem::replace(&mut self.containers, after);
        let (requests, reverted) = (self.clients.take(), self.reverted.take());
        for request in requests.iter().filter(|request| request.result.is_ok()) {
            let store = request.client.store;
            if !matches!(&reverted, Some((restored, period)) if restored.contains(&store) && period.contains(&request.ended))
            {
                self.acknowledged
                    .entry(store)
                    .or_default()
                    .insert(request.key);
            }
        }
        for (&store, acknowledged) in &self.acknowledged {
            judge_keys(store, acknowledged, &stored_keys(self, store)?)?;
        }
        let db = self.container(Service::Db)?;
        if before.iter().all(|old| old.pid != db.pid) {
            let amcheck = "pg_amcheck -h /tmp --install-missing --heapallindexed postgres";
            self.sh(db.host, &format!("swarm exec {} {amcheck} >&2", db.name))?;
            let logs = self.sh(db.host, &format!("swarm logs {} 2>&1", db.name))?;
            ensure!(
                allowed.crash_recovery || logs.contains("database system was shut down"),
                "PostgreSQL has started before its predecessor had shut down cleanly:\n{logs}"
            );
        }
        allowed.judge_requests(&requests)?;
        allowed.judge_restarts(&before, &self.containers)?;
        judge_version(&requests, self.version, returned)?;
        self.deployments.judge(&self.receiver.messages())?;
        judge_status(&requests, &self.status.take())
    }

    fn wait_recovered(&self) -> Result<Vec<Container>> {
        self.cluster.wait_ready(WAIT_TIMEOUT)?;
        let (mut since, mut known) = (Instant::now(), self.containers.clone());
        wait_until(RECOVERY_TIMEOUT, "the application has recovered", || {
            self.clients.ensure_served(since)?;
            let containers = containers::converged(self)?;
            if containers == known {
                return Ok(Some(containers));
            }
            (since, known) = (Instant::now(), containers);
            Ok(None)
        })
    }

    /// Crashes all stores, since a running one can hide damage to its files. Returns the number of
    /// acknowledged writes that they have afterwards.
    pub(super) fn finish(&mut self) -> Result<usize> {
        let mut stores = self
            .containers
            .iter()
            .filter(|container| container.service != Service::Web);
        stores.try_for_each(Container::crash)?;
        self.check(
            &Allowed::fault()
                .and_restarted(&Service::STORES)
                .and_crash_recovery(),
        )?;
        Ok(self.acknowledged.values().map(BTreeSet::len).sum())
    }
}

impl Deref for World {
    type Target = Site;
    fn deref(&self) -> &Site {
        &self.site
    }
}

impl DerefMut for World {
    fn deref_mut(&mut self) -> &mut Site {
        &mut self.site
    }
}
