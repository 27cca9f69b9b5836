//! This machine's claim to its node's identity, which another machine has too if the data directory
//! was copied. Asks the managers; `node/copies.rs` acts on their response.

pub(crate) mod record;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use swarm_identity::Identity;
use swarm_identity::identity::trust;
use swarm_proto::v1::machines_client::MachinesClient;
use swarm_proto::v1::{ClaimRequest, NodeCopy, NodeMachine, NodeRole};
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use self::record::Record;
use crate::address::{LocalAddress, is_container_bridge};
use crate::settings::{Settings, SettingsError};

/// Timeout for a request; longer than a manager's probe of the node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a manager at its usual address waits for the others. Delays its start if all are off.
const ROUTINE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a relocated manager looks for others. Covers a restart of the original's swarmd.
const SEARCH_TIME: Duration = Duration::from_secs(4);
/// How long a node waits for managers that are undecided. They stay so for longer only during an
/// announced restart of the original.
const DECISION_TIME: Duration = Duration::from_secs(13);
/// Interval between requests while the node waits to start.
const RETRY: Duration = Duration::from_millis(300);

/// What the managers say about a claim. A greater response overrides a lesser one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Verdict {
    Unreachable,
    Undecided,
    Free,
    /// The machine at this address responds as the node.
    HeldBy(String),
}

/// This machine's claim, for one start of the node's components.
pub(crate) struct IdentityClaim {
    pub identity: Arc<Identity>,
    pub machine: NodeMachine,
    /// Set while this manager may be a copy, and must not take part in Raft.
    pub isolated: Arc<AtomicBool>,
    contested: AtomicBool,
    /// The settings, resolved against the host's addresses.
    settings: Settings,
    /// The advertised address, if it is one of the host's own.
    advertised: Option<IpAddr>,
    has_network: bool,
    data_dir: PathBuf,
    record: Mutex<Record>,
}

impl IdentityClaim {
    /// Reads where the data directory has run, and adds the current boot.
    pub fn new(
        identity: Arc<Identity>,
        boot_id: String,
        data_dir: PathBuf,
        stored: &Settings,
        local: &[LocalAddress],
    ) -> Self {
        let known = Record::load(&data_dir);
        let mut record = known.clone();
        let has = |addr: IpAddr| addr.is_loopback() || local.iter().any(|it| it.addr == addr);
        let last_addr = *record.accepted_addr.get_or_insert(stored.data_path_addr);
        let location = stored.locate(local);
        let advertised = location.settings.advertise_addr.ip();
        let is_in_place = has(last_addr) && record.accepted_advertised.is_none_or(has);
        let claim = Self {
            identity,
            machine: NodeMachine {
                earlier_boots: record.begin_boot(&boot_id),
                relocated: record.accepted_boot != boot_id && !is_in_place,
                boot_id,
                ..NodeMachine::default()
            },
            isolated: Arc::default(),
            contested: AtomicBool::default(),
            settings: location.settings,
            advertised: has(advertised).then_some(advertised),
            has_network: local.iter().any(|it| !is_container_bridge(&it.interface)),
            data_dir,
            record: Mutex::new(known),
        };
        claim.update(|known| *known = record);
        claim
    }

    /// Changes the record. A failed write is only logged, so that a node starts on a full disk.
    fn update(&self, change: impl FnOnce(&mut Record)) {
        let mut record = self.record.lock();
        let before = record.clone();
        change(&mut record);
        if *record != before
            && let Err(error) = record.save(&self.data_dir)
        {
            tracing::warn!(%error, "cannot record which machine runs this node");
        }
    }

    pub fn is_manager(&self) -> bool {
        self.identity.role() == NodeRole::Manager
    }

    /// Whether the node knows of a manager other than itself.
    pub fn has_peers(&self) -> bool {
        let (known, own) = (self.identity.trust().known(), self.identity.node_id());
        known.managers.iter().any(|peer| peer.node_id != *own)
    }

    /// Whether this machine has been the node.
    pub fn has_run(&self) -> bool {
        !self.machine.relocated || self.record.lock().accepted_boot == self.machine.boot_id
    }

    /// Whether this is a sole manager whose original may return. No other manager would notice.
    pub fn may_have_twin(&self) -> bool {
        self.record.lock().former_addr.is_some() && !self.has_peers()
    }

    /// Returns the address of the machine that this one is a copy of.
    pub fn copy_of(&self) -> Option<String> {
        self.record.lock().copy_of.clone()
    }

    /// Makes the node's next start ask all managers.
    pub fn contest(&self) {
        self.contested.store(true, Ordering::Relaxed);
    }

    pub fn is_contested(&self) -> bool {
        self.contested.load(Ordering::Relaxed)
    }

