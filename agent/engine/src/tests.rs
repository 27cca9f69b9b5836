//! Tests of `Containers` with a fake runtime and data plane, which survive a simulated restart.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use swarm_network::fake::FakeDataplane;
use swarm_proto::v1::{
    BridgeNetwork, Container, ContainerEndpoint, ContainerNetworking, ContainerPhase,
    ContainerSpec, Mount, MountType, PublishedBinding, RestartRule, RestartWhen, Volume,
};
use swarm_runtime::fake::FakeRuntime;
use swarm_runtime::image_service::Image;
use swarm_runtime::{ExecConfig, ExecOutput};
use swarm_sys::fuse::Fuse;
use tempfile::TempDir;

use super::*;

mod comeback;
mod copies;
mod references;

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
        runtime.change(|state| {
            state.images.insert("nginx".to_owned());
        });
        Self {
            dir: tempfile::tempdir().unwrap(),
            runtime,
            dataplane: FakeDataplane::new(fuse),
        }
    }

    async fn open(&self) -> Containers {
        self.open_with(Default::default()).await
    }

    async fn open_with(&self, attachments: attachments::Attachments) -> Containers {
        let mut config = ContainersConfig::new(
            self.dir.path().to_owned(),
            self.dir.path().join("plugins"),
            self.runtime.clone(),
            self.dataplane.clone(),
        );
        config.attachments = attachments;
        Containers::open(config).await.unwrap()
    }

    fn calls(&self, begin: &str) -> usize {
        self.runtime.look(|state| {
            state
                .calls
                .iter()
                .filter(|call| call.starts_with(begin))
                .count()
        })
    }
}

fn named(name: &str) -> NewContainer {
    let spec = ContainerSpec {
        image: "nginx".to_owned(),
        ..ContainerSpec::default()
    };
    NewContainer {
        container: Container {
            name: name.to_owned(),
            spec: Some(spec),
            ..Container::default()
        },
        ..NewContainer::default()
    }
}

fn with_mount(name: &str, kind: MountType, source: &str) -> NewContainer {
    let mut new = named(name);
    let mount = Mount {
        r#type: kind.into(),
        source: source.to_owned(),
        target: "/data".to_owned(),
        ..Mount::default()
    };
    new.container.spec.as_mut().unwrap().mounts.push(mount);
    new
}

fn phase(containers: &Containers, name: &str) -> ContainerPhase {
    containers.find(name).unwrap().phase()
}

const FORCE: Remove = Remove {
    force: true,
    volumes: true,
};

#[tokio::test]
async fn a_full_container_lifecycle_leaves_nothing_behind() {
    let host = Host::new();
    let containers = host.open().await;
    let mut events = containers.events().next;
    let made = containers.create(named("web")).await.unwrap();
    let ended = containers.wait("web", WaitUntil::NextExit).unwrap();
    let gone = containers.wait("web", WaitUntil::Removed).unwrap();
    assert_eq!(containers.start("web").await, Ok(true));
    assert_eq!(containers.start("web").await, Ok(false));
    let running = containers.find(&made.docker_id[..12]).unwrap();
    let place = &running.container.networking.as_ref().unwrap().endpoints[0];
    assert_eq!(
        (place.network_id.as_str(), place.address.as_str()),
        ("bridge", "172.17.0.2/16")
    );
    let error = containers
        .remove("web", Remove::default())
        .await
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        "cannot remove container \"web\": container is running: stop the container before removing or force remove"
    );
    assert_eq!(
        containers.stop("web", StopOptions::default()).await,
        Ok(true)
    );
    assert_eq!(ended.await.code, 143);
    assert_eq!(
        containers.stop("web", StopOptions::default()).await,
        Ok(false)
    );
    assert!(host.dataplane.look(|state| state.sandboxes.is_empty()));
    containers.remove("web", Remove::default()).await.unwrap();
    assert_eq!(gone.await.code, 143);
    assert_eq!(
        containers.find("web").unwrap_err().to_string(),
        "No such container: web"
    );
    assert!(host.runtime.look(|state| state.containers.is_empty()));
    let records = std::fs::read_dir(host.dir.path().join("containers/containers")).unwrap();
    assert_eq!(records.count(), 0);
    let mut emitted = Vec::new();
    while let Ok(event) = events.try_recv() {
        emitted.push(format!("{} {}", event.kind.as_str(), event.action));
    }
    let expected = [
        "container create",
        "network connect",
        "container start",
        "container kill",
        "container die",
        "network disconnect",
        "container stop",
        "container destroy",
    ];
    assert_eq!(emitted, expected);
}

