//! `swarmd`: one process per host. Agent always, manager when the node has that role.

use std::ffi::{c_char, c_int};
use std::fs::DirBuilder;
use std::io::Write as _;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use clap::Parser as _;
use futures::stream::select;
use swarm_agent::attachments::Attachments;
use swarm_agent::containers::{Containers, ContainersConfig};
use swarm_agent::network::config::DataplaneConfig;
use swarm_agent::network::host::changes::HostChanges;
use swarm_agent::network::kernel::KernelDataplane;
use swarm_agent::relay::Relay;
use swarm_agent::runtime::{OciEngine, OciRuntime, RuntimeConfig};
use swarm_daemon::config::{Args, File, generic_resources};
use swarm_daemon::down::take_down;
use swarm_daemon::figures::Figures;
use swarm_daemon::here::Here;
use swarm_daemon::remote::Remote;
use swarm_daemon::timing::STOP_MAX;
use swarm_daemon::upgrade::builds::Builds;
use swarm_daemon::upgrade::process::{Handover, Part, reap_inherited};
use swarm_daemon::upgrade::service::Service as Upgrade;
use swarm_daemon::{Environment, ManagerSlot, Node, ThisHost, docker, local_services, usage};
use swarm_dashboard::{Dashboard, Parts};
use swarm_disk::{SystemDisk, Threads};
use swarm_docker::{Api, on_behalf_of, serve as serve_docker, serve_cluster};
use swarm_identity::{AuthorizeLayer, LocalListener, Person, Tcp, UnlockKey, grpc_server};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// Largest piece of a message on the local socket, where `exec` carries gigabytes and nobody else waits.
const LOCAL_FRAME: u32 = 256 << 10;
/// What is logged unless `RUST_LOG` says otherwise. The raft core tells of every vote, and a member
/// that is cut off asks for votes all the time; who leads is told by us.
const LOGGED: &str = "info,openraft=warn";