    /// Lets a copy claim the node again at its next start.
    pub fn renew(&self) -> Result<(), SettingsError> {
        let record = Record {
            copy_of: None,
            ..self.record.lock().clone()
        };
        record.save(&self.data_dir)
    }

    /// Records that the node has a session from this machine. A sole manager always grants itself
    /// one, so it must also have been able to look for its original.
    pub fn accept(&self) {
        if !self.isolated.load(Ordering::Relaxed) && (self.has_network || self.has_peers()) {
            self.update(|record| {
                record.accepted_boot.clone_from(&self.machine.boot_id);
                record.accepted_addr = Some(self.settings.data_path_addr);
                record.accepted_advertised = self.advertised;
            });
        }
    }

    /// Decides whether this machine is a copy. No agent may be running, because the managers would
    /// take its session for the original's. A routine check gives up sooner.
    pub async fn settle(&self, stored: &Settings, is_routine: bool) {
        let is_moved_manager = self.machine.relocated && self.is_manager();
        if is_moved_manager {
            let (known, own) = (self.identity.trust().known(), self.identity.node_id());
            let listed = known.managers.into_iter().find(|peer| peer.node_id == *own);
            let former = listed.map_or_else(|| stored.advertise_addr.to_string(), |peer| peer.addr);
            self.update(|record| {
                record.former_addr.get_or_insert(former);
            });
        }
        let began = Instant::now();
        let verdict = loop {
            let verdict = self.ask(is_routine).await;
            let patience = match verdict {
                Verdict::Undecided => DECISION_TIME,
                Verdict::Unreachable if is_moved_manager && self.has_network => SEARCH_TIME,
                _ => break verdict,
            };
            if began.elapsed() >= patience {
                break verdict;
            }
            sleep(RETRY).await;
        };
        match verdict {
            Verdict::HeldBy(holder) => self.update(|record| record.copy_of = Some(holder)),
            Verdict::Free => {}
            _ => self.isolated.store(
                !is_routine && self.is_manager() && self.has_peers(),
                Ordering::Relaxed,
            ),
        }
    }

    /// Returns the addresses of the managers, including this node's possible original.
    fn managers(&self, is_routine: bool) -> BTreeSet<String> {
        let (known, own) = (self.identity.trust().known(), self.identity.node_id());
        let peers = known
            .managers
            .into_iter()
            .filter(|peer| peer.node_id != *own);
        let mut addrs: BTreeSet<String> = peers.map(|peer| peer.addr).collect();
        if !is_routine {
            addrs.extend(self.settings.remotes.iter().cloned());
            addrs.extend(self.record.lock().former_addr.clone());
        }
        addrs
    }

    /// Asks all managers at once. A routine check takes the first response.
    pub async fn ask(&self, is_routine: bool) -> Verdict {
        let limit = if is_routine {
            ROUTINE_TIMEOUT
        } else {
            REQUEST_TIMEOUT
        };
        let mut responses = FuturesUnordered::new();
        for addr in self.managers(is_routine) {
            responses.push(timeout(limit, self.ask_manager(addr)));
        }
        let mut verdict = Verdict::Unreachable;
        while let Some(response) = responses.next().await {
            verdict = verdict.max(response.ok().flatten().unwrap_or(Verdict::Unreachable));
            if verdict > Verdict::Free || (is_routine && verdict == Verdict::Free) {
                break;
            }
        }
        verdict
    }

    async fn ask_manager(&self, addr: String) -> Option<Verdict> {
        let request = ClaimRequest {
            machine: Some(self.machine.clone()),
            data_path_addr: self.settings.reported_data_path().to_string(),
        };
        let mut client = MachinesClient::new(self.identity.channel(&addr).ok()?);
        match client.claim(request).await.map(tonic::Response::into_inner) {
            Ok(response) if response.undecided => Some(Verdict::Undecided),
            Ok(response) if response.held_by.is_empty() => Some(Verdict::Free),
            Ok(response) => {
                let trusted = trust::verify_epoch(&self.identity, &addr, response.epoch).await;
                trusted.ok().map(|()| Verdict::HeldBy(response.held_by))
            }
            // The node was removed, which its session handles.
            Err(status) => (status.code() == Code::PermissionDenied).then_some(Verdict::Free),
        }
    }

    /// Tells all managers that this is a second machine of the node. Errors are ignored, since the
    /// report is repeated.
    pub async fn report(&self, is_running: bool) {
        let reports = self.managers(false).into_iter().map(|addr| async move {
            let copy = NodeCopy {
                has_run: self.has_run(),
                is_running,
                ..NodeCopy::default()
            };
            if let Ok(channel) = self.identity.channel(&addr) {
                let _ = timeout(
                    REQUEST_TIMEOUT,
                    MachinesClient::new(channel).report_copy(copy),
                )
                .await;
            }
        });
        join_all(reports).await;
    }
}
