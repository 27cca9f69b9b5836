//! Serves one connection: reads requests, injects faults and writes responses.

use std::collections::HashMap;
use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::Mutex;
use std::time::Duration;

use crate::api::{Request, Response, respond};
use crate::state::{Fault, RegistryState};
use crate::tls::Tls;

/// The first byte that a TLS client sends.
const TLS_HANDSHAKE: u8 = 0x16;

pub(crate) fn accept(
    mut stream: TcpStream,
    tls: Option<Tls>,
    state: &Mutex<RegistryState>,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut first = [0];
    stream.peek(&mut first)?;
    match (tls, first[0] == TLS_HANDSHAKE) {
        (None, false) => serve(&mut stream, "http", state)?,
        (Some(tls), true) => drop(serve(tls.accept(&mut stream), "https", state)),
        // Like Go's server, answer the wrong protocol in plain HTTP.
        _ => Response::new("400 Bad Request").write(&mut stream, 0)?,
    }
    // Closing with unread data would reset the connection before the client has read the error.
    stream.shutdown(std::net::Shutdown::Write)?;
    io::copy(&mut stream, &mut io::sink()).map(drop)
}

fn serve(stream: impl Read + Write, scheme: &str, state: &Mutex<RegistryState>) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    while let Some(request) = read_request(&mut reader, scheme)? {
        let stream = reader.get_mut();
        let fault = record(&request, &mut state.lock().unwrap());
        let normal = || respond(&request, &mut state.lock().unwrap());
        let response = match fault {
            None => normal(),
            Some(Fault::Status(status)) => Response::new(status),
            Some(Fault::Throttle(pause)) => {
                Response::new("429 Too Many Requests").header("Retry-After", pause)
            }
            Some(Fault::Redirect(to)) => Response::redirect(&to),
            Some(Fault::Challenge(realm)) => {
                Response::challenge(&format!("Bearer realm=\"{realm}\",service=\"r\""))
            }
            Some(Fault::Cut(after)) => return normal().write(stream, after),
            Some(Fault::Stall(after)) => {
                normal().write(stream, after)?;
                return stream.read(&mut [0]).map(drop);
            }
            // Block until the client disconnects.
            Some(Fault::Hang) => return stream.read(&mut [0]).map(drop),
            Some(Fault::Endless(status)) => return flood(stream, &request, status, state),
            Some(Fault::Drip(length)) => return drip(stream, &request, length),
        };
        let is_head = request.method == "HEAD";
        response.write(stream, if is_head { 0 } else { usize::MAX })?;
    }
    Ok(())
}

/// Reads a request. Returns `None` at the end of the stream.
pub(crate) fn read_request(
    reader: &mut BufReader<impl Read>,
    scheme: &str,
) -> io::Result<Option<Request>> {
    let mut lines = reader.lines();
    let Some(first) = lines.next().transpose()? else {
        return Ok(None);
    };
    let mut headers = HashMap::new();
    for line in lines {
        match line?.split_once(": ") {
            Some((name, value)) => headers.insert(name.to_ascii_lowercase(), value.to_owned()),
            None => break,
        };
    }
    let length = headers.get("content-length");
    let mut body = vec![0; length.map_or(0, |it| it.parse().unwrap())];
    reader.read_exact(&mut body)?;
    let mut words = first.split(' ').map(str::to_owned);
    Ok(Some(Request {
        method: words.next().unwrap_or_default(),
        path: words.next().unwrap_or_default(),
        origin: format!("{scheme}://{}", headers.get("host").map_or("", |it| it)),
        headers,
        body,
    }))
}

/// Logs the request, and returns the fault that applies to it.
fn record(request: &Request, state: &mut RegistryState) -> Option<Fault> {
    let shown = request.headers.get("authorization");
    state.requests.push((request.path.clone(), shown.cloned()));
    if request.method == "POST" && !request.body.is_empty() {
        let form = String::from_utf8_lossy(&request.body);
        state.forms.push(form.into_owned());
    }
    let applies = |(part, _): &(String, Fault)| request.path.contains(part);
    if let Some(at) = state.faults_once.iter().position(applies) {
        return Some(state.faults_once.remove(at).1);
    }
    let ends_path = |(digest, _): &mut (String, usize)| request.path.ends_with(digest.as_str());
    if let Some((_, after)) = state.break_after.take_if(ends_path) {
        return Some(Fault::Cut(after));
    }
    let (_, fault) = state.faults.iter().find(|it| applies(it))?;
    // A request with a token has passed the challenge.
    (!matches!(fault, Fault::Challenge(_)) || shown.is_none()).then(|| fault.clone())
}

fn flood(
    stream: &mut impl Write,
    request: &Request,
    status: &str,
    state: &Mutex<RegistryState>,
) -> io::Result<()> {
    write!(stream, "HTTP/1.1 {status}\r\nConnection: close\r\n\r\n")?;
    if request.method == "HEAD" {
        return Ok(());
    }
    loop {
        stream.write_all(&[b' '; 16 << 10])?;
        state.lock().unwrap().endless += 16 << 10;
    }
}

fn drip(stream: &mut impl Write, request: &Request, length: usize) -> io::Result<()> {
    let head = format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n");
    stream.write_all(head.as_bytes())?;
    if request.method == "HEAD" {
        return Ok(());
    }
    for _ in 0..length {
        stream.write_all(b" ")?;
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}
