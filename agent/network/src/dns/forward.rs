//! Forwards queries for external names upstream, and tries short names in the search domains.
//!
//! Containers use `ndots:0`, so that service names take precedence over external ones. With that
//! option musl ignores the search domains, so this DNS server tries them on behalf of every client.
//!
//! A name of one label is usually that of a removed service or a stopped container. Resolvers
//! disagree on such names, so whatever is not a success becomes NXDOMAIN.

use std::rc::Rc;
use std::time::Duration;

use futures::stream::FuturesOrdered;
use futures::{FutureExt as _, StreamExt as _};
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::rdata::CNAME;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use tokio::time::timeout;

use super::answer::{self, TTL};
use super::upstream::{ClientQuery, Server, Upstream};

/// Maximum number of search domains that are tried.
const DOMAINS_MAX: usize = 6;
/// Timeout for the responses about a name of one label. It leaves time for a slow server, and
/// the client, which waits 5 s, is still waiting when it ends.
const SINGLE_LABEL_TIMEOUT: Duration = Duration::from_secs(4);

/// How to resolve one query of a sandbox upstream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpstreamConfig {
    /// The upstream servers, in order of preference.
    pub servers: Vec<Server>,
    /// The search domains.
    pub search: Vec<String>,
    /// Names with fewer dots than this are tried in the search domains.
    pub ndots: usize,
    /// Whether the name has addresses in the cluster.
    pub name_exists: bool,
}

/// Forwards a query and returns the encoded response, truncated to `limit` bytes. Returns SERVFAIL
/// if no server responds, except for a single label.
pub async fn forward(
    upstream: &Rc<Upstream>,
    question: ClientQuery,
    upstream_config: &UpstreamConfig,
    limit: Option<usize>,
) -> Option<Vec<u8>> {
    let question = Rc::new(question);
    if is_single_label(&question.query) {
        let found = find_single_label(upstream, &question, upstream_config).await;
        let denied = || answer::respond(&question.query, ResponseCode::NXDomain);
        return answer::encode(found.unwrap_or_else(denied), limit);
    }
    let found = upstream.resolve(&question, &upstream_config.servers).await;
    let unknown = !matches!(found, Some((_, ResponseCode::NoError)));
    if unknown && found.is_some() {
        for longer in longer_names(&question.query, upstream_config) {
            if let Some(answer) = in_domain(upstream, &question, upstream_config, longer).await {
                return answer::encode(answer, limit);
            }
        }
    }
    match found {
        // NXDOMAIN would deny the name's addresses too, and a mail server would not try them.
        Some((_, ResponseCode::NXDomain)) if upstream_config.name_exists => answer::encode(
            answer::respond(&question.query, ResponseCode::NoError),
            limit,
        ),
        Some((bytes, _)) if limit.is_none_or(|limit| bytes.len() <= limit) => Some(bytes),
        Some((bytes, _)) => answer::encode(Message::from_vec(&bytes).ok()?, limit),
        None => answer::encode(
            answer::respond(&question.query, ResponseCode::ServFail),
            limit,
        ),
    }
}

/// Whether the query is about a host whose name has no dots. A query for the records of a zone is
/// about a top-level domain instead, and NXDOMAIN would deny all names below that.
fn is_single_label(query: &Message) -> bool {
    use RecordType::{DNSKEY, DS, NS, SOA};
    query.queries.first().is_some_and(|question| {
        question.name().iter().len() == 1
            && !matches!(question.query_type(), DNSKEY | DS | NS | SOA)
    })
}

/// Returns the first successful response for the name itself or for it in a search domain. The
/// queries run concurrently, so that one that gets no response does not use up the others' time.
async fn find_single_label(
    upstream: &Rc<Upstream>,
    question: &Rc<ClientQuery>,
    upstream_config: &UpstreamConfig,
) -> Option<Message> {
    let itself = async {
        match upstream.resolve(question, &upstream_config.servers).await? {
            (bytes, ResponseCode::NoError) => Message::from_vec(&bytes).ok(),
            _ => None,
        }
    };
    let in_domains = longer_names(&question.query, upstream_config)
        .into_iter()
        .map(|longer| in_domain(upstream, question, upstream_config, longer).boxed_local());
    let mut attempts: FuturesOrdered<_> = std::iter::once(itself.boxed_local())
        .chain(in_domains)
        .map(|attempt| timeout(SINGLE_LABEL_TIMEOUT, attempt))
        .collect();
    while let Some(result) = attempts.next().await {
        if let Ok(Some(response)) = result {
            return Some(response);
        }
    }
    None
}

