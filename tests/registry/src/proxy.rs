//! An HTTP proxy that also gives registries their names, so that tests need no DNS.

use std::collections::HashMap;
use std::io::{self, BufReader, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use crate::api::{Request, Response};
use crate::http::read_request;

/// A proxy on a loopback address. It connects only to the servers that were added to it.
pub struct Proxy {
    /// The value for `HTTP_PROXY` and `HTTPS_PROXY`.
    pub url: String,
    /// Socket addresses by host name.
    servers: Arc<Mutex<HashMap<String, String>>>,
}

impl Proxy {
    /// Starts a proxy that runs until the process exits.
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let servers = Arc::<Mutex<HashMap<_, _>>>::default();
        let known = servers.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let servers = known.lock().unwrap().clone();
                std::thread::spawn(move || forward(client, &servers));
            }
        });
        Self { url, servers }
    }

    /// Makes the server at `address` reachable as `name`, which is "host" or "host:port".
    pub fn add(&self, name: &str, address: &str) {
        let host = name.split(':').next().unwrap().to_owned();
        self.servers
            .lock()
            .unwrap()
            .insert(host, address.to_owned());
    }
}

fn forward(client: TcpStream, servers: &HashMap<String, String>) -> io::Result<()> {
    let mut reader = BufReader::new(&client);
    let Some(request) = read_request(&mut reader, "http")? else {
        return Ok(());
    };
    let host = request.headers["host"].split(':').next().unwrap();
    let Some(address) = servers.get(host) else {
        return Response::new("502 Bad Gateway").write(&mut &client, 0);
    };
    let server = TcpStream::connect(address)?;
    let is_tunnel = request.method == "CONNECT";
    if is_tunnel {
        (&client).write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
    }
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let _ = io::copy(&mut &server, &mut &client);
            client.shutdown(Shutdown::Write)
        });
        let _ = if is_tunnel {
            io::copy(&mut reader, &mut &server).map(drop)
        } else {
            relay(request, &mut reader, &server)
        };
        server.shutdown(Shutdown::Write)
    })
}

/// Passes on plain HTTP requests, with paths in place of their absolute URLs.
fn relay(
    first: Request,
    reader: &mut BufReader<&TcpStream>,
    mut server: &TcpStream,
) -> io::Result<()> {
    let mut next = Some(first);
    while let Some(request) = next {
        let path = request.path.trim_start_matches(&request.origin);
        let mut head = format!("{} {path} HTTP/1.1\r\n", request.method);
        for (name, value) in &request.headers {
            head += &format!("{name}: {value}\r\n");
        }
        server.write_all(&[head.as_bytes(), b"\r\n", &request.body].concat())?;
        next = read_request(reader, "http")?;
    }
    Ok(())
}