#[tokio::test]
async fn a_restarted_daemon_adopts_running_containers_undisturbed() {
    let host = Host::new();
    let containers = host.open().await;
    let ports = vec![PublishedBinding {
        target_port: 80,
        ..PublishedBinding::default()
    }];
    let mut web = named("web");
    web.container.networking = Some(ContainerNetworking {
        ports,
        ..ContainerNetworking::default()
    });
    let id = containers.create(web).await.unwrap().container.id.clone();
    containers.start("web").await.unwrap();
    let before = containers.find("web").unwrap().container;
    containers.close().await;
    assert!(containers.start("web").await.is_err());
    let containers = host.open().await;
    let after = containers.find("web").unwrap().container;
    assert_eq!(before, after);
    assert_ne!(after.networking.as_ref().unwrap().ports[0].bound_port, 0);
    assert_eq!(host.runtime.look(|state| state.starts[&id]), 1);
    assert!(
        host.dataplane
            .look(|state| state.sandboxes.contains_key(&id))
    );
    let end = containers.wait("web", WaitUntil::NotRunning).unwrap();
    host.runtime.exit(&id, 3);
    assert_eq!(end.await.code, 3);
    assert_eq!(phase(&containers, "web"), ContainerPhase::Exited);
}

#[tokio::test]
async fn after_a_reboot_the_restart_policy_decides_which_containers_start() {
    let host = Host::new();
    let containers = host.open().await;
    for (name, when) in [("no", RestartWhen::No), ("always", RestartWhen::Always)] {
        let mut new = named(name);
        new.container.restart = Some(RestartRule {
            when: when.into(),
            max_retries: 0,
        });
        containers.create(new).await.unwrap();
        containers.start(name).await.unwrap();
    }
    containers.close().await;
    host.dataplane.change(|state| state.sandboxes.clear());
    host.runtime.change(|state| {
        for container in state.containers.values_mut() {
            container.state = swarm_runtime::ContainerState::Created;
        }
    });
    let containers = host.open().await;
    let running = |state: &swarm_runtime::fake::FakeRuntimeState| {
        let mut all = state.containers.values();
        all.any(|one| matches!(one.state, swarm_runtime::ContainerState::Running { .. }))
    };
    host.runtime.wait_for(running).await;
    let lost = containers.wait("no", WaitUntil::NotRunning).unwrap().await;
    assert_eq!(lost.code, 255);
    // The restart is in progress, so a start request finds the container running.
    assert!(!containers.start("always").await.unwrap());
    assert_eq!(phase(&containers, "always"), ContainerPhase::Running);
}

#[tokio::test]
async fn volumes_outlive_their_containers_and_anonymous_ones_go_with_them() {
    let host = Host::new();
    host.runtime.change(|state| {
        let image = Image {
            id: "sha256:nginx".to_owned(),
            config: json!({ "Volumes": { "/cache": {} } }),
            ..Image::default()
        };
        state.details.insert("nginx".to_owned(), image);
    });
    let containers = host.open().await;
    containers
        .create(with_mount("web", MountType::Volume, "files"))
        .await
        .unwrap();
    assert_eq!(host.calls("fill "), 2);
    let volumes = containers.volumes();
    assert_eq!(volumes.len(), 2);
    assert!(containers.volume("files").unwrap().path.is_dir());
    let error = containers.remove_volume("files", false).await.unwrap_err();
    assert!(
        error
            .message
            .starts_with("remove files: volume is in use - ["),
        "{error}"
    );
    let mut other = named("other");
    other.volumes_from = vec!["web:ro".to_owned()];
    let other = containers.create(other).await.unwrap();
    let mounts = &other.container.spec.as_ref().unwrap().mounts;
    assert!(
        mounts
            .iter()
            .any(|mount| mount.source == "files" && mount.read_only)
    );
    containers.remove("web", FORCE).await.unwrap();
    assert_eq!(containers.volumes().len(), 2, "another one has them");
    containers.remove("other", FORCE).await.unwrap();
    let left: Vec<String> = containers
        .volumes()
        .into_iter()
        .map(|one| one.volume.name)
        .collect();
    assert_eq!(left, ["files"]);
    let pruned = containers.prune_volumes(|_| true).await.unwrap();
    assert_eq!(pruned.removed, ["files"]);
    assert!(!host.dir.path().join("volumes/files").exists());
    let error = containers.volume("files").unwrap_err();
    assert_eq!(error.to_string(), "get files: no such volume");
}

