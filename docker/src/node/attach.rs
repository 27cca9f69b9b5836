//! Relays the streams of `attach` and `exec` between a client and a container process.

use bytes::{Bytes, BytesMut};
use swarm_docker_api::engine::exec::parse_detach_keys;
use swarm_node_client::half_closed::HalfClose;
use swarm_runtime::{ExecInput, ExecOutput, ExecSession};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;

use crate::hijack::{Channel, Io, MULTIPLEXED, MULTIPLEXED_SINCE, RAW, frame};
use crate::response::ApiError;
use crate::version::ApiVersion;

/// Maximum bytes of input forwarded at once.
const CHUNK_MAX: usize = 64 << 10;

/// The streams to relay between a client and a process.
#[derive(Clone, Debug)]
pub(super) struct Streams {
    pub tty: bool,
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    /// Key sequence that detaches and leaves the process running; empty without a TTY.
    pub detach_keys: Vec<u8>,
}

impl Streams {
    pub fn content_type(&self, version: ApiVersion) -> &'static str {
        if !self.tty && version >= MULTIPLEXED_SINCE {
            MULTIPLEXED
        } else {
            RAW
        }
    }

    /// Encodes output for the client. Returns `None` if the channel was not requested.
    pub fn written(&self, channel: Channel, data: &Bytes) -> Option<Bytes> {
        let wanted = match channel {
            Channel::Stdout => self.stdout,
            Channel::Stderr => self.stderr,
        };
        wanted.then(|| {
            if self.tty {
                data.clone()
            } else {
                frame(channel, data)
            }
        })
    }
}

/// Parses the detach keys of a request into terminal bytes.
pub(super) fn detach_keys(text: &str) -> Result<Vec<u8>, ApiError> {
    let keys = parse_detach_keys(text);
    keys.ok_or_else(|| ApiError::bad_request(format!("Invalid detach keys ({text}) provided")))
}

/// Detects the detach key sequence in input, even if it is split across reads.
struct DetachDetector {
    keys: Vec<u8>,
    seen: usize,
}

impl DetachDetector {
    /// Returns the input to forward to the process, and whether the user has detached.
    fn pass(&mut self, typed: &[u8]) -> (Bytes, bool) {
        if self.keys.is_empty() {
            return (Bytes::copy_from_slice(typed), false);
        }
        let mut passed = BytesMut::with_capacity(typed.len());
        for &byte in typed {
            if byte == self.keys[self.seen] {
                self.seen += 1;
                if self.seen == self.keys.len() {
                    return (passed.freeze(), true);
                }
                continue;
            }
            // The detach sequence did not match, so forward the bytes buffered so far.
            passed.extend_from_slice(&self.keys[..self.seen]);
            self.seen = usize::from(byte == self.keys[0]);
            if self.seen == 0 {
                passed.extend_from_slice(&[byte]);
            }
        }
        (passed.freeze(), false)
    }
}

/// Relays both directions until the process exits, the client disconnects or the user detaches.
pub(super) async fn pass(client: Box<dyn Io>, session: ExecSession, streams: Streams) {
    let (mut reader, mut writer) = tokio::io::split(client);
    let ExecSession {
        input, mut output, ..
    } = session;
    let escape = DetachDetector {
        keys: streams.detach_keys.clone(),
        seen: 0,
    };
    let half_close = HalfClose::default();
    let typing = async {
        match relay_input(&mut reader, &input, escape, streams.stdin).await {
            InputEnd::Detached => return,
            // The process may read piped data long after its sender has left.
            InputEnd::Closed { has_data: true } if !streams.tty => {}
            InputEnd::Closed { .. } => half_close.set(),
        }
        // Keep relaying output after the input ends.
        std::future::pending::<()>().await;
    };
    let showing = async {
        while let Ok(Some(next)) = half_close.unless_gone(&mut writer, output.recv()).await {
            let written = match &next {
                ExecOutput::Stdout(data) => streams.written(Channel::Stdout, data),
                ExecOutput::Stderr(data) => streams.written(Channel::Stderr, data),
                ExecOutput::Exit(_) => break,
            };
            if let Some(written) = written
                && (writer.write_all(&written).await.is_err() || writer.flush().await.is_err())
            {
                return;
            }
        }
        let _ = writer.shutdown().await;
    };
    tokio::select! {
        () = typing => {}
        () = showing => {}
    }
}

enum InputEnd {
    Detached,
    Closed { has_data: bool },
}

