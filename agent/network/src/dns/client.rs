//! The agent's client of the DNS helper process.
//!
//! The desired DNS state is kept here, so that any server, old or new, can be brought up to date.
//! One background loop ([`updater`]) owns the connection.

mod desired;
mod updater;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use parking_lot::Mutex;
use swarm_proto::NetworkId;
use swarm_sys::owner::Owner;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use self::desired::{Desired, Job, Subject, UpdateError};
use self::updater::Updater;
use super::wire::{NetworkRecords, SandboxDns, ServiceRecord, SlotNames, Subnet, TaskRecord};
use crate::config::DataplaneConfig;
use crate::helper::Supervisor;
use crate::naming::{NetnsDir, STANDALONE_PREFIX, label};
use crate::timing::TRIAL_TIMEOUT;
use crate::{NetworkError, NetworkView, SandboxSpec};

/// Capacity of the queue of DNS updates. Callers wait for the result, so more would not help.
const QUEUE: usize = 64;

/// A handle for sending the desired state to the DNS server.
#[derive(Debug)]
pub struct DnsClient {
    desired: Arc<Mutex<Desired>>,
    queue: mpsc::Sender<Job>,
    /// Notified whenever the server has completed a job.
    responded: Notify,
    cancel: CancellationToken,
    updater: Mutex<Option<JoinHandle<()>>>,
}

impl DnsClient {
    /// Starts the update loop. The server itself starts with the first sandbox.
    pub fn new(config: &DataplaneConfig) -> Self {
        let (queue, jobs) = mpsc::channel(QUEUE);
        let desired = Arc::new(Mutex::new(Desired::default()));
        let cancel = CancellationToken::new();
        let updater = Updater {
            config: config.clone(),
            helper: Supervisor::new(config, "DNS server", "names.sock"),
            desired: Arc::clone(&desired),
            jobs,
            cancel: cancel.clone(),
            started: Instant::now(),
            had_tasks: NetnsDir::new(&config.run_dir).has_tasks(),
        };
        Self {
            desired,
            queue,
            responded: Notify::new(),
            cancel,
            updater: Mutex::new(Some(tokio::spawn(updater.run()))),
        }
    }

    async fn submit(&self, subject: Subject) -> Result<Duration, NetworkError> {
        let failed = |error: UpdateError| NetworkError::Kernel {
            step: "update the DNS server".to_owned(),
            reason: error.to_string(),
        };
        let (done, answer) = oneshot::channel();
        self.queue
            .send(Job { subject, done })
            .await
            .map_err(|_| failed(UpdateError::ShutDown))?;
        answer
            .await
            .map_err(|_| failed(UpdateError::ShutDown))?
            .inspect(|_| self.responded.notify_waiters())
            .map_err(failed)
    }

    /// Tells a running DNS server to keep the sandboxes in `specs` and their networks. It drops the
    /// other sandboxes of standalone containers if `standalone` is true, or else those of tasks.
    pub async fn retain(
        &self,
        specs: &[SandboxSpec],
        standalone: bool,
    ) -> Result<(), NetworkError> {
        {
            let mut desired = self.desired.lock();
            let listed: BTreeMap<String, Option<SandboxDns>> = specs
                .iter()
                .map(|spec| {
                    let id = label(&spec.owner);
                    let known = desired.sandboxes.remove(&id).flatten();
                    (id, known)
                })
                .collect();
            desired
                .sandboxes
                .retain(|id, _| id.starts_with(STANDALONE_PREFIX) != standalone);
            desired.adopted.extend(listed.keys().cloned());
            desired.sandboxes.extend(listed);
            for attachment in specs.iter().flat_map(|spec| &spec.attachments) {
                let network = attachment.network_id.to_string();
                desired.networks.entry(network).or_default();
            }
            desired.complete |= !standalone;
            desired.is_in_use |= !specs.is_empty();
        }
        self.submit(Subject::Everything).await.map(drop)
    }

    /// Starts serving DNS in a sandbox, or updates its configuration.
    pub async fn set_sandbox(&self, names: SandboxDns) -> Result<(), NetworkError> {
        let id = names.id.clone();
        self.desired
            .lock()
            .sandboxes
            .insert(id.clone(), Some(names));
        self.submit(Subject::Sandbox(id)).await?;
        self.desired.lock().is_in_use = true;
        Ok(())
    }

    /// Stops serving DNS in a sandbox.
    pub async fn remove_sandbox(&self, owner: &Owner) -> Result<(), NetworkError> {
        let id = label(owner);
        let known = self.desired.lock().sandboxes.remove(&id);
        match known {
            Some(_) => self.submit(Subject::Sandbox(id)).await.map(drop),
            None => Ok(()),
        }
    }

