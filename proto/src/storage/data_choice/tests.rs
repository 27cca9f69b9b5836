//! Generated histories of one slot, in which every write is known, and the cases of an admin's choice.

use proptest::prelude::*;

use super::*;
use crate::v1::{Meta, Version, VolumeAncestor, VolumeBinding};

/// A volume on its node.
#[derive(Clone, Default)]
struct Disk {
    id: String,
    ancestry: VolumeAncestry,
    serial: u64,
    rows: BTreeSet<u64>,
}

/// The replicated state, as far as it concerns the slot.
#[derive(Clone, Default)]
struct Saved {
    cluster: Cluster,
    index: u64,
    record: ClusterVolume,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Write,
    /// With a date from a clock that may be wrong.
    BackUp(i64),
    BackUpState,
    /// The admin gives the slot the data of an earlier backup, as a new volume or in place.
    Restore(usize, bool),
    /// The volume is removed, and the slot starts with an empty one.
    StartOver,
    /// All hosts are lost, and the cluster is restored from one of its backups.
    Disaster(usize),
}

#[derive(Default)]
struct World {
    state: Saved,
    states: Vec<Saved>,
    disk: Disk,
    /// Each with its rows, in the order in which they were taken.
    backups: Vec<(Evidence, BTreeSet<u64>)>,
    /// Counts all events, which no restore undoes.
    events: u64,
    /// Whether the slot's newest data is that of this backup, if no write came after it.
    newest: Option<usize>,
}

fn slot() -> ClaimedSlot {
    ClaimedSlot::default()
}

impl World {
    fn new() -> Self {
        let mut world = Self::default();
        world.start(Disk::default(), false);
        world.perform(Step::BackUpState);
        world
    }

    fn tick(&mut self) -> u64 {
        self.state.index += 1;
        self.events += 1;
        self.events
    }

    /// Binds the slot to `disk`, which gets a new ID unless it has one.
    fn start(&mut self, mut disk: Disk, is_chosen: bool) {
        let event = self.tick();
        if disk.id.is_empty() {
            disk.id = format!("v{event}");
        }
        let Saved { cluster, index, .. } = &self.state;
        let mut record = ClusterVolume {
            id: disk.id.clone(),
            epoch: cluster.epoch,
            meta: Some(Meta {
                version: Some(Version { index: *index }),
                ..Meta::default()
            }),
            bindings: vec![VolumeBinding {
                chosen_in: is_chosen.then_some(cluster.epoch),
                ..VolumeBinding::default()
            }],
            ..ClusterVolume::default()
        };
        record.details.get_or_insert_default().ancestry = Some(disk.ancestry.clone());
        (self.state.record, self.disk) = (record, disk);
    }

    fn restore(&mut self, at: usize, in_place: bool) {
        let (backup, rows) = self.backups[at].clone();
        let Source::Backup { serial, .. } = backup.source else {
            unreachable!()
        };
        let volume_id = backup.volume_id;
        let mut ancestry = backup
            .ancestry
            .through(VolumeAncestor { volume_id, serial });
        let mut id = String::new();
        if in_place {
            ancestry.first_serial = ancestry.first_serial.max(self.disk.serial + 1);
            id = self.disk.id.clone();
        }
        let serial = ancestry.first_serial;
        self.start(
            Disk {
                id,
                ancestry,
                serial,
                rows,
            },
            true,
        );
        self.newest = Some(at);
    }

    /// Returns whether the cluster goes on, which it does not while an admin must choose.
    fn perform(&mut self, step: Step) -> bool {
        let event = self.tick();
        match step {
            Step::Write => drop(self.disk.rows.insert(event)),
            Step::BackUp(date) => {
                self.disk.serial = (self.disk.serial + 1).max(self.state.index);
                let serial = self.disk.serial;
                let evidence = Evidence {
                    volume_id: self.disk.id.clone(),
                    source: Source::Backup { serial, date },
                    ancestry: self.disk.ancestry.clone(),
                    has_slot: true,
                    as_of: Some(self.state.cluster.point(self.state.index)),
                    choice: Choice::None,
                };
                self.newest = Some(self.backups.len());
                self.backups.push((evidence, self.disk.rows.clone()));
            }
            Step::BackUpState => self.states.push(self.state.clone()),
            Step::Restore(..) if self.backups.is_empty() => {}
            Step::Restore(which, in_place) => {
                self.restore(which % self.backups.len(), in_place);
                // The schedule saves the state after each change of a binding.
                self.states.clear();
                self.perform(Step::BackUpState);
            }
            Step::StartOver => self.start(Disk::default(), false),
            Step::Disaster(which) => return self.recover(which),
        }
        true
    }