#[tokio::test]
async fn an_anonymous_volume_that_is_mounted_by_name_outlives_the_container() {
    let host = Host::new();
    let containers = host.open().await;
    let first = with_mount("first", MountType::Volume, "");
    containers.create(first).await.unwrap();
    containers.remove("first", Remove::default()).await.unwrap();
    let id = containers.volumes().remove(0).volume.name;
    let reader = with_mount("reader", MountType::Volume, &id);
    containers.create(reader).await.unwrap();
    let mut heir = named("heir");
    heir.volumes_from = vec!["reader".to_owned()];
    containers.create(heir).await.unwrap();
    for name in ["reader", "heir"] {
        containers.remove(name, FORCE).await.unwrap();
    }
    assert!(containers.volume(&id).unwrap().path.is_dir());
}

#[test]
fn a_record_without_a_list_of_named_volumes_is_judged_by_its_request() {
    let mut container = with_mount("old", MountType::Volume, "0123abcd").container;
    assert_eq!(volume_removal::unnamed_volumes(&container), ["0123abcd"]);
    container.docker_config = json!({ "HostConfig": { "Binds": ["0123abcd:/data"] } }).to_string();
    crate::migrations::containers(std::slice::from_mut(&mut container));
    assert!(volume_removal::unnamed_volumes(&container).is_empty());
}

#[tokio::test]
async fn a_volume_is_in_use_while_the_runtime_has_a_container_that_mounts_it() {
    let host = Host::new();
    let containers = host.open().await;
    let new = with_mount("db", MountType::Volume, "data");
    let id = containers.create(new).await.unwrap().container.id.clone();
    containers.start("db").await.unwrap();
    containers.close().await;
    // Only the runtime knows the container, as with a task while the agent is not running.
    std::fs::remove_file(host.dir.path().join("containers/containers").join(&id)).unwrap();
    let containers = host.open().await;
    assert_eq!(
        containers.volume("data").unwrap().used_by,
        [id.as_str().into()]
    );
    let error = containers.remove_volume("data", true).await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Conflict);
    host.runtime
        .change(|state| drop(state.containers.remove(&id)));
    let pruned = containers.prune_volumes(|_| true).await.unwrap();
    assert_eq!(pruned.removed, ["data"]);
}

#[tokio::test]
async fn a_volume_is_in_use_as_soon_as_a_task_has_acquired_it() {
    use crate::tasks::volumes::TaskVolumes as _;
    let host = Host::new();
    let containers = host.open().await;
    let task = swarm_proto::v1::Task {
        id: "task".to_owned(),
        ..Default::default()
    };
    let mount = Mount {
        source: "data".to_owned(),
        ..Mount::default()
    };
    let volume = containers.ensure(&task, &mount).await.unwrap();
    containers.acquire(&task, &volume).await.unwrap();
    let error = containers.remove_volume("data", false).await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Conflict);
    containers.release(&task).await;
    containers.remove_volume("data", false).await.unwrap();
}

