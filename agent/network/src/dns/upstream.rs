//! Queries upstream DNS servers, with failover.
//!
//! Servers are tried in order. An unresponsive server is moved to the end of that order and probed
//! periodically in the background, so that containers wait for its timeout only once.

use std::cell::RefCell;
use std::collections::HashMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;
use std::{fs, io};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hickory_proto::op::{Message, MessageType, ResponseCode};
use swarm_proto::backoff::Backoff;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{sleep, timeout};

use super::resolvconf::ResolvConf;
use crate::host::netns::run_in;
use crate::timing::{
    DNS_NEXT_SERVER, DNS_PROBE_INTERVAL, DNS_RESEND, DNS_SOCKET_RETRY, DNS_UPSTREAM_TIMEOUT,
};

/// A cache of the host's resolv.conf, reloaded when the file changes.
#[derive(Debug)]
pub struct ResolvConfCache {
    path: PathBuf,
    seen: Option<(u64, i64, i64, u64)>,
    conf: Rc<ResolvConf>,
}

impl ResolvConfCache {
    /// Creates a cache for the file at `path`.
    pub fn new(path: PathBuf) -> Self {
        Self {
            path,
            seen: None,
            conf: Rc::default(),
        }
    }

    /// Returns the current settings, or the previous ones while the file is unreadable.
    pub fn get(&mut self) -> Rc<ResolvConf> {
        let now = fs::metadata(&self.path)
            .map(|meta| (meta.ino(), meta.mtime(), meta.mtime_nsec(), meta.len()))
            .ok();
        if now != self.seen
            && let Ok(data) = fs::read(&self.path)
        {
            // A comment in another encoding must not hide the servers.
            self.conf = Rc::new(ResolvConf::parse(&String::from_utf8_lossy(&data)));
            self.seen = now;
        }
        Rc::clone(&self.conf)
    }
}

/// An upstream DNS server and the namespace that it is queried from.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Server {
    /// The server's address.
    pub addr: SocketAddr,
    /// The path of the network namespace to send queries from; `None` means the host's.
    pub from: Option<Arc<Path>>,
}

/// A client's DNS query, raw and parsed.
#[derive(Clone, Debug)]
pub struct ClientQuery {
    /// The packet as received.
    pub packet: Vec<u8>,
    /// The parsed packet.
    pub query: Message,
    /// Whether the query arrived over TCP, which allows a long response.
    pub over_tcp: bool,
}

/// An encoded response with the client's query ID, and its response code.
pub type Answer = (Vec<u8>, ResponseCode);

/// The upstream client, which tracks unresponsive servers.
#[derive(Debug, Default)]
pub struct Upstream {
    /// Unresponsive servers, with the time of their last probe.
    unresponsive: RefCell<HashMap<Server, Instant>>,
}

impl Upstream {
    /// Queries the servers until one returns neither SERVFAIL nor REFUSED. If all responses are
    /// such errors, returns the last one. Returns `None` if no server responds.
    pub async fn resolve(
        self: &Rc<Self>,
        question: &Rc<ClientQuery>,
        servers: &[Server],
    ) -> Option<Answer> {
        let order = self.order(question, servers);
        let mut rest = order.iter();
        let mut pending = FuturesUnordered::new();
        let mut refused = None;
        loop {
            let newest = rest.next();
            if let Some(server) = newest {
                pending.push(async move { (server, attempt(question, server).await) });
            }
            let more = rest.len() > 0;
            tokio::select! {
                biased;
                answered = pending.next() => match answered {
                    Some((server, Ok((answer, code)))) => {
                        self.unresponsive.borrow_mut().remove(server);
                        if !matches!(code, ResponseCode::ServFail | ResponseCode::Refused) {
                            return Some((answer, code));
                        }
                        refused = Some((answer, code));
                    }
                    Some((server, Err(error))) => {
                        tracing::debug!(?server, %error, "upstream DNS query failed");
                        self.mark_unresponsive(question, server, servers.len());
                    }
                    None => return refused,
                },
                () = sleep(DNS_NEXT_SERVER), if more => {
                    if let Some(server) = newest {
                        self.mark_unresponsive(question, server, servers.len());
                    }
                }
            }
        }
    }

