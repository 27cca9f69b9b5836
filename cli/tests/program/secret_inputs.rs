//! No output quotes a secret input, however malformed it is.

mod cases;

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::thread;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use regex::Regex;
use swarm_daemon::config;
use swarm_lab::wait_until;

use self::cases::{CASES, Kind, NOT_SECRET, SETTINGS, SETUP};
use crate::cluster::{Cluster, WAIT_TIMEOUT};

/// Every secret consists of this text, which is valid Base64.
const MARKER: &str = "Zq7Xw2Kv9Lm4Pr8T";
/// An output has leaked if it has this many consecutive bytes of the marker.
const PIECE: usize = 6;

/// Returns malformed secrets of a kind.
fn shapes(kind: Kind) -> Vec<Vec<u8>> {
    let key = |lines| {
        let body = format!("{}\n", MARKER.repeat(4)).repeat(lines);
        format!("-----BEGIN PRIVATE KEY-----\n{body}-----END PRIVATE KEY-----\n")
    };
    let texts = match kind {
        Kind::Word => vec![
            MARKER.to_owned(),
            format!("{MARKER}@,{MARKER}!"),
            MARKER.repeat(1500),
        ],
        Kind::Line => vec![
            format!("{MARKER} '\"{MARKER}"),
            format!("{MARKER}\u{1}${MARKER}{{{{{MARKER}}}}}"),
            format!("*{MARKER},{}", MARKER.repeat(1500)),
        ],
        Kind::Token => vec![
            format!("SWMTKN-1-{MARKER}-{MARKER}"),
            format!("SWMKEY-1-{MARKER}"),
            format!("\"{MARKER} é"),
            MARKER.repeat(1500),
        ],
        Kind::Key | Kind::File => vec![
            key(2),
            key(2).replace('\n', " "),
            key(2).replace('\n', "\\n"),
            key(2)[..120].to_owned(),
            key(2).replacen('\n', &format!("\n{MARKER}!\n\n"), 1),
            key(200).replace('\n', " "),
        ],
    };
    let mut shapes: Vec<_> = texts.into_iter().map(String::into_bytes).collect();
    if kind == Kind::File {
        let windows = format!("\u{feff}{}", key(2).replace('\n', " "));
        shapes.push(windows.encode_utf16().flat_map(u16::to_le_bytes).collect());
        shapes.push([b"\xe9\0", MARKER.as_bytes()].concat());
    }
    shapes
}

/// Returns a pattern for each piece of the marker and of the bytes that it encodes: as text, and as
/// decimal and hexadecimal bytes with any separator.
fn leak_pattern() -> Result<Regex> {
    let decoded = STANDARD.decode(MARKER)?;
    let mut forms = Vec::new();
    for piece in MARKER.as_bytes().windows(PIECE) {
        forms.push(String::from_utf8(piece.to_vec())?);
    }
    for piece in MARKER
        .as_bytes()
        .windows(PIECE)
        .chain(decoded.windows(PIECE))
    {
        let decimal: Vec<_> = piece.iter().map(u8::to_string).collect();
        let hexadecimal: Vec<_> = piece.iter().map(|byte| format!("{byte:02x}")).collect();
        forms.push(decimal.join("[, 0]+"));
        forms.push(hexadecimal.join(r"[, :%\\0x]*"));
    }
    Ok(Regex::new(&format!("(?i-u){}", forms.join("|")))?)
}

/// Starts the one server that the commands contact. It refuses every request.
fn refusing_server() -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let addr = listener.local_addr()?;
    thread::Builder::new().spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream.read(&mut vec![0; 64 << 10]);
            let response =
                "HTTP/1.1 403 Forbidden\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
            let _ = stream.write_all(response.as_bytes());
        }
    })?;
    Ok(addr)
}

/// Writes the log of the nodes to a file, without the masking that `swarmd` adds.
fn record_log(path: &Path) -> Result<()> {
    let log = tracing_subscriber::fmt().with_env_filter("info,swarm=debug");
    let log = log.with_writer(File::create(path)?).with_ansi(false);
    log.try_init().map_err(anyhow::Error::from_boxed)
}

