//! Plans for a Docker Swarm of three hosts. Host `h1` is the node `d1` in Docker and `n1` here.

mod deletion;
mod way_back;

use serde_json::{Value, json};
use swarm_docker_api::common::read;
use swarm_proto::v1::{self, PullPolicy};

use crate::import::batch::{Batch, check_space};
use crate::import::model::Task;
use crate::import::options::Import;
use crate::import::remains::{self, Content, Survey};
use crate::import::revert::Revert;
use crate::import::snapshot::Snapshot;
use crate::import::source::Source;
use crate::import::{containers, hosts, selection, versions};
use crate::stack::SLOT_NODES;

fn parse<T: serde::de::DeserializeOwned>(value: Value) -> T {
    read(value).unwrap()
}

fn our_node(number: u8) -> v1::Node {
    let mut node = v1::Node {
        id: format!("n{number}"),
        ..v1::Node::default()
    };
    node.description.get_or_insert_default().hostname = format!("h{number}");
    let status = node.status.get_or_insert_default();
    status.addr = format!("192.0.2.{number}");
    status.set_state(v1::NodeState::Ready);
    node.spec
        .get_or_insert_default()
        .set_availability(v1::NodeAvailability::Active);
    node
}

fn docker_node(id: &str, hostname: &str, address: &str, state: &str) -> Value {
    let status = json!({"State": state, "Addr": address});
    json!({"ID": id, "Description": {"Hostname": hostname}, "Status": status})
}

/// Returns a swarm in which each host has these volumes.
fn swarm(volumes: [&[&str]; 3]) -> Snapshot {
    let theirs = [1, 2, 3].map(|n| docker_node(&format!("d{n}"), &format!("h{n}"), "", "ready"));
    let ours = [1, 2, 3].map(our_node);
    let mut hosts = hosts::pair(parse(json!(theirs)), &ours, "n1", &Import::default()).unwrap();
    for (host, names) in hosts.iter_mut().zip(volumes) {
        host.engine_id = format!("engine-{}", host.docker.id);
        host.volumes = names
            .iter()
            .map(|name| parse(json!({"Name": name})))
            .collect();
    }
    Snapshot {
        hosts,
        ..Snapshot::default()
    }
}

/// Adds the service `STACK_NAME` with one running task for each slot and Docker node.
fn add(
    swarm: &mut Snapshot,
    name: &str,
    volume: &str,
    slots: &[(u64, &str)],
    edit: impl Fn(&mut Value),
) {
    let mut service = json!({"ID": name, "Spec": {
        "Name": name,
        "Labels": {"com.docker.stack.namespace": name.split('_').next()},
        "Mode": {"Replicated": {"Replicas": slots.len()}},
        "TaskTemplate": {"ContainerSpec": {
            "Image": "app:1",
            "Mounts": [{"Type": "volume", "Source": volume, "Target": "/data"}],
        }},
    }});
    edit(&mut service);
    let status = json!({"State": "running", "ContainerStatus": {"ContainerID": "c"}});
    let task = |(slot, node): &(u64, &str)| {
        parse(json!({"Slot": slot, "NodeID": node, "DesiredState": "running", "Status": status}))
    };
    let tasks: Vec<Task> = slots.iter().map(task).collect();
    swarm
        .services
        .push(Source::new(parse(service), &Vec::from_iter(&tasks)));
}

fn plan_with(swarm: &Snapshot, flags: &Import) -> Batch {
    super::batch(swarm, &selection::groups(swarm, flags).unwrap()[0], flags)
}

fn plan(swarm: &Snapshot) -> Batch {
    plan_with(swarm, &Import::default())
}

#[test]
fn a_confirmation_covers_only_the_services_and_volumes_that_it_showed() {
    let planned = |node: &str, image: &str| {
        let mut swarm = swarm([&["data"], &["data"], &[]]);
        add(&mut swarm, "shop_db", "data", &[(1, node)], |service| {
            service["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"] = json!(image);
        });
        plan(&swarm)
    };
    let shown = planned("d1", "app:1");
    assert!(planned("d1", "app:1").is_covered_by(&shown));
    assert!(!planned("d1", "app:2").is_covered_by(&shown));
    assert!(!planned("d2", "app:1").is_covered_by(&shown));
    // Another command has imported the services meanwhile.
    assert!(!Batch::default().is_covered_by(&shown));
}