    /// Returns the servers with the unresponsive ones last, and starts the probes that are due.
    fn order(self: &Rc<Self>, question: &Rc<ClientQuery>, servers: &[Server]) -> Vec<Server> {
        let is_unresponsive = |server: &Server| self.unresponsive.borrow().contains_key(server);
        let (last, first): (Vec<Server>, _) = servers.iter().cloned().partition(is_unresponsive);
        for server in &last {
            let since = self.unresponsive.borrow().get(server).map(Instant::elapsed);
            if since.is_some_and(|since| since > DNS_PROBE_INTERVAL) {
                self.probe(question, server);
            }
        }
        [first, last].concat()
    }

    fn mark_unresponsive(self: &Rc<Self>, question: &Rc<ClientQuery>, server: &Server, of: usize) {
        if of > 1 && !self.unresponsive.borrow().contains_key(server) {
            tracing::warn!(server = %server.addr, "upstream DNS server is unresponsive; using the other servers");
            self.probe(question, server);
        }
    }

    /// Probes an unresponsive server in the background. Any response marks it as responsive again.
    fn probe(self: &Rc<Self>, question: &Rc<ClientQuery>, server: &Server) {
        self.unresponsive
            .borrow_mut()
            .insert(server.clone(), Instant::now());
        let (this, question, server) = (Rc::clone(self), Rc::clone(question), server.clone());
        tokio::task::spawn_local(async move {
            if attempt(&question, &server).await.is_ok() {
                this.unresponsive.borrow_mut().remove(&server);
            }
        });
    }

    /// Forgets the state of the servers that were queried from this namespace.
    pub fn forget(&self, from: &Path) {
        self.unresponsive
            .borrow_mut()
            .retain(|server, _| server.from.as_deref() != Some(from));
    }
}

async fn attempt(question: &ClientQuery, server: &Server) -> io::Result<Answer> {
    let pending = async {
        if question.over_tcp {
            return query_tcp(question, server).await;
        }
        let answer = query_udp(question, server).await?;
        // If the response is truncated, retry over TCP here, because the client may be unable to.
        let cut = answer.0.get(2).is_some_and(|flags| flags & 2 != 0);
        if cut {
            Ok(query_tcp(question, server).await.unwrap_or(answer))
        } else {
            Ok(answer)
        }
    };
    timeout(DNS_UPSTREAM_TIMEOUT, pending).await?
}

/// Copies a query with a new random ID, which makes responses hard to spoof.
fn with_random_id(packet: &[u8]) -> (Vec<u8>, [u8; 2]) {
    let id: [u8; 2] = rand::random();
    let mut packet = packet.to_vec();
    packet[..2].copy_from_slice(&id);
    (packet, id)
}

/// Checks that a response matches the query and `id`, and restores the client's query ID.
pub fn accept(mut answer: Vec<u8>, id: [u8; 2], packet: &[u8], query: &Message) -> Option<Answer> {
    let message = Message::from_vec(&answer).ok()?;
    let is_answer = message.metadata.message_type == MessageType::Response;
    if !is_answer || answer[..2] != id || message.queries != query.queries {
        return None;
    }
    answer[..2].copy_from_slice(&packet[..2]);
    Some((answer, message.metadata.response_code))
}

/// Creates a socket in the namespace that `server` is queried from. Retries while out of
/// descriptors.
async fn open<T: Send>(server: &Server, make: impl Fn() -> io::Result<T> + Sync) -> io::Result<T> {
    loop {
        let made = match &server.from {
            Some(netns) => {
                fs::File::open(netns).and_then(|netns| run_in(Some(netns.as_fd()), &make))
            }
            None => make(),
        };
        match made {
            Err(error) if matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE)) => {
                sleep(DNS_SOCKET_RETRY).await;
            }
            other => return other,
        }
    }
}

