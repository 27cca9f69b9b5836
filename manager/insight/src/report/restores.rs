//! Findings about what a restore would deliver, although the backups are written.

use swarm_proto::size;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{BackupAudit, BackupSchedule, ClusterVolume, Severity};
use swarm_store::State;

use super::backups::in_use;
use super::code::Code;
use super::findings::Findings;
use super::objects;
use crate::facts::Facts;

const SUBJECT: &str = "backups";

pub(super) fn check(state: &State, facts: &Facts, found: &mut Findings) {
    if let Some(rehearsal) = state.rehearsal() {
        let text = "this is a rehearsal: tasks have no egress, and no backup, notification or certificate order is sent";
        let advice = "end it with `swarm leave --force`, which deletes its volumes";
        let note = found.add_general(Code::Rehearsal, "cluster", text, advice);
        for (name, why) in rehearsal.skipped() {
            if let Some(service) = state.service_by_name(name) {
                found[note].effect_on(service, &format!("skipped, because it {why}"));
            }
        }
        return;
    }
    let volumes = in_use(state);
    volumes.iter().for_each(|it| shrinkage(it, found));
    if let Some(schedule) = state.cluster().and_then(|it| it.backup_schedule.as_ref()) {
        passphrase(schedule, &volumes, found);
    }
    let audits = state
        .nodes()
        .filter_map(|it| facts.host(&it.id)?.backup_audit.as_ref());
    let audits = Vec::from_iter(audits);
    ownership(&audits, found);
    audits.iter().for_each(|it| unreadable(it, found));
}

fn shrinkage(volume: &ClusterVolume, found: &mut Findings) {
    let Some((last, shrunk)) = volume
        .last_backup
        .as_ref()
        .and_then(|it| Some((it, it.shrinkage?)))
    else {
        return;
    };
    let [former, current] = [Some(shrunk.former_bytes), last.size_bytes]
        .map(|it| size::show(it.unwrap_or(0).try_into().unwrap_or(i64::MAX)));
    let text = format!(
        "its backups on {} have shrunk from {former} to {current}",
        volume.hostname
    );
    let advice = "if data was lost, find the last large backup with `swarm backup ls` and restore it with `swarm volume restore --replace`; the schedule keeps it for 7 days. Setting the schedule again accepts the new size";
    found.add(Code::VolumeShrunk, objects::volume(volume), text, advice);
}

/// Reports the volumes whose last backup has another passphrase than the state's.
fn passphrase(schedule: &BackupSchedule, volumes: &[&ClusterVolume], found: &mut Findings) {
    let Some(since) = schedule
        .passphrase_since
        .filter(|_| schedule.passphrase_changed)
    else {
        return;
    };
    let is_former = |volume: &&&ClusterVolume| {
        let mut times = volume.last_backup.iter().flat_map(|it| &it.time);
        times.any(|time| since_epoch(time) < since_epoch(&since))
    };
    for volume in volumes.iter().filter(is_former) {
        let finding = found.get_or_add((Code::BackupUnrestorable, String::new()), |found| {
            let text = "the last backups of some volumes have the former passphrase, so a restore needs both";
            let advice = "keep the former passphrase until the schedule has backed them up again; for a volume that it omits, run `swarm backup create --volume NAME LOCATION`";
            found.add_general(Code::BackupUnrestorable, SUBJECT, text, advice)
        });
        found[finding].set_severity(Severity::Warning);
        found[finding].detail(format!("{} on {}", volume.name(), volume.hostname));
    }
}

fn ownership(audits: &[&BackupAudit], found: &mut Findings) {
    let text = if audits.iter().any(|it| it.taken_over) {
        "another swarm, such as one restored from these backups, has taken their location over"
    } else if audits.iter().any(|it| it.contested) {
        "another swarm, such as the original of this one, still writes to the same location"
    } else {
        return;
    };
    let advice = "a restore may get the other's data: run `swarm backup schedule --off` on the swarm that is not in production, or give it its own path; then set the schedule of the remaining one again";
    found.add_general(Code::BackupLocationShared, SUBJECT, text, advice);
}

fn unreadable(audit: &BackupAudit, found: &mut Findings) {
    let mut report = |text: &str, advice: &str, paths: &[String]| {
        if !paths.is_empty() {
            let finding = found.add_general(Code::BackupUnrestorable, SUBJECT, text, advice);
            paths.iter().for_each(|path| found[finding].detail(path));
        }
    };
    report(
        "backups that a restore needs are archived, and cannot be read until they are retrieved",
        "limit the bucket's lifecycle rule to the older files under swarm- and volumes/, and copy these objects to a standard storage class",
        &audit.archived,
    );
    report(
        "the last backups have vanished from the bucket",
        "check its lifecycle rules and who can delete there; then run `swarm backup create --volumes LOCATION`",
        &audit.missing,
    );
    if audit.older_archived > 0 {
        let text = format!("older backups are archived: {}", audit.older_archived);
        let advice = "a restore uses the newest ones; to go back further, first retrieve the objects that `swarm backup ls` names";
        let note = found.add_general(Code::BackupUnrestorable, SUBJECT, text, advice);
        found[note].set_severity(Severity::Note);
    }
}
