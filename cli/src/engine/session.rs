//! An attach or exec session: relays input, output, terminal size and signals between the CLI and
//! a process in a container, and detects the detach keys.

use std::cell::Cell;
use std::pin::pin;

use bytes::{Buf as _, BytesMut};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use swarm_docker_api::engine::exec::parse_detach_keys;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::{ApiRequest, Engine};
use crate::failure::{Failure, Result};
use crate::terminal::{self, Chunk, Raw, Writer};

/// The settings of a session.
#[derive(Clone, Debug, Default)]
pub struct SessionOptions {
    /// The process has a TTY, so its output is a single unframed stream.
    pub tty: bool,
    /// Whether to forward standard input to the process.
    pub input: bool,
    /// The detach key sequence; empty for Ctrl-P, Ctrl-Q.
    pub detach_keys: String,
    /// The path segments of the API endpoint that resizes the TTY.
    pub resize: Vec<String>,
    /// The container to forward signals to, if any.
    pub signals_to: Option<String>,
}

/// The reason that a session ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The output stream was closed.
    Closed,
    /// The user detached; the process keeps running.
    Detached,
}

type Connection = TokioIo<Upgraded>;

/// Relays data in both directions until the output ends.
pub async fn relay(
    engine: &Engine,
    connection: Connection,
    options: &SessionOptions,
) -> Result<End> {
    let (reader, sender) = tokio::io::split(connection);
    let terminal = options.tty && options.input;
    // Enter raw mode only now, so that Ctrl-C can still interrupt the connection setup.
    let raw = terminal.then(Raw::enter).flatten();
    let mut signals = Signals::watch(options, raw.is_some())?;
    let mut resized = signal(SignalKind::window_change()).map_err(signal_error)?;
    let left = Cell::new(false);
    let mut typing = pin!(forward_input(sender, options, &left));
    let mut showing = pin!(show(reader, options.tty));
    resize(engine, options).await;
    // A resize queues behind the input, which the process may not read until its output is shown.
    let mut resizing = pin!(async {
        while resized.recv().await.is_some() {
            resize(engine, options).await;
        }
        std::future::pending::<std::convert::Infallible>().await
    });
    loop {
        tokio::select! {
            shown = &mut showing => {
                shown?;
                break;
            }
            never = &mut typing => match never {},
            never = &mut resizing => match never {},
            name = signals.next() => match &options.signals_to {
                Some(container) if raw.is_none() => {
                    let kill = ApiRequest::post(&["containers", container, "kill"]).with("signal", name.0);
                    // The container may already have exited.
                    let _ = engine.call(kill).await;
                }
                _ => return Err(Failure::Exit(128 + name.1)),
            },
        }
    }
    Ok(if left.get() {
        End::Detached
    } else {
        End::Closed
    })
}

async fn resize(engine: &Engine, options: &SessionOptions) {
    if options.tty
        && !options.resize.is_empty()
        && let Some((rows, columns)) = terminal::size()
    {
        let path: Vec<&str> = options.resize.iter().map(String::as_str).collect();
        let call = ApiRequest::post(&path)
            .with("h", &rows.to_string())
            .with("w", &columns.to_string());
        // Ignore errors: the resize fails if the process has just exited.
        let _ = engine.call(call).await;
    }
}

/// Forwards standard input. Never returns, because output may continue after the input ends.
async fn forward_input(
    mut sender: WriteHalf<Connection>,
    options: &SessionOptions,
    left: &Cell<bool>,
) -> std::convert::Infallible {
    if options.input {
        let mut typed = terminal::input();
        let mut keys = DetachKeys::of(if options.tty {
            &options.detach_keys
        } else {
            "none"
        });
        while let Some(chunk) = typed.recv().await {
            if keys.detect(&chunk) {
                left.set(true);
            }
            if sender.write_all(&chunk).await.is_err() || sender.flush().await.is_err() {
                break;
            }
        }
    }
    let _ = sender.shutdown().await;
    std::future::pending().await
}

async fn show(mut reader: ReadHalf<Connection>, tty: bool) -> Result {
    let mut writer = Writer::start();
    let mut frames = Frames::new(!tty);
    loop {
        let read = tokio::select! {
            read = reader.read_buf(&mut frames.read) => read,
            failure = writer.failed() => return Err(failure),
        };
        // Treat a lost connection as the end of output; the caller then queries the exit status.
        if matches!(read, Ok(0) | Err(_)) {
            return writer.finish().await;
        }
        while let Some(chunk) = frames.next() {
            if !writer.put(chunk).await {
                return Err(writer.failed().await);
            }
        }
    }
}

/// Demultiplexes Docker's output stream, where an 8-byte header gives each frame's stream and size.
pub struct Frames {
    /// Bytes received but not yet decoded.
    pub read: BytesMut,
    framed: bool,
    /// The stream of the current frame.
    stream: u8,
    left: usize,
}