    fn recover(&mut self, which: usize) -> bool {
        let saved = self.states[which % self.states.len()].clone();
        let epoch = self.events * 1000;
        let cluster = Cluster {
            epoch,
            earlier_epochs: saved.cluster.epochs_until(saved.index),
            ..saved.cluster
        };
        // The slot has started over, so a restore that left no backup has left no trace either.
        if saved.record.ancestry().ancestors.is_empty() {
            self.newest = self.backups.len().checked_sub(1);
        }
        let record = Evidence::of_record(&cluster, &saved.record, &slot(), false);
        let backups = self.backups.iter().map(|(evidence, _)| evidence.clone());
        let evidence = Vec::from_iter(backups.chain([record]));
        let verdict = decide(&evidence);
        let mut reversed = evidence.clone();
        reversed.reverse();
        if let Verdict::Use(at) = verdict {
            assert_eq!(decide(&reversed), Verdict::Use(evidence.len() - 1 - at));
        }
        let had_fork = !self.state.cluster.earlier_epochs.is_empty();
        self.state = Saved {
            cluster,
            index: epoch,
            record: saved.record,
        };
        match verdict {
            Verdict::Use(at) => {
                let rows = |at: usize| &self.backups[at].1;
                assert_eq!(Some(rows(at)), self.newest.map(rows), "{evidence:#?}");
                self.restore(at, false);
                self.states.clear();
                self.perform(Step::BackUpState)
            }
            Verdict::Lost(_) => {
                assert!(self.backups.is_empty(), "{evidence:#?}");
                false
            }
            Verdict::Diverged(choices) => {
                assert!(had_fork && choices.len() > 1, "{evidence:#?}");
                false
            }
            Verdict::Unused => panic!("the slot has had a volume"),
        }
    }
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => Just(Step::Write),
        4 => (0..100_i64).prop_map(Step::BackUp),
        2 => Just(Step::BackUpState),
        1 => any::<(usize, bool)>().prop_map(|(which, in_place)| Step::Restore(which, in_place)),
        1 => Just(Step::StartOver),
        2 => any::<usize>().prop_map(Step::Disaster),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn a_slot_gets_its_newest_data_or_waits_for_a_choice(steps in prop::collection::vec(step(), 0..30)) {
        let mut world = World::new();
        for step in steps.into_iter().chain([Step::Disaster(0)]) {
            if !world.perform(step) {
                break;
            }
        }
    }
}

fn held(id: &str, source: Source, as_of: HistoryPoint) -> Evidence {
    Evidence {
        volume_id: id.to_owned(),
        source,
        has_slot: true,
        as_of: Some(as_of),
        ..Evidence::default()
    }
}

fn backup(serial: u64) -> Source {
    Source::Backup { serial, date: 0 }
}

/// Returns a cluster, and one that was restored from its state at index 10.
fn fork() -> (Cluster, Cluster) {
    let restored = Cluster {
        epoch: 100,
        earlier_epochs: Cluster::default().epochs_until(10),
        ..Cluster::default()
    };
    (Cluster::default(), restored)
}

#[test]
fn an_empty_volume_displaces_a_backup_only_by_an_admins_choice() {
    let (original, restored) = fork();
    for as_of in [original.point(30), restored.point(101)] {
        let mut evidence = [
            held("a", backup(20), original.point(20)),
            held("empty", Source::Available, as_of),
        ];
        assert_eq!(decide(&evidence), Verdict::Diverged(vec![0, 1]));
        evidence[1].choice = Choice::Current;
        assert_eq!(decide(&evidence), Verdict::Use(1));
    }
}

#[test]
fn a_restored_state_yields_to_a_later_claim_but_not_to_a_concurrent_one() {
    let (original, restored) = fork();
    let returned = held("new", Source::Available, original.point(20));
    let against = |as_of| decide(&[held("old", Source::Available, as_of), returned.clone()]);
    assert_eq!(against(original.point(10)), Verdict::Use(1));
    assert_eq!(against(restored.point(101)), Verdict::Diverged(vec![1, 0]));
}

#[test]
fn a_volume_that_the_slot_has_left_is_not_used_without_a_choice() {
    let (original, _) = fork();
    let released = Evidence {
        has_slot: false,
        ..held("old", backup(20), original.point(20))
    };
    let evidence = [held("old", Source::Lost, original.point(10)), released];
    assert_eq!(decide(&evidence), Verdict::Diverged(vec![1]));
}

#[test]
fn a_test_restore_does_not_displace_the_cluster_that_went_on() {
    let (original, test_cluster) = fork();
    let mut copy = held("copy", backup(101), test_cluster.point(101));
    copy.ancestry = VolumeAncestry::default().through(VolumeAncestor {
        volume_id: "real".to_owned(),
        serial: 15,
    });
    let mut evidence = vec![copy, held("real", backup(15), original.point(15))];
    assert_eq!(decide(&evidence), Verdict::Use(0));
    evidence.push(held("real", backup(16), original.point(16)));
    assert_eq!(decide(&evidence), Verdict::Diverged(vec![0, 2]));
}
