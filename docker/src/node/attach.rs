//! Streams of processes in containers: `attach`, `exec`.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::StatusCode;
use serde_json::{Value, json};
use swarm_agent::containers::NewExec;
use swarm_agent::runtime::{ExecConfig, ExecInput, ExecOutput, ExecSession};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;

use super::containers;
use super::input::{Exec, ExecStart};
use crate::answer::{self, Refusal, Reply, ok};
use crate::call::{Call, read};
use crate::hijack::{self, Channel, MULTIPLEXED, RAW, frame};
use crate::nodes::Io;
use crate::version::ApiVersion;

/// Largest piece of input that is passed on at once.
const PIECE: usize = 64 << 10;
/// For a client to read the headers of an answer before its stream begins. From Docker's engine nothing comes earlier.
const AFTER_HEADERS: Duration = Duration::from_millis(5);
/// Since this version the type of the content says whether there are frames.
const SAYS_FRAMES: ApiVersion = ApiVersion(1, 42);

/// What is passed between a client and a process.
#[derive(Clone, Debug)]
struct Streams {
    tty: bool,
    stdin: bool,
    stdout: bool,
    stderr: bool,
    /// Keys with which a person leaves a terminal and lets its process go on; none without a terminal.
    detach_keys: Vec<u8>,
}

impl Streams {
    fn content_type(&self, version: ApiVersion) -> &'static str {
        match !self.tty && version >= SAYS_FRAMES {
            true => MULTIPLEXED,
            false => RAW,
        }
    }

    /// What the client is sent of an output.
    fn written(&self, channel: Channel, data: &Bytes) -> Option<Bytes> {
        let wanted = match channel {
            Channel::Stdout => self.stdout,
            Channel::Stderr => self.stderr,
        };
        wanted.then(|| match self.tty {
            true => data.clone(),
            false => frame(channel, data),
        })
    }
}

/// "ctrl-p,ctrl-q" as bytes of a terminal. An empty text is these two.
fn detach_keys(text: &str) -> Result<Vec<u8>, Refusal> {
    let text = if text.is_empty() {
        "ctrl-p,ctrl-q"
    } else {
        text
    };
    let key = |key: &str| match (key.as_bytes(), key.strip_prefix("ctrl-").map(str::as_bytes)) {
        ([letter], _) => Some(*letter),
        (_, Some([letter @ (b'a'..=b'z' | b'@' | b'[' | b'\\' | b']' | b'^' | b'_')])) => {
            Some(letter.to_ascii_uppercase() & 0x1f)
        }
        _ => None,
    };
    let keys: Option<Vec<u8>> = text.split(',').map(key).collect();
    keys.ok_or_else(|| Refusal::bad(format!("Invalid detach keys ({text}) provided")))
}

/// Finds the keys in what is typed, also when they come one by one.
struct Escape {
    keys: Vec<u8>,
    seen: usize,
}

impl Escape {
    /// What of the input is for the process; `true` if the person has left with it.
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
            // It was something else that began alike.
            passed.extend_from_slice(&self.keys[..self.seen]);
            self.seen = usize::from(byte == self.keys[0]);
            if self.seen == 0 {
                passed.extend_from_slice(&[byte]);
            }
        }
        (passed.freeze(), false)
    }
}

