use swarm_proto::v1::{Mount, OneOffSpec, PersonRole};
use swarm_store::testing::{create, service};

use super::*;
use crate::images::tests::{after, cluster, image, rights, spec};

const TAG: &str = "app:1";

/// Returns an admin, the deployer of the service, and another team's deployer.
fn users() -> [Rights; 3] {
    [
        rights(PersonRole::Admin, ""),
        rights(PersonRole::Deploy, "shop"),
        rights(PersonRole::Deploy, "blog"),
    ]
}

fn version(number: u64) -> String {
    format!("{TAG}@sha256:{number:064}")
}

fn web(image: &str) -> Service {
    let mut web = service("web", "web", &[]);
    let own = web.spec.as_mut().unwrap();
    own.task = Some(spec(image, true).into());
    own.annotations.as_mut().unwrap().labels = [("team".into(), "shop".into())].into();
    web
}

/// Returns a cluster in which `pushers` have pushed the versions from 1, and `web` runs one of them.
fn pushed(pushers: &[&Rights], runs: Option<u64>) -> State {
    let pushes = (1..)
        .zip(pushers)
        .map(|(number, by)| create(image(number, by, &[])));
    after(
        &cluster(),
        pushes.chain(runs.map(|number| create(web(&version(number))))),
    )
}

/// Returns the image that the service gets, and the warnings.
fn deploy(state: &State, user: &Rights, mut new: Service) -> Result<(String, String), Status> {
    let old = state.service("web").map(|old| &**old);
    let choice = assign(state, user, old, new.spec.as_mut().unwrap())?;
    choice.check(state, &new)?;
    Ok((
        new.container().unwrap().image.clone(),
        choice.warnings.concat(),
    ))
}

#[test]
fn a_service_keeps_a_push_that_is_newer_than_its_user_resolves() {
    let [admin, ci, _] = &users();
    for (pushers, user) in [
        ([admin, ci], admin),
        ([ci, ci], admin),
        ([ci, admin], ci),
        ([admin, admin], ci),
    ] {
        let (image, warned) = deploy(&pushed(&pushers, Some(2)), user, web(TAG)).unwrap();
        assert_eq!(image, version(2));
        assert!(warned.contains(&image), "{warned}");
    }
}

#[test]
fn a_digest_or_a_later_push_replaces_the_deployed_image() {
    let [admin, ci, _] = &users();
    let state = pushed(&[admin, ci, admin], Some(2));
    for (named, number) in [(version(1), 1), (TAG.to_owned(), 3)] {
        assert_eq!(
            deploy(&state, admin, web(&named)).unwrap(),
            (version(number), String::new())
        );
    }
}

#[test]
fn a_skipped_push_is_named_and_stops_only_the_services_of_its_pusher() {
    let [admin, ci, blog] = &users();
    let error = deploy(&pushed(&[admin, ci], None), admin, web(TAG)).unwrap_err();
    assert!(
        [1, 2]
            .iter()
            .all(|it| error.message().contains(&version(*it))),
        "{error}"
    );
    for state in [pushed(&[admin, ci], Some(1)), pushed(&[admin, blog], None)] {
        let (image, warned) = deploy(&state, admin, web(TAG)).unwrap();
        assert_eq!(image, version(1));
        assert!(warned.contains(&version(2)), "{warned}");
    }
    let of_registry = web(&version(9));
    let (_, warned) = deploy(&pushed(&[ci], None), admin, of_registry).unwrap();
    assert!(warned.contains(&version(1)), "{warned}");
}

#[test]
fn a_team_learns_nothing_of_the_pushes_of_another() {
    let [admin, ci, blog] = &users();
    let warned = |pushers: &[&Rights], user: &Rights| {
        deploy(&pushed(pushers, Some(1)), user, web(TAG)).unwrap().1
    };
    assert_eq!(warned(&[ci, blog], ci), "");
    assert_eq!(warned(&[ci], blog), "");
    let unlabelled = warned(&[ci, admin], ci);
    assert!(unlabelled.contains("--label") && !unlabelled.contains("sha256"));
}

