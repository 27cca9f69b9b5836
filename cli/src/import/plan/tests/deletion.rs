//! What keeps Docker's data from being deleted.

use super::*;

#[test]
fn a_volume_is_needed_until_a_record_shows_that_this_copy_was_imported() {
    let mut swarm = swarm([&["data", ANONYMOUS], &["data"], &["empty"]]);
    let mut survey = Survey::default();
    let key = |node: &str, name: &str| (node.to_owned(), name.to_owned());
    survey.volumes.insert(key("d3", "empty"), Content::Empty);
    let needed = |swarm: &Snapshot, survey: &Survey| {
        let lines = remains::now(swarm, survey).needed.into_iter();
        Vec::from_iter(lines.map(|it| it.split(':').next().unwrap().replace(ANONYMOUS, "A")))
    };
    let all = ["volume A on h1", "volume data on h1", "volume data on h2"];
    assert_eq!(needed(&swarm, &survey), all);
    // The copy from h1 has moved to h2 since.
    swarm.here.volumes = vec![record("data", "n2", Some("engine-d1"))];
    assert_eq!(needed(&swarm, &survey), all[2..]);
    survey.volumes.insert(key("d1", "data"), Content::Data);
    assert_eq!(needed(&swarm, &survey), all[1..]);
    let changed = Content::Doubtful("changed".into());
    survey.volumes.insert(key("d1", "data"), changed);
    assert_eq!(needed(&swarm, &survey), all[1..]);
    // Cloned hosts have the same engine ID, which then says nothing about the host.
    survey.volumes.remove(&key("d1", "data"));
    swarm.hosts[1].engine_id = "engine-d1".into();
    assert_eq!(needed(&swarm, &survey), all[..2]);
}

#[test]
fn services_images_secrets_and_unreadable_hosts_keep_docker_needed() {
    let mut swarm = swarm([&[]; 3]);
    add(&mut swarm, "shop_web", "data", &[(1, "d1")], |_| {});
    swarm.hosts[0].images = parse(json!([{"Id": "a", "RepoTags": ["own:1"]},
        {"Id": "b", "RepoTags": ["nginx:1"], "RepoDigests": ["nginx@sha256:b"]}]));
    swarm.hosts[2].unavailable = Some("h3 is down".into());
    swarm.secrets = parse(json!([{"Spec": {"Name": "key"}}]));
    let mut survey = Survey::default();
    let needed = Vec::from_iter(remains::now(&swarm, &survey).needed);
    let starts = [
        "h3 is down",
        "image own:1",
        "secret key",
        "service shop_web",
    ];
    assert_eq!(needed.len(), starts.len(), "{needed:?}");
    assert!(needed.iter().zip(starts).all(|(a, b)| a.starts_with(b)));
    survey.images.insert("a".into());
    assert_eq!(remains::now(&swarm, &survey).needed.len(), 3);
}

#[test]
fn a_container_or_a_volume_here_that_uses_dockers_directory_keeps_it_needed() {
    let (mut swarm, mut survey) = (swarm([&[]; 3]), Survey::default());
    let path = "/var/lib/docker/volumes/old/_data";
    survey.containers = parse(json!([{"Names": ["/a"], "Mounts": [{"Source": path}]},
        {"Names": ["/b"], "Mounts": [{"Source": "/srv"}]}]));
    let mut volume = record("data", "n1", None);
    volume
        .details
        .get_or_insert_default()
        .options
        .insert("device".into(), path.into());
    swarm.here.volumes.push(volume);
    let needed = Vec::from_iter(remains::now(&swarm, &survey).needed);
    assert_eq!(needed.len(), 2, "{needed:?}");
    assert!(needed[0].contains("container a") && needed[1].contains("volume data"));
}
