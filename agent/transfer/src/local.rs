//! Runs both sides of a pass on one node.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread;

use crate::control::Control;
use crate::error::{Context, Error};
use crate::receive::receive_for;
use crate::send::send_for;
use crate::wire::{Lifetime, Mode, Pass};

/// Runs one pass from the tree at `from` to the directory `to`. `scratch` and `progress` are as in
/// [`receive`](crate::receive()). Returns only when nothing writes to the copy any more.
///
/// # Errors
/// Fails like a pass between nodes, and with [`Error::Connection`] if `control` has stopped it.
pub fn copy(
    from: &Path,
    to: &Path,
    scratch: &Path,
    mode: Mode,
    lifetime: Lifetime,
    control: &Control,
    progress: &(dyn Fn(u64, u64) + Sync),
) -> Result<Pass, Error> {
    let (near, far) = UnixStream::pair().on("open a socket to copy", b"")?;
    // Each side owns its socket, so that its end also ends the other side.
    let send = move || {
        let stream = Controlled(&near, control);
        send_for(lifetime, from, mode, stream, stream)
    };
    thread::scope(move |scope| {
        let builder = thread::Builder::new().name("transfer".into());
        let sending = builder
            .spawn_scoped(scope, send)
            .on("start a thread to copy", b"")?;
        let received = receive_for(lifetime, to, scratch, &far, &far, progress);
        drop(far);
        let sent = sending.join();
        let sent = sent.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        match (sent, received) {
            (Ok(_), Ok((_, pass))) => Ok(pass),
            // One side's failure may appear as a closed connection on the other.
            (Err(err), Ok(_) | Err(Error::Connection(_))) | (_, Err(err)) => Err(err),
        }
    })
}

/// A stream whose traffic counts as work, and that breaks when the copy is stopped.
#[derive(Clone, Copy)]
struct Controlled<'a>(&'a UnixStream, &'a Control);

impl Read for Controlled<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.0.read(buffer)?;
        self.1.advance(len as u64).map(|()| len)
    }
}

impl Write for Controlled<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.1.advance(bytes.len() as u64)?;
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
