//! Tests of standalone containers with real processes, images, volumes and networks. Needs root.

use std::process::Command;
use std::sync::Arc;

use futures::StreamExt as _;
use swarm_engine::{
    Containers, ContainersConfig, NewContainer, NewExec, Remove, StopOptions, WaitUntil,
};
use swarm_network::config::DataplaneConfig;
use swarm_network::kernel::KernelDataplane;
use swarm_proto::v1::{
    Container, ContainerPhase, ContainerSpec, Mount, MountType, RestartRule, RestartWhen,
};
use swarm_runtime::{ExecConfig, ExecOutput, LogOptions, Runtime as _};

use crate::support::{self, Host, is_alive};

/// Opens `Containers` as a new `swarmd` process would.
async fn open(host: &Host) -> Containers {
    let runtime = Arc::new(host.runtime());
    let names = support::program("swarm-names");
    let mut network = DataplaneConfig::new(host.dir.path().join("net"), names);
    network.host_netns = Some(host.netns.clone());
    let config = ContainersConfig::new(
        host.dir.path().join("data"),
        host.dir.path().join("plugins"),
        runtime,
        Arc::new(KernelDataplane::new(network).unwrap()),
    );
    Containers::open(config).await.unwrap()
}

async fn host() -> (Host, String) {
    let host = Host::new();
    let up = Command::new("nsenter")
        .arg(format!("--net={}", host.netns.display()))
        .args(["ip", "link", "set", "lo", "up"])
        .status();
    assert!(up.unwrap().success());
    let image = host.serve_busybox();
    host.runtime().pull(&image, None).await.unwrap();
    (host, image)
}

fn container(name: &str, image: &str, command: &str) -> NewContainer {
    let spec = ContainerSpec {
        image: image.to_owned(),
        command: ["sh", "-c", command].map(str::to_owned).to_vec(),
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

async fn exec(containers: &Containers, name: &str, command: &str) -> String {
    let config = ExecConfig {
        command: ["sh", "-c", command].map(str::to_owned).to_vec(),
        ..ExecConfig::default()
    };
    let exec = NewExec {
        config,
        ..NewExec::default()
    };
    let id = containers.exec_create(name, exec).await.unwrap();
    let mut session = containers.exec_start(&id, false, None).await.unwrap();
    let mut text = String::new();
    while let Some(next) = session.output.recv().await {
        match next {
            ExecOutput::Stdout(data) | ExecOutput::Stderr(data) => {
                text.push_str(&String::from_utf8_lossy(&data));
            }
            ExecOutput::Exit(code) => assert_eq!(code, 0, "{command}: {text}"),
        }
    }
    text
}

const FORCE: Remove = Remove {
    force: true,
    volumes: true,
};

#[tokio::test]
async fn a_container_keeps_its_files_and_outlives_the_process_that_made_it() {
    let (host, image) = host().await;
    let containers = open(&host).await;
    let forever = "trap 'exit 3' TERM; while :; do sleep 0.1; done";
    let mut web = container("web", &image, forever);
    let volume = Mount {
        r#type: MountType::Volume.into(),
        source: "files".to_owned(),
        target: "/bin".to_owned(),
        ..Mount::default()
    };
    web.container.spec.as_mut().unwrap().mounts.push(volume);
    containers.create(web).await.unwrap();
    containers.start("web").await.unwrap();
    // The volume at /bin is populated from the image; otherwise there would be no shell.
    exec(
        &containers,
        "web",
        "echo kept > /file; echo volume > /bin/own",
    )
    .await;
    let hosts = exec(&containers, "web", "cat /etc/hosts /etc/hostname").await;
    let id = containers.find("web").unwrap().docker_id;
    assert!(hosts.contains(&id[..12]), "{hosts}");
    let before = containers.find("web").unwrap().container;
    let pid = before.progress.as_ref().unwrap().pid;

    containers.close().await;
    // Also drops the old data plane, which would otherwise restore what the new one removes.
    drop(containers);
    assert!(is_alive(pid));
    let containers = open(&host).await;
    assert_eq!(containers.find("web").unwrap().container, before);
    let ended = containers.wait("web", WaitUntil::NotRunning).unwrap();
    containers
        .stop("web", StopOptions::default())
        .await
        .unwrap();
    assert_eq!(ended.await.code, 3);
    containers.start("web").await.unwrap();
    assert_eq!(
        exec(&containers, "web", "cat /file /bin/own").await,
        "kept\nvolume\n"
    );
    containers.pause("web").await.unwrap();
    assert_eq!(
        containers.find("web").unwrap().phase(),
        ContainerPhase::Paused
    );
    containers.remove("web", FORCE).await.unwrap();
    assert_eq!(containers.volumes().len(), 1, "it has a name");
    containers.remove_volume("files", false).await.unwrap();
    assert_eq!(host.processes(), Vec::<i32>::new());
    containers.close().await;
}

#[tokio::test]
async fn a_restarted_container_writes_all_runs_to_one_log() {
    let (host, image) = host().await;
    let containers = open(&host).await;
    let mut again = container("again", &image, "echo run; exit 1");
    again.container.restart = Some(RestartRule {
        when: RestartWhen::OnFailure.into(),
        max_retries: 2,
    });
    containers.create(again).await.unwrap();
    let mut events = containers.events().next;
    containers.start("again").await.unwrap();
    let mut ends = 0;
    while ends < 3 {
        ends += u32::from(events.recv().await.unwrap().action == "die");
    }
    let view = containers.find("again").unwrap();
    let progress = view.container.progress.as_ref().unwrap();
    assert_eq!(
        (view.phase(), progress.restarts, progress.exit_code),
        (ContainerPhase::Exited, 2, 1)
    );
    let lines = containers
        .logs("again", LogOptions::default())
        .await
        .unwrap();
    assert_eq!(lines.count().await, 3);
    containers.remove("again", FORCE).await.unwrap();
    containers.close().await;
}

#[tokio::test]
async fn a_missing_executable_yields_exit_code_127_and_triggers_auto_remove() {
    let (host, image) = host().await;
    let containers = open(&host).await;
    let mut missing = container("missing", &image, "");
    missing.container.spec.as_mut().unwrap().command = vec!["nothing".to_owned()];
    containers.create(missing.clone()).await.unwrap();
    let error = containers.start("missing").await.unwrap_err().to_string();
    assert!(error.contains("executable file not found"), "{error}");
    let view = containers.find("missing").unwrap();
    let code = view.container.progress.as_ref().unwrap().exit_code;
    assert_eq!((view.phase(), code), (ContainerPhase::Created, 127));
    missing.container.name = "gone".to_owned();
    missing.container.auto_remove = true;
    containers.create(missing).await.unwrap();
    let gone = containers.wait("gone", WaitUntil::Removed).unwrap();
    containers.start("gone").await.unwrap_err();
    assert_eq!(gone.await.code, 127);
    containers.remove("missing", FORCE).await.unwrap();
    assert!(containers.list().is_empty());
    containers.close().await;
}