#[test]
#[ignore = "slow; tests/run --full runs it"]
fn no_output_quotes_a_malformed_secret() -> Result<()> {
    let log = tempfile::NamedTempFile::new()?;
    record_log(log.path())?;
    let (server, mut cluster) = (refusing_server()?, Cluster::up(2)?);
    // h2 is the lost node of a restore, and the node that joins or is restored.
    cluster.cli("h2", "leave")?;
    wait_until(WAIT_TIMEOUT, "h2 is Down", || {
        Ok(cluster.cli("h1", "node ls")?.contains("Down").then_some(()))
    })?;
    let variables = format!("SERVER={server}; IMAGE={server}/app:1; PATH=$PWD/bin:$PATH");
    cluster.script("h1", &format!("{variables}\n{SETUP}"))?;
    // The task brings its image to the node.
    cluster.wait_running("h1", "web", 1)?;
    cluster.copy_node("h1", "locked")?;
    let dir = cluster.dir("h1");
    let variables = format!(
        "{variables}; NEW={}/swarm.sock; LOCKED={}/swarm.sock",
        cluster.dir("h2").display(),
        cluster.dir("locked").display()
    );

    let (mut outputs, mut failures) = (Vec::new(), Vec::new());
    for (kind, script, expected) in CASES {
        let mut all = String::new();
        for shape in shapes(*kind) {
            fs::write(dir.join("in"), shape)?;
            let whole = format!("exec >&2; {variables}; S=$(cat in)\n{script}");
            all += &cluster.attempt("h1", &whole)?.1;
        }
        // Otherwise the command has not got as far as reading the secret.
        if !all.contains(expected) {
            failures.push(format!("{script}\n  should say {expected:?}: {all:.600}"));
        }
        outputs.push((*script, all));
    }
    for (kind, setting) in SETTINGS {
        for shape in shapes(*kind) {
            let path = dir.join("swarmd.toml");
            fs::write(&path, setting.replace("$S", &String::from_utf8(shape)?))?;
            let error = config::File::check(&path).err().context(*setting)?;
            outputs.push((*setting, error.to_string()));
        }
    }
    for report in [
        "events",
        "events --format json",
        "audit --format json",
        "notify ls",
    ] {
        outputs.push((report, cluster.cli("h1", report)?));
    }
    outputs.push(("status", cluster.script("h1", "swarm status 2>&1 || true")?));
    let log = fs::read_to_string(log.path())?;
    ensure!(log.contains("swarm_manager"), "the log is not recorded");
    outputs.push(("the log", log));

    let leak = leak_pattern()?;
    for (source, output) in outputs {
        let is_bad = |line: &&str| leak.is_match(line) || line.contains("swarmd has stopped or");
        if let Some(line) = output.lines().find(is_bad) {
            failures.push(format!("{source}\n  prints: {line:.300}"));
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

#[test]
fn a_leak_is_found_in_every_notation() -> Result<()> {
    let (leak, piece) = (leak_pattern()?, &MARKER.as_bytes()[3..][..PIECE]);
    for text in [
        MARKER.to_lowercase(),
        format!("{piece:?}"),
        format!("{piece:#04x?}").replace('\n', ""),
        hex::encode_upper(piece),
        format!("{:?}", STANDARD.decode(MARKER)?),
    ] {
        assert!(leak.is_match(&text), "{text}");
    }
    Ok(())
}

/// Reads the arguments from the manual's reference, which another test holds to the program.
#[test]
fn every_argument_that_may_take_a_secret_has_a_case() -> Result<()> {
    let suspicious =
        Regex::new("(?i-u)key|pass|token|secret|credential|cert|auth|env|url|-opt |--ca ")?;
    let (mut command, mut checked, mut missing) = ("", 0, Vec::new());
    for line in include_str!("../../../docs/reference/cli.md").lines() {
        if line.starts_with("##") {
            command = line.trim_start_matches(['#', ' ']);
        }
        let argument = line.strip_prefix("| `").and_then(|it| it.split('`').next());
        let Some(argument) = argument.filter(|it| suspicious.is_match(it)) else {
            continue;
        };
        let mut words = argument.split([' ', '[']);
        let flag = words
            .find(|word| word.starts_with("--"))
            .unwrap_or_default();
        let has_case = CASES.iter().any(|(_, script, _)| {
            let arguments = script.split_once(&format!("{command} "));
            arguments.is_some_and(|(_, rest)| rest.contains(&format!("{flag} ")))
        });
        checked += 1;
        if !has_case && !NOT_SECRET.contains(&flag) {
            missing.push(format!("{command} {argument}"));
        }
    }
    ensure!(checked > 50, "the format of the reference has changed");
    ensure!(
        missing.is_empty(),
        "add to CASES or NOT_SECRET: {missing:#?}"
    );
    Ok(())
}
