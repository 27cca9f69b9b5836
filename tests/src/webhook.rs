//! A receiver of notifications and heartbeats, on the switch.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow};
use nix::sched::{CloneFlags, setns};
use parking_lot::Mutex;
use serde_json::Value;
use swarm_lab::Lab;

const SWITCH: &str = "172.30.99.254";

/// An HTTP server that records JSON messages, and counts the requests without a body.
pub struct Receiver {
    listener: TcpListener,
    received: Arc<Mutex<Received>>,
    /// Its URL, whose path is [`Self::SECRET`].
    pub url: String,
}

#[derive(Default)]
struct Received {
    messages: Vec<Value>,
    heartbeats: usize,
    is_down: bool,
}

impl Receiver {
    /// The path of the URL.
    pub const SECRET: &str = "secret-of-the-webhook";

    /// Starts the server, which ends when it is dropped.
    ///
    /// # Errors
    /// Fails if the lab is not up.
    pub fn start(lab: &Lab) -> Result<Self> {
        let netns = lab.switch_netns()?;
        let bind = thread::Builder::new().spawn(move || -> Result<TcpListener> {
            setns(netns, CloneFlags::CLONE_NEWNET)?;
            Ok(TcpListener::bind((SWITCH, 0))?)
        })?;
        let listener = bind.join().map_err(|_| anyhow!("binding has panicked"))??;
        let received = Arc::new(Mutex::new(Received::default()));
        let (accepting, shared) = (listener.try_clone()?, Arc::clone(&received));
        thread::Builder::new().spawn(move || {
            while let Ok((stream, _)) = accepting.accept() {
                // A manager that is killed leaves its request incomplete.
                let _ = serve(&stream, &shared);
            }
        })?;
        Ok(Self {
            url: format!("http://{}/{}", listener.local_addr()?, Self::SECRET),
            listener,
            received,
        })
    }

    /// Makes the server answer messages with status 503, or accept them again.
    pub fn set_down(&self, is_down: bool) {
        self.received.lock().is_down = is_down;
    }

    /// Returns the accepted messages, oldest first, except those about the machine's own disk.
    #[must_use]
    pub fn messages(&self) -> Vec<Value> {
        let mut messages = self.received.lock().messages.clone();
        messages.retain(|message| message["code"] != "disk-full");
        messages
    }

    /// Returns the number of heartbeats.
    #[must_use]
    pub fn heartbeats(&self) -> usize {
        self.received.lock().heartbeats
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        let _ = rustix::net::shutdown(&self.listener, rustix::net::Shutdown::Both);
    }
}

/// Whether the messages are one notification and its resolution. A manager that dies just after
/// sending a message repeats it.
#[must_use]
pub fn is_one_resolved_problem(messages: &[Value]) -> bool {
    let mut seen: Vec<_> = messages
        .iter()
        .map(|it| (&it["status"], &it["key"]))
        .collect();
    seen.dedup();
    matches!(seen[..], [(first, key), (second, same)]
        if first == "firing" && second == "resolved" && key == same)
}

fn serve(mut stream: &TcpStream, received: &Mutex<Received>) -> Result<()> {
    stream.set_read_timeout(Some(Duration::from_secs(2)))?;
    let (mut reader, mut length) = (BufReader::new(stream), 0);
    loop {
        let mut line = String::new();
        anyhow::ensure!(
            reader.read_line(&mut line)? > 0,
            "the request is incomplete"
        );
        match line.trim_end().split_once(": ") {
            Some(("content-length", value)) => length = value.parse()?,
            None if line == "\r\n" => break,
            _ => {}
        }
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body)?;
    let mut received = received.lock();
    let mut status = 200;
    if body.is_empty() {
        received.heartbeats += 1;
    } else if received.is_down {
        status = 503;
    } else {
        received.messages.push(serde_json::from_slice(&body)?);
    }
    let response = format!("HTTP/1.1 {status} \r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
    Ok(stream.write_all(response.as_bytes())?)
}
