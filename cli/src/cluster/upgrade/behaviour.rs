//! Finds the services that behave differently once [`Gate::DataRule`] is open. Pure.
//!
//! Below that gate, three flags of a service say which rules for data apply to it.
//!
//! [`Gate::DataRule`]: swarm_proto::level::Gate::DataRule

use std::collections::BTreeSet;

use serde_json::{Value, json};
use swarm_proto::data::Backing;
use swarm_proto::image_volumes::cover;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    ImageVolumeKind, Mount, MountConsistency, MountFacts, MountType, Service, ServiceSpec, Task,
    UpdateOrder,
};

/// How a service's behaviour changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// A `start-first` update stops the old task first.
    StopsFirst,
    /// A directory keeps its slot on its node.
    StaysOnNode,
    /// A `VOLUME` of the image outlives its task.
    KeepsVolume,
}

/// A change in the behaviour of a service.
#[derive(Debug)]
pub struct Change {
    service: String,
    kind: Kind,
    /// The path in the container that causes it.
    target: String,
    /// The setting for that path which keeps the present behaviour.
    setting: String,
}

impl Change {
    /// Describes the change and how to avoid it.
    pub fn text(&self) -> String {
        let Self {
            service,
            target,
            setting,
            ..
        } = self;
        match self.kind {
            Kind::StopsFirst => format!(
                "service {service}: start-first will stop the old task first, because both tasks would write to {target}; to keep the overlap, set `{setting}` on that mount"
            ),
            Kind::StaysOnNode => format!(
                "service {service}: each slot will stay on the node that has its directory at {target}, and will not fail over; to keep the failover, set `{setting}` on that mount"
            ),
            Kind::KeepsVolume => format!(
                "service {service}: from its next task on, the image's VOLUME {target} will be kept; to go on discarding it, mount a tmpfs (`{setting}`) or an anonymous volume there"
            ),
        }
    }

    /// Describes the change for scripts.
    pub fn as_json(&self) -> Value {
        let kind = match self.kind {
            Kind::StopsFirst => "stops-first",
            Kind::StaysOnNode => "stays-on-node",
            Kind::KeepsVolume => "keeps-volume",
        };
        json!({
            "Service": self.service,
            "Change": kind,
            "Target": self.target,
            "Setting": self.setting,
            "Message": self.text(),
        })
    }
}

/// Returns the changes for a service with these tasks.
pub fn changes(service: &Service, tasks: &[Task]) -> Vec<Change> {
    let (Some(spec), Some(task_spec)) = (&service.spec, service.task_spec()) else {
        return Vec::new();
    };
    let present = Present {
        service,
        tasks,
        mounts: task_spec.mounts(),
        facts: service.mount_facts(tasks),
    };
    let change = |kind, target: &str, setting| Change {
        service: service.name().to_owned(),
        kind,
        target: target.to_owned(),
        setting,
    };
    let overlaps = starts_first(spec) && !present.stops_first();
    let mode = spec.mode.and_then(|it| it.mode);
    let fails_over =
        !matches!(mode, Some(Mode::Global(_) | Mode::GlobalJob(_))) && !present.is_pinned();
    let mut changes = Vec::new();
    for mount in present.data() {
        let stops_first = overlaps && mount.is_undecided();
        let stays = fails_over && mount.r#type() == MountType::Bind && !present.holds_slot(mount);
        // A mount has one `consistency`, which must keep both behaviours.
        let mut kept = mount.clone();
        kept.shared = stays;
        if stops_first {
            kept.set_consistency(MountConsistency::Overlap);
        } else if starts_first(spec) && present.has_one_writer(mount) {
            kept.set_consistency(MountConsistency::Exclusive);
        }
        let setting = format!("consistency={}", kept.consistency_option());
        if stops_first {
            changes.push(change(Kind::StopsFirst, &mount.target, setting.clone()));
        }
        if stays {
            changes.push(change(Kind::StaysOnNode, &mount.target, setting));
        }
    }
    if !service.keeps_data && !spec.is_job() {
        for path in present.written_volumes() {
            let setting = format!("type=tmpfs,target={path}");
            if overlaps {
                changes.push(change(Kind::StopsFirst, path, setting.clone()));
            }
            changes.push(change(Kind::KeepsVolume, path, setting));
        }
    }
    changes
}

/// Whether the spec's updates or rollbacks are `start-first`.
fn starts_first(spec: &ServiceSpec) -> bool {
    let orders = [
        spec.update.unwrap_or_default().order(),
        spec.rollback_order(),
    ];
    !spec.is_job() && orders.contains(&UpdateOrder::StartFirst)
}

