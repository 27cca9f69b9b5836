use swarm_proto::v1::{
    Annotations, ClaimedSlot, ClusterImage, ContainerSpec, FileReference, HistoryPoint,
    HostOptions, Mount, MountType, Peer, PersonRole, Secret, SessionInfo, SlotClaim, TaskSpec,
    TaskState, Version, VolumeCopy, VolumeDetails,
};
use swarm_store::testing::{cluster, create, network, node, task, transaction};

use super::*;

fn named(name: &str) -> Annotations {
    Annotations {
        name: name.to_owned(),
        ..Annotations::default()
    }
}

/// Returns the inventory of a node that runs the global service `web` with `image`.
fn holdings(host: &str, revision: u64, image: &str) -> Holdings {
    let spec = TaskSpec {
        container: Some(ContainerSpec {
            image: image.to_owned(),
            ..ContainerSpec::default()
        }),
        ..TaskSpec::default()
    };
    Holdings {
        revision,
        info: Some(SessionInfo {
            node: Some(node(host, "10.9.0.1")),
            ..SessionInfo::default()
        }),
        tasks: vec![Task {
            slot: 0,
            node_id: host.to_owned(),
            spec: Some(spec.into()),
            spec_version: Some(Version { index: revision }),
            service_annotations: Some(named("web").into()),
            ..task(&format!("task-{host}"), "s1", &[])
        }],
        ..Holdings::default()
    }
}

/// Returns the inventories of three nodes; h3 claims the highest revision.
fn three(change: impl FnOnce(&mut [Holdings; 3])) -> Vec<Holdings> {
    let mut all = [("h1", 10), ("h2", 11), ("h3", 99)]
        .map(|(host, revision)| holdings(host, revision, "nginx"));
    change(&mut all);
    all.into()
}

fn spec_of(held: &mut Holdings) -> &mut TaskSpec {
    held.tasks[0].spec.as_mut().unwrap()
}

fn claimed(held: &mut Holdings) -> &mut Node {
    held.info.as_mut().unwrap().node.as_mut().unwrap()
}

fn secret(data: &'static str) -> Secret {
    Secret {
        id: "k1".to_owned(),
        spec: Some(FileSpec {
            annotations: Some(named("key")),
            data: data.into(),
            ..FileSpec::default()
        }),
        ..Secret::default()
    }
}

fn adopt_excluding(holdings: Vec<Holdings>, excluded: &Exclusions) -> Result<Adoption, String> {
    let nodes = ["h1", "h2", "h3"].map(|host| create(node(host, "10.9.0.1")));
    let first = transaction([create(cluster("c1"))].into_iter().chain(nodes));
    let gathering = State::default().apply(1, &first).unwrap().state;
    adopt(&gathering, holdings, excluded)
}

fn adopted(holdings: Vec<Holdings>) -> Adoption {
    adopt_excluding(holdings, &Exclusions::default()).unwrap()
}

fn lines(set: &BTreeSet<String>) -> Vec<&str> {
    set.iter().map(String::as_str).collect()
}

#[test]
fn nodes_that_agree_leave_nothing_to_review() {
    let made = adopted(three(|_| {}));
    assert_eq!(made.state.tasks().count(), 3);
    assert!(made.privileged.is_empty() && made.disagreements.is_empty() && made.lost.is_empty());
}

#[test]
fn the_highest_revision_does_not_outvote_other_nodes() {
    let made = adopted(three(|all| {
        all[2] = holdings("h3", 99, "other");
        spec_of(&mut all[2]).host = Some(HostOptions {
            privileged: true,
            ..HostOptions::default()
        });
        for (held, data) in all.iter_mut().zip(["real", "real", "forged"]) {
            held.secrets.push(secret(data));
        }
    }));
    let spec = made.state.service("s1").unwrap().spec.clone().unwrap();
    assert_eq!(spec.task.unwrap().host, None);
    assert_eq!(
        made.state.file(ObjectKind::Secret, "k1").unwrap().data,
        "real"
    );
    assert_eq!(
        lines(&made.disagreements),
        [
            "secret key: using the data from h1, h2, not the data from h3",
            "service web (image, privileged): using the spec with image nginx from h1, h2, not the spec with image other from h3",
        ]
    );
    assert_eq!(
        lines(&made.privileged),
        ["global service web from h3, image other: privileged"]
    );
}

