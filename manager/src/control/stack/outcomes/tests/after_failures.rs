//! Tests of the deployments, undos and rollbacks that follow a failed deployment.

use swarm_proto::v1::RollbackServiceRequest;

use super::*;

#[tokio::test]
async fn a_rollback_goes_back_past_failed_deployments() {
    let mut world = World::new(false);
    let file = |web, worker| [server("web", web), server("worker", worker)];
    world.succeeds("x", &file("v1", "v1")).await;
    for (rolls_back, outcome) in [(false, Failed), (false, Failed), (true, RolledBack)] {
        world.head.rollback_on_failure = rolls_back;
        world.deploy("x", &file(BAD_IMAGE, "v2")).await;
        world.ends(outcome, "").await;
    }
    assert_eq!([world.image("web"), world.image("worker")], ["v1", "v1"]);
}

#[tokio::test]
async fn a_rollback_goes_back_past_a_superseded_deployment_unless_that_has_served() {
    for (has_served, image) in [(false, "v1"), (true, "v2")] {
        let mut world = World::new(true);
        world.succeeds("v1-data", &[server("web", "v1")]).await;
        world.deploy("v2-data", &[server("web", "v2")]).await;
        if has_served {
            world.cluster.settle_for(60);
        }
        world.deploy("v3-data", &[server("web", BAD_IMAGE)]).await;
        world.ends(RolledBack, "").await;
        assert_eq!(world.image("web"), image);
        assert_eq!(world.copies(&format!("{image}-data")), 1);
    }
}

#[tokio::test]
async fn a_rollback_stops_at_a_failed_deployment_that_was_repaired() {
    let mut world = World::new(false);
    let file = |web, worker| [server("web", web), server("worker", worker)];
    world.succeeds("x", &file("v1", "v1")).await;
    world.deploy("x", &file(BAD_IMAGE, "v2")).await;
    world.ends(Failed, "").await;
    let web = world.service("web");
    let mark = crate::orchestrator::convergence::history_mark(
        &world.cluster.state,
        &web,
        world.cluster.now,
    );
    world.cluster.change_service(&web.id, |service| {
        service.revision += 1;
        service.history = mark;
        container(service).image = "hotfix".to_owned();
    });
    world.cluster.settle_for(60);
    world.head.rollback_on_failure = true;
    world.deploy("x", &file(BAD_IMAGE, "v3")).await;
    world.ends(RolledBack, "").await;
    assert_eq!(
        [world.image("web"), world.image("worker")],
        ["hotfix", "v2"]
    );
}

#[tokio::test]
async fn an_undo_does_not_return_to_a_failed_deployment() {
    let mut world = World::new(false);
    world.succeeds("x", &[server("web", "v1")]).await;
    world.deploy("x", &[server("web", BAD_IMAGE)]).await;
    world.ends(Failed, "").await;
    world.succeeds("x", &[server("web", "v3")]).await;
    let (state, number) = (
        Arc::new(world.cluster.state.clone()),
        world.undoable().unwrap(),
    );
    let plan = history::undo(
        &state,
        "shop",
        number,
        world.cluster.now,
        &mut Budget::default(),
    );
    world.cluster.write(plan.unwrap().actions);
    assert_eq!(world.image("web"), "v1");
}

#[tokio::test]
async fn a_retry_with_a_new_image_still_reports_unrestored_data() {
    let mut world = World::new(false);
    world.succeeds("good", &[self_reverting("v1")]).await;
    for _ in 0..2 {
        world.deploy("broken", &[self_reverting(BAD_IMAGE)]).await;
        world.ends(Failed, "did not restore secret").await;
    }
}

#[tokio::test]
async fn an_automatic_rollback_is_not_reversed_and_its_status_ends_with_the_next_change() {
    let mut world = World::new(false);
    let mut good = self_reverting("v1");
    world.succeeds("x", std::slice::from_ref(&good)).await;
    world.deploy("x", &[self_reverting(BAD_IMAGE)]).await;
    world.ends(Failed, "rolled back").await;
    let request = RollbackServiceRequest {
        r#ref: "web".to_owned(),
        ..RollbackServiceRequest::default()
    };
    let refusal = world.control().rollback_service(request).await.unwrap_err();
    assert!(refusal.message().contains("already rolled back"));
    good.annotations
        .as_mut()
        .unwrap()
        .labels
        .insert("a".to_owned(), "b".to_owned());
    world.succeeds("x", &[good]).await;
    assert_eq!(world.service("web").update_status, None);
}

#[tokio::test]
async fn a_deployment_that_corrects_a_constraint_does_not_fail_with_the_earlier_error() {
    let (mut world, mut file) = (World::new(false), [server("web", "v1")]);
    world.cluster.rejects_tasks = true;
    world.deploy("x", &file).await;
    world.ends(Failed, "").await;
    world.cluster.rejects_tasks = false;
    let placement = file[0]
        .task
        .as_mut()
        .unwrap()
        .placement
        .get_or_insert_default();
    placement.constraints = vec!["node.id==n0".to_owned()];
    world.succeeds("x", &file).await;
}