    /// Updates a network's records. Returns how long DNS caches may keep the removed addresses.
    pub async fn set_network(&self, names: NetworkRecords) -> Result<Duration, NetworkError> {
        let id = names.id.clone();
        {
            let mut desired = self.desired.lock();
            let entry = desired.networks.entry(id.clone()).or_default();
            if entry.as_ref() == Some(&names) {
                return Ok(Duration::ZERO);
            }
            *entry = Some(names);
        }
        self.submit(Subject::Network(id)).await
    }

    /// Removes a network's records.
    pub async fn remove_network(&self, network: &NetworkId) -> Result<(), NetworkError> {
        let known = self.desired.lock().networks.remove(network.as_str());
        match known {
            Some(_) => self
                .submit(Subject::Network(network.to_string()))
                .await
                .map(drop),
            None => Ok(()),
        }
    }

    /// Whether the server responds within a container's DNS timeout. A server that stays
    /// unresponsive is replaced. Its first start does not count, nor does a wait behind other jobs.
    pub async fn is_responsive(&self) -> bool {
        let is_needed = {
            let desired = self.desired.lock();
            desired.is_in_use && !desired.sandboxes.is_empty()
        };
        let responds = async {
            tokio::select! {
                () = self.responded.notified() => true,
                ping = self.submit(Subject::Ping) => ping.is_ok(),
            }
        };
        !is_needed || timeout(TRIAL_TIMEOUT, responds).await == Ok(true)
    }

    /// Stops the server, unless a standalone container still needs it.
    pub async fn end(&self) {
        if !self.desired.lock().sandboxes.is_empty() {
            return;
        }
        *self.desired.lock() = Desired::default();
        if let Err(error) = self.submit(Subject::End).await {
            tracing::warn!(%error, "cannot stop the DNS server");
        }
    }

    /// Stops the update loop; the server keeps running.
    pub async fn close(&self) {
        self.cancel.cancel();
        let updater = self.updater.lock().take();
        if let Some(updater) = updater
            && let Err(error) = updater.await
        {
            tracing::error!(%error, "the DNS update loop failed");
        }
    }
}

impl Drop for DnsClient {
    fn drop(&mut self) {
        self.cancel.cancel();
    }
}

/// Converts a network's endpoint table into DNS records.
pub fn network_records(view: &NetworkView) -> NetworkRecords {
    let services = view.services.values().flat_map(|service| {
        let vips = service
            .vips()
            .map(Some)
            .chain(service.vip.is_empty().then_some(None));
        vips.map(|vip| ServiceRecord {
            id: service.service_id.clone(),
            names: std::iter::once(&service.name)
                .chain(&service.aliases)
                .cloned()
                .collect(),
            vip,
            slots: service.hostnames.as_ref().map(|hostnames| SlotNames {
                pattern: hostnames.pattern.clone(),
                last_slot: hostnames.last_slot,
            }),
        })
    });
    let tasks = view.endpoints.values().flat_map(|endpoint| {
        let (aliases, mut hostnames) = if endpoint.service_id.is_empty() {
            TaskRecord::split_names(&endpoint.aliases)
        } else {
            (endpoint.aliases.clone(), Vec::new())
        };
        if !endpoint.hostname.is_empty() {
            hostnames.push(endpoint.hostname.clone());
        }
        endpoint.addrs().map(move |addr| TaskRecord {
            id: endpoint.task_id.clone(),
            service: endpoint.service_id.clone(),
            slot: match endpoint.slot {
                0 => endpoint.node_id.clone(),
                slot => slot.to_string(),
            },
            addr,
            aliases: aliases.clone(),
            hostnames: hostnames.clone(),
            ready: endpoint.ready && !endpoint.draining,
        })
    });
    let is_private = |subnet: &IpNet| !view.network.is(|spec| spec.shares(*subnet));
    let subnets = view.network.cidrs().filter(is_private);
    NetworkRecords {
        id: view.network.id.clone(),
        name: view.network.name().to_owned(),
        subnets: subnets.map(Subnet::from).collect(),
        services: services.collect(),
        tasks: tasks.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_server_that_starts_or_works_through_its_queue_is_not_unresponsive() {
        let (queue, mut jobs) = mpsc::channel(QUEUE);
        let client = DnsClient {
            desired: Arc::default(),
            queue,
            responded: Notify::new(),
            cancel: CancellationToken::new(),
            updater: Mutex::default(),
        };
        let mut complete_next = async |delay| {
            let job: Job = jobs.recv().await.unwrap();
            tokio::time::sleep(delay).await;
            job.done.send(Ok(Duration::ZERO)).unwrap();
        };
        for delay in [TRIAL_TIMEOUT * 2, TRIAL_TIMEOUT / 2] {
            let (added, is_responsive, ()) = tokio::join!(
                client.set_sandbox(SandboxDns::default()),
                client.is_responsive(),
                complete_next(delay),
            );
            assert!(added.is_ok() && is_responsive, "{delay:?}");
        }
        assert!(!client.is_responsive().await);
    }
}
