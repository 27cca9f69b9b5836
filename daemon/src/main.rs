//! `swarmd`, the node daemon. Runs the agent on every node, and the manager on manager nodes.

use std::ffi::{c_char, c_int};
use std::fs::DirBuilder;
use std::io::Write as _;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use clap::Parser as _;
use futures::stream::select;
use swarm_agent::relay::Relay;
use swarm_agent::volumes::MoveConfig;
use swarm_daemon::config::{Args, File, generic_resources};
use swarm_daemon::docker_tls::DockerTls;
use swarm_daemon::down::take_down;
use swarm_daemon::metrics::MetricsServer;
use swarm_daemon::query_context::NodeQueryContext;
use swarm_daemon::timing::SHUTDOWN_TIMEOUT;
use swarm_daemon::upgrade::builds::Builds;
use swarm_daemon::upgrade::process::{Handover, ProcessRole, Trial, reap_inherited};
use swarm_daemon::upgrade::service::Service as Upgrade;
use swarm_daemon::volume_backup::{self, Interrupted, LocalVolumes};
use swarm_daemon::{
    Environment, LocalRouter, ManagerSlot, Node, SystemHost, docker, docker_import, docker_socket,
    local_services, log_filter, usage,
};
use swarm_dashboard::{Dashboard, DashboardConfig};
use swarm_disk::{SystemDisk, Threads};
use swarm_docker::{Api, serve as serve_docker, serve_cluster};
use swarm_docker_http::on_behalf_of;
use swarm_engine::attachments::Attachments;
use swarm_engine::{Containers, ContainersConfig};
use swarm_identity::{
    AuthorizeLayer, LocalListener, Principal, Tcp, Tunnel, UnlockKey, grpc_server,
};
use swarm_network::config::DataplaneConfig;
use swarm_network::host::changes::HostChanges;
use swarm_network::kernel::KernelDataplane;
use swarm_runtime::{OciEngine, OciRuntime, RuntimeConfig};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

/// HTTP/2 frame size limit on the local socket. Large frames speed up `exec`, which can carry
/// gigabytes, and delay no other client, since each has its own connection.
const LOCAL_FRAME_MAX: u32 = 256 << 10;
/// Log filter used when `RUST_LOG` is unset. openraft logs every vote, and a partitioned member
/// requests votes continuously; swarmd logs leader changes itself.
const DEFAULT_LOG_FILTER: &str = "info,openraft=warn";
/// Default directory of the sockets of volume plugins; the same as Docker's.
const PLUGIN_DIR: &str = "/run/docker/plugins";
/// Name of the gRPC socket, in the run directory.
const GRPC_SOCKET: &str = "swarm.sock";
/// How long the start waits for containers to get the new sockets. A container's mount may hang.
const REBIND_WAIT: std::time::Duration = std::time::Duration::from_secs(2);
/// How long the exit waits for blocking calls. One on an unresponsive volume may never return.
const EXIT_WAIT: std::time::Duration = std::time::Duration::from_secs(10);

