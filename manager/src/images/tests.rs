use std::time::Duration;

use swarm_proto::level::LEVEL;
use swarm_proto::v1::{
    ContainerSpec, ImageCopy, NodeState, ObjectKind, StoreAction, Task, TaskSpec, TaskState,
};
use swarm_store::testing::{
    create, node, observe, remove, report, service, task, transaction, update,
};

use super::*;
use crate::test_cluster::{TestCluster, container};

const HOUR: Duration = Duration::from_secs(3600);

pub(crate) fn after(state: &State, actions: impl IntoIterator<Item = StoreAction>) -> State {
    let applied = state.apply(state.index() + 1, &transaction(actions));
    applied.unwrap().state
}

/// Returns a cluster with the ready nodes n1 to n4.
pub(crate) fn cluster() -> State {
    (1..=4).fold(State::default(), |state, number| {
        let id = format!("n{number}");
        let mut node = node(&id, "192.0.2.1");
        node.description.get_or_insert_default().feature_level = LEVEL;
        after(&state, [create(node), observe(&id, NodeState::Ready)])
    })
}

pub(crate) fn rights(role: PersonRole, team: &str) -> Rights {
    let label = (!team.is_empty()).then(|| ("team".to_owned(), team.to_owned()));
    Rights {
        role: role.into(),
        labels: label.into_iter().collect(),
    }
}

/// Returns version `number` of "app:1", stored on `nodes`.
pub(crate) fn image(number: u64, pusher: &Rights, nodes: &[&str]) -> ClusterImage {
    let stored = ImageCopy {
        stored: true,
        ..ImageCopy::default()
    };
    ClusterImage {
        id: format!("i{number}"),
        name: "docker.io/library/app:1".into(),
        digest: format!("sha256:{number:064}"),
        labels: pusher.labels.clone(),
        pushed_by: Some(pusher.clone()),
        push_index: number,
        copies: nodes
            .iter()
            .map(|id| ((*id).to_owned(), stored.clone()))
            .collect(),
        ..ClusterImage::default()
    }
}

pub(crate) fn spec(image: &str, image_in_cluster: bool) -> TaskSpec {
    TaskSpec {
        container: Some(ContainerSpec {
            image: image.to_owned(),
            image_in_cluster,
            ..ContainerSpec::default()
        }),
        ..TaskSpec::default()
    }
}

/// Adds a service with a task on each of `nodes`; a task has the ID of its node.
fn with_tasks(state: &State, spec: &TaskSpec, nodes: &[&str]) -> State {
    let mut web = service("web", "web", &[]);
    web.spec.as_mut().unwrap().task = Some(spec.clone().into());
    let tasks = nodes.iter().map(|id| {
        create(Task {
            node_id: (*id).to_owned(),
            spec: Some(spec.clone().into()),
            ..task(id, "web", &[])
        })
    });
    after(&after(state, [create(web)]), tasks)
}

fn settled(state: &State, now: Duration) -> State {
    match reconciler::plan(state, now).0 {
        actions if actions.is_empty() => state.clone(),
        actions => after(state, actions),
    }
}

#[test]
fn a_tag_never_resolves_to_the_push_of_a_user_with_fewer_rights() {
    let admin = rights(PersonRole::Admin, "");
    let [anyone, shop, blog] = ["", "shop", "blog"].map(|team| rights(PersonRole::Deploy, team));
    let pushes = [
        image(1, &admin, &[]),
        image(2, &anyone, &[]),
        image(3, &shop, &[]),
    ];
    let by_digest = pushes[2].reference();
    let state = after(&cluster(), pushes.map(create));
    let found = |rights: &Rights, name: &str| {
        resolve(&state, rights, &ImageRef::parse(name).unwrap()).map(|image| image.push_index)
    };
    let users = [&admin, &anyone, &shop, &blog];
    assert_eq!(
        users.map(|it| found(it, "app:1")),
        [Some(1), Some(2), Some(3), None]
    );
    assert_eq!(
        users.map(|it| found(it, &by_digest)),
        [Some(3), Some(3), Some(3), None]
    );
}

