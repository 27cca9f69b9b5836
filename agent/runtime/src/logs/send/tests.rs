use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde_json::{Value, json};
use swarm_proto::v1::{ContainerSpec, LogDriver};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream, UdpSocket, UnixDatagram};

use super::*;
use crate::logs::file::{LogLimits, LogWriter, Splitter};
use crate::shim::record::{names, write_exit};
use crate::{ContainerConfig, Exit};

/// A container directory with the files that a shim would write.
struct Container {
    dir: tempfile::TempDir,
    log: LogWriter,
}

impl Container {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let limits = LogLimits {
            max_bytes: 1 << 20,
            max_files: 2,
        };
        let log = LogWriter::open(&dir.path().join(names::LOG), limits).unwrap();
        Self { dir, log }
    }

    /// Appends log records. For example, "1 F text" is a line of standard output.
    fn writes(&mut self, records: &[&str]) {
        for record in records {
            self.log.write(format!("1000000000 {record}\n").as_bytes());
        }
    }

    fn ends(&self) {
        let exit = Exit {
            code: 0,
            oom_killed: false,
        };
        write_exit(self.dir.path(), exit).unwrap();
    }

    /// Returns a future that forwards the whole log.
    fn sending(&self, options: &[(&str, String)], driver: &str) -> BoxFuture<'static, ()> {
        let options = options.iter().map(|(k, v)| ((*k).to_owned(), v.clone()));
        let metadata = LogMetadata {
            driver: driver.to_owned(),
            options: options.collect(),
            id: "0123456789abcdef".to_owned(),
            name: "web.1.x".to_owned(),
            image: "nginx".to_owned(),
            service: Some("web".to_owned()),
            tag: "mine".to_owned(),
            fields: [("a.b".to_owned(), "c\nd".to_owned())].into(),
            ..LogMetadata::default()
        };
        let mut receiver =
            Receiver::new(metadata.driver().destination().unwrap(), &metadata).unwrap();
        let dir = self.dir.path().to_owned();
        Box::pin(async move {
            follow_and_send(&dir, &metadata, &mut receiver)
                .await
                .unwrap()
        })
    }
}

async fn within<T>(what: impl Future<Output = T>) -> T {
    let limit = Duration::from_secs(30);
    tokio::time::timeout(limit, what).await.expect("in time")
}

