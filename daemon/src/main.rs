//! `swarmd`, the node daemon. Runs the agent on every node, and the manager on manager nodes.

use std::ffi::{c_char, c_int};
use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Parser as _;
use swarm_daemon::config::{Args, File};
use swarm_daemon::log_filter;
use swarm_daemon::startup::{current_binary, serve};
use swarm_daemon::upgrade::builds::Builds;
use swarm_daemon::upgrade::level;
use swarm_daemon::upgrade::process::{Handover, ProcessRole};
use swarm_daemon::upgrade::service::prepare_downgrade;
use swarm_sys::allocator;
use tracing_subscriber::EnvFilter;

/// Log filter used when `RUST_LOG` is unset.
const DEFAULT_LOG_FILTER: &str = "info";
/// How long the exit waits for blocking calls. One on an unresponsive volume may never return.
const EXIT_WAIT: Duration = Duration::from_secs(10);
/// Maximum number of threads for async tasks.
const WORKERS_MAX: usize = 8;
/// How long an idle thread for blocking calls stays. Calls go to these threads in turn, so periodic
/// work keeps as many of them alive as it makes calls in this time.
const THREAD_KEEP_ALIVE: Duration = Duration::from_millis(250);

fn main() -> ExitCode {
    if cfg!(target_feature = "crt-static") {
        configure_static_nss();
    }
    allocator::configure();
    // The DNS server and other helpers run from this binary, and so do the shims if `swarm-shim` is
    // missing. They must be single-threaded, so dispatch to them before anything else starts.
    if let Some(code) = reexecuted() {
        return code;
    }
    let args = Args::parse();
    if args.feature_level {
        print!("{}", level::line());
        return ExitCode::SUCCESS;
    }
    let filter = match configured_filter() {
        Ok(filter) => filter,
        // A mistake in the settings must not keep a host from stopping its containers.
        Err(_) if args.down || args.shutdown => None,
        Err(error) => {
            eprintln!(
                "swarmd: RUST_LOG is invalid: {error}; set it to a filter such as \"info\", or unset it"
            );
            return ExitCode::FAILURE;
        }
    };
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
    start_log(&args, filter);
    #[cfg(feature = "bug-injection")]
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
            let message = format!("swarmd: {error:#}");
            let _ = writeln!(std::io::stderr(), "{}", swarm_text::secrets::mask(&message));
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

fn start_log(args: &Args, filter: Option<EnvFilter>) {
    let filter = filter.unwrap_or_else(|| EnvFilter::new(log_filter::expand(DEFAULT_LOG_FILTER)));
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
    let file = match File::load(&args.config) {
        // A mistake in the settings must not keep a host from stopping its containers.
        Err(error) if args.down || args.shutdown => {
            tracing::warn!("continuing with the default settings: {error:#}");
            File::default()
        }
        loaded => loaded?,
    };
    if !nix::unistd::geteuid().is_root() {
        anyhow::bail!("swarmd must run as root to create namespaces, mounts and links");
    }
    // File modes in images and containers must not depend on the inherited umask.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    swarm_tls::install_provider();
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(cores.min(WORKERS_MAX))
        .thread_keep_alive(THREAD_KEEP_ALIVE)
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    runtime.spawn(allocator::keep_trimmed());
    let result = runtime.block_on(async {
        match process.role.clone() {
            ProcessRole::Supervisor(trial) => {
                prepare_downgrade(&process, &trial).await;
                process.supervise(trial).await
            }
            ProcessRole::Node | ProcessRole::Candidate(_) => serve(args, file, process).await,
        }
    });
    runtime.shutdown_timeout(EXIT_WAIT);
    result
}

/// Runs the helper, such as the DNS server, that this process was started for, if any.
fn reexecuted() -> Option<ExitCode> {
    swarm_runtime::reexec().or_else(swarm_network::reexec)
}

/// Parses `RUST_LOG`, if it is set.
fn configured_filter() -> Result<Option<EnvFilter>> {
    let Some(filter) = std::env::var_os(EnvFilter::DEFAULT_ENV) else {
        return Ok(None);
    };
    let filter = filter.to_str().context("it is not UTF-8")?;
    Ok(Some(
        EnvFilter::builder().parse(log_filter::expand(filter))?,
    ))
}
