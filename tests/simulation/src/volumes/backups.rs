//! The user's backups of volumes and of the state. They are in memory, and no fault damages them.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::time::{Duration, SystemTime};

use swarm_engine::ContainerError;
use swarm_engine::copies::records::{self, Aside};
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{CopyState, DataCopy, Volume, VolumeAncestor, VolumeRole};
use swarm_store::State;

use super::content;
use super::store::{SimCopy, SimVolumes};
use crate::{check, world};

/// How far in the future the CLI believes the date of a backup.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(300);

/// A backup of a volume.
#[derive(Clone, Debug)]
pub struct Backup {
    /// What the CLI reads from the file's name and manifest.
    pub entry: DataCopy,
    /// Its data.
    pub records: Vec<u64>,
    /// The simulated time at which it was written.
    pub written_at: u64,
    /// Whether a user had released the volume's slots by then.
    pub was_released: bool,
}

#[derive(Default)]
struct Directory {
    volumes: Vec<Backup>,
    state: Option<Vec<u8>>,
}

thread_local! {
    static DIRECTORY: RefCell<Directory> = RefCell::default();
}

/// Returns the backups of volumes, newest first.
pub fn all() -> Vec<Backup> {
    DIRECTORY.with_borrow(|it| it.volumes.iter().rev().cloned().collect())
}

/// Returns what the CLI reads from the backups of volumes, in its order.
pub fn catalogue() -> Vec<DataCopy> {
    let latest = since_epoch(&(SystemTime::now() + CLOCK_SKEW_MAX).into());
    let date = |entry: &DataCopy| since_epoch(&entry.time.unwrap_or_default());
    let mut entries = Vec::from_iter(all().into_iter().map(|it| it.entry));
    for entry in &mut entries {
        entry.misdated = date(entry) > latest;
    }
    entries.sort_by_key(|it| (it.misdated, Reverse(date(it).as_secs())));
    entries
}

/// Backs up the state.
pub fn save_state(state: &State) {
    DIRECTORY.with_borrow_mut(|it| it.state = Some(state.encode().to_vec()));
}

/// Returns the newest backup of the state.
pub fn state() -> Option<State> {
    DIRECTORY.with_borrow(|it| State::decode(it.state.as_ref()?).ok())
}

/// Deletes all backups.
pub fn lose() {
    DIRECTORY.take();
}

/// Backs up a volume. Runs on its host.
pub async fn create(store: &SimVolumes, name: &str) -> Result<DataCopy, ContainerError> {
    let numbering = store.change(|contents| {
        let volume = &contents.copy(name)?.volume;
        if volume.role() != VolumeRole::Active || volume.claim.is_none() {
            return Err(format!("volume {name} is new, moving or superseded"));
        }
        contents.numbered(name)
    });
    let SimCopy {
        volume, records, ..
    } = numbering.await?;
    let written_at = world::now();
    let record = check::newest().and_then(|state| state.volume(&volume.id()).cloned());
    let entry = DataCopy {
        state: CopyState::Backup.into(),
        volume_id: volume.id(),
        volume_name: volume.name,
        hostname: format!("h{}", store.host),
        name: format!("volumes/{name}/{written_at}-h{}", store.host),
        serial: Some(volume.serial),
        ancestry: volume.ancestry,
        claim: volume.claim,
        time: Some(SystemTime::now().into()),
        ..DataCopy::default()
    };
    let backup = Backup {
        entry: entry.clone(),
        records,
        written_at,
        was_released: record.is_some_and(|it| it.bindings.is_empty()),
    };
    DIRECTORY.with_borrow_mut(|it| it.volumes.push(backup));
    Ok(entry)
}

/// Makes a volume of a backup, or with `replace` gives its data to the volume of that name. Runs on
/// the volume's host.
pub async fn restore(
    store: &SimVolumes,
    Backup { entry, records, .. }: Backup,
    name: &str,
    replace: bool,
) -> Result<(), ContainerError> {
    let mut ancestry = entry.ancestry().through(VolumeAncestor {
        volume_id: entry.volume_id.clone(),
        serial: entry.serial.unwrap_or_default(),
    });
    let restoring = store.change(|contents| {
        if contents.staged.contains_key(name) {
            return Err(format!("this node is already receiving a volume {name}"));
        }
        let mut volume = Volume {
            name: name.to_owned(),
            identity: store.new_identity(),
            driver: "local".to_owned(),
            created_at: Some(SystemTime::now().into()),
            ..Volume::default()
        };
        if contents.check_vacant(name).is_ok() {
            store.set_superseded_aside(contents, name, Aside::Replaced);
        } else {
            let old = contents.copy(name)?.clone();
            if !replace || old.volume.role() != VolumeRole::Active || contents.is_used(name) {
                return Err(format!("volume {name} exists, and cannot be replaced"));
            }
            content::displaced(&old.records);
            let is_free = |name: &str| contents.is_free(name);
            let former = records::set_aside(&old.volume, Aside::Replaced, volume.identity, is_free);
            contents.insert(former, old.records);
            ancestry.first_serial = ancestry.first_serial.max(old.volume.serial + 1);
            volume = old.volume;
        }
        if volume.id() != entry.volume_id {
            volume.restored_from = entry.volume_id;
        }
        (volume.serial, volume.claim) = (ancestry.first_serial, None);
        volume.ancestry = Some(ancestry);
        contents.insert(volume, records);
        Ok(())
    });
    restoring.await
}