#[test]
fn objects_that_fail_validation_are_not_adopted() {
    let made = adopted(three(|all| {
        all[2].tasks[0].service_id = "s2".to_owned();
        all[2].tasks[0].service_annotations = Some(named("no/name").into());
        all[2].secrets.push(secret(""));
        all[2].networks.push(HeldNetwork {
            network: Some(network("n1", "host", "")),
            ..HeldNetwork::default()
        });
    }));
    assert!(made.state.service("s2").is_none() && made.state.task("task-h3").is_none());
    assert!(made.state.secret("k1").is_none() && made.state.network("n1").is_none());
    let invalid = made
        .lost
        .iter()
        .filter(|line| line.contains("from h3 is invalid"));
    assert_eq!(invalid.count(), 3, "{:?}", made.lost);
}

#[test]
fn claims_to_a_name_an_id_or_a_secret_of_others_are_reported() {
    let made = adopted(three(|all| {
        all[0].secrets.push(secret("real"));
        all[2].secrets.push(secret(""));
        let mut copy = all[2].tasks[0].clone();
        copy.id = "task-h1".to_owned();
        all[2].tasks[0].service_id = "s2".to_owned();
        let container = spec_of(&mut all[2]).container.as_mut().unwrap();
        container.secrets.push(FileReference {
            id: "k1".to_owned(),
            name: "harmless".to_owned(),
            ..FileReference::default()
        });
        all[2].tasks.push(copy);
    }));
    assert!(made.state.service("s1").is_some() && made.state.service("s2").is_none());
    let report = lines(&made.disagreements).join("\n");
    for expected in [
        "service web from h3 is not adopted",
        "another task has its ID",
        "from h3 uses secret key",
    ] {
        assert!(report.contains(expected), "{report}\n{:?}", made.lost);
    }
}

#[test]
fn hostname_and_label_claims_of_a_node_are_reported() {
    let made = adopted(three(|all| {
        let node = claimed(&mut all[2]);
        node.description.as_mut().unwrap().hostname = "h1".to_owned();
        let annotations = node
            .spec
            .as_mut()
            .unwrap()
            .annotations
            .get_or_insert_default();
        annotations.labels.insert("vault".into(), "yes".into());
        all[1].networks.push(HeldNetwork {
            endpoints: vec![EndpointEntry {
                node_id: "h3".to_owned(),
                peer: Some(Peer {
                    hostname: "h3".to_owned(),
                    ..Peer::default()
                }),
                ..EndpointEntry::default()
            }],
            ..HeldNetwork::default()
        });
    }));
    assert_eq!(made.state.node("h3").unwrap().hostname(), "h3");
    assert_eq!(
        lines(&made.disagreements),
        ["hostname of node h3: using h3 from h2, h3, not h1 from h3"]
    );
    assert_eq!(lines(&made.labels), ["h3 claims vault=yes"]);
}

#[test]
fn root_can_exclude_a_service_or_a_node() {
    let exclude = |services: &[&str], nodes: &[&str]| {
        let owned = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect();
        let excluded = Exclusions {
            services: owned(services),
            nodes: owned(nodes),
        };
        adopt_excluding(three(|all| all[2] = holdings("h3", 99, "other")), &excluded)
    };
    let made = exclude(&[], &["h3"]).unwrap();
    assert!(made.state.node("h3").is_none() && made.disagreements.is_empty());
    assert_eq!(exclude(&["web"], &[]).unwrap().state.tasks().count(), 0);
    assert!(exclude(&["typo"], &[]).is_err() && exclude(&[], &["typo"]).is_err());
}