/// For an A or AAAA query with fewer than `ndots` dots, returns the name with each search domain
/// appended.
fn longer_names(query: &Message, upstream_config: &UpstreamConfig) -> Vec<Name> {
    let Some(question) = query.queries.first() else {
        return Vec::new();
    };
    let short = question.name();
    let is_host = matches!(question.query_type(), RecordType::A | RecordType::AAAA);
    if !is_host || short.is_root() || usize::from(short.num_labels()) > upstream_config.ndots {
        return Vec::new();
    }
    let domains = upstream_config.search.iter().take(DOMAINS_MAX);
    domains
        .filter_map(|domain| {
            let mut domain = Name::from_ascii(domain).ok()?;
            domain.set_fqdn(true);
            let mut short = short.clone();
            short.set_fqdn(false);
            short.append_domain(&domain).ok()
        })
        .collect()
}

async fn in_domain(
    upstream: &Rc<Upstream>,
    original: &ClientQuery,
    upstream_config: &UpstreamConfig,
    longer: Name,
) -> Option<Message> {
    let kind = original.query.queries.first()?.query_type();
    let mut query = original.query.clone();
    query.queries = vec![Query::query(longer.clone(), kind)];
    let question = Rc::new(ClientQuery {
        packet: query.to_vec().ok()?,
        query,
        over_tcp: original.over_tcp,
    });
    let (bytes, code) = upstream
        .resolve(&question, &upstream_config.servers)
        .await?;
    if code != ResponseCode::NoError {
        return None;
    }
    // The name exists, but it may have no address of the requested family (A or AAAA).
    let found = Message::from_vec(&bytes).ok()?;
    let mut answer = answer::respond(&original.query, ResponseCode::NoError);
    if !found.answers.is_empty() {
        let short = original.query.queries.first()?.name().clone();
        let link = Record::from_rdata(short, TTL, RData::CNAME(CNAME(longer)));
        answer.add_answer(link);
        answer.answers.extend(found.answers);
    }
    Some(answer)
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, SocketAddr};

    use futures::future::join_all;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, UdpSocket};

    use super::*;

    fn longer(name: &str, kind: RecordType, ndots: usize) -> Vec<String> {
        let mut query = Message::query();
        query.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
        let upstream_config = UpstreamConfig {
            servers: Vec::new(),
            search: vec!["a.example".into(), "b.example.".into()],
            ndots,
            name_exists: false,
        };
        let names = longer_names(&query, &upstream_config);
        names.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn short_names_are_looked_for_in_the_search_domains() {
        let both = ["nas.a.example.", "nas.b.example."];
        assert_eq!(longer("nas.", RecordType::A, 1), both);
        assert_eq!(longer("nas.", RecordType::AAAA, 1), both);
        assert!(longer("nas.", RecordType::MX, 1).is_empty());
        assert!(longer("nas.lan.", RecordType::A, 1).is_empty());
        assert_eq!(longer("nas.lan.", RecordType::A, 2).len(), 2);
        assert!(longer(".", RecordType::A, 1).is_empty());
    }

    /// A resolver that knows only "nas.b.example". Other names get this code, or no response.
    #[derive(Clone, Copy, Debug)]
    struct Resolver(Option<ResponseCode>);

    impl Resolver {
        fn respond(self, packet: &[u8]) -> Option<Vec<u8>> {
            let query = Message::from_vec(packet).unwrap();
            let name = query.queries[0].name().clone();
            if name.to_ascii() != "nas.b.example." {
                return answer::respond(&query, self.0?).to_vec().ok();
            }
            let mut response = answer::respond(&query, ResponseCode::NoError);
            let addr = IpAddr::from([198, 51, 100, 1]);
            response.add_answer(Record::from_rdata(name, 60, addr.into()));
            response.to_vec().ok()
        }

        async fn serve_udp(self) -> SocketAddr {
            let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            let addr = socket.local_addr().unwrap();
            tokio::spawn(async move {
                let mut buffer = [0; 512];
                while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
                    if let Some(response) = self.respond(&buffer[..length]) {
                        socket.send_to(&response, from).await.unwrap();
                    }
                }
            });
            addr
        }

        async fn serve_tcp(self) -> SocketAddr {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let addr = listener.local_addr().unwrap();
            tokio::spawn(async move {
                let mut connections = Vec::new();
                while let Ok((mut stream, _)) = listener.accept().await {
                    let mut packet = vec![0; stream.read_u16().await.unwrap().into()];
                    stream.read_exact(&mut packet).await.unwrap();
                    if let Some(response) = self.respond(&packet) {
                        stream.write_u16(response.len() as u16).await.unwrap();
                        stream.write_all(&response).await.unwrap();
                    }
                    connections.push(stream);
                }
            });
            addr
        }
    }

    /// Returns the response code and the number of addresses for a query to `resolver`, or to no server.
    async fn ask(
        resolver: Option<Resolver>,
        over_tcp: bool,
        name: &str,
        kind: RecordType,
    ) -> (ResponseCode, usize) {
        let addr = match resolver {
            Some(resolver) if over_tcp => Some(resolver.serve_tcp().await),
            Some(resolver) => Some(resolver.serve_udp().await),
            None => None,
        };
        let config = UpstreamConfig {
            servers: Vec::from_iter(addr.map(|addr| Server { addr, from: None })),
            search: vec!["a.example".into(), "b.example".into()],
            ndots: 1,
            name_exists: false,
        };
        let mut query = Message::query();
        query.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
        let question = ClientQuery {
            packet: query.to_vec().unwrap(),
            query,
            over_tcp,
        };
        let bytes = forward(&Rc::default(), question, &config, None).await;
        let response = Message::from_vec(&bytes.unwrap()).unwrap();
        let addrs = response.answers.iter().filter_map(|it| it.data.ip_addr());
        (response.metadata.response_code, addrs.count())
    }

    #[tokio::test]
    async fn a_single_label_resolves_or_gets_nxdomain_whatever_the_resolver() {
        use ResponseCode::{NXDomain, NoError, NotImp, Refused, ServFail};
        let mut cases = Vec::new();
        for over_tcp in [false, true] {
            for code in [
                Some(NXDomain),
                Some(Refused),
                Some(ServFail),
                Some(NotImp),
                None,
            ] {
                let resolver = Some(Resolver(code));
                cases.push((resolver, over_tcp, "nas.", RecordType::A, (NoError, 1)));
                for kind in [RecordType::A, RecordType::AAAA, RecordType::SRV] {
                    cases.push((resolver, over_tcp, "gone.", kind, (NXDomain, 0)));
                }
            }
            cases.push((None, over_tcp, "gone.", RecordType::A, (NXDomain, 0)));
        }
        let checks = cases
            .into_iter()
            .map(async |(resolver, over_tcp, name, kind, expected)| {
                let found = ask(resolver, over_tcp, name, kind).await;
                assert_eq!(
                    found, expected,
                    "{resolver:?}, TCP: {over_tcp}, {kind} {name}"
                );
            });
        join_all(checks).await;
    }

    #[tokio::test]
    async fn a_failure_of_the_resolver_denies_no_domain() {
        use ResponseCode::{Refused, ServFail};
        for (name, kind) in [("example.com.", RecordType::A), ("com.", RecordType::NS)] {
            for code in [Refused, ServFail] {
                let found = ask(Some(Resolver(Some(code))), false, name, kind).await;
                assert_eq!(found, (code, 0), "{name}");
            }
            assert_eq!(ask(None, false, name, kind).await, (ServFail, 0), "{name}");
        }
    }
}
