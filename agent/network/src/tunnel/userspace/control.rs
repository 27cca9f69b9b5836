//! The helper's control socket. Each connection sends one [`Change`] and receives one [`State`] or
//! an error, as JSON. Never blocks, so a stalled `swarmd` does not delay packets.

use std::io::{self, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::net::{UnixListener, UnixStream};

use nix::poll::{PollFd, PollFlags};

use crate::tunnel::device::{Change, State};

/// Serves one connection at a time.
#[derive(Debug)]
pub struct Control {
    listener: UnixListener,
    connection: Option<(UnixStream, Step)>,
}

#[derive(Debug)]
enum Step {
    /// The part of the request that has arrived.
    Reading(Vec<u8>),
    /// The part of the response that has not been sent.
    Writing(Vec<u8>),
}

impl Control {
    /// Takes over a listening socket.
    pub fn new(listener: UnixListener) -> io::Result<Self> {
        // Listen again, so that clients see this process's PID in the peer credentials.
        rustix::net::listen(&listener, 4)?;
        listener.set_nonblocking(true)?;
        Ok(Self {
            listener,
            connection: None,
        })
    }

    /// Returns the event after which [`Self::advance`] can make progress.
    pub fn interest(&self) -> PollFd<'_> {
        match &self.connection {
            None => PollFd::new(self.listener.as_fd(), PollFlags::POLLIN),
            Some((stream, Step::Reading(_))) => PollFd::new(stream.as_fd(), PollFlags::POLLIN),
            Some((stream, Step::Writing(_))) => PollFd::new(stream.as_fd(), PollFlags::POLLOUT),
        }
    }

    /// Does the I/O that is possible without waiting. Calls `apply` once a request is complete.
    pub fn advance(&mut self, apply: impl FnOnce(Change) -> io::Result<State>) {
        let result = self.serve(apply);
        if !result.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            self.connection = None;
        }
    }

    fn serve(&mut self, apply: impl FnOnce(Change) -> io::Result<State>) -> io::Result<()> {
        let (stream, step) = match &mut self.connection {
            Some(connection) => connection,
            none => {
                let (stream, _) = self.listener.accept()?;
                stream.set_nonblocking(true)?;
                none.insert((stream, Step::Reading(Vec::new())))
            }
        };
        if let Step::Reading(request) = step {
            stream.read_to_end(request)?;
            let change = serde_json::from_slice(request).map_err(io::Error::from);
            let response = change.and_then(apply).map_err(|error| error.to_string());
            *step = Step::Writing(serde_json::to_vec(&response)?);
        }
        while let Step::Writing(response) = step
            && !response.is_empty()
        {
            let written = stream.write(response)?;
            response.drain(..written);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::Shutdown;

    use super::*;

    #[test]
    fn a_request_that_arrives_in_parts_does_not_block() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let mut control = Control::new(UnixListener::bind(&path).unwrap()).unwrap();
        let request = serde_json::to_vec(&Change::default()).unwrap();
        let mut client = UnixStream::connect(&path).unwrap();
        for part in request.chunks(10) {
            control.advance(|_| panic!("the request is incomplete"));
            client.write_all(part).unwrap();
        }
        client.shutdown(Shutdown::Write).unwrap();
        control.advance(|_| Err(io::Error::other("refused")));
        assert_eq!(io::read_to_string(client).unwrap(), r#"{"Err":"refused"}"#);
    }
}