#[test]
fn a_lost_copy_is_replaced_and_dropped_only_once_its_replacement_is_stored() {
    let first = image(1, &Rights::default(), &["n1", "n2"]);
    let state = after(&cluster(), [create(first), observe("n2", NodeState::Down)]);
    let state = settled(&state, HOUR);
    let mut record = ClusterImage::clone(state.image("i1").unwrap());
    assert_eq!(Vec::from_iter(record.copies.keys()), ["n1", "n2", "n3"]);
    assert_eq!(reconciler::plan(&state, HOUR).0, []);

    record.copies.get_mut("n3").unwrap().error = "the disk is full".into();
    let state = settled(&after(&state, [update(record)]), HOUR);
    let mut record = ClusterImage::clone(state.image("i1").unwrap());
    record.copies.get_mut("n4").unwrap().stored = true;
    let state = settled(&after(&state, [update(record)]), HOUR);
    assert_eq!(
        Vec::from_iter(state.image("i1").unwrap().copies.keys()),
        ["n1", "n4"]
    );
}

#[test]
fn an_image_expires_only_while_nothing_names_it() {
    let [old, new] = [1, 2].map(|number| image(number, &Rights::default(), &["n1", "n2"]));
    let used = spec(&old.reference(), true);
    let state = with_tasks(&after(&cluster(), [create(old), create(new)]), &used, &[]);
    let left = |state: &State, hours: u32| {
        let later = settled(&settled(state, HOUR), HOUR * (1 + hours));
        Vec::from_iter(later.images().map(|image| image.push_index))
    };
    assert_eq!((left(&state, 1), left(&state, 1000)), (vec![1, 2], vec![1]));
    let state = after(&state, [remove(ObjectKind::Service, "web")]);
    assert_eq!((left(&state, 1), left(&state, 1000)), (vec![2], vec![]));
}

#[test]
fn one_node_downloads_for_all_and_only_assigned_nodes_get_blobs() {
    let nodes = ["n1", "n2", "n3"];
    let state = with_tasks(&cluster(), &spec("app:1", false), &nodes);
    assert_eq!(sources::of(&state, "n4", "app:1"), None);
    assert_eq!(sources::of(&state, "n1", "other:1"), None);
    let asked = nodes.map(|id| sources::of(&state, id, "app:1").unwrap());
    let first = nodes[asked.iter().position(Vec::is_empty).unwrap()];
    let waits = asked.iter().flatten();
    assert_eq!(waits.filter(|it| it.wait && it.node_id == first).count(), 2);

    let state = after(&state, [report("n2", TaskState::Running, 1)]);
    let best = &sources::of(&state, "n1", "app:1").unwrap()[0];
    assert_eq!((&*best.node_id, best.wait), ("n2", false));
}

#[test]
fn an_update_brings_its_image_to_all_nodes_of_the_service_at_once() {
    let mut world = TestCluster::upgraded(4);
    world.set_availability("n3", swarm_proto::v1::NodeAvailability::Drain);
    world.service("web", 3, |_| ());
    world.settle();
    let images = |world: &TestCluster| {
        ["n0", "n1", "n2", "n3"].map(|node| {
            let upcoming = crate::assets::of(world.state(), node, false).upcoming;
            Vec::from_iter(upcoming.into_iter().map(|it| it.image)).join(" ")
        })
    };
    assert_eq!(images(&world), ["", "", "", ""]);
    world.change_service("web", |service| {
        service.revision += 1;
        container(service).image = "app:2".to_owned();
    });
    world.managers();
    assert_eq!(images(&world), ["app:2", "app:2", "app:2", ""]);
    let asked = |node| {
        let sources = sources::of(world.state(), node, "app:2")?;
        Some(Vec::from_iter(sources.into_iter().map(|it| it.node_id)).join(" "))
    };
    assert_eq!(
        ["n0", "n1", "n2"].map(|it| asked(it).unwrap()),
        ["", "n0", "n1 n0"]
    );
    assert_eq!(asked("n3"), None);
    world.settle_for(60);
    assert_eq!(images(&world), ["", "", "", ""]);
}

#[test]
fn a_digest_alone_does_not_lead_to_the_nodes_that_keep_an_image() {
    let record = image(1, &Rights::default(), &["n1", "n2"]);
    let reference = record.reference();
    let state = after(&cluster(), [create(record)]);
    for (is_permitted, count) in [(true, 2), (false, 0)] {
        let state = with_tasks(&state, &spec(&reference, is_permitted), &["n3"]);
        assert_eq!(sources::of(&state, "n3", &reference).unwrap().len(), count);
    }
}

