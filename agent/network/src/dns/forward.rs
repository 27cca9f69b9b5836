//! Forwards queries for external names upstream, and tries short names in the search domains.
//!
//! Containers use `ndots:0`, so that service names take precedence over external ones. With that
//! option musl ignores the search domains, so this DNS server tries them on behalf of every client.

use std::rc::Rc;

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::rdata::CNAME;
use hickory_proto::rr::{Name, RData, Record, RecordType};

use super::answer::{self, TTL};
use super::upstream::{ClientQuery, Server, Upstream};

/// Maximum number of search domains that are tried.
const DOMAINS_MAX: usize = 6;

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
/// if no server responds.
pub async fn forward(
    upstream: &Rc<Upstream>,
    question: ClientQuery,
    upstream_config: &UpstreamConfig,
    limit: Option<usize>,
) -> Option<Vec<u8>> {
    let question = Rc::new(question);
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
}