fn main() -> ExitCode {
    if cfg!(target_feature = "crt-static") {
        look_up_without_modules();
    }
    // Containers' shims and the name server are this binary too, started again; they
    // must be single-threaded, so they come before everything else.
    if let Some(code) = reexecuted() {
        return code;
    }
    #[cfg(target_env = "gnu")]
    release_large_buffers();
    let args = Args::parse();
    if args.feature_level {
        println!("{}", swarm_proto::level::LEVEL);
        return ExitCode::SUCCESS;
    }
    if args.check_config {
        return match File::check(&args.config) {
            Ok(_) if !args.config.exists() => {
                println!(
                    "{} is not there: all settings have their defaults",
                    args.config.display()
                );
                ExitCode::SUCCESS
            }
            Ok(_) => {
                println!("{} is good", args.config.display());
                ExitCode::SUCCESS
            }
            Err(error) => {
                eprintln!("{error}");
                ExitCode::FAILURE
            }
        };
    }
    start_log(&args);
    #[cfg(feature = "museum")]
    if let Ok(bug) = std::env::var(swarm_proto::museum::VARIABLE)
        && let Err(reason) = swarm_proto::museum::put_back_named(&bug)
    {
        eprintln!("swarmd: {reason}");
        return ExitCode::FAILURE;
    }
    match run(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("swarmd ends: {error:#}");
            let _ = writeln!(std::io::stderr(), "swarmd: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// A static program cannot load the modules that `/etc/nsswitch.conf` may name. Files and DNS are built into glibc.
fn look_up_without_modules() {
    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
    }
    for (database, sources) in [
        (c"hosts", c"files dns"),
        (c"group", c"files"),
        (c"passwd", c"files"),
    ] {
        // SAFETY: both texts end with a zero and live for ever; no other thread runs yet.
        unsafe { __nss_configure_lookup(database.as_ptr(), sources.as_ptr()) };
    }
}

/// Makes the allocator return large buffers to the kernel when they are freed.
///
/// By default glibc raises its threshold to the largest buffer freed so far, and each thread's arena then retains such buffers.
#[cfg(target_env = "gnu")]
fn release_large_buffers() {
    const LARGE: c_int = 1 << 20;
    // SAFETY: `mallopt` takes no pointers, and no other thread runs yet.
    unsafe {
        nix::libc::mallopt(nix::libc::M_MMAP_THRESHOLD, LARGE);
        nix::libc::mallopt(nix::libc::M_TRIM_THRESHOLD, 2 * LARGE);
    }
}

fn start_log(args: &Args) {
    let filter = tracing_subscriber::EnvFilter::try_from_default_env()
        .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new(LOGGED));
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        // A failed write would be reported with `eprintln!`, which panics when stderr is full or closed.
        .log_internal_errors(false)
        .with_writer(|| swarm_text::LogWriter(std::io::stderr()));
    if args.log_json {
        log.json().init();
    } else {
        log.with_ansi(false).init();
    }
}

fn run(args: Args) -> Result<()> {
    // Before the settings are read: they may have keys that only the recorded build knows.
    let process = Handover::take(Builds::new(&args.data_dir, own_binary()))?;
    let file = File::load(&args.config)?;
    if !nix::unistd::geteuid().is_root() {
        anyhow::bail!("namespaces, mounts and links need root: run swarmd as root");
    }
    // Images and containers get the modes that they ask for, whatever this was started with.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    rustls::crypto::ring::default_provider()
        .install_default()
        .map_err(|_| anyhow::anyhow!("another TLS provider is installed already"))?;
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("starting the async runtime")?
        .block_on(async {
            match process.part.clone() {
                Part::Watch(trial) => process.watch(trial).await,
                Part::Node | Part::OnTrial(_) => serve(args, file, process).await,
            }
        })
}

async fn serve(args: Args, file: File, mut process: Handover) -> Result<()> {
    tokio::spawn(reap_inherited());
    for dir in [&args.data_dir, &args.run_dir] {
        // Nothing in them is for the host's other users. One that is there keeps its permissions: it may hold more.
        let made = DirBuilder::new().recursive(true).mode(0o700).create(dir);
        made.with_context(|| format!("making {}", dir.display()))?;
    }
    if args.down {
        let runtime = OciRuntime::new(runtime_config(&args, &file))?;
        let config = DataplaneConfig::new(args.run_dir, own_binary());
        return take_down(&runtime, &KernelDataplane::new(config)?, &args.data_dir).await;
    }
    let hostname = nix::unistd::gethostname()
        .context("reading the host's name")?
        .to_string_lossy()
        .into_owned();
    let listener = LocalListener::bind(&args.run_dir.join("swarm.sock")).await?;
    let docker_listener = docker::listen(&args.run_dir.join(docker::NODE_SOCKET)).await?;
    let cluster_listener = docker::listen(&args.run_dir.join(docker::CLUSTER_SOCKET)).await?;
    let remote_docker = listen("docker-listen", file.docker_listen).await?;
    let remote_cluster = listen("cluster-listen", file.cluster_listen).await?;
    let scrapes = listen("metrics-listen", file.metrics_listen).await?;
    let remote = match remote_docker.is_some() || remote_cluster.is_some() {
        true => Remote::new(file.docker_names.clone()),
        false => Remote::default(),
    };
    let slot = ManagerSlot::default();
    let (fatal, mut fatal_reason) = mpsc::channel(1);
    let runtime = Arc::new(OciRuntime::new(runtime_config(&args, &file))?);
    runtime.send_logs();
    let dataplane = Arc::new(KernelDataplane::new(DataplaneConfig::new(
        args.run_dir.clone(),
        own_binary(),
    ))?);
    let attachments = Attachments::default();
    // Before the node knows whether it is in a swarm: persons' own containers do not depend on it.
    let containers = Containers::open(ContainersConfig {
        data_dir: args.data_dir.clone(),
        runtime: runtime.clone(),
        images: runtime.clone(),
        dataplane: dataplane.clone(),
        attachments: attachments.clone(),
        disk: SystemDisk::shared(),
        threads: Threads::Own,
    })
    .await
    .context("going on with the containers of this node")?;
    let about = docker::about(&args.data_dir);
    let (relay, managers) = Relay::new();
    let data_dir = args.data_dir.clone();
    let environment = Environment {
        hostname,
        data_dir: args.data_dir,
        engine_labels: file.engine_labels.into_iter().collect(),
        generic_resources: generic_resources(&file.generic_resources),
        host: Arc::new(ThisHost {
            feature_level: process.feature_level(),
        }),
        net: Tcp::shared(),
        disk: SystemDisk::shared(),
        threads: Threads::Own,
        tune: Arc::new(|_| ()),
        journal_max: swarm_insight::journal::BYTES_MAX,
        runtime,
        volumes: Arc::new(containers.clone()),
        containers: Some(containers.clone()),
        dataplane,
        attachments,
        relay,
        remote: remote.clone(),
    };
    let node = Node::new(environment, slot.clone(), fatal);
    if let Some(key) = process
        .unlock_key
        .take()
        .and_then(|key| UnlockKey::parse(&key))
        && let Err(error) = node.keys().unlock(key)
    {
        tracing::warn!(%error, "the unlock key of the build before is of no use");
    }
    containers.show_tasks({
        let node = Arc::downgrade(&node);
        move || {
            let node = node.upgrade();
            let tasks = node.and_then(|node| node.look(|member| member.agent.tasks()));
            tasks.unwrap_or_default()
        }
    });

    let stop = CancellationToken::new();
    let held = node.hold().await;
    let (nodes, own) = docker::Reach::new(&node, slot.clone());
    let (restart, mut restarts) = mpsc::channel(1);
    let upgrade = Upgrade::server(
        Arc::clone(&node),
        nodes.clone(),
        process.clone(),
        args.config,
        restart,
    );
    let services =
        local_services(&node, slot.clone(), nodes.clone())?.with(|own| own.add_service(upgrade));
    let dashboard = Dashboard::new(Parts {
        place: Arc::new(Here::new(&node, slot, nodes.clone())),
        services: on_behalf_of(
            Arc::new(Person::admin("the web page")),
            docker::services(services.clone()),
        ),
        nodes: nodes.clone(),
        data_dir: data_dir.clone(),
        certificate: file.dashboard_certificate.zip(file.dashboard_key),
    });
    node.show_dashboard(&dashboard);
    dashboard.resume().await;
    let docker_api = Api::new(
        docker::services(services.clone()),
        Some(containers.clone()),
        about,
    );
    let docker_api = Arc::new(docker_api.with_nodes(nodes));
    let clients = docker::incoming(docker_listener, managers, own);
    let clients = select(clients, remote.clone().incoming(remote_docker));
    let docker_server = tokio::spawn(serve_docker(clients, Arc::clone(&docker_api)));
    let clients = docker::local(cluster_listener);
    let clients = select(clients, remote.clone().incoming(remote_cluster));
    let cluster_server = tokio::spawn(serve_cluster(clients, docker_api));
    let figures = Figures::new(Arc::clone(&node), containers.clone());
    let figures = tokio::spawn(figures.serve(scrapes));
    let usage = tokio::spawn(usage::report(Arc::clone(&node), containers.clone()));
    let server = tokio::spawn({
        let stop = stop.clone();
        async move {
            grpc_server()
                .max_frame_size(LOCAL_FRAME)
                // The socket says when a client has gone. One that is stopped, or writes to a pager, is silent for long.
                .http2_keepalive_interval(None)
                .layer(AuthorizeLayer::new())
                .serve_with_incoming_shutdown(services, listener.incoming(), stop.cancelled())
                .await
        }
    });
    if let Err(error) = tell_ready() {
        tracing::warn!(%error, "systemd is not told that swarmd is ready");
    }
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    // Listening begins before the addresses are looked at.
    let mut changes = HostChanges::watch().context("watching the addresses of this machine")?;
    node.resume(held).await?;
    let following = async {
        while changes.next().await.is_ok() {
            remote.look_at_addresses();
            node.follow_addresses().await?;
        }
        tracing::warn!("the kernel no longer tells of changed addresses");
        std::future::pending().await
    };

    let ended = tokio::select! {
        failed = following => failed,
        _ = terminate.recv() => Ok(None),
        _ = interrupt.recv() => Ok(None),
        Some(trial) = restarts.recv() => Ok(trial),
        Some(reason) = fatal_reason.recv() => Err(anyhow::anyhow!("{reason}")),
    };
    tracing::info!("stopping; containers go on");
    usage.abort();
    let stopping = async {
        tokio::join!(node.stop(), containers.close());
        stop.cancel();
        docker_server.abort();
        figures.abort();
        cluster_server.abort();
        // Streams of clients that stay connected end with the process.
        drop(server);
    };
    tokio::select! {
        () = stopping => {}
        () = tokio::time::sleep(STOP_MAX) => tracing::warn!("not everything stopped within {STOP_MAX:?}"),
        _ = terminate.recv() => {
            tracing::warn!("told to stop while stopping: ending at once");
            return ended.map(drop);
        }
    }
    let Some(trial) = ended? else { return Ok(()) };
    process.part = Part::Watch(trial);
    process.unlock_key = node.keys().unlock_key().as_ref().map(UnlockKey::text);
    Err(process.exec())
}

/// For clients of Docker's API on TCP, if the setting is there.
async fn listen(setting: &str, addr: Option<std::net::SocketAddr>) -> Result<Option<TcpListener>> {
    let Some(addr) = addr else { return Ok(None) };
    let listener = TcpListener::bind(addr).await;
    let listener = listener.with_context(|| format!("listening on {addr} ({setting})"))?;
    Ok(Some(listener))
}

fn runtime_config(args: &Args, file: &File) -> RuntimeConfig {
    let mut config =
        RuntimeConfig::new(args.data_dir.join("runtime"), args.run_dir.join("runtime"));
    config
        .insecure_registries
        .clone_from(&file.insecure_registries);
    config.registry_mirrors.clone_from(&file.registry_mirrors);
    (config.credential_helpers).clone_from(&file.credential_helpers);
    if let Some(dirs) = &file.cdi_spec_dirs {
        config.device_descriptions.clone_from(dirs);
    }
    config.shim_exe = own_binary();
    if let Some(path) = file
        .oci_runtime
        .as_deref()
        .filter(|path| *path != "builtin")
    {
        config.oci_runtime = OciEngine::Path(PathBuf::from(path));
    }
    if let Some(parent) = &file.cgroup_parent {
        parent
            .trim_matches('/')
            .clone_into(&mut config.cgroup_parent);
    }
    if let Some(bytes) = file.log_max_size {
        config.log.max_bytes = bytes;
    }
    if let Some(files) = file.log_max_files {
        config.log.max_files = files;
    }
    config
}

/// Tells whoever started this process, if it asks to be told (systemd's `Type=notify`), that the socket answers.
fn tell_ready() -> std::io::Result<()> {
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else {
        return Ok(());
    };
    let address = match path.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(&path)?,
    };
    UnixDatagram::unbound()?.send_to_addr(b"READY=1", &address)?;
    Ok(())
}

/// This program, as long as it runs: also after the file was replaced by an upgrade.
fn own_binary() -> PathBuf {
    std::env::current_exe().unwrap_or_else(|_| PathBuf::from("/proc/self/exe"))
}

/// Does what a re-executed binary is for: `shim`, `exec-shim`, `names`.
fn reexecuted() -> Option<ExitCode> {
    swarm_agent::runtime::reexec().or_else(swarm_agent::network::reexec)
}
