//! Assembles a node on the real host, and runs it.

mod components;
mod configure;
mod data_watch;
mod directories;
mod listeners;
pub(crate) mod servers;
mod shutdown;
mod systemd;

use anyhow::{Context as _, Result};
use swarm_docker::listen::link;
use swarm_docker::listen::tls::DockerTls;
use swarm_identity::UnlockKey;
use swarm_network::host::changes::HostChanges;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use self::components::Components;
pub use self::configure::current_binary;
use self::configure::docker_link;
use self::data_watch::DataWatch;
use self::listeners::Listeners;
use self::servers::Servers;
use crate::config::{Args, File};
use crate::timing::SHUTDOWN_TIMEOUT;
use crate::upgrade::process::{Handover, ProcessRole, reap_inherited};

/// Runs the node until a signal, a fatal error or an upgrade stops it.
///
/// # Errors
/// Fails if the node cannot start, or after a fatal error.
pub async fn serve(args: Args, file: File, mut process: Handover) -> Result<()> {
    tokio::spawn(reap_inherited());
    directories::create(&args)?;
    if args.shutdown {
        return shutdown::run(&args, &file).await;
    }
    if args.down {
        shutdown::end_daemon(&args.run_dir).await?;
        docker_link(&args).apply(link::Mode::Off);
        return shutdown::without_daemon(&args, &file).await;
    }
    directories::restrict(&args)?;
    let data_watch = DataWatch::new(&args.data_dir);
    let listeners = Listeners::bind(&args.run_dir, &file).await?;
    swarm_space::spare::set_aside(&args.data_dir).context("cannot set disk space aside")?;
    let docker_tls = if listeners.remote_docker.is_some() || listeners.remote_cluster.is_some() {
        DockerTls::new(file.docker_names.clone())
    } else {
        DockerTls::default()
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
    let servers = Servers::start(&local, listeners, tunnels, args, file, &process, restart).await;
    if let Err(error) = systemd::notify("READY=1") {
        tracing::warn!(%error, "cannot notify systemd that swarmd is ready");
    }
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    // Subscribe before `resume` reads the addresses, so that no change is missed.
    let mut changes = HostChanges::watch().context("cannot watch this host's IP addresses")?;
    if let Err(error) = node.resume(guard).await {
        return Err(if data_watch.is_remounted(node) {
            start_again(process)
        } else {
            error
        });
    }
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
        error = node.follow_claim() => Err(error),
        () = data_watch.follow(node) => return Err(start_again(process)),
        _ = terminate.recv() => Ok(None),
        _ = interrupt.recv() => Ok(None),
        Some(trial) = restarts.recv() => Ok(trial),
        Some(reason) = fatal_reason.recv() => Err(anyhow::anyhow!("{reason}")),
    };
    if matches!(ended, Ok(None)) {
        shutdown::before_exit(node).await;
    }
    tracing::info!("shutting down; containers keep running");
    tokio::select! {
        () = servers.stop(&local) => {}
        () = tokio::time::sleep(SHUTDOWN_TIMEOUT) => tracing::warn!("graceful shutdown timed out after {SHUTDOWN_TIMEOUT:?}"),
        _ = terminate.recv() => {
            tracing::warn!("received SIGTERM during shutdown; exiting immediately");
            return ended.map(drop);
        }
    }
    let Some(trial) = ended? else {
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, node.release_host())
            .await
            .is_err()
        {
            tracing::warn!("removing the networks and mounts timed out after {SHUTDOWN_TIMEOUT:?}");
        }
        return Ok(());
    };
    process.role = ProcessRole::Supervisor(trial);
    process.unlock_key = node.keys().unlock_key().as_ref().map(UnlockKey::text);
    Err(process.exec())
}

/// Replaces this process after a mount over the data directory. Skips the graceful shutdown, which
/// would write this process's state to the new directory. Returns only on failure.
fn start_again(mut process: Handover) -> anyhow::Error {
    tracing::warn!("the data directory was mounted after swarmd had started; starting again");
    process.build = process.builds.current();
    process.exec()
}
