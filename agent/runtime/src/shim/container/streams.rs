//! Connects the container's standard streams to the shim, through pipes or a terminal.

use std::fs::{self, File};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;

use crate::logs::file::Splitter;
use crate::shim::attached::Input;
use crate::shim::engine::Stdio3;
use crate::shim::error::{ShimError, cannot};
use crate::shim::record::ShimConfig;
use crate::shim::stdio::{listen, pipe, receive_terminal, set_nonblocking};

/// One stream of the container's output.
pub(super) struct Output {
    pub file: File,
    pub stderr: bool,
    pub splitter: Splitter,
}

impl Output {
    fn new(file: File, stderr: bool) -> Result<Self, ShimError> {
        set_nonblocking(&file).map_err(cannot("set up the container's output stream"))?;
        let splitter = Splitter::default();
        Ok(Self {
            file,
            stderr,
            splitter,
        })
    }
}

/// The shim's ends of the container's streams.
pub(super) struct Streams {
    pub outputs: Vec<Output>,
    /// `None` if the container has neither input nor a terminal, or its input is closed.
    pub input: Option<Input>,
}

/// The shim's ends of the streams before the container is created.
pub(super) enum Pending {
    Pipes(Streams),
    /// The console socket, on which the OCI runtime sends the terminal's descriptor, and its path.
    Console(UnixListener, PathBuf),
}

/// Creates the streams. Returns the container's ends and the shim's.
pub(super) fn open(config: &ShimConfig) -> Result<(Stdio3, Pending), ShimError> {
    if config.tty {
        let path = config.run_dir.join("console.sock");
        let socket = listen(&path).map_err(cannot("create console socket"))?;
        return Ok((
            Stdio3::Console(path.clone()),
            Pending::Console(socket, path),
        ));
    }
    let (our_stdout, stdout) = pipe().map_err(cannot("create pipe"))?;
    let (our_stderr, stderr) = pipe().map_err(cannot("create pipe"))?;
    let outputs = vec![
        Output::new(our_stdout.into(), false)?,
        Output::new(our_stderr.into(), true)?,
    ];
    let mut input = None;
    let stdin = if config.open_stdin {
        let (stdin, ours) = pipe().map_err(cannot("create pipe"))?;
        set_nonblocking(&ours).map_err(cannot("set up the container's standard input"))?;
        input = Some(Input::new(ours.into(), false, true, config.stdin_once));
        stdin
    } else {
        // Open `/dev/null` for writing too, because some programs write to standard input
        // as if it were a terminal.
        let null = File::options().read(true).write(true).open("/dev/null");
        null.map_err(cannot("open /dev/null"))?.into()
    };
    let stdio = Stdio3::Pipes {
        stdin,
        stdout,
        stderr,
    };
    Ok((stdio, Pending::Pipes(Streams { outputs, input })))
}

impl Pending {
    /// Returns the streams of the created container, receiving its terminal if it has one.
    pub fn connect(self, config: &ShimConfig) -> Result<Streams, ShimError> {
        let (socket, path) = match self {
            Self::Pipes(streams) => return Ok(streams),
            Self::Console(socket, path) => (socket, path),
        };
        let terminal =
            receive_terminal(&socket).map_err(cannot("receive the container's terminal"))?;
        let input = terminal
            .try_clone()
            .map_err(cannot("receive the container's terminal"))?;
        let _ = fs::remove_file(path);
        Ok(Streams {
            outputs: vec![Output::new(terminal, false)?],
            input: Some(Input::new(input, true, config.open_stdin, false)),
        })
    }
}