impl Frames {
    /// Creates a decoder. If `framed` is false, all bytes are standard output.
    pub fn new(framed: bool) -> Self {
        Self {
            read: BytesMut::with_capacity(64 << 10),
            framed,
            stream: 0,
            left: 0,
        }
    }

    /// Returns whether the last chunk ended a frame. Always true for an unframed (TTY) stream.
    pub fn at_frame_boundary(&self) -> bool {
        self.left == 0
    }

    /// Returns whether the last chunk is an error message of the daemon rather than output.
    pub fn is_error(&self) -> bool {
        self.stream == 3
    }

    /// Returns the next chunk, which may be only part of a frame.
    pub fn next(&mut self) -> Option<Chunk> {
        if !self.framed {
            let data = self.read.split().freeze();
            return (!data.is_empty()).then_some(Chunk {
                stderr: false,
                data,
            });
        }
        while self.left == 0 {
            if self.read.len() < 8 {
                return None;
            }
            self.stream = self.read[0];
            self.read.advance(4);
            self.left = self.read.get_u32() as usize;
        }
        let length = self.left.min(self.read.len());
        if length == 0 {
            return None;
        }
        self.left -= length;
        Some(Chunk {
            stderr: self.stream == 2,
            data: self.read.split_to(length).freeze(),
        })
    }
}

/// Detects the detach key sequence in the input. The keys are still forwarded: the daemon detects
/// them too, and then closes the stream.
struct DetachKeys {
    keys: Vec<u8>,
    seen: usize,
}

impl DetachKeys {
    fn of(text: &str) -> Self {
        // An invalid sequence needs no error here, because the daemon rejects it.
        Self {
            keys: parse_detach_keys(text).unwrap_or_default(),
            seen: 0,
        }
    }

    fn detect(&mut self, typed: &[u8]) -> bool {
        for byte in typed {
            let Some(next) = self.keys.get(self.seen) else {
                return false;
            };
            self.seen = if byte == next {
                self.seen + 1
            } else {
                usize::from(self.keys.first() == Some(byte))
            };
            if self.seen == self.keys.len() {
                self.seen = 0;
                return true;
            }
        }
        false
    }
}

/// The signals that the CLI catches, either to forward them or to restore the terminal on exit.
struct Signals(Vec<(Signal, (&'static str, u8))>);

impl Signals {
    fn watch(options: &SessionOptions, raw: bool) -> Result<Self> {
        let ending = [
            (SignalKind::terminate(), ("TERM", 15)),
            (SignalKind::hangup(), ("HUP", 1)),
        ];
        let others = [
            (SignalKind::interrupt(), ("INT", 2)),
            (SignalKind::quit(), ("QUIT", 3)),
            (SignalKind::user_defined1(), ("USR1", 10)),
            (SignalKind::user_defined2(), ("USR2", 12)),
            (SignalKind::alarm(), ("ALRM", 14)),
        ];
        let proxied = options.signals_to.is_some() && !raw;
        let wanted = ending.into_iter().filter(|_| raw || proxied);
        let wanted = wanted.chain(others.into_iter().filter(|_| proxied));
        let watched = wanted.map(|(kind, name)| Ok((signal(kind)?, name)));
        let watched: std::io::Result<Vec<_>> = watched.collect();
        watched.map(Self).map_err(signal_error)
    }

    async fn next(&mut self) -> (&'static str, u8) {
        std::future::poll_fn(|cx| {
            for (signal, name) in &mut self.0 {
                if signal.poll_recv(cx).is_ready() {
                    return std::task::Poll::Ready(*name);
                }
            }
            std::task::Poll::Pending
        })
        .await
    }
}

fn signal_error(error: std::io::Error) -> Failure {
    format!("cannot watch for signals: {error}").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_decoded_at_any_read_size() {
        let sent = b"\x01\0\0\0\0\0\0\x03abc\x02\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\x02de";
        for step in 1..sent.len() {
            let mut frames = Frames::new(true);
            let (mut out, mut err) = (Vec::new(), Vec::new());
            for bytes in sent.chunks(step) {
                frames.read.extend_from_slice(bytes);
                while let Some(chunk) = frames.next() {
                    let stream = if chunk.stderr { &mut err } else { &mut out };
                    stream.extend_from_slice(&chunk.data);
                }
            }
            assert_eq!((&out[..], &err[..]), (&b"abc"[..], &b"de"[..]), "{step}");
        }
    }

    #[test]
    fn detach_keys_are_detected_across_reads() {
        let mut keys = DetachKeys::of("");
        assert!(!keys.detect(b"a\x10"));
        assert!(keys.detect(b"\x11"));
        assert!(!keys.detect(b"\x10x\x11"));
        assert!(keys.detect(b"\x10\x10\x11"));
        assert!(DetachKeys::of("ctrl-a,d").detect(b"x\x01d"));
        assert!(!DetachKeys::of("none").detect(b"\x10\x11none"));
    }
}
