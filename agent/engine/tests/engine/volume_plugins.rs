//! Tests of volume plugins with real mounts, against `rclone serve docker` and a mock. Needs root.

mod mock;

use std::fs;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;

use mock::Mock;
use swarm_engine::{Containers, ContainersConfig, NewContainer, Remove};
use swarm_network::fake::FakeDataplane;
use swarm_proto::v1::{Container, ContainerSpec, Mount, MountType, Volume};
use swarm_runtime::fake::FakeRuntime;
use swarm_sys::fuse::Fuse;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, BufReader};

const FORCE: Remove = Remove {
    force: true,
    volumes: true,
};

/// The host state that survives a swarmd restart.
struct Host {
    dir: TempDir,
    runtime: Arc<FakeRuntime>,
    dataplane: Arc<FakeDataplane>,
}

impl Host {
    fn new() -> Self {
        let fuse = Arc::new(Fuse::default());
        let runtime = FakeRuntime::new(fuse.clone());
        runtime.change(|state| state.images.extend(["nginx".to_owned()]));
        Self {
            dir: tempfile::tempdir().unwrap(),
            runtime,
            dataplane: FakeDataplane::new(fuse),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    async fn open(&self) -> Containers {
        let config = ContainersConfig::new(
            self.dir.path().to_owned(),
            self.path("plugins"),
            self.runtime.clone(),
            self.dataplane.clone(),
        );
        Containers::open(config).await.unwrap()
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let _ = swarm_engine::unmount_all(&self.path("volumes"));
    }
}

fn volume(name: &str, driver: &str, options: &[(&str, &str)]) -> Volume {
    let owned = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
    Volume {
        name: name.to_owned(),
        driver: driver.to_owned(),
        options: options.iter().map(owned).collect(),
        ..Volume::default()
    }
}

fn mount(volume: &str) -> Mount {
    Mount {
        r#type: MountType::Volume.into(),
        source: volume.to_owned(),
        target: "/data".to_owned(),
        ..Mount::default()
    }
}

async fn run(containers: &Containers, name: &str, volume: &str) {
    let spec = ContainerSpec {
        image: "nginx".to_owned(),
        mounts: vec![mount(volume)],
        ..ContainerSpec::default()
    };
    let container = Container {
        name: name.to_owned(),
        spec: Some(spec),
        ..Container::default()
    };
    let new = NewContainer {
        container,
        ..NewContainer::default()
    };
    containers.create(new).await.unwrap();
    containers.start(name).await.unwrap();
}

#[tokio::test]
async fn rclone_serves_a_volume() {
    let host = Host::new();
    for dir in ["plugins", "remote"] {
        fs::create_dir(host.path(dir)).unwrap();
    }
    fs::write(host.path("remote/row"), "remote").unwrap();
    let mut rclone = tokio::process::Command::new("rclone");
    rclone.args(["serve", "docker", "--verbose", "--no-spec"]);
    for (flag, path) in [
        ("--socket-addr", "plugins/rclone.sock"),
        ("--base-dir", "mounts"),
        ("--cache-dir", "cache"),
        ("--config", "rclone.conf"),
    ] {
        rclone.arg(flag).arg(host.path(path));
    }
    let rclone = rclone.stderr(Stdio::piped()).kill_on_drop(true).spawn();
    let mut rclone = rclone.expect("tests/install installs rclone and fuse3");
    let mut log = BufReader::new(rclone.stderr.take().unwrap()).lines();
    while !log.next_line().await.unwrap().unwrap().contains("Serving") {}

    let containers = host.open().await;
    assert_eq!(containers.volume_plugins().await, ["rclone"]);
    let remote = host.path("remote");
    let files = volume("files", "rclone", &[("remote", remote.to_str().unwrap())]);
    let created = containers.create_volume(files).await.unwrap();
    assert_eq!(created.path, host.path("mounts/files"));
    assert!(created.status.contains_key("Mounts"));
    run(&containers, "first", "files").await;
    run(&containers, "second", "files").await;
    containers.close().await;

    let containers = host.open().await;
    containers.remove("first", FORCE).await.unwrap();
    let row = fs::read_to_string(host.path("volumes/files/_data/row"));
    assert_eq!(row.unwrap(), "remote");
    containers.remove("second", FORCE).await.unwrap();
    containers.remove_volume("files", false).await.unwrap();
    assert_eq!(containers.volumes_with_plugins().await, (vec![], vec![]));
    assert!(host.path("remote/row").exists());
}

#[tokio::test]
async fn every_mount_is_undone_across_a_restart() {
    let host = Host::new();
    let mock = Mock::new(host.dir.path());
    mock.serve();
    fs::write(mock.data.join("row"), "kept").unwrap();
    let containers = host.open().await;
    let created = containers.create_volume(volume("db", "mock", &[])).await;
    let created = created.unwrap();
    assert!(created.volume.global && created.volume.restriction().is_some());
    assert_eq!(created.path, mock.data);
    run(&containers, "first", "db").await;
    run(&containers, "second", "db").await;
    assert_eq!(mock.state.borrow().mounts.len(), 2);
    containers.close().await;

    let containers = host.open().await;
    let report = swarm_engine::copies::VolumeCopies::report(&containers);
    assert!(report.copies[0].details.as_ref().unwrap().in_use);
    containers.remove("first", FORCE).await.unwrap();
    mock.until(|state| state.mounts.len() == 1).await;
    assert!(host.path("volumes/db/_data/row").exists());
    containers.remove("second", FORCE).await.unwrap();
    mock.until(|state| state.mounts.is_empty()).await;
    assert!(
        containers
            .prune_volumes(|_| true)
            .await
            .unwrap()
            .removed
            .is_empty()
    );
    containers.remove_volume("db", false).await.unwrap();
    assert!(mock.state.borrow().volumes.is_empty() && mock.data.join("row").exists());
}

#[tokio::test]
async fn a_mount_that_hangs_holds_up_no_other_volume() {
    let host = Host::new();
    let mock = Mock::new(host.dir.path());
    mock.serve();
    let containers = host.open().await;
    let slow = containers.create_volume(volume("slow", "mock", &[]));
    slow.await.unwrap();
    mock.state.send_modify(|state| state.hanging = "Mount");
    let waiting = containers.clone();
    let waiting = tokio::spawn(async move { run(&waiting, "waiting", "slow").await });
    mock.until(|state| state.requests.contains(&"Mount".to_owned()))
        .await;

    run(&containers, "other", "plain").await;
    containers.remove("other", FORCE).await.unwrap();
    let pruned = containers.prune_volumes(|_| true).await.unwrap();
    assert_eq!(pruned.removed, ["plain"]);
    assert!(containers.volume_size("slow").await.is_err());
    let error = containers.remove_volume("slow", true).await.unwrap_err();
    assert!(error.message.contains("volume is in use"), "{error}");

    mock.state.send_modify(|state| state.hanging = "");
    waiting.await.unwrap();
}

#[tokio::test]
async fn volumes_that_only_the_plugin_knows_are_listed_used_and_removed() {
    let host = Host::new();
    let mock = Mock::new(host.dir.path());
    mock.serve();
    let names = ["used", "removed"].map(str::to_owned);
    mock.state.send_modify(|state| state.volumes.extend(names));
    let containers = host.open().await;
    assert_eq!(containers.volumes_with_plugins().await.0.len(), 2);
    let found = containers.inspect_volume("removed").await.unwrap();
    assert_eq!(found.status["Pool"], "a");
    containers.remove_volume("removed", false).await.unwrap();
    assert!(containers.inspect_volume("removed").await.is_err());
    run(&containers, "web", "used").await;
    assert_eq!(containers.volume("used").unwrap().volume.driver, "mock");
    assert!(!mock.state.borrow().requests.contains(&"Create".to_owned()));
}

#[tokio::test]
async fn a_plugin_that_is_down_loses_no_record() {
    let host = Host::new();
    let mock = Mock::new(host.dir.path());
    let server = mock.serve();
    let containers = host.open().await;
    let db = containers.create_volume(volume("db", "mock", &[]));
    db.await.unwrap();
    server.abort();
    server.await.unwrap_err();

    let error = containers.remove_volume("db", false).await.unwrap_err();
    assert!(
        error.message.contains("check that it is running"),
        "{error}"
    );
    let (listed, warnings) = containers.volumes_with_plugins().await;
    assert_eq!((listed.len(), warnings.len()), (1, 1));
    let found = containers.inspect_volume("db").await.unwrap();
    assert!(found.status.contains_key("Error"));
    mock.serve();
    containers.remove_volume("db", false).await.unwrap();
}

#[tokio::test]
async fn bad_responses_create_nothing_and_show_no_password() {
    let host = Host::new();
    let mock = Mock::new(host.dir.path());
    mock.serve();
    let containers = host.open().await;
    for (body, expected) in [
        ("<html>".to_owned(), "gave no valid response"),
        (" ".repeat(5 << 20), "length limit exceeded"),
        (r#"{"Err":"bad: hunter2"}"#.to_owned(), "bad: ********"),
    ] {
        mock.state
            .send_modify(|state| drop(state.bodies.insert("Create", body)));
        let wanted = volume("db", "mock", &[("o", "user=a,password=hunter2")]);
        let error = containers.create_volume(wanted).await.unwrap_err();
        assert!(error.message.contains(expected), "{error}");
    }
    let unknown = containers.create_volume(volume("db", "../plugins/mock", &[]));
    assert!(unknown.await.unwrap_err().message.contains("not found"));
    assert!(containers.volumes().is_empty());
}
