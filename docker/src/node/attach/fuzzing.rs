//! Fuzzes attached streams with arbitrary chunk boundaries. See [`crate::fuzzing`].

use super::*;

/// Buffer size between client and server, small enough to cause backpressure.
const BUFFER: usize = 48;
/// The detach key sequence.
const KEYS: &[u8] = b"\x10\x11";

/// The client's input chunks and the process's output chunks, in order.
#[derive(Default)]
struct Script {
    typed: Vec<Bytes>,
    emitted: Vec<(Channel, Bytes)>,
}

impl Script {
    /// Parses chunks, each preceded by a byte that gives its stream and length.
    fn parse(mut data: &[u8]) -> Self {
        let mut script = Self::default();
        while let Some((head, rest)) = data.split_first() {
            let (piece, rest) = rest.split_at(usize::from(head >> 2).min(rest.len()));
            let piece = Bytes::copy_from_slice(piece);
            match head & 3 {
                0 => script.emitted.push((Channel::Stdout, piece)),
                1 => script.emitted.push((Channel::Stderr, piece)),
                _ => script.typed.push(piece),
            }
            data = rest;
        }
        script
    }
}

/// Checks that a process and a client each receive all of the other's data in order, however it is
/// chunked, and that output continues after input ends. The first byte selects the streams.
pub fn docker_stream(data: &[u8]) {
    let Some((flags, rest)) = data.split_first() else {
        return;
    };
    let is = |bit: u8| flags & (1 << bit) != 0;
    let streams = Streams {
        tty: is(0),
        stdin: is(1),
        stdout: is(2),
        stderr: is(3),
        detach_keys: if is(4) { KEYS.to_vec() } else { Vec::new() },
    };
    let script = Script::parse(rest);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build();
    let runtime = runtime.expect("a runtime can be made");
    let (received, taken) = runtime.block_on(play(&script, streams.clone()));

    let mut escape = DetachDetector {
        keys: streams.detach_keys.clone(),
        seen: 0,
    };
    let (typed, left) = escape.pass(&script.typed.concat());
    if streams.stdin {
        assert_eq!(taken, typed);
    } else {
        assert!(taken.is_empty());
    }
    // A client that detaches may miss the end of the output.
    let complete = !(left && streams.stdin);
    let wanted = script.emitted.iter().filter(|(channel, _)| match channel {
        Channel::Stdout => streams.stdout,
        Channel::Stderr => streams.stderr,
    });
    if streams.tty {
        let wanted: Vec<u8> = wanted.flat_map(|(_, piece)| piece.to_vec()).collect();
        assert!(wanted.starts_with(&received));
        assert!(!complete || wanted.len() == received.len());
    } else {
        let wanted: Vec<_> = wanted.cloned().collect();
        let whole = whole_frames(&received);
        let shown = unframed(&received[..whole]);
        assert!(wanted.starts_with(&shown));
        assert!(!complete || (wanted.len(), received.len()) == (shown.len(), whole));
    }
}

/// Runs the script. Returns the bytes received by the client and by the process.
async fn play(script: &Script, streams: Streams) -> (Vec<u8>, Vec<u8>) {
    let (client, ours) = tokio::io::duplex(BUFFER);
    let (mut reader, mut writer) = tokio::io::split(client);
    let (input, mut typed) = mpsc::channel(1);
    let (emitted, output) = mpsc::channel(1);
    let session = ExecSession {
        pid: 1,
        input,
        output,
    };
    let stdin = streams.stdin;
    let typing = async {
        for piece in &script.typed {
            // The stream may be closed because the client detached or the process exited.
            if writer.write_all(piece).await.is_err() {
                return;
            }
        }
        let _ = writer.shutdown().await;
    };
    let reading = async {
        let mut all = Vec::new();
        reader
            .read_to_end(&mut all)
            .await
            .expect("pipes in memory do not fail");
        all
    };
    let (closed, input_ended) = tokio::sync::oneshot::channel::<()>();
    let taking = async {
        let (mut all, mut closed) = (Vec::new(), Some(closed));
        while let Some(next) = typed.recv().await {
            match next {
                ExecInput::Stdin(data) => all.extend_from_slice(&data),
                ExecInput::Close => drop(closed.take()),
                ExecInput::Resize(..) => unreachable!("the script never resizes"),
            }
        }
        all
    };
    let emitting = async move {
        for (channel, piece) in &script.emitted {
            let piece = match channel {
                Channel::Stdout => ExecOutput::Stdout(piece.clone()),
                Channel::Stderr => ExecOutput::Stderr(piece.clone()),
            };
            if emitted.send(piece).await.is_err() {
                return;
            }
        }
        // Like `cat`, exit only after the input ends.
        if stdin {
            let _ = input_ended.await;
        }
        let _ = emitted.send(ExecOutput::Exit(0)).await;
    };
    let passing = pass(Box::new(ours), session, streams);
    let ((), (), received, taken, ()) = tokio::join!(passing, typing, reading, taking, emitting);
    (received, taken)
}

/// Returns the total length of the complete frames at the start of `data`.
fn whole_frames(data: &[u8]) -> usize {
    let mut at = 0;
    while let Some(head) = data.get(at..at + 8) {
        let length = u32::from_be_bytes([head[4], head[5], head[6], head[7]]) as usize;
        if at + 8 + length > data.len() {
            break;
        }
        at += 8 + length;
    }
    at
}

/// Decodes frames as a client does.
fn unframed(mut data: &[u8]) -> Vec<(Channel, Bytes)> {
    let mut all = Vec::new();
    while !data.is_empty() {
        let (head, rest) = data.split_at(8);
        let channel = match head[..4] {
            [1, 0, 0, 0] => Channel::Stdout,
            [2, 0, 0, 0] => Channel::Stderr,
            _ => panic!("no frame begins with {head:?}"),
        };
        let length = u32::from_be_bytes([head[4], head[5], head[6], head[7]]);
        let (piece, rest) = rest.split_at(length as usize);
        all.push((channel, Bytes::copy_from_slice(piece)));
        data = rest;
    }
    all
}

/// Valid inputs.
pub mod seeds {
    /// Returns seeds for [`super::docker_stream`].
    #[must_use]
    pub fn docker_stream() -> Vec<Vec<u8>> {
        let piece = |whose: u8, text: &[u8]| [&[whose | (text.len() as u8) << 2], text].concat();
        let talk = [
            piece(0, b"prompt$ "),
            piece(2, b"ls\r"),
            piece(1, b"no such file\n"),
            piece(2, b"\x10x\x10"),
            piece(2, b"\x11"),
            piece(0, &[b'x'; 60]),
        ]
        .concat();
        [0b0_1110, 0b1_1111, 0b0_0100, 0b1_0111]
            .map(|flags| [&[flags], talk.as_slice()].concat())
            .to_vec()
    }
}
