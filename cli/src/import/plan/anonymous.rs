//! Decides what becomes of the anonymous volumes of a batch's tasks.
//!
//! A task here gets no anonymous volume inside a named one, so it finds that data in a directory of
//! the named volume. Any other anonymous volume is left behind.

use std::path::Path;

use swarm_proto::v1::{MountType, NestedVolume};

use crate::import::batch::{Batch, Detached, Volume};
use crate::import::containers::{self, Anonymous, is_standalone};
use crate::import::mounts;
use crate::import::options::Import;
use crate::import::snapshot::Snapshot;
use crate::import::source::Source;

pub fn add(snapshot: &Snapshot, flags: &Import, batch: &mut Batch) {
    let services = std::mem::take(&mut batch.services);
    let mut found = Vec::new();
    for source in services.iter().map(|service| &service.source) {
        for one in containers::anonymous(&snapshot.hosts, source) {
            found.push((source.name(), outer(snapshot, source, &one, batch), one));
        }
    }
    for (service, place, one) in &found {
        let (subject, way_back) = (one.describe(service), one.way_back(service));
        // Tasks that share the outer volume have different data at that path.
        let is_alone = found.iter().filter(|(_, other, _)| other == place).count() == 1;
        if let Some((index, path)) = place.clone().filter(|_| is_alone) {
            let (outer, name) = (&mut batch.volumes[index], one.name.to_owned());
            outer.nested.push(NestedVolume { name, path });
            let outer = outer.name.clone();
            batch.warn(format!(
                "{subject}: it becomes a directory of volume {outer}, but {way_back}"
            ));
            continue;
        }
        let is_copied = flags.volume.iter().any(|(name, _)| name == one.name);
        batch.detached.push(Detached {
            volume: Volume::new(&one.host.place, one.name),
            subject,
            way_back,
            may_leave: is_copied || flags.leave_anonymous_volumes,
        });
    }
    batch.services = services;
}

/// Returns the index of the batch's volume in which a task here looks for the data, and the path.
fn outer(
    snapshot: &Snapshot,
    source: &Source,
    one: &Anonymous<'_>,
    batch: &Batch,
) -> Option<(usize, String)> {
    let covering = mounts::all(source)
        .into_iter()
        .filter(|it| Path::new(one.path).starts_with(&it.target));
    let mount = covering.max_by_key(|it| Path::new(&it.target).components().count())?;
    if mount.r#type() != MountType::Volume || mounts::is_per_task(&mount) {
        return None;
    }
    let name = mounts::name_in_docker(source, &mount, one.slot, one.host);
    let volume = one.host.volume(&name).filter(|it| it.is_plain())?;
    // Its other users see the files that the anonymous volume hides, which the copy would replace.
    let others = snapshot.services.iter().filter(|it| it.id != source.id);
    let mut uses = others.flat_map(|it| mounts::uses(&snapshot.hosts, it));
    let mut standalone = one.host.containers.iter().filter(|it| is_standalone(it));
    if uses.any(|it| it.name == name && it.host.place == one.host.place)
        || standalone.any(|it| it.mounts_of(volume).next().is_some())
    {
        return None;
    }
    let mut volumes = batch.volumes.iter();
    let index =
        volumes.position(|it| it.name == name && it.place == one.host.place && !it.may_keep)?;
    let inside = Path::new(one.path).strip_prefix(&mount.target).ok()?;
    let path = Path::new(&mount.sub_path).join(inside);
    Some((index, path.to_str()?.to_owned()))
}