fn copies(batch: &Batch) -> Vec<String> {
    let volumes = batch.volumes.iter();
    volumes
        .map(|it| format!("{}@{}", it.name, it.place.hostname))
        .collect()
}

fn slot_nodes(batch: &Batch) -> &str {
    &batch.services[0].spec.annotations.as_ref().unwrap().labels[SLOT_NODES]
}

fn container(batch: &Batch) -> &v1::ContainerSpec {
    let task = batch.services[0].spec.task.as_ref().unwrap();
    task.container.as_ref().unwrap()
}

#[track_caller]
fn assert_refused(batch: &Batch, fragment: &str) {
    assert!(
        batch.problems.iter().any(|it| it.contains(fragment)),
        "{:?}",
        batch.problems
    );
}

/// Returns the plan for the way back as text, and whether it may be carried out.
fn way_back(swarm: &Snapshot) -> (String, bool) {
    let groups = selection::groups(swarm, &Import::default()).unwrap();
    let revert = Revert::plan(swarm, &groups);
    (revert.lines().join("\n"), revert.check().is_ok())
}

#[test]
fn nodes_match_by_map_then_hostname_then_address() {
    let theirs = json!([
        docker_node("former", "h1", "192.0.2.1", "down"),
        docker_node("d1", "H1", "192.0.2.2", "ready"),
        docker_node("d2", "other", "192.0.2.2", "ready"),
        docker_node("d3", "third", "", "ready"),
    ]);
    let flags = Import {
        map: vec![("third".into(), "h3".into())],
        ..Import::default()
    };
    let hosts = hosts::pair(parse(theirs), &[1, 2, 3].map(our_node), "n1", &flags).unwrap();
    let pairs = Vec::from_iter(
        hosts
            .iter()
            .map(|it| (it.docker.id.as_str(), it.node.id.as_str())),
    );
    assert_eq!(
        pairs,
        [("d1", "n1"), ("d2", "n2"), ("d3", "n3"), ("former", "")]
    );
}

#[test]
fn each_slot_gets_its_own_copy_and_stale_copies_stay() {
    let mut swarm = swarm([&["data"]; 3]);
    add(
        &mut swarm,
        "shop_db",
        "data",
        &[(1, "d3"), (4, "d2")],
        |_| {},
    );
    let batch = plan(&swarm);
    assert_eq!(copies(&batch), ["data@h3", "data@h2"]);
    assert_eq!((slot_nodes(&batch), batch.problems.len()), ("1=n3,2=n2", 0));
    assert!(
        batch
            .warnings
            .iter()
            .any(|it| it.contains("data on h1 stays"))
    );
}

#[test]
fn a_templated_name_is_expanded_and_must_not_change() {
    let mut swarm = swarm([&["v1", "v2"], &["v1", "v3"], &[]]);
    let name = "v{{.Task.Slot}}";
    add(&mut swarm, "shop_db", name, &[(1, "d2"), (2, "d1")], |_| {});
    assert_eq!(copies(&plan(&swarm)), ["v1@h2", "v2@h1"]);
    swarm.services.clear();
    add(&mut swarm, "shop_db", name, &[(1, "d2"), (3, "d2")], |_| {});
    assert_refused(&plan(&swarm), "docker service scale shop_db=3");
}

#[test]
fn the_user_chooses_among_copies_that_no_task_tells_apart() {
    let mut swarm = swarm([&["data"], &["data"], &[]]);
    add(&mut swarm, "shop_db", "data", &[], |_| {});
    assert_refused(&plan(&swarm), "--volume data@NODE");
    let flags = Import {
        volume: vec![("data".into(), Some("h2".into()))],
        ..Import::default()
    };
    let batch = plan_with(&swarm, &flags);
    assert_eq!(
        (copies(&batch), batch.problems.len()),
        (vec!["data@h2".into()], 0)
    );
}