fn main() -> ExitCode {
    if cfg!(target_feature = "crt-static") {
        configure_static_nss();
    }
    // Container shims and the DNS server re-execute this binary. They must be single-threaded, so
    // dispatch to them before anything else starts.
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
                    "{} does not exist; using the default settings",
                    args.config.display()
                );
                ExitCode::SUCCESS
            }
            Ok(_) => {
                println!("{} is valid", args.config.display());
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
    if let Ok(bug) = std::env::var(swarm_proto::bug_injection::VARIABLE)
        && let Err(reason) = swarm_proto::bug_injection::enable_by_name(&bug)
    {
        eprintln!("swarmd: {reason}");
        return ExitCode::FAILURE;
    }
    match run(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("swarmd is exiting: {error:#}");
            let _ = writeln!(std::io::stderr(), "swarmd: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Restricts NSS to glibc's built-in sources, files and DNS. A static binary cannot load the
/// modules that `/etc/nsswitch.conf` may name.
fn configure_static_nss() {
    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
    }
    for (database, sources) in [
        (c"hosts", c"files dns"),
        (c"group", c"files"),
        (c"passwd", c"files"),
    ] {
        // SAFETY: both strings are NUL-terminated and static; no other thread runs yet.
        unsafe { __nss_configure_lookup(database.as_ptr(), sources.as_ptr()) };
    }
}

/// Makes the allocator return large buffers to the kernel when they are freed.
///
/// By default glibc raises its mmap threshold to the size of the largest buffer freed so far, and
/// each thread's arena then retains buffers up to that size.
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
    let filter = std::env::var(EnvFilter::DEFAULT_ENV)
        .ok()
        .and_then(|filter| EnvFilter::builder().parse(log_filter::expand(&filter)).ok())
        .unwrap_or_else(|| EnvFilter::new(DEFAULT_LOG_FILTER));
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        // Do not report failed log writes: that uses `eprintln!`, which panics if stderr is full or
        // closed.
        .log_internal_errors(false)
        .with_writer(|| swarm_text::LogWriter(std::io::stderr()));
    if args.log_json {
        log.json().init();
    } else {
        log.with_ansi(false).init();
    }
}

fn run(args: Args) -> Result<()> {
    // If an upgrade has uploaded a newer swarmd binary, this call execs it. Do so before reading
    // the configuration, which may have keys that only the newer binary knows.
    let process = Handover::take(Builds::new(&args.data_dir, current_binary()))?;
    let file = File::load(&args.config)?;
    if !nix::unistd::geteuid().is_root() {
        anyhow::bail!("swarmd must run as root to create namespaces, mounts and links");
    }
    // File modes in images and containers must not depend on the inherited umask.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    rustls::crypto::ring::default_provider()
        .install_default()
        .map_err(|_| {
            anyhow::anyhow!(
                "cannot install the TLS crypto provider: another provider is already installed"
            )
        })?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    let result = runtime.block_on(async {
        match process.role.clone() {
            ProcessRole::Supervisor(trial) => process.supervise(trial).await,
            ProcessRole::Node | ProcessRole::Candidate(_) => serve(args, file, process).await,
        }
    });
    runtime.shutdown_timeout(EXIT_WAIT);
    result
}

/// Runs the node until a signal, a fatal error or an upgrade stops it.
async fn serve(args: Args, file: File, mut process: Handover) -> Result<()> {
    tokio::spawn(reap_inherited());
    for dir in [&args.data_dir, &args.run_dir] {
        // Create with mode 0700 to exclude other users. An existing directory keeps its mode, since
        // it may contain unrelated files.
        let made = DirBuilder::new().recursive(true).mode(0o700).create(dir);
        made.with_context(|| format!("cannot create directory {}", dir.display()))?;
    }
    if args.down {
        docker_link(&args).apply(docker_socket::Mode::Off);
        let runtime = OciRuntime::new(runtime_config(&args, &file))?;
        let config = DataplaneConfig::new(args.run_dir, current_binary());
        return take_down(&runtime, &KernelDataplane::new(config)?, &args.data_dir).await;
    }
    let listeners = Listeners::bind(&args.run_dir, &file).await?;
    let docker_tls = match listeners.remote_docker.is_some() || listeners.remote_cluster.is_some() {
        true => DockerTls::new(file.docker_names.clone()),
        false => DockerTls::default(),
    };
    let (fatal, mut fatal_reason) = mpsc::channel(1);
    let (local, tunnels) = Components::open(&args, &file, &process, docker_tls, fatal).await?;
    let node = &local.node;
    if let Some(key) = process
        .unlock_key
        .take()
        .and_then(|key| UnlockKey::parse(&key))
        && let Err(error) = node.keys().unlock(key)
    {
        tracing::warn!(%error, "cannot unlock the manager with the key passed by the previous swarmd process");
    }

    // Hold the lock until the swarm membership is restored from disk, so that early requests wait.
    let guard = node.lock().await;
    let (restart, mut restarts) = mpsc::channel(1);
    let servers = Servers::start(&local, listeners, tunnels, args, file, &process, restart).await?;
    if let Err(error) = notify_ready() {
        tracing::warn!(%error, "cannot notify systemd that swarmd is ready");
    }
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    // Subscribe before `resume` reads the addresses, so that no change is missed.
    let mut changes = HostChanges::watch().context("cannot watch this host's IP addresses")?;
    node.resume(guard).await?;
    let following = async {
        while changes.next().await.is_ok() {
            local.docker_tls.addresses_changed();
            node.follow_addresses().await?;
        }
        tracing::warn!(
            "the netlink address watch stopped; IP address changes will not be detected"
        );
        std::future::pending().await
    };

    let ended = tokio::select! {
        failed = following => failed,
        _ = terminate.recv() => Ok(None),
        _ = interrupt.recv() => Ok(None),
        Some(trial) = restarts.recv() => Ok(trial),
        Some(reason) = fatal_reason.recv() => Err(anyhow::anyhow!("{reason}")),
    };
    tracing::info!("shutting down; containers keep running");
    tokio::select! {
        () = servers.stop(&local) => {}
        () = tokio::time::sleep(SHUTDOWN_TIMEOUT) => tracing::warn!("graceful shutdown timed out after {SHUTDOWN_TIMEOUT:?}"),
        _ = terminate.recv() => {
            tracing::warn!("received SIGTERM during shutdown; exiting immediately");
            return ended.map(drop);
        }
    }
    let Some(trial) = ended? else { return Ok(()) };
    process.role = ProcessRole::Supervisor(trial);
    process.unlock_key = node.keys().unlock_key().as_ref().map(UnlockKey::text);
    Err(process.exec())
}

/// The sockets that swarmd listens on. The TCP listeners exist only if they are configured.
struct Listeners {
    grpc: LocalListener,
    docker: LocalListener,
    cluster: LocalListener,
    remote_docker: Option<TcpListener>,
    remote_cluster: Option<TcpListener>,
    metrics: Option<TcpListener>,
}

impl Listeners {
    async fn bind(run_dir: &Path, file: &File) -> Result<Self> {
        Ok(Self {
            grpc: LocalListener::bind(&run_dir.join(GRPC_SOCKET)).await?,
            docker: docker::listen(&run_dir.join(docker::NODE_SOCKET)).await?,
            cluster: docker::listen(&run_dir.join(docker::CLUSTER_SOCKET)).await?,
            remote_docker: listen("docker-listen", file.docker_listen).await?,
            remote_cluster: listen("cluster-listen", file.cluster_listen).await?,
            metrics: listen("metrics-listen", file.metrics_listen).await?,
        })
    }
}

/// The node, and the parts of it that the servers use directly.
struct Components {
    node: Arc<Node>,
    slot: ManagerSlot,
    containers: Containers,
    volumes: LocalVolumes,
    docker_tls: DockerTls,
}

impl Components {
    /// Builds the node on the real host and restores its standalone containers. Also returns the
    /// tunnels that managers open to this node's Docker API.
    async fn open(
        args: &Args,
        file: &File,
        process: &Handover,
        docker_tls: DockerTls,
        fatal: mpsc::Sender<String>,
    ) -> Result<(Self, mpsc::Receiver<Tunnel>)> {
        let hostname = nix::unistd::gethostname()
            .context("cannot read the hostname")?
            .to_string_lossy()
            .into_owned();
        let runtime = Arc::new(OciRuntime::new(runtime_config(args, file))?);
        runtime.send_logs();
        let has_docker_socket = docker_link(args).apply(file.docker_socket);
        rebind_sockets(runtime.clone(), &args.run_dir).await;
        let dataplane = Arc::new(KernelDataplane::new(DataplaneConfig::new(
            args.run_dir.clone(),
            current_binary(),
        ))?);
        let attachments = Attachments::default();
        let interrupted = Interrupted::resume(&runtime, &args.run_dir).await;
        // Standalone containers do not depend on swarm membership, so restore them before the node
        // restores its membership.
        let containers = Containers::open(ContainersConfig {
            attachments: attachments.clone(),
            ..ContainersConfig::new(
                args.data_dir.clone(),
                (file.volume_plugin_dir.clone()).unwrap_or_else(|| PLUGIN_DIR.into()),
                runtime.clone(),
                dataplane.clone(),
            )
        })
        .await
        .context("cannot restore this node's standalone containers")?;
        let volumes = LocalVolumes::open(
            containers.clone(),
            runtime.clone(),
            hostname.clone(),
            args.data_dir.clone(),
            args.run_dir.clone(),
        )
        .await;
        interrupted.finish(&volumes);
        let (relay, tunnels) = Relay::new();
        let environment = Environment {
            hostname,
            data_dir: args.data_dir.clone(),
            engine_labels: file.engine_labels.clone().into_iter().collect(),
            generic_resources: generic_resources(&file.generic_resources),
            host: Arc::new(SystemHost {
                feature_level: process.feature_level(),
                foreign_docker_socket: !has_docker_socket,
            }),
            net: Tcp::shared(),
            disk: SystemDisk::shared(),
            threads: Threads::Dedicated,
            tune: Arc::new(|_| ()),
            journal_max: swarm_insight::journal::BYTES_MAX,
            moves: MoveConfig {
                port: file.volume_port,
                ..MoveConfig::default()
            },
            runtime,
            volumes: Arc::new(containers.clone()),
            containers: Some(containers.clone()),
            dataplane,
            attachments,
            relay,
            docker_tls: docker_tls.clone(),
        };
        let slot = ManagerSlot::default();
        let node = Node::new(environment, slot.clone(), fatal);
        containers.show_tasks({
            let node = Arc::downgrade(&node);
            move || {
                let node = node.upgrade();
                let tasks =
                    node.and_then(|node| node.with_membership(|member| member.agent.tasks()));
                tasks.unwrap_or_default()
            }
        });
        let components = Self {
            node,
            slot,
            containers,
            volumes,
            docker_tls,
        };
        Ok((components, tunnels))
    }
}

/// The running servers: gRPC, the Docker API, metrics and the dashboard.
struct Servers {
    stop_grpc: CancellationToken,
    http: [JoinHandle<()>; 3],
    usage_reporter: JoinHandle<()>,
    /// Keeps the dashboard alive; the node has only a weak reference to it.
    _dashboard: Arc<Dashboard>,
}

impl Servers {
    /// Starts serving on `listeners`. The upgrade service requests a restart through `restart`.
    async fn start(
        local: &Components,
        listeners: Listeners,
        tunnels: mpsc::Receiver<Tunnel>,
        args: Args,
        file: File,
        process: &Handover,
        restart: mpsc::Sender<Option<Trial>>,
    ) -> Result<Self> {
        let about = engine_info(&args, &file);
        let Components {
            node,
            slot,
            containers,
            volumes,
            docker_tls,
        } = local;
        let (nodes, own) = docker::NodeConnector::new(node, slot.clone());
        let upgrade = Upgrade::server(
            Arc::clone(node),
            nodes.clone(),
            process.clone(),
            args.config,
            restart,
        );
        let backups = volume_backup::server(Arc::clone(node), nodes.clone(), volumes.clone());
        let import = docker_import::server(nodes.clone(), volumes);
        let services = local_services(node, slot.clone(), nodes.clone())?
            .with(|own| own.add_service(upgrade).add_service(backups))
            .with(|own| own.add_service(import));
        let dashboard = Dashboard::new(DashboardConfig {
            access: Arc::new(NodeQueryContext::new(node, slot.clone(), nodes.clone())),
            services: on_behalf_of(
                // Audit logs and change histories are filtered by this name, so it must not change.
                Arc::new(Principal::admin("the web page")),
                docker::services(services.clone()),
            ),
            nodes: nodes.clone(),
            data_dir: args.data_dir.clone(),
            certificate: file.dashboard_certificate.zip(file.dashboard_key),
        });
        node.set_dashboard(&dashboard);
        dashboard.resume().await;

        let api = Api::new(
            docker::services(services.clone()),
            Some(containers.clone()),
            about,
        );
        let api = Arc::new(api.with_nodes(nodes));
        let docker_clients = select(
            docker::incoming(listeners.docker, tunnels, own),
            docker_tls.clone().incoming(listeners.remote_docker),
        );
        let cluster_clients = select(
            docker::local(listeners.cluster),
            docker_tls.clone().incoming(listeners.remote_cluster),
        );
        let metrics = MetricsServer::new(Arc::clone(node), containers.clone());
        let stop_grpc = CancellationToken::new();
        tokio::spawn(serve_grpc(listeners.grpc, services, stop_grpc.clone()));
        Ok(Self {
            stop_grpc,
            http: [
                tokio::spawn(serve_docker(docker_clients, Arc::clone(&api))),
                tokio::spawn(serve_cluster(cluster_clients, api)),
                tokio::spawn(metrics.serve(listeners.metrics)),
            ],
            usage_reporter: tokio::spawn(usage::report(Arc::clone(node), containers.clone())),
            _dashboard: dashboard,
        })
    }

    /// Stops the node, and then the servers. Does not wait for clients' streaming calls to end;
    /// they are closed when the process exits.
    async fn stop(&self, local: &Components) {
        self.usage_reporter.abort();
        tokio::join!(
            local.volumes.stop(),
            local.node.stop(),
            local.containers.close()
        );
        self.stop_grpc.cancel();
        self.http.iter().for_each(JoinHandle::abort);
    }
}

/// Serves gRPC on the local socket until `stop` is cancelled.
async fn serve_grpc(listener: LocalListener, services: LocalRouter, stop: CancellationToken) {
    let served = grpc_server()
        .max_frame_size(LOCAL_FRAME_MAX)
        // A unix socket detects disconnects by itself. Pings would time out on a client
        // that is suspended or blocked on a pager.
        .http2_keepalive_interval(None)
        .layer(AuthorizeLayer::new())
        .serve_with_incoming_shutdown(services, listener.incoming(), stop.cancelled())
        .await;
    if let Err(error) = served {
        tracing::error!(%error, "the gRPC server on the local socket failed");
    }
}

/// Binds a TCP listener if `addr` is set. `setting` is the configuration key to name in errors.
async fn listen(setting: &str, addr: Option<std::net::SocketAddr>) -> Result<Option<TcpListener>> {
    let Some(addr) = addr else { return Ok(None) };
    let listener = TcpListener::bind(addr).await;
    let listener = listener.with_context(|| format!("cannot listen on {addr} ({setting})"))?;
    Ok(Some(listener))
}

fn docker_link(args: &Args) -> docker_socket::Link {
    let socket = args.run_dir.join(docker::NODE_SOCKET);
    docker_socket::Link::new(Path::new(swarm_proto::docker_paths::SOCKET), &socket)
}

/// Gives the new sockets to the containers that have those of an earlier swarmd process mounted.
async fn rebind_sockets(runtime: Arc<OciRuntime>, run_dir: &Path) {
    let names = [GRPC_SOCKET, docker::NODE_SOCKET, docker::CLUSTER_SOCKET];
    let sockets = names.map(|name| run_dir.join(name));
    let rebinding = tokio::task::spawn_blocking(move || {
        if let Err(error) = runtime.rebind_sockets(&sockets) {
            tracing::warn!(%error, "cannot mount the new sockets in the containers that bind them");
        }
    });
    // After a timeout, it continues in the background.
    let _ = tokio::time::timeout(REBIND_WAIT, rebinding).await;
}

/// Returns the settings that `docker info` reports.
fn engine_info(args: &Args, file: &File) -> swarm_docker::EngineInfo {
    let runtime = runtime_config(args, file);
    let labels = file.engine_labels.iter();
    let mut labels: Vec<String> = labels
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    labels.sort();
    swarm_docker::EngineInfo {
        registry_mirrors: file.registry_mirrors.clone(),
        insecure_registries: file.insecure_registries.clone(),
        cdi_spec_dirs: runtime.device_descriptions,
        labels,
        ..docker::about(&args.data_dir)
    }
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
    if file.docker_socket == docker_socket::Mode::Tasks {
        config.docker_socket = Some(args.run_dir.join(docker::NODE_SOCKET));
    }
    config.shim_exe = current_binary();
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

/// Notifies systemd (`Type=notify`) that the sockets accept requests, if `NOTIFY_SOCKET` is set.
fn notify_ready() -> std::io::Result<()> {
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

/// Returns the path of the running executable, or `/proc/self/exe` if it cannot be resolved.
fn current_binary() -> PathBuf {
    std::env::current_exe().unwrap_or_else(|_| PathBuf::from("/proc/self/exe"))
}

/// Runs the helper mode (`shim`, `exec-shim` or `names`) that this process was started for, if any.
fn reexecuted() -> Option<ExitCode> {
    swarm_runtime::reexec().or_else(swarm_network::reexec)
}