#[tokio::test]
async fn a_failed_create_leaves_nothing_behind() {
    let host = Host::new();
    let containers = host.open().await;
    let mut missing = named("web");
    missing.container.spec.as_mut().unwrap().image = "other".to_owned();
    let error = containers.create(missing).await.unwrap_err();
    assert_eq!(
        (error.kind, error.message.as_str()),
        (ErrorKind::NotFound, "No such image: other")
    );
    let error = containers
        .create(with_mount("web", MountType::Bind, "/not/there"))
        .await
        .unwrap_err();
    assert_eq!(error.kind, ErrorKind::Invalid);
    assert!(
        containers
            .create(with_mount("web", MountType::Volume, "a/b"))
            .await
            .is_err()
    );
    assert!(containers.list().is_empty());
    assert!(containers.volumes().is_empty());
    assert!(host.runtime.look(|state| state.containers.is_empty()));
    // The name was never taken.
    containers.create(named("web")).await.unwrap();
    let error = containers.create(named("web")).await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Conflict);
}

#[tokio::test]
async fn a_running_container_connects_to_and_disconnects_from_a_bridge() {
    let host = Host::new();
    let containers = host.open().await;
    let mine = BridgeNetwork {
        name: "mine".to_owned(),
        ..BridgeNetwork::default()
    };
    let network = containers.create_network(mine.clone()).await.unwrap();
    assert_eq!(
        containers.create_network(mine).await.unwrap_err().kind,
        ErrorKind::Conflict
    );
    containers.create(named("web")).await.unwrap();
    containers.start("web").await.unwrap();
    let endpoint = ContainerEndpoint {
        network_id: "mine".to_owned(),
        aliases: vec!["db".to_owned()],
        ..ContainerEndpoint::default()
    };
    containers.connect("web", endpoint.clone()).await.unwrap();
    assert!(containers.connect("web", endpoint).await.is_err());
    let on = containers.network("mine").await.unwrap().containers;
    assert_eq!(on[0].container.name, "web");
    assert!(
        !on[0].container.networking.as_ref().unwrap().endpoints[1]
            .address
            .is_empty()
    );
    let error = containers.remove_network("mine").await.unwrap_err();
    assert!(
        error.message.contains("has active endpoints (name:\"web\""),
        "{error}"
    );
    containers
        .disconnect("web", &network.docker_id[..12], false)
        .await
        .unwrap();
    containers.remove_network("mine").await.unwrap();
    let names: Vec<String> = containers
        .networks()
        .await
        .unwrap()
        .into_iter()
        .map(|one| one.network.name)
        .collect();
    assert_eq!(names, ["bridge", "host", "none"]);
    assert_eq!(
        containers.remove_network("bridge").await.unwrap_err().kind,
        ErrorKind::Forbidden
    );
}

#[tokio::test]
async fn sharing_a_network_namespace_needs_a_running_container() {
    let host = Host::new();
    let containers = host.open().await;
    containers.create(named("web")).await.unwrap();
    let mut side = named("side");
    side.container.networking = Some(ContainerNetworking {
        mode: "container:web".to_owned(),
        ..ContainerNetworking::default()
    });
    let side = containers.create(side).await.unwrap().container.id.clone();
    let error = containers.start("side").await.unwrap_err();
    assert!(
        error
            .message
            .starts_with("cannot join network of a non running container"),
        "{error}"
    );
    containers.start("web").await.unwrap();
    containers.start("side").await.unwrap();
    let web = &containers.find("web").unwrap().container.id;
    let netns = host
        .runtime
        .look(|state| state.containers[&side].config.netns.clone());
    assert!(netns.ends_with(web), "{}", netns.display());
}

#[tokio::test]
async fn an_exec_is_known_after_its_end_until_its_container_is_gone() {
    let host = Host::new();
    host.runtime.change(|state| state.exec_exit = 5);
    let containers = host.open().await;
    containers.create(named("web")).await.unwrap();
    let exec = || NewExec {
        config: ExecConfig {
            command: vec!["ls".to_owned()],
            ..ExecConfig::default()
        },
        ..NewExec::default()
    };
    assert!(containers.exec_create("web", exec()).await.is_err());
    containers.start("web").await.unwrap();
    let id = containers.exec_create("web", exec()).await.unwrap();
    let mut session = containers.exec_start(&id, false, None).await.unwrap();
    let mut last = None;
    while let Some(next) = session.output.recv().await {
        last = Some(next);
    }
    assert_eq!(last, Some(ExecOutput::Exit(5)));
    let view = containers.exec_inspect(&id).unwrap();
    assert_eq!((view.running, view.exit_code), (false, Some(5)));
    containers.remove("web", FORCE).await.unwrap();
    assert!(containers.exec_inspect(&id).is_err());
}