/// Passes on both ways until the process ends, the client has gone, or the person leaves.
async fn pass(client: Box<dyn Io>, session: ExecSession, streams: Streams) {
    let (mut reader, mut writer) = tokio::io::split(client);
    let ExecSession {
        input, mut output, ..
    } = session;
    let escape = Escape {
        keys: streams.detach_keys.clone(),
        seen: 0,
    };
    let stdin = streams.stdin;
    let typing = async move {
        if pass_input(&mut reader, &input, escape, stdin).await {
            return;
        }
        // The end of the input is not that of the output.
        std::future::pending::<()>().await;
    };
    let showing = async {
        while let Some(next) = output.recv().await {
            let written = match &next {
                ExecOutput::Stdout(data) => streams.written(Channel::Stdout, data),
                ExecOutput::Stderr(data) => streams.written(Channel::Stderr, data),
                ExecOutput::Exit(_) => break,
            };
            if let Some(written) = written
                && writer.write_all(&written).await.is_err()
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

/// Passes on what is typed. Returns `true` if the person has left, `false` at the end of the input.
async fn pass_input(
    reader: &mut (impl tokio::io::AsyncRead + Unpin),
    input: &mpsc::Sender<ExecInput>,
    mut escape: Escape,
    wanted: bool,
) -> bool {
    let mut piece = vec![0; PIECE];
    loop {
        match reader.read(&mut piece).await {
            Ok(0) | Err(_) => {
                if wanted {
                    let _ = input.send(ExecInput::Close).await;
                }
                return false;
            }
            Ok(_) if !wanted => {}
            Ok(length) => {
                let (passed, left) = escape.pass(&piece[..length]);
                if !passed.is_empty() && input.send(ExecInput::Stdin(passed)).await.is_err() {
                    // The process takes no more; its output says how it goes on.
                    return false;
                }
                if left {
                    return true;
                }
            }
        }
    }
}

/// `docker attach`, and `docker run` without -d
pub async fn attach(call: Call) -> Reply {
    let reference = call.variable("id").to_owned();
    let own = containers(&call.api)?.clone();
    let view = own.find(&reference)?;
    let query = &call.query;
    let tty = (view.container.spec.as_ref()).is_some_and(|spec| spec.tty);
    let streams = Streams {
        tty,
        stdin: query.flag("stdin"),
        stdout: query.flag("stdout"),
        stderr: query.flag("stderr"),
        detach_keys: match tty {
            true => detach_keys(query.get("detachKeys"))?,
            false => Vec::new(),
        },
    };
    // Joined before the client is told to go on: it then starts the container, and misses nothing.
    let session = match query.flag("stream") {
        true => Some(own.attach(&reference, streams.stdin).await?),
        false => None,
    };
    // After that: what is said in between comes twice, and not never.
    let earlier = match query.flag("logs") {
        true => Some(own.logs(&reference, Default::default()).await?),
        false => None,
    };
    let content_type = streams.content_type(call.version);
    Ok(hijack::stream(
        call,
        content_type,
        move |mut client| async move {
            if let Some(mut lines) = earlier {
                // Clients in Python lose what comes together with the headers.
                tokio::time::sleep(AFTER_HEADERS).await;
                while let Some(Ok(line)) = futures::StreamExt::next(&mut lines).await {
                    let channel = match line.stderr {
                        true => Channel::Stderr,
                        false => Channel::Stdout,
                    };
                    let written = streams.written(channel, &line.data).unwrap_or_default();
                    if client.write_all(&written).await.is_err() {
                        return;
                    }
                }
            }
            match session {
                Some(session) => pass(client, session, streams).await,
                None => drop(client.shutdown().await),
            }
        },
    ))
}

/// Height and width of the client's terminal.
fn size(call: &Call) -> Result<(u16, u16), Refusal> {
    let number = |name: &str| -> Result<u16, Refusal> {
        let text = call.query.get(name);
        text.parse()
            .map_err(|_| Refusal::bad(format!("invalid resize {name}: {text:?}")))
    };
    Ok((number("h")?, number("w")?))
}

/// The terminal of a container has another size now.
pub async fn resize(call: Call) -> Reply {
    let (rows, columns) = size(&call)?;
    let own = containers(&call.api)?;
    own.resize(call.variable("id"), rows, columns).await?;
    Ok(answer::empty(StatusCode::OK))
}

/// Makes a process ready.
pub async fn exec_create(mut call: Call) -> Reply {
    let given = call.value().await?;
    let exec: Exec = read(given.clone())?;
    let command = exec.cmd.0.unwrap_or_default();
    if command.is_empty() {
        return Err(Refusal::bad("No exec command specified"));
    }
    if !exec.detach_keys.is_empty() {
        detach_keys(&exec.detach_keys)?;
    }
    let new = NewExec {
        config: ExecConfig {
            command,
            env: exec.env,
            user: exec.user,
            dir: exec.working_dir,
            tty: exec.tty.then(|| console(exec.console_size.as_deref())),
            privileged: exec.privileged,
            detached: false,
        },
        docker_config: given.to_string(),
    };
    let id = containers(&call.api)?
        .exec_create(call.variable("id"), new)
        .await?;
    Ok(answer::json(StatusCode::CREATED, &json!({"Id": id})))
}

/// Rows and columns; 24 × 80 if they are not known.
fn console(size: Option<&[u16]>) -> (u16, u16) {
    match size {
        Some([rows, columns]) if *rows > 0 && *columns > 0 => (*rows, *columns),
        _ => (24, 80),
    }
}

/// Starts it, and shows what it says.
pub async fn exec_start(mut call: Call) -> Reply {
    let given: ExecStart = call.json().await?;
    let id = call.variable("id").to_owned();
    let own = containers(&call.api)?.clone();
    let exec = own.exec_inspect(&id)?;
    if exec.running || exec.exit_code.is_some() {
        return Err(Refusal::new(
            StatusCode::CONFLICT,
            format!("exec command {id} has already been started"),
        ));
    }
    let size = exec.tty.then(|| console(given.console_size.as_deref()));
    if given.detach {
        let session = own.exec_start(&id, true, size).await?;
        // Its output is read by nobody, and must not hold it up.
        tokio::spawn(async move {
            let ExecSession {
                mut output, input, ..
            } = session;
            let _ = input.send(ExecInput::Close).await;
            while output.recv().await.is_some() {}
        });
        return Ok(answer::empty(StatusCode::OK));
    }
    let asked: Value = serde_json::from_str(&exec.docker_config).unwrap_or_default();
    let asked: Exec = read(asked)?;
    let streams = Streams {
        // Clients say here whether they read frames, and some read them of a terminal, too.
        tty: given.tty,
        stdin: asked.attach_stdin,
        stdout: asked.attach_stdout,
        stderr: asked.attach_stderr,
        detach_keys: match exec.tty {
            true => detach_keys(&asked.detach_keys)?,
            false => Vec::new(),
        },
    };
    let content_type = streams.content_type(call.version);
    Ok(hijack::stream(
        call,
        content_type,
        move |mut client| async move {
            match own.exec_start(&id, false, size).await {
                Ok(session) => pass(client, session, streams).await,
                // Clients have the headers already: they show what comes, and ask for the exit code.
                Err(error) => {
                    let text =
                        Bytes::from(format!("{}\r\n", swarm_text::escape(&error.to_string())));
                    let written = match streams.tty {
                        true => text,
                        false => frame(Channel::Stdout, &text),
                    };
                    let _ = client.write_all(&written).await;
                    let _ = client.shutdown().await;
                }
            }
        },
    ))
}

/// The terminal of such a process has another size now.
pub async fn exec_resize(call: Call) -> Reply {
    let (rows, columns) = size(&call)?;
    let own = containers(&call.api)?;
    own.exec_resize(call.variable("id"), rows, columns).await?;
    Ok(answer::empty(StatusCode::OK))
}

/// What is known of it: clients read the exit code here.
pub async fn exec_inspect(call: Call) -> Reply {
    let exec = containers(&call.api)?.exec_inspect(call.variable("id"))?;
    let asked: Value = serde_json::from_str(&exec.docker_config).unwrap_or_default();
    let asked: Exec = read(asked)?;
    let (program, arguments) = match exec.command.split_first() {
        Some((program, arguments)) => (program.as_str(), arguments),
        None => ("", &[][..]),
    };
    ok(&json!({
        "ID": exec.id,
        "Running": exec.running,
        "ExitCode": exec.exit_code,
        "ProcessConfig": {
            "tty": exec.tty,
            "entrypoint": program,
            "arguments": arguments,
            "privileged": asked.privileged,
            "user": exec.user,
        },
        "OpenStdin": asked.attach_stdin,
        "OpenStderr": asked.attach_stderr,
        "OpenStdout": asked.attach_stdout,
        "CanRemove": exec.exit_code.is_some(),
        "ContainerID": exec.container,
        "DetachKeys": "",
        "Pid": exec.pid,
    }))
}

#[cfg(feature = "fuzzing")]
pub mod fuzzing;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_to_leave_are_read() {
        assert_eq!(detach_keys("").unwrap(), [16, 17]);
        assert_eq!(detach_keys("ctrl-a,x,ctrl-[").unwrap(), [1, b'x', 27]);
        assert!(detach_keys("ctrl-").is_err());
        assert!(detach_keys("shift-a").is_err());
    }

    #[test]
    fn keys_to_leave_are_found_piece_by_piece_and_others_pass() {
        let mut escape = Escape {
            keys: vec![16, 17],
            seen: 0,
        };
        assert_eq!(escape.pass(b"ab\x10"), (Bytes::from("ab"), false));
        assert_eq!(escape.pass(b"c\x10\x10"), (Bytes::from("\x10c\x10"), false));
        assert_eq!(escape.pass(b"\x11rest"), (Bytes::new(), true));
        let mut none = Escape {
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
        let (said, output) = mpsc::channel(4);
        let session = ExecSession {
            pid: 1,
            input,
            output,
        };
        (session, typed, said)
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
        let (session, mut typed, said) = session();
        let (mut client, ours) = tokio::io::duplex(1024);
        let passing = tokio::spawn(pass(Box::new(ours), session, streams(false)));
        client.write_all(b"in").await.unwrap();
        client.shutdown().await.unwrap();
        assert!(matches!(typed.recv().await, Some(ExecInput::Stdin(data)) if data == "in"));
        assert!(matches!(typed.recv().await, Some(ExecInput::Close)));
        said.send(ExecOutput::Stderr("out".into())).await.unwrap();
        said.send(ExecOutput::Exit(0)).await.unwrap();
        let mut all = Vec::new();
        client.read_to_end(&mut all).await.unwrap();
        assert_eq!(all, b"\x02\0\0\0\0\0\0\x03out");
        passing.await.unwrap();
    }
}
