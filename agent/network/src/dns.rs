//! The embedded DNS server for containers.
//!
//! One helper process per node (`swarmd names`, [`helper_main`]) holds a UDP and a TCP socket in
//! each sandbox, and answers from the records that the agent sends it ([`client`]). It runs in its
//! own session and keeps its records, so DNS works while the agent is down, restarting or being
//! upgraded. It exits when no agent is connected and no sandbox is left.

pub(super) mod answer;
pub(super) mod client;
mod error;
mod forward;
mod handover;
mod recent_answers;
pub mod resolvconf;
mod searches;
mod server;
pub(super) mod table;
pub(super) mod upstream;
pub(super) mod wire;

use std::ffi::OsString;
use std::os::fd::RawFd;
use std::path::PathBuf;

use handover::Inherited;

use self::error::StartError;

/// Arguments of the helper.
#[derive(Debug, PartialEq, Eq)]
struct Args {
    run_dir: PathBuf,
    resolv_conf: PathBuf,
    /// Socket descriptors inherited from the DNS server that this process replaces.
    sockets: Vec<RawFd>,
}

fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Args, StartError> {
    let (mut run_dir, mut resolv_conf, mut sockets) = (None, None, Vec::new());
    let mut args = args.into_iter();
    while let Some(flag) = args.next() {
        let value = args.next().map(PathBuf::from);
        match (flag.to_str(), value) {
            (Some("--run-dir"), Some(value)) => run_dir = Some(value),
            (Some("--resolv-conf"), Some(value)) => resolv_conf = Some(value),
            (Some("--socket"), Some(value)) => {
                let number = value.to_str().and_then(|text| text.parse().ok());
                sockets.push(number.ok_or(StartError::InvalidSocket)?);
            }
            _ => return Err(StartError::UnexpectedArgument(flag)),
        }
    }
    match (run_dir, resolv_conf) {
        (Some(run_dir), Some(resolv_conf)) => Ok(Args {
            run_dir,
            resolv_conf,
            sockets,
        }),
        _ => Err(StartError::MissingArgument),
    }
}

/// Runs the DNS server as the process's main function. `args` are the arguments after `names`.
/// If standard input is a socket, it is the first agent connection.
///
/// # Errors
/// Fails if the arguments are invalid or the control socket cannot be opened.
pub(super) fn helper_main(args: impl IntoIterator<Item = OsString>) -> Result<(), StartError> {
    let args = parse(args)?;
    // SAFETY: the agent passed these descriptors to this process, and nothing has used them yet.
    let inherited = unsafe { Inherited::from_raw_fds(&args.sockets) };
    let inherited = inherited.map_err(StartError::Inherit)?;
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(StartError::Runtime)?
        .block_on(server::run(args.run_dir, args.resolv_conf, inherited))
}