async fn query_udp(question: &ClientQuery, server: &Server) -> io::Result<Answer> {
    let any: SocketAddr = if server.addr.is_ipv4() {
        (Ipv4Addr::UNSPECIFIED, 0).into()
    } else {
        (Ipv6Addr::UNSPECIFIED, 0).into()
    };
    let socket = open(server, || {
        let socket = std::net::UdpSocket::bind(any)?;
        socket.connect(server.addr)?;
        socket.set_nonblocking(true)?;
        Ok(socket)
    })
    .await?;
    let socket = UdpSocket::from_std(socket)?;
    let (with_random_id, id) = with_random_id(&question.packet);
    let mut buffer = vec![0; 4096];
    let mut backoff = Backoff::new(DNS_RESEND, std::time::Duration::MAX);
    loop {
        socket.send(&with_random_id).await?;
        let received = async {
            loop {
                let length = socket.recv(&mut buffer).await?;
                let answer = buffer[..length].to_vec();
                if let Some(answer) = accept(answer, id, &question.packet, &question.query) {
                    return io::Result::Ok(answer);
                }
            }
        };
        if let Ok(answer) = timeout(backoff.next_delay(), received).await {
            return answer;
        }
    }
}

async fn query_tcp(question: &ClientQuery, server: &Server) -> io::Result<Answer> {
    let mut stream = match &server.from {
        None => TcpStream::connect(server.addr).await?,
        Some(_) => {
            let socket = open(server, || match server.addr {
                SocketAddr::V4(_) => tokio::net::TcpSocket::new_v4(),
                SocketAddr::V6(_) => tokio::net::TcpSocket::new_v6(),
            });
            socket.await?.connect(server.addr).await?
        }
    };
    let (with_random_id, id) = with_random_id(&question.packet);
    let mut frame = (with_random_id.len() as u16).to_be_bytes().to_vec();
    frame.extend(with_random_id);
    stream.write_all(&frame).await?;
    let length = stream.read_u16().await?;
    let mut answer = vec![0; usize::from(length)];
    stream.read_exact(&mut answer).await?;
    accept(answer, id, &question.packet, &question.query)
        .ok_or_else(|| io::Error::other("the DNS response does not match the query"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_is_not_accepted_as_a_response() {
        let mut query = Message::query();
        query.add_query(hickory_proto::op::Query::query(
            hickory_proto::rr::Name::from_ascii("a.example.").unwrap(),
            hickory_proto::rr::RecordType::A,
        ));
        let packet = query.to_vec().unwrap();
        let id = [packet[0], packet[1]];
        assert!(accept(packet.clone(), id, &packet, &query).is_none());
        let mut answer = packet.clone();
        answer[2] |= 0x80;
        assert!(accept(answer, id, &packet, &query).is_some());
    }

    #[test]
    fn a_replaced_file_is_read_and_a_missing_one_is_not_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("resolv.conf");
        let mut file = ResolvConfCache::new(path.clone());
        assert_eq!(file.get().servers(), ["127.0.0.1:53".parse().unwrap()]);
        for number in 1..5 {
            // Replace it as NetworkManager does: same length, and possibly the same timestamp.
            let new = dir.path().join("new");
            fs::write(&new, format!("nameserver 192.0.2.{number}\n")).unwrap();
            fs::rename(&new, &path).unwrap();
            let expected: SocketAddr = format!("192.0.2.{number}:53").parse().unwrap();
            assert_eq!(file.get().servers(), [expected]);
        }
        fs::remove_file(&path).unwrap();
        assert_eq!(file.get().servers(), ["192.0.2.4:53".parse().unwrap()]);
    }
}