#[test]
fn writers_move_together_or_prevent_the_import() {
    let mut swarm = swarm([&["data"], &[], &[]]);
    add(&mut swarm, "blog_db", "data", &[(1, "d1")], |_| {});
    add(&mut swarm, "shop_db", "data", &[(1, "d1")], |_| {});
    assert_eq!(plan(&swarm).title, "stacks blog, shop");
    let flags = Import {
        stacks: vec!["shop".into()],
        ..Import::default()
    };
    assert_refused(&plan_with(&swarm, &flags), "service blog_db writes to it");
    let backup = json!({"Names": ["/backup"], "Mounts": [{"Name": "data", "RW": true}]});
    swarm.hosts[0].containers.push(parse(backup));
    assert_refused(&plan(&swarm), "docker stop backup");
    swarm.hosts[2].unavailable = Some("h3 is down".into());
    assert_refused(&plan(&swarm), "h3 is down");
}

#[test]
fn a_secret_that_docker_has_replaced_since_its_import_is_reported() {
    let mut swarm = swarm([&[]; 3]);
    add(&mut swarm, "shop_web", "data", &[(1, "d1")], |service| {
        service["Spec"]["TaskTemplate"]["ContainerSpec"]["Secrets"] =
            json!([{"SecretID": "id", "SecretName": "key"}]);
    });
    let mut ours = v1::Secret::default();
    let spec = ours.spec.get_or_insert_default();
    spec.annotations.get_or_insert_default().name = "key".into();
    ours.meta.get_or_insert_default().updated_at = "2026-02-01T00:00:00Z".parse().ok();
    swarm.here.secrets.push(ours);
    for (created, is_newer) in [
        ("2026-01-01T00:00:00.5Z", false),
        ("2026-03-01T00:00:00.5Z", true),
    ] {
        let theirs = json!({"ID": "id", "CreatedAt": created, "Spec": {"Name": "key"}});
        swarm.secrets = vec![parse(theirs)];
        let warnings = plan(&swarm).warnings;
        let is_reported = warnings.iter().any(|it| it.contains("older here"));
        assert_eq!(is_reported, is_newer);
    }
}

#[test]
fn volumes_are_checked_against_those_that_are_here() {
    let mut swarm = swarm([&["old"], &[], &[]]);
    let flags = Import {
        keep_volume: vec!["odl".into()],
        ..Import::default()
    };
    let refusal = selection::groups(&swarm, &flags).err().unwrap();
    assert_eq!(refusal, "--keep-volume: there is no volume odl");

    let left = |swarm: &Snapshot| remains::after(swarm, &Survey::default(), &[]).pop_first();
    assert!(left(&swarm).unwrap().ends_with("--volume old@h1"));
    swarm.here.volumes.push(record("old", "n1", None));
    assert!(left(&swarm).unwrap().contains("no import has copied"));
}

/// Returns the record of a volume here, which an import may have copied from an engine.
fn record(name: &str, node: &str, engine: Option<&str>) -> v1::ClusterVolume {
    let mut ours = v1::ClusterVolume {
        node_id: node.into(),
        ..v1::ClusterVolume::default()
    };
    let details = ours.details.get_or_insert_default();
    details.name = name.into();
    details.import = engine.map(|id| v1::VolumeImport {
        engine_id: id.into(),
        nested: vec![ANONYMOUS.into()],
        ..v1::VolumeImport::default()
    });
    ours
}

const IMAGE_ID: &str = "sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
const ANONYMOUS: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

#[test]
fn the_volumes_of_a_finished_service_come_once() {
    let mut swarm = swarm([&["archive"], &[], &[]]);
    add(&mut swarm, "shop_backup", "archive", &[], |service| {
        service["Spec"]["Mode"] = json!({"ReplicatedJob": {}});
    });
    let batch = plan(&swarm);
    assert_eq!(copies(&batch), ["archive@h1"]);
    assert!(batch.services.is_empty());
    assert!(remains::after(&swarm, &Survey::default(), &[batch]).is_empty());
    swarm.here.volumes = vec![record("archive", "n1", Some("engine-d1"))];
    assert!(plan(&swarm).is_empty());
}