#[test]
fn a_one_off_task_is_reported_and_not_adopted() {
    let made = adopted(three(|all| {
        all[2].tasks[0].one_off.get_or_insert_default();
    }));
    assert_eq!(made.state.tasks().count(), 2);
    assert!(lines(&made.lost)[0].starts_with("one-off task web.run"));
}

#[test]
fn nodes_without_the_encryption_setting_do_not_outvote_it() {
    let made = adopted(three(|all| {
        let info = all[0].info.as_mut().unwrap();
        info.encrypt_overlays = Some(true);
        info.encryption
            .get_or_insert_default()
            .set_stage(swarm_proto::v1::EncryptionStage::On);
    }));
    assert_eq!(made.state.cluster().unwrap().encryption_word(), "on");
}

#[test]
fn a_pushed_image_is_recorded_as_a_deployers_on_the_nodes_that_have_it() {
    let digest = format!("sha256:{:064}", 1);
    let with_holders = |count: usize| {
        adopted(three(|all| {
            for held in all.iter_mut() {
                let container = spec_of(held).container.as_mut().unwrap();
                (container.image, container.image_in_cluster) = (format!("app:1@{digest}"), true);
            }
            for held in &mut all[..count] {
                held.images.push(ClusterImage {
                    digest: digest.clone(),
                    blobs: vec![digest.clone()],
                    ..ClusterImage::default()
                });
            }
        }))
    };
    let made = with_holders(2);
    let image = made.state.images().next().unwrap();
    assert_eq!(image.short_reference(), format!("app:1@{digest}"));
    assert_eq!(Vec::from_iter(image.copies.keys()), ["h1", "h2"]);
    assert_eq!(image.pushed_by.as_ref().unwrap().role(), PersonRole::Deploy);
    assert!(made.lost.is_empty() && crate::certificates::awaits_ca(&made.state));
    assert!(lines(&with_holders(0).lost)[0].contains("push it again for service web"));
}

/// Makes the tasks run in these slots of `web`, each with a volume "data".
fn run_in_slots(all: &mut [Holdings; 3], slots: [u64; 3]) {
    for (held, slot) in all.iter_mut().zip(slots) {
        let container = spec_of(held).container.as_mut().unwrap();
        container.mounts.push(Mount {
            r#type: MountType::Volume.into(),
            source: "data".to_owned(),
            target: "/data".to_owned(),
            ..Mount::default()
        });
        held.tasks[0].slot = slot;
        held.tasks[0]
            .status
            .get_or_insert_default()
            .set_state(TaskState::Running);
    }
}

/// Lists a task of `web` on the node "gone" in an endpoint table.
fn lose_slot(held: &mut Holdings, slot: u64) {
    held.networks.push(HeldNetwork {
        network: Some(network("n1", "net", "10.1.0.0/24")),
        endpoints: vec![EndpointEntry {
            task_id: "lost".to_owned(),
            service_id: "s1".to_owned(),
            slot,
            node_id: "gone-id".to_owned(),
            peer: Some(Peer {
                hostname: "gone".to_owned(),
                ..Peer::default()
            }),
            ..EndpointEntry::default()
        }],
        ..HeldNetwork::default()
    });
}

/// Gives the node a volume "data" that a slot used at `index` of an epoch.
fn claim(held: &mut Holdings, service: &str, slot: u64, (epoch, index): (u64, u64)) {
    held.volumes.push(VolumeCopy {
        identity: held.tasks[0].node_id.clone(),
        details: Some(VolumeDetails {
            name: "data".to_owned(),
            ..VolumeDetails::default()
        }),
        claim: Some(SlotClaim {
            slots: vec![ClaimedSlot {
                service_name: service.to_owned(),
                slot,
            }],
            as_of: Some(HistoryPoint {
                epoch,
                index,
                ..HistoryPoint::default()
            }),
            ..SlotClaim::default()
        }),
        ..VolumeCopy::default()
    });
}