#[test]
fn a_lost_image_matters_only_while_a_service_is_deployed_with_it() {
    let [old, new] = [1, 2].map(|number| image(number, &Rights::default(), &["n1"]));
    let state = after(&cluster(), [create(old.clone()), create(new.clone())]);
    let state = with_tasks(&state, &spec(&old.reference(), true), &[]);
    let mut web = swarm_proto::v1::Service::clone(state.service("web").unwrap());
    web.previous_spec.clone_from(&web.spec);
    web.spec.as_mut().unwrap().task = Some(spec(&new.reference(), true).into());
    let state = after(&state, [update(web)]);
    assert!(users(&state).contains_key(&*old.digest) && !is_lost_and_idle(&state, &old));
    let state = after(&state, [observe("n1", NodeState::Down)]);
    assert!(is_lost_and_idle(&state, &old) && !is_lost_and_idle(&state, &new));
}

#[test]
fn an_export_asks_the_reachable_keepers_and_then_the_nodes_that_run_the_image() {
    let mut record = image(1, &Rights::default(), &["n2", "n3"]);
    record.copies.insert("n1".to_owned(), ImageCopy::default());
    let state = after(&cluster(), [create(record.clone())]);
    let state = with_tasks(&state, &spec(&record.reference(), true), &["n4"]);
    let changes = [
        report("n4", TaskState::Running, 1),
        observe("n3", NodeState::Down),
    ];
    let asked = sources::holding(&after(&state, changes), &record);
    let asked = Vec::from_iter(asked.iter().map(|it| it.node_id.as_str()));
    assert_eq!(asked, ["n2", "n1", "n4"]);
}

#[test]
fn a_node_describes_only_the_content_of_an_image() {
    let mut given = image(1, &rights(PersonRole::Admin, ""), &["n1"]);
    assert!(reported::record("app:1", &given).is_err());
    given.blobs = vec![given.digest.clone()];
    let record = reported::record("app:1", &given).unwrap();
    assert_eq!(record.reference(), given.reference());
    assert!(record.pushed_by.is_none() && record.copies.is_empty() && record.id.is_empty());
    for name in ["", "App", &given.reference()] {
        assert!(reported::record(name, &given).is_err(), "{name}");
    }
    given.digest = "sha256:../x".to_owned();
    assert!(reported::record("app:1", &given).is_err());
}

/// Applies the reconciler's changes, and lets every node store its copies.
fn kept_up(state: &State) -> State {
    let state = after(state, reconciler::plan(state, HOUR).0);
    let stored = state.all_images().map(|image| {
        let mut image = ClusterImage::clone(image);
        image
            .copies
            .values_mut()
            .for_each(|copy| copy.stored = true);
        update(image)
    });
    after(&state, Vec::from_iter(stored))
}

#[test]
fn an_image_with_a_stored_login_is_kept_for_the_service_that_has_pulled_it() {
    let name = format!("shop/app:1@sha256:{:064}", 1);
    let mut private = spec(&name, false);
    let login = private
        .container
        .as_mut()
        .unwrap()
        .pull_auth
        .insert(Default::default());
    login.username = "ci".to_owned();
    let state = kept_up(&with_tasks(&cluster(), &private, &["n3"]));
    assert_eq!(state.all_images().count(), 0, "nothing proves a right yet");
    let state = kept_up(&after(&state, [report("n3", TaskState::Running, 1)]));
    let record = Arc::clone(state.all_images().next().unwrap());
    assert_eq!(Vec::from_iter(record.holders()), ["n1", "n3"]);
    assert_eq!(
        sources::of(&state, "n1", &record.reference()).unwrap()[0].node_id,
        "n3"
    );
    assert!(sources::of(&state, "n2", &record.reference()).is_none());
    let admin = rights(PersonRole::Admin, "");
    assert!(resolve(&state, &admin, &ImageRef::parse(&name).unwrap()).is_none());

    let on = |node: &str, service: &str| {
        create(Task {
            node_id: node.to_owned(),
            spec: Some(private.clone().into()),
            ..task(node, service, &[])
        })
    };
    let thief = create(service("thief", "thief", &[]));
    let state = after(
        &state,
        [
            observe("n3", NodeState::Down),
            thief,
            on("n2", "web"),
            on("n4", "thief"),
        ],
    );
    let [own, other] = ["n2", "n4"].map(|id| state.task(id).unwrap());
    assert!(own.image_kept && !other.image_kept);
    assert_eq!(sources::of(&state, "n2", &name).unwrap()[0].node_id, "n1");
    assert!(!kept::depends_on_login(
        &state,
        own,
        state.node("n2").unwrap()
    ));
    let alone = after(&state, [observe("n1", NodeState::Down)]);
    assert!(kept::depends_on_login(
        &alone,
        own,
        alone.node("n2").unwrap()
    ));

    let state = kept_up(&after(&state, [remove(ObjectKind::Service, "web")]));
    assert_eq!(state.all_images().count(), 0);
}