/// A service under the rules that its flags select.
struct Present<'a> {
    service: &'a Service,
    tasks: &'a [Task],
    mounts: &'a [Mount],
    facts: Option<&'a MountFacts>,
}

impl Present<'_> {
    /// Returns the mounts that are data, whatever the flags say.
    fn data(&self) -> impl Iterator<Item = &Mount> {
        self.mounts.iter().filter(|mount| match mount.r#type() {
            MountType::Bind => mount.is_data_directory(self.facts),
            _ => mount.is_data(Backing::Unknown),
        })
    }

    /// Whether a volume or a constraint already keeps each slot on one node.
    fn is_pinned(&self) -> bool {
        let placement = self
            .service
            .task_spec()
            .and_then(|it| it.placement.as_ref());
        let mut constraints = placement.iter().flat_map(|it| &it.constraints);
        let names_a_node = |rule: &String| {
            let key = rule.split_once("==").map(|(key, _)| key.trim());
            matches!(key, Some("node.hostname" | "node.id"))
        };
        self.data().any(|it| it.r#type() == MountType::Volume) || constraints.any(names_a_node)
    }

    /// Returns the `VOLUME`s without a mount that a service with data has written to and could keep.
    fn written_volumes(&self) -> BTreeSet<&str> {
        if self.data().next().is_none() {
            return BTreeSet::new();
        }
        let written = self.tasks.iter().flat_map(Task::written_volumes);
        written
            .filter(|it| it.kind() != ImageVolumeKind::Renewed)
            .map(|it| it.path.as_str())
            .filter(|path| cover(path.as_ref(), self.mounts).is_none())
            .collect()
    }

    /// Whether a node has reported that the bind mount covers a `VOLUME` of the image.
    fn is_over_volume(&self, mount: &Mount) -> bool {
        match self.facts {
            Some(facts) => facts.over_volume.contains(&mount.target),
            None => self.tasks.iter().any(Task::reports_bound_volume),
        }
    }

    /// Whether this data directory keeps its slot on its node.
    fn holds_slot(&self, mount: &Mount) -> bool {
        self.service.binds_directories && (self.service.keeps_data || self.is_over_volume(mount))
    }

    /// Whether this data mount has only one writer, although the user has not chosen that.
    fn has_one_writer(&self, mount: &Mount) -> bool {
        let is_known_as_data = mount.r#type() != MountType::Bind
            || self.holds_slot(mount)
            || self.is_over_volume(mount);
        self.service.protects_mounts && mount.is_undecided() && is_known_as_data
    }

    /// Whether `start-first` already runs as `stop-first`.
    fn stops_first(&self) -> bool {
        let is_exclusive =
            |it: &Mount| it.is_written() && it.consistency() == MountConsistency::Exclusive;
        self.mounts.iter().any(is_exclusive)
            || self.data().any(|mount| self.has_one_writer(mount))
            || (self.service.keeps_data && !self.written_volumes().is_empty())
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{GlobalMode, WrittenVolume};

    use super::*;

    const VOLUME: &str = "type=volume,source=data,target=/data";
    const BIND: &str = "type=bind,source=/srv/data,target=/data";

    /// Returns a service with the flags that release 0.`minor`.0 has given it.
    fn service(minor: u32, order: UpdateOrder, mounts: &[&str]) -> Service {
        let mut spec = ServiceSpec::default();
        spec.annotations.get_or_insert_default().name = "db".to_owned();
        spec.update.get_or_insert_default().set_order(order);
        let task = spec.task.get_or_insert_default();
        let mounts = mounts.iter().map(|it| swarm_flag_values::mount(it));
        task.container.get_or_insert_default().mounts = mounts.map(Result::unwrap).collect();
        Service {
            spec: Some(spec),
            protects_mounts: minor >= 4,
            binds_directories: minor >= 5,
            keeps_data: minor >= 6,
            ..Service::default()
        }
    }

    /// Returns the facts of a local directory at /data.
    fn directory(is_over_volume: bool) -> MountFacts {
        MountFacts {
            local_directories: vec!["/data".to_owned()],
            over_volume: Vec::from_iter(is_over_volume.then(|| "/data".to_owned())),
            ..MountFacts::default()
        }
    }

    fn written(kind: ImageVolumeKind) -> MountFacts {
        MountFacts {
            written: vec![WrittenVolume {
                path: "/log".to_owned(),
                kind: kind.into(),
            }],
            ..directory(false)
        }
    }

    /// Returns each change's kind and setting, if the service's task has reported `facts`.
    fn found(service: &Service, facts: MountFacts) -> Vec<String> {
        let mut task = Task {
            spec: service.task_spec().cloned().map(Into::into),
            ..Task::default()
        };
        task.status.get_or_insert_default().mounts = Some(facts);
        let all = changes(service, &[task]);
        all.iter()
            .map(|it| format!("{:?} {}", it.kind, it.setting))
            .collect()
    }

    #[test]
    fn an_unprotected_volume_stops_overlapping() {
        let of = |minor, order, mounts| found(&service(minor, order, mounts), directory(false));
        let expected = ["StopsFirst consistency=overlap"];
        assert_eq!(of(3, UpdateOrder::StartFirst, &[VOLUME]), expected);
        assert!(of(4, UpdateOrder::StartFirst, &[VOLUME]).is_empty());
        assert!(of(3, UpdateOrder::StopFirst, &[VOLUME]).is_empty());
        for decided in [
            &["source=a,target=/a,consistency=overlap"][..],
            &["source=a,target=/a,readonly"],
            &["source=a,target=/a,consistency=exclusive", VOLUME],
        ] {
            assert!(of(3, UpdateOrder::StartFirst, decided).is_empty());
        }
        let mut rolls_back = service(3, UpdateOrder::StopFirst, &[VOLUME]);
        let rollback = rolls_back
            .spec
            .as_mut()
            .unwrap()
            .rollback
            .insert(Default::default());
        rollback.set_order(UpdateOrder::StartFirst);
        assert_eq!(found(&rolls_back, MountFacts::default()), expected);
    }

    #[test]
    fn a_directory_that_did_not_hold_its_slot_stops_failing_over() {
        let of = |minor, facts| found(&service(minor, UpdateOrder::StopFirst, &[BIND]), facts);
        let expected = ["StaysOnNode consistency=shared"];
        assert_eq!(of(4, directory(true)), expected);
        assert_eq!(of(5, directory(false)), expected);
        assert!(of(5, directory(true)).is_empty());
        // The node has found a file, or a network file system.
        assert!(of(4, MountFacts::default()).is_empty());
        let mut global = service(4, UpdateOrder::StopFirst, &[BIND]);
        let mode = global.spec.as_mut().unwrap().mode.get_or_insert_default();
        mode.mode = Some(Mode::Global(GlobalMode::default()));
        assert!(found(&global, directory(true)).is_empty());
    }

    #[test]
    fn one_setting_keeps_both_behaviours_of_a_directory() {
        let of = |minor, facts| found(&service(minor, UpdateOrder::StartFirst, &[BIND]), facts);
        let both = [
            "StopsFirst consistency=shared-overlap",
            "StaysOnNode consistency=shared-overlap",
        ];
        assert_eq!(of(3, directory(true)), both);
        assert_eq!(of(5, directory(false)), both);
        assert_eq!(
            of(4, directory(true)),
            ["StaysOnNode consistency=shared-exclusive"]
        );
    }

    #[test]
    fn a_written_image_volume_beside_data_is_kept() {
        let of = |mounts, kind| found(&service(5, UpdateOrder::StopFirst, mounts), written(kind));
        assert_eq!(
            of(&[VOLUME], ImageVolumeKind::Ephemeral),
            ["KeepsVolume type=tmpfs,target=/log"]
        );
        assert!(of(&[VOLUME], ImageVolumeKind::Renewed).is_empty());
        assert!(
            of(
                &[VOLUME, "type=tmpfs,target=/log"],
                ImageVolumeKind::Ephemeral
            )
            .is_empty()
        );
    }

    #[test]
    fn stateless_services_and_those_of_the_previous_release_do_not_change() {
        let host = "type=bind,source=/var/log,target=/data";
        for service in [
            service(3, UpdateOrder::StartFirst, &[]),
            service(3, UpdateOrder::StartFirst, &[host, "target=/anonymous"]),
            service(6, UpdateOrder::StartFirst, &[VOLUME]),
            service(6, UpdateOrder::StartFirst, &[BIND]),
        ] {
            assert!(found(&service, directory(false)).is_empty());
            assert!(found(&service, written(ImageVolumeKind::Ephemeral)).is_empty());
        }
    }

    #[test]
    fn a_service_that_cannot_fail_over_is_not_told_how_to_keep_its_failover() {
        let logs = "type=volume,source=logs,target=/logs";
        let beside_volume = service(4, UpdateOrder::StopFirst, &[BIND, logs]);
        assert!(changes(&beside_volume, &[]).is_empty());
        let mut pinned = service(4, UpdateOrder::StopFirst, &[BIND]);
        assert_eq!(changes(&pinned, &[]).len(), 1);
        let task = pinned
            .spec
            .get_or_insert_default()
            .task
            .get_or_insert_default();
        task.placement.get_or_insert_default().constraints = vec!["node.hostname == h1".to_owned()];
        assert!(changes(&pinned, &[]).is_empty());
    }
}