/// Returns "SERVICE.SLOT HOST" for each binding, with "?" after a disputed one.
fn bindings(made: &Adoption) -> Vec<String> {
    let mut all = BTreeSet::new();
    for volume in made.state.volumes_after("") {
        all.extend(volume.bindings.iter().map(|it| {
            let mark = if it.disputed { "?" } else { "" };
            format!("{}.{} {}{mark}", it.service_name, it.slot, volume.hostname)
        }));
    }
    all.into_iter().collect()
}

#[test]
fn the_slots_of_lost_nodes_wait_for_their_volumes() {
    let made = adopted(three(|all| {
        run_in_slots(all, [2, 3, 5]);
        lose_slot(&mut all[0], 1);
    }));
    assert_eq!(bindings(&made), ["web.1 gone", "web.4 unknown-4"]);
    assert!(made.state.volumes_after("").all(|volume| volume.presumed));
    assert_eq!(
        lines(&made.without_data),
        [
            "web.1: volume data was on gone",
            "web.4: volume data was on unknown-4"
        ]
    );
    let mut expected = made.state.service("s1").unwrap().spec.clone().unwrap();
    expected.replicate(5, None);
    assert_eq!(made.state.service("s1").unwrap().spec, Some(expected));

    let global = adopted(three(|all| {
        run_in_slots(all, [0; 3]);
        lose_slot(&mut all[0], 0);
    }));
    assert_eq!(bindings(&global), ["web.0 gone"]);
}

#[test]
fn claims_bind_the_slots_that_no_task_shows() {
    let with_claims = |service: &str, slot: u64, later: (u64, u64)| {
        adopted(three(|all| {
            run_in_slots(all, [1, 2, 4]);
            claim(&mut all[0], service, slot, (0, 5));
            claim(&mut all[1], service, slot, later);
        }))
    };
    let filled = with_claims("web", 3, (0, 6));
    assert_eq!(bindings(&filled), ["web.3 h2"]);
    assert!(filled.without_data.is_empty());
    let gap = "web.3 unknown-3";
    assert_eq!(bindings(&with_claims("web", 1, (0, 6))), [gap]);
    let global = with_claims("idle", 0, (0, 6));
    assert_eq!(bindings(&global), ["idle.0 h1", "idle.0 h2", gap]);

    let forked = with_claims("web", 3, (7, 8));
    assert!(matches!(&bindings(&forked)[..], [one] if one.ends_with('?')));
    assert!(lines(&forked.without_data)[0].contains("diverged copies"));
}

#[test]
fn a_slot_keeps_its_directory_and_the_volume_that_has_succeeded_a_kept_one() {
    let made = adopted(three(|all| {
        run_in_slots(all, [1, 2, 3]);
        for held in all.iter_mut() {
            let container = spec_of(held).container.get_or_insert_default();
            container.mounts[0].set_type(MountType::Bind);
            container.mounts[0].source = "/srv/db".to_owned();
            let target = container.mounts[0].target.clone();
            let task = &mut held.tasks[0];
            (task.binds_directories, task.keeps_data) = (true, true);
            let facts = task
                .status
                .get_or_insert_default()
                .mounts
                .get_or_insert_default();
            facts.local_directories.push(target);
        }
        claim(&mut all[0], "web", 1, (0, 5));
        let stored = all[0].volumes[0].claim.as_mut().unwrap();
        stored
            .kept_paths
            .insert("web.1".to_owned(), "/wal".to_owned());
    }));
    assert_eq!(made.state.volumes_named("/srv/db").count(), 3);
    let successor = made.state.volumes_named("data").next().unwrap();
    assert_eq!(successor.bindings[0].kept_at, "/wal");
    assert_eq!(successor.claim(Default::default()).kept_paths.len(), 1);
}