#[tokio::test]
async fn syslog_gets_each_line_once_across_an_agent_restart() {
    let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let to = [
        (
            "syslog-address",
            format!("udp://{}", server.local_addr().unwrap()),
        ),
        ("syslog-facility", "local0".to_owned()),
    ];
    let mut container = Container::new();
    container.writes(&["1 F one", "2 F two\r"]);
    let mut buffer = [0; 1000];
    let mut next = async || {
        let size = within(server.recv(&mut buffer)).await.unwrap();
        String::from_utf8(buffer[..size].to_vec()).unwrap()
    };
    let first = tokio::spawn(container.sending(&to, "syslog"));
    let line = next().await;
    assert!(line.starts_with("<134>Jan  1 "), "{line}");
    assert!(
        line.ends_with(&format!(" mine[{}]: one\n", std::process::id())),
        "{line}"
    );
    let line = next().await;
    assert!(
        line.starts_with("<131>") && line.ends_with(": two\n"),
        "{line}"
    );
    // Wait until the position of the sent lines is saved.
    let written = || container.dir.path().join("log/0").metadata().unwrap().len();
    within(async {
        while read_position(container.dir.path()).offset != written() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    first.abort();
    container.writes(&["1 F three"]);
    container.ends();
    within(container.sending(&to, "syslog")).await;
    assert!(next().await.ends_with(": three\n"));
}

#[tokio::test]
async fn lines_are_retried_while_the_server_is_unreachable() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    drop(listener);
    let to = [
        ("syslog-address", format!("tcp://{address}")),
        ("syslog-format", "rfc5424".to_owned()),
    ];
    let mut container = Container::new();
    container.writes(&["1 F one"]);
    let sending = tokio::spawn(container.sending(&to, "syslog"));
    // Leave the port closed at first, so that the first attempt fails.
    within(async { while TcpStream::connect(address).await.is_ok() {} }).await;
    let listener = TcpListener::bind(address).await.unwrap();
    let stream = within(listener.accept()).await.unwrap().0;
    let mut lines = BufReader::new(stream).lines();
    let line = within(lines.next_line()).await.unwrap().unwrap();
    assert!(line.starts_with("<30>1 1970-01-01T"), "{line}");
    assert!(line.ends_with(" mine - one"), "{line}");
    // After the server hangs up, the next line uses a new connection.
    drop(lines);
    container.writes(&["1 F two"]);
    let stream = within(listener.accept()).await.unwrap().0;
    let mut lines = BufReader::new(stream).lines();
    let line = within(lines.next_line()).await.unwrap().unwrap();
    assert!(line.ends_with(" two"), "{line}");
    container.ends();
    within(sending).await.unwrap();
}

#[tokio::test]
async fn the_journal_gets_fields() {
    let mut container = Container::new();
    let path = container.dir.path().join("journal");
    let journal = UnixDatagram::bind(&path).unwrap();
    container.writes(&["2 F one", "1 P tw"]);
    container.ends();
    let metadata = LogMetadata {
        tag: "mine".to_owned(),
        fields: [("a.b".to_owned(), "c\nd".to_owned())].into(),
        ..LogMetadata::default()
    };
    let mut receiver = Receiver::Journald(journald::Journal {
        path,
        ..journald::Journal::default()
    });
    within(follow_and_send(
        container.dir.path(),
        &metadata,
        &mut receiver,
    ))
    .await
    .unwrap();
    let mut buffer = [0; 1000];
    let size = journal.recv(&mut buffer).await.unwrap();
    let entry = String::from_utf8(buffer[..size].to_vec()).unwrap();
    for part in [
        "CONTAINER_TAG=mine\n",
        "A_B\n\u{3}\0\0\0\0\0\0\0c\nd\n",
        "PRIORITY=3\n",
        "MESSAGE=one\n",
    ] {
        assert!(entry.contains(part), "{part:?} in {entry:?}");
    }
    let size = journal.recv(&mut buffer).await.unwrap();
    let entry = String::from_utf8(buffer[..size].to_vec()).unwrap();
    assert!(
        entry.ends_with("PARTIAL_MESSAGE=true\nMESSAGE=tw\n"),
        "{entry}"
    );
}

/// Responds to one request, and returns its headers and body.
async fn respond(listener: &TcpListener, status: &str) -> (String, Value) {
    let (mut stream, _) = within(listener.accept()).await.unwrap();
    let (mut head, mut size) = (String::new(), 0);
    let mut reader = BufReader::new(&mut stream);
    loop {
        let mut line = String::new();
        within(reader.read_line(&mut line)).await.unwrap();
        let line = line.trim().to_ascii_lowercase();
        if let Some(length) = line.strip_prefix("content-length: ") {
            size = length.parse().unwrap();
        }
        if line.is_empty() {
            break;
        }
        head.push_str(&line);
        head.push('\n');
    }
    let mut body = vec![0; size];
    within(reader.read_exact(&mut body)).await.unwrap();
    let response = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
    stream.write_all(response.as_bytes()).await.unwrap();
    (head, serde_json::from_slice(&body).unwrap())
}

#[tokio::test]
async fn otlp_retries_after_a_503_response() {
    swarm_tls::install_provider();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let to = [
        (
            "otlp-endpoint",
            format!("http://{}", listener.local_addr().unwrap()),
        ),
        ("otlp-headers", "X-Scope-OrgID=me".to_owned()),
    ];
    let mut container = Container::new();
    container.writes(&["1 F one", "2 F two"]);
    container.ends();
    let sending = tokio::spawn(container.sending(&to, "otlp"));
    respond(&listener, "503 Busy").await;
    let (head, body) = respond(&listener, "200 OK").await;
    within(sending).await.unwrap();
    assert!(
        head.starts_with("post /v1/logs ") && head.contains("x-scope-orgid: me"),
        "{head}"
    );
    let logs = &body["resourceLogs"][0];
    let attributes = logs["resource"]["attributes"].as_array().unwrap();
    let service = json!({"key": "service.name", "value": {"stringValue": "web"}});
    assert!(attributes.contains(&service), "{attributes:?}");
    let records = &logs["scopeLogs"][0]["logRecords"];
    assert_eq!(records[0]["timeUnixNano"], "1000000000");
    assert_eq!(records[1]["body"]["stringValue"], "two");
    assert_eq!(
        records[1]["attributes"][0]["value"]["stringValue"],
        "stderr"
    );
}

#[tokio::test]
async fn otlp_waits_for_retry_after() {
    swarm_tls::install_provider();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let mut container = Container::new();
    container.writes(&["1 F one"]);
    container.ends();
    let sending = tokio::spawn(container.sending(&[("otlp-endpoint", endpoint)], "otlp"));
    let start = Instant::now();
    respond(&listener, "429 Busy\r\nRetry-After: 2").await;
    respond(&listener, "200 OK").await;
    assert!(start.elapsed() >= Duration::from_secs(2));
    within(sending).await.unwrap();
}

#[tokio::test]
async fn an_endless_error_body_is_not_read() {
    swarm_tls::install_provider();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let mut container = Container::new();
    container.writes(&["1 F one"]);
    container.ends();
    let sending = tokio::spawn(container.sending(&[("otlp-endpoint", endpoint)], "otlp"));
    let (mut stream, _) = within(listener.accept()).await.unwrap();
    assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
    let response = b"HTTP/1.1 400 Bad\r\nContent-Length: 1000000000000\r\n\r\nno";
    stream.write_all(response).await.unwrap();
    within(sending).await.unwrap();
}

#[tokio::test]
async fn a_sender_that_panics_tries_again() {
    let (container, attempts) = (Container::new(), std::cell::Cell::new(0));
    let attempt = || async {
        attempts.set(attempts.get() + 1);
        assert!(attempts.get() > 1, "a bug, on purpose");
        Ok(())
    };
    keep_sending(container.dir.path(), &LogMetadata::default(), attempt).await;
    assert_eq!(attempts.get(), 2);
}

#[test]
fn metadata_follows_the_tag_labels_and_env_options() {
    let config = |options: &[(&str, &str)]| {
        let options = options.iter();
        let options = options.map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
        ContainerConfig {
            owner: Owner::Task("a".into()),
            name: "web.1.x".to_owned(),
            spec: ContainerSpec {
                image: "nginx".to_owned(),
                labels: [("team".to_owned(), "a".to_owned())].into(),
                ..ContainerSpec::default()
            },
            resources: Default::default(),
            host: Default::default(),
            log: Some(LogDriver {
                name: "syslog".to_owned(),
                options: options.collect(),
            }),
            hostname: String::new(),
            netns: PathBuf::new(),
            etc_hosts: String::new(),
            resolv_conf: String::new(),
            files: Vec::new(),
            filled: Vec::new(),
            reserved: Vec::new(),
        }
    };
    let metadata = |options: &[(&str, &str)]| {
        let metadata = LogMetadata::new(
            &config(options),
            "sha256:0123456789abcdef",
            &[],
            &["A=1", "AB=2"],
        );
        metadata.map_err(|err| err.to_string()).map(Option::unwrap)
    };
    let tag = |tag: &str| metadata(&[("tag", tag)]).map(|metadata| metadata.tag);
    let plain = metadata(&[]).unwrap();
    assert_eq!(plain.tag, plain.id[..12]);
    assert!(plain.fields.is_empty());
    let filled = tag("{{.ImageName}}/{{ .Name }}/{{.ImageID}}").unwrap();
    assert_eq!(filled, "nginx/web.1.x/0123456789ab");
    assert!(
        tag("{{.Nam}}")
            .unwrap_err()
            .contains("unknown placeholder .Nam")
    );
    let long = tag(&"{{.FullID}}".repeat(1000)).unwrap_err();
    assert!(long.contains("more than 4096 bytes"), "{long}");
    let chosen = [("labels", "team,other"), ("env-regex", "^A.$")];
    let fields = metadata(&chosen).unwrap().fields;
    assert_eq!(
        fields.into_iter().collect::<Vec<_>>(),
        [
            ("AB".to_owned(), "2".to_owned()),
            ("team".to_owned(), "a".to_owned()),
        ]
    );
    assert!(
        metadata(&[("env-regex", "(")])
            .unwrap_err()
            .contains("env-regex")
    );
    let line = LogLine {
        stderr: false,
        time_nanos: 0,
        data: Bytes::from_static(b"a\r\n"),
    };
    assert_eq!(text(&line), b"a");
}

impl Container {
    /// Appends a line of standard output in records, as a shim does.
    fn prints(&mut self, line: &str) {
        let mut records = Vec::new();
        Splitter::default().push(
            false,
            1_500_000_000,
            format!("{line}\n").as_bytes(),
            &mut records,
        );
        self.log.write(&records);
    }
}

/// Forwards a line over UDP, and returns a function that receives the next datagram.
async fn datagrams(
    line: &str,
    driver: &str,
    option: (&str, &str),
) -> impl AsyncFn() -> Vec<u8> + use<> {
    let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut container = Container::new();
    container.prints(line);
    container.ends();
    let address = format!("udp://{}", server.local_addr().unwrap());
    let name = format!("{driver}-address");
    within(container.sending(&[(&name, address), (option.0, option.1.to_owned())], driver)).await;
    async move || {
        let mut buffer = Vec::with_capacity(1 << 16);
        within(server.recv_buf(&mut buffer)).await.unwrap();
        buffer
    }
}

#[tokio::test]
async fn syslog_cuts_a_line_only_to_fit_a_datagram_and_between_characters() {
    let line = format!("a{}", "é".repeat(40_000));
    let next = datagrams(&line, "syslog", ("tag", "")).await;
    let pieces = [next().await, next().await].map(|it| String::from_utf8(it).unwrap());
    let texts = pieces
        .iter()
        .map(|it| it.split_once("]: ").unwrap().1.trim_end());
    assert_eq!(String::from_iter(texts), line);
}

#[tokio::test]
async fn gelf_compresses_and_chunks_a_line_in_one_message() {
    let line = String::from_iter((0..5000u32).map(|it| format!("é{}", it * it)));
    for compression in ["gzip", "zlib", "none"] {
        let next = datagrams(&line, "gelf", ("gelf-compression-type", compression)).await;
        let first = next().await;
        assert_eq!((&first[..2], first[10]), (&[0x1e, 0x0f][..], 0));
        let mut data = first[12..].to_vec();
        for number in 1..first[11] {
            let chunk = next().await;
            assert_eq!((&chunk[..10], chunk[10]), (&first[..10], number));
            assert!(chunk.len() <= 1420);
            data.extend(&chunk[12..]);
        }
        let message: Value = match compression {
            "gzip" => serde_json::from_reader(flate2::read::GzDecoder::new(&*data)),
            "zlib" => serde_json::from_reader(flate2::read::ZlibDecoder::new(&*data)),
            _ => serde_json::from_slice(&data),
        }
        .unwrap();
        assert_eq!(message["short_message"], line);
        let fields = ["level", "timestamp", "_container_name", "_a.b"].map(|it| &message[it]);
        assert_eq!(json!(fields), json!([6, 1.5, "web.1.x", "c\nd"]));
    }
}

#[tokio::test]
async fn the_journal_gets_a_long_line_in_a_file() {
    use std::os::fd::AsRawFd as _;

    use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};

    let (mut container, line) = (Container::new(), "é".repeat(200_000));
    let path = container.dir.path().join("journal");
    let journal = UnixDatagram::bind(&path).unwrap();
    container.prints(&line);
    container.ends();
    let mut receiver = Receiver::Journald(journald::Journal { path, socket: None });
    let (dir, metadata) = (container.dir.path(), LogMetadata::default());
    within(follow_and_send(dir, &metadata, &mut receiver))
        .await
        .unwrap();
    let mut space = nix::cmsg_space!(i32);
    let message = recvmsg::<()>(
        journal.as_raw_fd(),
        &mut [],
        Some(&mut space),
        MsgFlags::empty(),
    );
    let Some(ControlMessageOwned::ScmRights(files)) = message.unwrap().cmsgs().unwrap().next()
    else {
        panic!("no file was sent");
    };
    let entry = fs::read_to_string(format!("/proc/self/fd/{}", files[0])).unwrap();
    assert!(entry.ends_with(&format!("\nMESSAGE={line}\n")));
}
