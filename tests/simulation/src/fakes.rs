//! Wraps the agent's fake runtime to add realistic latencies, and to check task starts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_image::SharedImages;
use swarm_proto::v1::{HealthConfig, RegistryAuth};
use swarm_runtime::fake::FakeRuntime;
use swarm_runtime::{
    Container, ContainerConfig, ExecConfig, ExecSession, Exit, LogOptions, LogStream, PullRules,
    ResolvedImage, Runtime, RuntimeError,
};
use swarm_sys::owner::Owner;

use crate::failover::host::{record_healthy, record_restart, record_stop};
use crate::images::store::SimImages;
use crate::rng::Rng;
use crate::units::{HostId, MILLI};
use crate::volumes::ledger;
use crate::{check, world};

/// The image used by jobs. Its containers exit on their own, and succeed four times out of five.
pub const JOB_IMAGE: &str = "registry.example/job";
/// An image whose containers fail as soon as they start.
pub const CRASHING_IMAGE: &str = "registry.example/app:crashing";
/// Mean run time of a job's container, in nanoseconds.
const JOB_DURATION: u64 = 800 * MILLI;
/// Mean time that a slow program takes to pass its health check, or to exit, in nanoseconds.
const SLOW: u64 = 1500 * MILLI;

/// The container runtime of one host.
pub struct SimRuntime {
    host: HostId,
    inner: Arc<FakeRuntime>,
    images: SimImages,
    rng: Mutex<Rng>,
    /// When each started container begins to pass its health check.
    healthy_at: Mutex<BTreeMap<Owner, u64>>,
}

impl SimRuntime {
    /// Creates the runtime for `host`.
    pub fn shared(
        seed: u64,
        host: HostId,
        inner: Arc<FakeRuntime>,
        images: SimImages,
    ) -> Arc<dyn Runtime> {
        let boot = world::with(|world| world.hosts[host].boot);
        Arc::new(Self {
            host,
            inner,
            images,
            healthy_at: Mutex::default(),
            rng: Mutex::new(Rng::new(seed, &format!("runtime {host} {boot}"))),
        })
    }

    /// Lets a container write to its volumes.
    fn write(&self, owner: &Owner) {
        ledger::write(self.host, owner.as_str()).unwrap_or_else(check::report_violation);
    }

    fn has_image(&self, owner: &Owner, image: &str) -> bool {
        self.inner.look(|state| {
            let container = state.containers.get(owner.as_str());
            container.is_some_and(|it| it.config.spec.image.starts_with(image))
        })
    }

    /// Draws the time that a program takes to start or to stop. One in three is slow.
    fn program_delay(&self) -> u64 {
        let mut rng = self.rng.lock();
        if rng.once_in(3) { rng.around(SLOW) } else { 0 }
    }

    async fn takes(&self, millis: u64) {
        // The call log is unused here and would grow without bound.
        self.inner.change(|state| state.calls.clear());
        let nanos = self.rng.lock().around(millis * MILLI);
        world::sleep(nanos).await;
    }
}

#[async_trait::async_trait]
impl Runtime for SimRuntime {
    async fn pull_with(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
        rules: PullRules,
    ) -> Result<String, RuntimeError> {
        self.takes(40).await;
        if rules.in_cluster {
            self.images.pull(image).await?;
        }
        self.inner.pull_with(image, auth, rules).await
    }

    fn shared_images(&self) -> Option<&dyn SharedImages> {
        Some(&self.images)
    }

    async fn resolve(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<ResolvedImage, RuntimeError> {
        self.inner.resolve(image, auth).await
    }

    async fn image_health(&self, image: &str) -> Result<Option<HealthConfig>, RuntimeError> {
        Ok((!image.starts_with(JOB_IMAGE)).then(|| HealthConfig {
            test: vec!["CMD".to_owned(), "check".to_owned()],
            start_interval: Duration::from_millis(100).try_into().ok(),
            ..HealthConfig::default()
        }))
    }

    async fn create(&self, config: &ContainerConfig) -> Result<(), RuntimeError> {
        self.takes(15).await;
        self.inner.create(config).await
    }

    async fn recreate(&self, config: &ContainerConfig) -> Result<(), RuntimeError> {
        self.takes(15).await;
        if let Owner::Task(task) = &config.owner {
            if config.spec.image.starts_with(JOB_IMAGE) {
                check::report_violation(format!("h{} restarts task {task} of a job", self.host));
            }
            check::restarting(task);
            record_restart(task);
        }
        self.inner.recreate(config).await
    }

    async fn note_shutdown(&self, owner: &Owner) -> Result<(), RuntimeError> {
        self.inner.note_shutdown(owner).await
    }

    async fn start(&self, owner: &Owner) -> Result<i32, RuntimeError> {
        self.takes(10).await;
        if let Owner::Task(task) = owner {
            check::started(self.host, task);
            ledger::check_start(self.host, task).unwrap_or_else(check::report_violation);
        }
        self.healthy_at
            .lock()
            .insert(owner.clone(), world::now() + self.program_delay());
        let pid = self.inner.start(owner).await;
        self.write(owner);
        if self.has_image(owner, CRASHING_IMAGE) {
            self.inner.exit(owner.as_str(), 1);
        }
        self.takes(5).await;
        pid
    }

    async fn wait(&self, owner: &Owner) -> Result<Exit, RuntimeError> {
        if self.has_image(owner, JOB_IMAGE) {
            let (nanos, fails) = {
                let mut rng = self.rng.lock();
                (rng.around(JOB_DURATION), rng.once_in(5))
            };
            tokio::select! {
                biased;
                exit = self.inner.wait(owner) => return exit,
                () = world::sleep(nanos) => self.inner.exit(owner.as_str(), i32::from(fails)),
            }
        }
        self.inner.wait(owner).await
    }

    async fn stop(&self, owner: &Owner, grace: Duration) -> Result<Exit, RuntimeError> {
        if let Owner::Task(task) = owner {
            record_stop(task);
        }
        self.takes(60).await;
        world::sleep(self.program_delay().min(grace.as_nanos() as u64)).await;
        self.write(owner);
        self.inner.stop(owner, grace).await
    }

    async fn remove(&self, owner: &Owner) -> Result<(), RuntimeError> {
        self.takes(10).await;
        self.healthy_at.lock().remove(owner);
        self.inner.remove(owner).await
    }

    async fn list(&self) -> Result<Vec<Container>, RuntimeError> {
        self.inner.list().await
    }

    async fn exec(&self, owner: &Owner, config: ExecConfig) -> Result<ExecSession, RuntimeError> {
        let is_healthy = self.healthy_at.lock().get(owner) <= Some(&world::now());
        if let (Owner::Task(task), true) = (owner, is_healthy) {
            record_healthy(task);
        }
        self.inner
            .change(|state| state.exec_exit = i32::from(!is_healthy));
        self.inner.exec(owner, config).await
    }

    async fn logs(&self, owner: &Owner, options: LogOptions) -> Result<LogStream, RuntimeError> {
        self.inner.logs(owner, options).await
    }

    async fn collect_garbage(&self, keep: &[String]) -> Result<Option<Duration>, RuntimeError> {
        self.inner.collect_garbage(keep).await
    }
}