#[test]
fn an_idle_slot_keeps_the_directory_that_it_has_used_last() {
    let made = adopted(three(|all| {
        for (held, index) in all.iter_mut().zip([5, 6]) {
            claim(held, "idle", 1, (0, index));
            held.volumes[0].identity.clear();
            held.volumes[0].details.as_mut().unwrap().name = "/srv/db".to_owned();
        }
    }));
    assert_eq!(bindings(&made), ["idle.1 h2"]);
    assert_eq!(made.state.volumes_named("/srv/db").count(), 1);
}

#[test]
fn a_claim_does_not_take_the_slot_of_a_lost_node_without_an_admin() {
    let made = adopted(three(|all| {
        run_in_slots(all, [2, 3, 4]);
        lose_slot(&mut all[0], 1);
        claim(&mut all[1], "web", 1, (0, 5));
    }));
    assert_eq!(bindings(&made), ["web.1 h2?"]);
    assert_eq!(
        lines(&made.without_data),
        ["web.1: volume data has diverged copies on h2 and gone"]
    );
}

#[test]
fn a_route_returns_with_its_access_rules_or_not_at_all() {
    use swarm_proto::level::PREVIOUS;
    use swarm_proto::v1::{NetworkAttachment, Route, ServiceEntry};
    let bare = Route {
        port: 80,
        ..Route::at("a.example")
    };
    let guarded = Route {
        basic_auth: "users".to_owned(),
        ..bare.clone()
    };
    let recover = |levels: [u32; 3]| {
        let made = adopted(three(|all| {
            let mut ingress = network("in", "ingress", "10.255.0.0/16");
            ingress.spec.as_mut().unwrap().ingress = true;
            let rows = all.iter().map(|held| EndpointEntry {
                task_id: held.tasks[0].id.clone(),
                node_id: held.tasks[0].node_id.clone(),
                ..EndpointEntry::default()
            });
            let rows: Vec<_> = rows.collect();
            for (held, level) in all.iter_mut().zip(levels) {
                let known = claimed(held).description.get_or_insert_default();
                known.feature_level = level;
                held.tasks[0].endpoint.get_or_insert_default().routes = vec![bare.clone()];
                held.tasks[0].networks.push(NetworkAttachment {
                    network_id: "in".to_owned(),
                    ingress: true,
                    ..NetworkAttachment::default()
                });
                held.networks.push(HeldNetwork {
                    network: Some(ingress.clone()),
                    endpoints: rows.clone(),
                    services: vec![ServiceEntry {
                        network_id: "in".to_owned(),
                        service_id: "s1".to_owned(),
                        withheld_routes: Vec::from_iter(
                            (level == PREVIOUS).then(|| guarded.clone()),
                        ),
                        ..ServiceEntry::default()
                    }],
                });
            }
        }));
        let spec = made.state.service("s1").unwrap().spec.clone().unwrap();
        (spec.routes().to_vec(), lines(&made.lost).join("\n"))
    };
    let (routes, lost) = recover([PREVIOUS, PREVIOUS - 1, PREVIOUS - 1]);
    assert_eq!(routes, std::slice::from_ref(&guarded));
    assert!(lost.contains("secret users"), "{lost}");
    let (routes, lost) = recover([PREVIOUS - 1; 3]);
    assert!(
        routes.is_empty() && lost.contains("route a.example"),
        "{lost}"
    );
}

#[test]
fn trusted_proxies_return_even_if_most_nodes_have_rebooted() {
    let proxies = swarm_proto::v1::TrustedProxies {
        networks: vec!["10.0.0.5".to_owned()],
        terminate_tls: true,
    };
    let made = adopted(three(|all| {
        for held in all.iter_mut() {
            let known = claimed(held).description.get_or_insert_default();
            known.feature_level = swarm_proto::level::PREVIOUS;
        }
        all[0].trusted_proxies = Some(proxies.clone());
    }));
    let spec = made.state.cluster().unwrap().spec.clone().unwrap();
    assert_eq!(spec.trusted_proxies, Some(proxies));
}