/// Forwards the client's input until it ends.
async fn relay_input(
    reader: &mut (impl tokio::io::AsyncRead + Unpin),
    input: &mpsc::Sender<ExecInput>,
    mut escape: DetachDetector,
    wanted: bool,
) -> InputEnd {
    let (mut piece, mut has_data) = (vec![0; CHUNK_MAX], false);
    loop {
        match reader.read(&mut piece).await {
            Ok(0) | Err(_) => {
                if wanted {
                    let _ = input.send(ExecInput::Close).await;
                }
                return InputEnd::Closed { has_data };
            }
            Ok(_) if !wanted => {}
            Ok(length) => {
                has_data = true;
                let (passed, left) = escape.pass(&piece[..length]);
                if !passed.is_empty() && input.send(ExecInput::Stdin(passed)).await.is_err() {
                    // The process closed its stdin. The session continues until the output ends.
                    return InputEnd::Closed { has_data };
                }
                if left {
                    return InputEnd::Detached;
                }
            }
        }
    }
}

#[cfg(feature = "testing")]
pub mod fuzzing;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detach_keys_are_parsed() {
        assert_eq!(detach_keys("").unwrap(), [16, 17]);
        assert_eq!(detach_keys("ctrl-a,x,ctrl-[").unwrap(), [1, b'x', 27]);
        assert!(detach_keys("ctrl-").is_err());
        assert!(detach_keys("shift-a").is_err());
    }

    #[test]
    fn detach_keys_are_detected_across_reads_and_other_input_passes() {
        let mut escape = DetachDetector {
            keys: vec![16, 17],
            seen: 0,
        };
        assert_eq!(escape.pass(b"ab\x10"), (Bytes::from("ab"), false));
        assert_eq!(escape.pass(b"c\x10\x10"), (Bytes::from("\x10c\x10"), false));
        assert_eq!(escape.pass(b"\x11rest"), (Bytes::new(), true));
        let mut none = DetachDetector {
            keys: Vec::new(),
            seen: 0,
        };
        assert_eq!(none.pass(b"\x10\x11"), (Bytes::from("\x10\x11"), false));
    }

    fn session() -> (
        ExecSession,
        mpsc::Receiver<ExecInput>,
        mpsc::Sender<ExecOutput>,
    ) {
        let (input, typed) = mpsc::channel(4);
        let (emitted, output) = mpsc::channel(4);
        let session = ExecSession {
            pid: 1,
            input,
            output,
        };
        (session, typed, emitted)
    }

    fn streams(tty: bool) -> Streams {
        Streams {
            tty,
            stdin: true,
            stdout: true,
            stderr: true,
            detach_keys: Vec::new(),
        }
    }

    #[tokio::test]
    async fn a_client_that_ends_its_input_still_gets_all_output() {
        let (session, mut typed, emitted) = session();
        let (mut client, ours) = tokio::io::duplex(1024);
        let passing = tokio::spawn(pass(Box::new(ours), session, streams(false)));
        client.write_all(b"in").await.unwrap();
        client.shutdown().await.unwrap();
        assert!(matches!(typed.recv().await, Some(ExecInput::Stdin(data)) if data == "in"));
        assert!(matches!(typed.recv().await, Some(ExecInput::Close)));
        emitted
            .send(ExecOutput::Stderr("out".into()))
            .await
            .unwrap();
        emitted.send(ExecOutput::Exit(0)).await.unwrap();
        let mut all = Vec::new();
        client.read_to_end(&mut all).await.unwrap();
        assert_eq!(all, b"\x02\0\0\0\0\0\0\x03out");
        passing.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_session_ends_with_its_client_unless_piped_data_could_be_lost() {
        for (tty, data, ends) in [
            (false, "", true),
            (true, "ls", true),
            (false, "rows", false),
        ] {
            let (session, _typed, _emitted) = session();
            let (mut client, ours) = tokio::io::duplex(1024);
            let passing = tokio::spawn(pass(Box::new(ours), session, streams(tty)));
            let wait = || tokio::time::sleep(std::time::Duration::from_mins(1));
            client.write_all(data.as_bytes()).await.unwrap();
            client.shutdown().await.unwrap();
            wait().await;
            assert!(!passing.is_finished());
            drop(client);
            wait().await;
            assert_eq!(passing.is_finished(), ends);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_prompt_does_not_stay_in_the_buffer_of_a_connection() {
        let (session, _typed, emitted) = session();
        let (mut client, ours) = tokio::io::duplex(1024);
        let buffered = tokio::io::BufWriter::new(ours);
        tokio::spawn(pass(Box::new(buffered), session, streams(true)));
        emitted.send(ExecOutput::Stdout("$".into())).await.unwrap();
        let shown = tokio::time::timeout(std::time::Duration::from_mins(1), client.read_u8());
        assert_eq!(shown.await.unwrap().unwrap(), b'$');
    }
}