#[test]
fn a_kept_image_gets_no_access_that_its_pusher_could_not_give_it() {
    let [admin, ci, _] = &users();
    let state = pushed(&[admin, ci], Some(2));
    let is_accepted = |image: &str, change: fn(&mut TaskSpec)| {
        let mut new = web(image);
        change(new.spec.as_mut().unwrap().task.as_mut().unwrap());
        deploy(&state, admin, new).is_ok()
    };
    let privileged: fn(&mut TaskSpec) = |task| task.host.get_or_insert_default().privileged = true;
    assert!(is_accepted(TAG, |task| task
        .container
        .as_mut()
        .unwrap()
        .env
        .push("A=1".into())));
    assert!(!is_accepted(TAG, |task| task
        .container
        .as_mut()
        .unwrap()
        .mounts
        .push(Mount::default())));
    assert!(!is_accepted(TAG, privileged));
    assert!(is_accepted(&version(2), privileged));
}

#[test]
fn clients_pin_a_tag_only_if_the_managers_have_no_choice() {
    let [admin, ci, _] = &users();
    let named = ImageRef::parse(TAG).unwrap();
    let is_ambiguous = |state: State, user: &Rights| {
        let tag = Tag::of(&state, user, &named).unwrap();
        [None, Some("web"), Some("other")].map(|service| tag.is_ambiguous(service))
    };
    assert_eq!(is_ambiguous(pushed(&[admin, ci], None), admin), [true; 3]);
    assert_eq!(is_ambiguous(pushed(&[admin, ci], Some(1)), ci), [false; 3]);
    assert_eq!(is_ambiguous(pushed(&[ci], None), admin), [false; 3]);
    assert_eq!(
        is_ambiguous(pushed(&[ci], Some(1)), admin),
        [true, true, false]
    );
}

/// Returns a service that has `image` only in a hook, which claims that it is the cluster's.
fn hooked(image: &str, privileged: bool) -> Service {
    let mut service = web("nginx:1");
    let task = service.spec.as_mut().unwrap().task.as_mut().unwrap();
    task.pre_start = vec![OneOffSpec {
        image: image.to_owned(),
        image_in_cluster: true,
        privileged,
        ..OneOffSpec::default()
    }];
    service
}

fn deployed_hook(state: &State, user: &Rights, mut new: Service) -> Result<OneOffSpec, Status> {
    let old = state.service("web").map(|old| &**old);
    let choice = assign(state, user, old, new.spec.as_mut().unwrap())?;
    choice.check(state, &new)?;
    Ok(new.spec.unwrap().hooks()[0].clone())
}

#[test]
fn a_hook_keeps_a_newer_push_but_gains_no_privilege() {
    let [admin, ci, _] = &users();
    let named = ImageRef::parse(TAG).unwrap();
    let running =
        |pushers: &[&Rights]| after(&pushed(pushers, None), [create(hooked(&version(2), false))]);
    for (pushers, user) in [
        ([admin, ci], admin),
        ([ci, ci], admin),
        ([ci, admin], ci),
        ([admin, admin], ci),
    ] {
        let state = running(&pushers);
        assert!(
            Tag::of(&state, user, &named)
                .unwrap()
                .is_ambiguous(Some("web"))
        );
        let hook = deployed_hook(&state, user, hooked(TAG, false)).unwrap();
        assert_eq!((hook.image, hook.image_in_cluster), (version(2), true));
    }
    assert!(deployed_hook(&running(&[admin, ci]), admin, hooked(TAG, true)).is_err());
}

#[test]
fn a_new_hook_gets_only_a_push_that_its_user_trusts_and_sees() {
    let [admin, ci, blog] = &users();
    let (state, pinned) = (pushed(&[ci], None), version(1));
    for (user, named, expected) in [
        (ci, TAG, (pinned.as_str(), true, true)),
        (admin, TAG, (TAG, false, false)),
        (blog, pinned.as_str(), (pinned.as_str(), false, true)),
    ] {
        let hook = deployed_hook(&state, user, hooked(named, false)).unwrap();
        assert_eq!(
            (
                hook.image.as_str(),
                hook.image_in_cluster,
                hook.image_restricted
            ),
            expected
        );
    }
}
