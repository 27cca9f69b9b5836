//! Deployments in which a service begins to write to the data of another.

use swarm_proto::defaults::STACK_LABEL;
use swarm_proto::level::LEVEL;
use swarm_proto::v1::MountConsistency;

use super::*;
use crate::test_cluster::container;
use crate::volumes::testing::{self as volumes, advertise, host, with_mount, with_replicas};

fn writer(name: &str, image: &str) -> Service {
    let mut service = volumes::service(name, "shop_data");
    image.clone_into(&mut container(&mut service).image);
    service
}

fn db() -> Service {
    writer("shop_db", "postgres")
}

async fn apply(fixture: &Fixture, prune: bool, file: &[Service]) -> Result<StackPlan, Status> {
    let services = file.iter().filter_map(|it| it.spec.clone());
    let parts = [head(prune)].into_iter().chain(services.map(Part::Service));
    deploy(fixture, parts.collect()).await
}

async fn deployed(file: &[Service]) -> Fixture {
    let fixture = Fixture::new();
    fixture.write([create(host("n1", "n1")), advertise("n1", LEVEL)]);
    apply(&fixture, false, file).await.unwrap();
    fixture
}

#[tokio::test]
async fn a_rename_needs_prune_whatever_the_new_image() {
    for new_image in ["postgres", "timescaledb"] {
        let (fixture, file) = (deployed(&[db()]).await, [writer("shop_pg", new_image)]);
        let index = fixture.consensus.store().state().index();
        let refusal = apply(&fixture, false, &file).await.unwrap_err();
        let text = refusal.message();
        assert_eq!(refusal.code(), Code::FailedPrecondition);
        assert!(
            text.starts_with("service shop_pg: shop_db is not in the file"),
            "{text}"
        );
        assert!(
            text.contains("shop_data") && text.contains("--prune"),
            "{text}"
        );
        assert_eq!(fixture.consensus.store().state().index(), index);
        apply(&fixture, true, &file).await.unwrap();
        assert_eq!(image(&fixture, "shop_db"), None);
    }
}

#[tokio::test]
async fn a_service_of_the_file_cannot_turn_to_the_data_of_one_that_has_left_it() {
    let fixture = deployed(&[db()]).await;
    let reader = with_mount(writer("shop_pg", "timescaledb"), |it| it.read_only = true);
    apply(&fixture, false, &[reader]).await.unwrap();
    let file = [writer("shop_pg", "timescaledb")];
    let refusal = apply(&fixture, false, &file).await.unwrap_err();
    assert!(refusal.message().contains("--prune"), "{refusal}");
}

#[tokio::test]
async fn a_service_that_is_no_second_writer_by_accident_needs_no_prune() {
    let new = || writer("shop_pg", "postgres");
    let overlapping = with_mount(new(), |it| it.set_consistency(MountConsistency::Overlap));
    let other_data = with_mount(new(), |it| it.source = "shop_other".to_owned());
    let cron = || writer("shop_cron", "cron");
    for (first, second) in [
        (vec![db()], vec![overlapping]),
        (vec![db()], vec![other_data]),
        (vec![db()], vec![db(), cron()]),
        (vec![db()], vec![db(), new()]),
        (vec![db(), cron()], vec![writer("shop_cron", "cron:2")]),
        (vec![with_replicas(db(), 0)], vec![new()]),
    ] {
        let fixture = deployed(&first).await;
        apply(&fixture, false, &second).await.unwrap();
    }
}

#[tokio::test]
async fn two_writers_that_run_already_do_not_block_a_deployment() {
    let (fixture, mut left) = (deployed(&[writer("shop_pg", "postgres")]).await, db());
    let annotations = left.spec.as_mut().unwrap().annotations.as_mut().unwrap();
    annotations.labels.insert(STACK_LABEL.into(), "shop".into());
    fixture.write([create(left)]);
    let file = [writer("shop_pg", "postgres:2")];
    apply(&fixture, false, &file).await.unwrap();
}