#[tokio::test]
async fn requests_to_one_container_at_once_are_all_answered() {
    let host = Host::new();
    let containers = host.open().await;
    containers.create(named("web")).await.unwrap();
    let ask = |n: usize| {
        let containers = containers.clone();
        tokio::spawn(async move {
            let stop = StopOptions::default();
            match n % 5 {
                0 => containers.start("web").await.map(drop),
                1 => containers.stop("web", stop).await.map(drop),
                2 => containers.restart("web", stop).await,
                3 => containers.kill("web", "").await,
                _ => containers
                    .rename("web", "web2")
                    .await
                    .and(containers.rename("web2", "web").await),
            }
        })
    };
    let asked: Vec<_> = (0..100).map(ask).collect();
    let all = async {
        for one in asked {
            // Some requests fail because the container is stopped or renamed at that moment.
            let _ = one.await.unwrap();
        }
    };
    tokio::time::timeout(Duration::from_secs(60), all)
        .await
        .expect("every request completes");
    containers.remove("web", FORCE).await.unwrap();
    assert!(host.dataplane.look(|state| state.sandboxes.is_empty()));
}

#[tokio::test]
async fn creating_an_existing_volume_keeps_its_data() {
    let host = Host::new();
    let containers = host.open().await;
    let files = Volume {
        name: "files".to_owned(),
        ..Volume::default()
    };
    let first = containers.create_volume(files.clone()).await.unwrap();
    std::fs::write(first.path.join("x"), "12345").unwrap();
    assert_eq!(containers.create_volume(files).await.unwrap(), first);
    assert_eq!(containers.volume_size("files").await, Ok(5));
    let unnamed = containers.create_volume(Volume::default()).await.unwrap();
    assert_eq!(unnamed.volume.name.len(), 64);
    containers.close().await;
    assert_eq!(host.open().await.volumes().len(), 2);
}

#[tokio::test]
async fn a_panic_ends_its_container_with_the_reason_and_no_other() {
    let host = Host::new();
    let containers = host.open().await;
    containers.create(named("other")).await.unwrap();
    containers.start("other").await.unwrap();
    let web = containers.create(named("web")).await.unwrap();
    let panics_at = |call: &str| {
        let call = format!("{call} {}", web.owner);
        host.runtime.change(|state| {
            state.panics.insert(call, 1);
        });
    };
    let has_failed = async |expected: ContainerPhase| {
        // The loop takes this request after its cleanup.
        let stopped = containers.stop("web", StopOptions::default()).await;
        assert_eq!(stopped, Ok(false));
        let view = containers.find("web").unwrap();
        let error = &view.container.progress.as_ref().unwrap().error;
        assert!(error.contains("a bug, on purpose"), "{error}");
        assert_eq!(view.phase(), expected);
        assert_eq!(host.dataplane.look(|state| state.sandboxes.len()), 1);
    };

    panics_at("start");
    let error = containers.start("web").await.unwrap_err();
    assert!(error.to_string().contains("a bug, on purpose"), "{error}");
    has_failed(ContainerPhase::Created).await;

    assert_eq!(containers.start("web").await, Ok(true));
    let ended = containers.wait("web", WaitUntil::NextExit).unwrap();
    panics_at("stop");
    let stopped = containers.stop("web", StopOptions::default()).await;
    assert!(stopped.is_err());
    assert_eq!(ended.await.code, 143);
    has_failed(ContainerPhase::Exited).await;

    containers.remove("web", Remove::default()).await.unwrap();
    assert_eq!(phase(&containers, "other"), ContainerPhase::Running);
}