#[test]
fn slots_without_volumes_start_where_they_ran_and_a_writable_bind_insists() {
    let mut swarm = swarm([&[]; 3]);
    add(
        &mut swarm,
        "shop_wiki",
        "/srv",
        &[(1, "d3"), (5, "d1")],
        |service| {
            service["Spec"]["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["Type"] = json!("bind");
        },
    );
    let batch = plan(&swarm);
    assert_eq!((slot_nodes(&batch), batch.problems.len()), ("1=n3,2=n1", 0));
    let spec = swarm.hosts[2].node.spec.get_or_insert_default();
    spec.set_availability(v1::NodeAvailability::Drain);
    assert_refused(&plan(&swarm), "binds /srv and ran on h3");

    swarm.services.clear();
    let slots = Vec::from_iter((1..=300).map(|slot| (slot, "d1")));
    add(&mut swarm, "shop_web", "none", &slots, |_| {});
    assert_eq!(slot_nodes(&plan(&swarm)).split(',').count(), 200);
}

/// Returns the container of a task of `shop_db`, with the anonymous volume at `path`.
fn task_container(name: &str, path: &str) -> swarm_docker_api::import::Container {
    let labels = json!({"com.docker.swarm.service.name": "shop_db"});
    parse(
        json!({"Names": [name], "Labels": labels, "ImageID": IMAGE_ID,
        "Mounts": [{"Name": ANONYMOUS, "Destination": path}]}),
    )
}

#[test]
fn an_anonymous_volume_comes_only_inside_a_named_one() {
    let mut swarm = swarm([&["data", ANONYMOUS], &[], &[]]);
    add(&mut swarm, "shop_db", "data", &[(1, "d1")], |_| {});
    let nested = |swarm: &Snapshot| {
        let mut batch = plan(swarm);
        let paths = batch.volumes.remove(0).nested.into_iter().map(|it| it.path);
        (Vec::from_iter(paths), batch.detached.len())
    };
    swarm.hosts[0].containers = vec![task_container("/shop_db.1.t", "/database")];
    assert_eq!(nested(&swarm), (vec![], 1));
    assert!(!plan(&swarm).detached[0].may_leave);
    swarm.hosts[0].containers = vec![task_container("/shop_db.1.t", "/data/pg/15")];
    assert_eq!(nested(&swarm), (vec!["pg/15".into()], 0));

    // Another service sees the files below the mount point.
    add(&mut swarm, "shop_web", "data", &[(1, "d1")], |_| {});
    assert_eq!(nested(&swarm), (vec![], 1));
    swarm.services.pop();

    // After the stop, only the container that keeps the volume shows it.
    stop_all(&mut swarm, 0);
    swarm.hosts[0].containers.clear();
    let mut keeper = task_container("/swarm-import-volumes.shop_db.1.t", "/data/pg/15");
    keeper.labels.clear();
    swarm.hosts[0].stopped = vec![keeper];
    assert_eq!(nested(&swarm), (vec!["pg/15".into()], 0));
    let remedy = format!("--mount-add 'src={ANONYMOUS},dst=/data/pg/15' shop_db");
    assert!(way_back(&swarm).0.contains(&remedy));
}

#[test]
fn a_service_keeps_the_image_that_it_ran_in_both_directions() {
    let mut swarm = swarm([&[]; 3]);
    add(&mut swarm, "shop_db", "data", &[(1, "d2")], |_| {});
    swarm.hosts[1].containers = vec![task_container("/shop_db.1.t", "/")];
    let tasks: Vec<Task> =
        parse(json!([{"ID": "t", "Spec": {"ContainerSpec": {"Image": "app:1"}}}]));
    swarm.services[0].images = containers::images(&swarm.hosts, &swarm.services[0], &tasks);
    stop_all(&mut swarm, 0);
    let (id, digest) = (IMAGE_ID, format!("sha256:{}", "ab".repeat(32)));
    let back =
        |swarm: &Snapshot, now| versions::for_way_back(&swarm.hosts, &swarm.services[0], now);

    // It was pulled.
    let pinned = format!("app:1@{digest}");
    swarm.hosts[1].images = parse(json!([{"Id": id, "RepoDigests": [format!("app@{digest}")]}]));
    swarm.pullable.insert(pinned.clone(), None);
    assert_eq!(container(&plan(&swarm)).image, pinned);
    assert_eq!(
        back(&swarm, Some("app:1@sha256:newer")),
        Some(pinned.clone())
    );
    assert_eq!(
        versions::for_way_back(&swarm.hosts, &swarm.services[0], Some(&pinned)),
        None
    );

    // It was built there, and another host has another image of that name.
    swarm.hosts[0].images = parse(json!([{"Id": "sha256:other", "RepoTags": ["app:1"]}]));
    swarm.hosts[1].images = parse(json!([{"Id": id, "RepoTags": ["app:1"]}]));
    let shared = |swarm: &Snapshot| {
        let batch = plan(swarm);
        let [copy] = &batch.images[..] else {
            panic!("{:?}", batch.images)
        };
        assert_eq!(copy.share_as.as_ref(), Some(&container(&batch).image));
        format!(
            "{} on {} as {}",
            copy.image,
            copy.place.hostname,
            container(&batch).image
        )
    };
    assert_eq!(shared(&swarm), "app:1 on h2 as app:1");
    assert_eq!(back(&swarm, None), None);

    // The cluster has another image of that name.
    swarm.here.images.push(v1::ClusterImage {
        name: "docker.io/library/app:1".into(),
        ..v1::ClusterImage::default()
    });
    assert_eq!(shared(&swarm), "app:1 on h2 as app:imported-0123456789ab");
    swarm.here.images.clear();

    // It has been built again since.
    swarm.hosts[1].images = parse(json!([{"Id": "sha256:new", "RepoTags": ["app:1"]}, {"Id": id}]));
    assert_eq!(
        shared(&swarm),
        format!("{id} on h2 as app:imported-0123456789ab")
    );
    assert_eq!(back(&swarm, None).as_deref(), Some(id));
}

#[test]
fn volumes_must_fit_on_their_node_together() {
    let mut swarm = swarm([&["a", "b", "c"], &[], &[]]);
    for (service, volume) in [("a_db", "a"), ("b_db", "b"), ("c_db", "c")] {
        add(&mut swarm, service, volume, &[(1, "d1")], |_| {});
    }
    let flags = Import::default();
    let groups = selection::groups(&swarm, &flags).unwrap();
    let mut batches = Vec::from_iter(
        groups[..3]
            .iter()
            .map(|it| super::batch(&swarm, it, &flags)),
    );
    for (batch, needed) in batches.iter_mut().zip([60, 60, 40]) {
        (batch.volumes[0].needed, batch.volumes[0].free) = (needed, Some(100));
    }
    check_space(&mut batches);
    assert_refused(&batches[1], "the volumes on h1 need");
    assert!(batches[0].problems.is_empty() && batches[2].problems.is_empty());
}

#[test]
fn a_network_keeps_a_free_subnet_and_names_the_containers_that_stay_on_it() {
    let mut swarm = swarm([&[]; 3]);
    swarm.networks.push(
        json!({"Id": "id1", "Name": "back", "Scope": "swarm", "Driver": "overlay",
        "IPAM": {"Config": [{"Subnet": "10.0.9.0/24"}]}}),
    );
    add(&mut swarm, "shop_web", "data", &[], |service| {
        service["Spec"]["TaskTemplate"]["Networks"] = json!([{"Target": "id1"}]);
    });
    swarm.hosts[1].containers =
        parse(json!([{"Names": ["/debug"], "NetworkSettings": {"Networks": {"back": {}}}}]));
    let pools = |batch: &Batch| batch.networks[0].ipam.clone().unwrap().configs;
    let warns = |batch: &Batch, text| batch.warnings.iter().any(|it| it.contains(text));
    let batch = plan(&swarm);
    assert_eq!(pools(&batch)[0].subnet, "10.0.9.0/24");
    assert!(warns(&batch, "container debug on h2"));

    let mut taken = v1::Network::default();
    taken.subnets.push(Default::default());
    taken.subnets[0].pool.get_or_insert_default().subnet = "10.0.0.0/16".into();
    swarm.here.networks.push(taken);
    let batch = plan(&swarm);
    assert!(pools(&batch).is_empty() && warns(&batch, "gets a new subnet"));
}

#[test]
fn references_and_dynamic_ports_are_translated() {
    let mut swarm = swarm([&[]; 3]);
    let options = json!({"com.docker.network.driver.overlay.vxlanid_list": "4097"});
    swarm.networks.push(
        json!({"Id": "id1", "Name": "proxy", "Scope": "swarm", "Driver": "overlay",
        "Options": options, "IPAM": {"Config": [{"Subnet": "10.0.1.0/24"}]}}),
    );
    swarm
        .secrets
        .push(parse(json!({"ID": "id2", "Spec": {"Name": "key"}})));
    add(&mut swarm, "shop_web", "data", &[(1, "d1")], |service| {
        let port = |number: u32| json!({"TargetPort": 80, "PublishedPort": number});
        service["Endpoint"]["Ports"] = json!([port(8080), port(30007)]);
        service["Spec"]["EndpointSpec"]["Ports"] = json!([port(0), port(8080)]);
        let task = &mut service["Spec"]["TaskTemplate"];
        task["Networks"] = json!([{"Target": "id1"}]);
        task["Placement"]["Constraints"] = json!(["node.id == d2"]);
        task["ContainerSpec"]["Secrets"] = json!([{"SecretID": "id2", "SecretName": "key"}]);
    });
    let batch = plan(&swarm);
    let (spec, network) = (&batch.services[0].spec, &batch.networks[0]);
    let task = spec.task.as_ref().unwrap();
    assert_eq!(task.networks[0].target, "proxy");
    assert_eq!(
        task.placement.as_ref().unwrap().constraints,
        ["node.id==n2"]
    );
    assert_eq!(
        (
            container(&batch).secrets[0].id.as_str(),
            batch.secrets.len()
        ),
        ("key", 1)
    );
    assert_eq!(
        spec.endpoint.as_ref().unwrap().ports[0].published_port,
        30007
    );
    assert!(network.driver_opts.is_empty());

    swarm.secrets[0].spec.templating = Some(parse(json!({"Name": "golang"})));
    assert_refused(&plan(&swarm), "secret key is a template");
}

#[test]
fn an_image_is_copied_unless_its_registry_gives_it() {
    let digest = format!("sha256:{}", "ab".repeat(32));
    let pinned = format!("app:1@{digest}");
    let mut swarm = swarm([&[]; 3]);
    swarm.hosts[1].images = parse(json!([{"RepoDigests": [format!("app@{digest}")]}]));
    add(&mut swarm, "shop_web", "data", &[(1, "d2")], |service| {
        service["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"] = pinned.clone().into();
    });
    let batch = plan(&swarm);
    let copies = batch
        .images
        .iter()
        .map(|it| (&*it.place.hostname, &it.image));
    assert_eq!(Vec::from_iter(copies), [("h2", &pinned)]);
    assert_eq!(container(&batch).image, "app:imported-abababababab");
    assert_eq!(container(&batch).pull_policy(), PullPolicy::Missing);
    swarm.pullable.insert(pinned.clone(), None);
    let batch = plan(&swarm);
    assert_eq!((batch.images.len(), &container(&batch).image), (0, &pinned));
    let pulls = batch
        .pulls
        .iter()
        .map(|it| (&*it.place.hostname, &it.image));
    assert_eq!(Vec::from_iter(pulls), [("h2", &pinned)]);
}

#[test]
fn what_docker_accepts_does_not_stop_a_task_here() {
    let mut swarm = swarm([&[]; 3]);
    swarm
        .networks
        .push(json!({"Id": "id1", "Name": "back", "Internal": true}));
    add(&mut swarm, "shop_web", "data", &[(1, "d1")], |service| {
        let spec = &mut service["Spec"];
        spec["EndpointSpec"]["Ports"] = json!([{"TargetPort": 80, "PublishMode": "host"}]);
        spec["TaskTemplate"]["Networks"] = json!([{"Target": "id1"}]);
        spec["TaskTemplate"]["ContainerSpec"]["OpenStdin"] = true.into();
    });
    let spec = plan(&swarm).services.remove(0).spec;
    assert_eq!(spec.endpoint.unwrap().ports, []);
    assert!(spec.task.unwrap().host.as_ref().unwrap().open_stdin);
}

#[test]
fn a_finished_job_runs_again_only_if_it_is_named() {
    let mut swarm = swarm([&[]; 3]);
    add(&mut swarm, "shop_migrate", "data", &[], |service| {
        service["Spec"]["Mode"] = json!({"ReplicatedJob": {}});
    });
    assert!(plan(&swarm).is_empty());
    let flags = Import {
        service: vec!["shop_migrate".into()],
        ..Import::default()
    };
    assert_eq!(plan_with(&swarm, &flags).services.len(), 1);
}

#[test]
fn a_second_run_continues_or_skips_a_stopped_service() {
    let mut swarm = swarm([&["data"]; 3]);
    add(&mut swarm, "shop_db", "data", &[(1, "d2")], |_| {});
    let first = plan(&swarm).services.remove(0);
    swarm.services = vec![Source::new(
        parse(json!({"Spec": first.source.stopped_spec(None)})),
        &[],
    )];
    assert_eq!(plan(&swarm).services[0].spec, first.spec);
    swarm.here.services.push(v1::Service {
        spec: Some(first.spec),
        ..v1::Service::default()
    });
    assert!(plan(&swarm).is_empty() && plan(&swarm).problems.is_empty());
    swarm.services = vec![first.source];
    assert_refused(&plan(&swarm), "exists here");
}

#[test]
fn a_service_whose_tasks_run_another_version_is_refused() {
    let mut swarm = swarm([&[]; 3]);
    for (state, running, is_refused) in [
        ("paused", "app:1", true),
        ("updating", "app:1", true),
        ("paused", "app:2", false),
    ] {
        let template = |image| json!({"ContainerSpec": {"Image": image}});
        let spec = json!({"Name": "web", "TaskTemplate": template("app:2")});
        let service = parse(json!({"Spec": spec, "UpdateStatus": {"State": state}}));
        let task = parse(json!({"Slot": 1, "Spec": template(running),
            "DesiredState": "running", "Status": {"State": "running"}}));
        swarm.services = vec![Source::new(service, &[&task])];
        let problems = plan(&swarm).problems;
        let found = problems.iter().any(|it| it.contains("unfinished update"));
        assert_eq!(found, is_refused, "{state} with {running}");
    }
}

/// Stops Docker's services as an import does that begins after this deployment here.
fn stop_all(swarm: &mut Snapshot, deployment: u64) {
    for source in &mut swarm.services {
        let spec = source.stopped_spec(Some(deployment));
        *source = Source::new(parse(json!({"Spec": spec})), &[]);
    }
}

#[test]
fn a_service_that_was_removed_here_does_not_come_back_unasked() {
    let mut swarm = swarm([&["data"]; 3]);
    add(&mut swarm, "shop_db", "data", &[(1, "d2")], |_| {});
    let mut renamed = plan(&swarm).services.remove(0).spec;
    renamed.annotations.get_or_insert_default().name = "shop_postgres".into();
    stop_all(&mut swarm, 3);
    let stack = Import {
        stacks: vec!["shop".into()],
        ..Import::default()
    };
    let service = Import {
        service: vec!["shop_db".into()],
        ..Import::default()
    };
    let comes = |swarm: &Snapshot| {
        [&Import::default(), &stack, &service].map(|flags| !plan_with(swarm, flags).is_empty())
    };
    // The import was cut short.
    swarm.here.deployments.insert("shop".into(), 3);
    assert_eq!(comes(&swarm), [true, true, true]);
    // The whole stack was removed.
    swarm.here.deployments.insert("shop".into(), 5);
    assert_eq!(comes(&swarm), [false, true, true]);
    swarm.here.services.push(v1::Service {
        spec: Some(renamed),
        ..v1::Service::default()
    });
    assert_eq!(comes(&swarm), [false, false, true]);
}

#[test]
fn a_writable_bind_is_reported_unless_a_constraint_names_one_node() {
    for (constraint, is_reported) in [
        ("node.role == worker", true),
        ("node.hostname == h2", false),
    ] {
        let mut swarm = swarm([&[]; 3]);
        add(&mut swarm, "shop_db", "/srv", &[(1, "d2")], |service| {
            let task = &mut service["Spec"]["TaskTemplate"];
            task["ContainerSpec"]["Mounts"][0]["Type"] = json!("bind");
            task["Placement"]["Constraints"] = json!([constraint]);
        });
        let warnings = plan(&swarm).warnings;
        let found = warnings
            .iter()
            .any(|it| it.contains("writes to the host's /srv"));
        assert_eq!(found, is_reported);
    }
}
