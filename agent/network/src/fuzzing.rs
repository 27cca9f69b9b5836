//! Fuzzing entry points for DNS packets, netlink replies, tunnel frames and the DNS helper's control
//! protocol.
//!
//! Each function takes untrusted input and panics if an invariant is violated; `seeds` provides
//! valid inputs. Compiled only with the `fuzzing` feature.

use std::net::IpAddr;

use futures::FutureExt as _;
use hickory_proto::op::{Message, MessageType, Query};
use hickory_proto::rr::{Name, RecordType};
use swarm_sys::owner::Owner;

use super::dns::answer::{self, Outcome};
use super::dns::resolvconf::ResolvConf;
use super::dns::table::Table;
use super::dns::wire::{
    self, NetworkRecords, Reply, Request as Frame, SandboxDns, ServiceRecord, SlotNames, TaskRecord,
};
use super::dns::{client, upstream};
use super::host::netlink::{self, Request};
use super::host::{firewall, nft, route};
use super::sandbox::{self, lb};
pub use super::tunnel::fuzzing::tunnel_signal;
pub use super::tunnel::userspace::fuzzing::tunnel_frame;
use super::underlay::Underlay;
use super::{NetworkView, SandboxSpec, overlay};
use crate::NetworkError;

fn network() -> NetworkRecords {
    let task = |n: u8, ready| TaskRecord {
        id: format!("task{n}"),
        service: "s1".into(),
        slot: n.to_string(),
        addr: IpAddr::from([10, 0, 1, 10 + n]),
        aliases: vec!["db".into()],
        hostnames: vec![format!("db{n}.example")],
        ready,
    };
    NetworkRecords {
        id: "n1".into(),
        name: "back".into(),
        subnets: vec![],
        services: vec![
            ServiceRecord {
                id: "s1".into(),
                names: vec!["Web".into(), "www".into()],
                vip: None,
                slots: Some(SlotNames {
                    pattern: "db*.example".into(),
                    last_slot: 99,
                }),
            },
            ServiceRecord {
                id: "s2".into(),
                names: vec!["vip".into()],
                vip: Some(IpAddr::from([10, 0, 1, 2])),
                slots: None,
            },
        ],
        tasks: (0..60).map(|n| task(n, n % 3 != 0)).collect(),
    }
}

fn sandbox_dns() -> SandboxDns {
    SandboxDns {
        id: "t".into(),
        netns: "/x".into(),
        links: vec![("db".into(), "web".into())],
        networks: vec!["n1".into()],
        own: vec!["box".into()],
        aliases: vec![],
        subnets: vec![],
        addrs: vec![IpAddr::from([10, 0, 1, 50])],
        external: true,
        nameservers: vec![],
        search: vec![],
    }
}

/// Fuzzes a container's DNS query. The response must fit the client's size limit and carry the
/// query's ID, and a packet that is itself a response must be ignored.
pub fn dns_query(data: &[u8]) {
    thread_local!(static TABLE: Table = Table::build(&network()));
    let limit = answer::udp_limit(data);
    assert!((512..=4096).contains(&limit));
    let outcome = TABLE.with(|table| answer::decide(data, &sandbox_dns(), [table], data.len()));
    let is_answer = data.get(2).is_some_and(|flags| flags & 0x80 != 0);
    match outcome {
        Outcome::Answer(message) | Outcome::Vacant(message) => {
            assert!(!is_answer);
            for limit in [Some(limit), None] {
                let bytes = answer::encode(message.clone(), limit).expect("an answer is encodable");
                assert!(bytes.len() <= limit.unwrap_or(usize::from(u16::MAX)));
                assert_eq!(bytes[..2], data[..2]);
                let read = Message::from_vec(&bytes).expect("an answer is readable");
                assert_eq!(read.metadata.message_type, MessageType::Response);
            }
        }
        Outcome::Forward { query, .. } => {
            assert!(!is_answer);
            assert_eq!(query.queries.len(), 1);
            let failed = answer::respond(&query, hickory_proto::op::ResponseCode::ServFail);
            assert!(answer::encode(failed, Some(limit)).is_some_and(|it| it.len() <= limit));
        }
        Outcome::Ignore => {}
    }
}

/// Fuzzes an upstream DNS response to a query for example.com. The client may receive it only
/// with the client's own ID and question. Also parses the input as a resolv.conf.
pub fn dns_answer(data: &[u8]) {
    if let Ok(text) = std::str::from_utf8(data) {
        assert!(ResolvConf::parse(text).servers().len() <= 3);
    }
    let packet = question("example.com.", RecordType::A);
    let query = Message::from_vec(&packet).expect("the fixed query is valid");
    let Some(id) = data.first_chunk::<2>() else {
        return;
    };
    if let Some((answer, _)) = upstream::accept(data.to_vec(), *id, &packet, &query) {
        assert_eq!(answer[..2], packet[..2]);
        assert_eq!(answer[2..], data[2..]);
        let read = Message::from_vec(&answer).expect("it was read before");
        assert_eq!(read.queries, query.queries);
        assert_eq!(read.metadata.message_type, MessageType::Response);
    }
    let other = [!id[0], id[1]];
    assert!(upstream::accept(data.to_vec(), other, &packet, &query).is_none());
}

fn question(name: &str, kind: RecordType) -> Vec<u8> {
    let mut query = Message::query();
    query.metadata.id = 0x4242;
    query.add_query(Query::query(Name::from_ascii(name).expect("a name"), kind));
    query.to_vec().expect("the fixed query is valid")
}

/// Fuzzes every netlink parser with one datagram. No parser may read out of bounds or loop forever.
pub fn netlink_reply(data: &[u8]) {
    route::fuzzing::reply(data);
    let mut messages = 0;
    for reply in netlink::replies(data) {
        messages += 1;
        assert!(reply.payload.len() + 16 <= data.len());
        let payload = reply.payload;
        let _ = netlink::code(&netlink::error_reply(
            -2,
            payload.get(4..).unwrap_or_default(),
        ));
        if let Some(elements) = nft::parse_elements(payload) {
            let bytes: usize = elements.iter().map(|(k, v)| k.len() + v.len()).sum();
            assert!(bytes <= payload.len());
        }
        let _ = nft::parse_connection(payload);
        let _ = (
            firewall::parse_chain(payload),
            firewall::parse_rule(payload),
        );
        // Attributes must survive an encode and decode round trip.
        let all: Vec<(u16, &[u8])> = netlink::attributes(payload).collect();
        let mut again = Request::default();
        again.message(1, 0, &[]);
        for (kind, data) in &all {
            again.attr(*kind, data);
        }
        let written = again.bytes();
        let read = netlink::replies(written).next().expect("just written");
        assert!(netlink::attributes(read.payload).eq(all));
    }
    assert!(messages * 16 <= data.len());
}

/// Validates a sandbox spec without touching the kernel.
///
/// # Errors
/// Fails if the spec is invalid.
pub fn sandbox(spec: &SandboxSpec) -> Result<(), NetworkError> {
    sandbox::SandboxPlan::parse(spec, |_| false).map(drop)
}

/// Validates networks and plans their forwarding, balancing and DNS without touching the kernel.
///
/// # Errors
/// Fails if a network is invalid.
pub fn views<'a>(views: impl IntoIterator<Item = &'a NetworkView>) -> Result<(), NetworkError> {
    let underlay = Underlay {
        link: 2,
        mesh: [9, 9, 9, 9].into(),
        addr: IpAddr::from([192, 0, 2, 1]),
        port: 4789,
        mtu: 1500,
    };
    let views: Vec<&NetworkView> = views.into_iter().collect();
    let balance = lb::plan(&Owner::Task("t1".into()), &[], views.iter().copied());
    assert!(lb::changes(&balance, &balance).is_empty());
    for view in views {
        let rows = view.endpoints.values().map(|row| &**row);
        let forwarding = overlay::Forwarding::plan(rows, underlay.addr);
        assert!(forwarding.changes(&forwarding).is_empty());
        let _ = Table::build(&client::network_records(view));
        overlay::OverlayConfig::parse(view, underlay)?;
    }
    Ok(())
}

/// Fuzzes the frames between the agent and the DNS server. Decoding must terminate, and each
/// message must survive a round trip.
pub fn names_frame(data: &[u8]) {
    let mut from = data;
    while let Some(Ok(Some(frame))) = wire::receive::<Frame>(&mut from).now_or_never() {
        same(&frame);
        if let Frame::Network(network) = &frame {
            let _ = Table::build(network);
        }
    }
    let mut from = data;
    while let Some(Ok(Some(reply))) = wire::receive::<Reply>(&mut from).now_or_never() {
        same(&reply);
    }
}

fn same<T>(message: &T)
where
    T: serde::Serialize + serde::de::DeserializeOwned + PartialEq + std::fmt::Debug,
{
    let bytes = frame(message);
    let read = wire::receive::<T>(&mut bytes.as_slice()).now_or_never();
    let read = read
        .expect("in-memory I/O is always ready")
        .expect("just written");
    assert_eq!(read.as_ref(), Some(message));
}

fn frame<T: serde::Serialize>(message: &T) -> Vec<u8> {
    let mut bytes = Vec::new();
    let sent = wire::send(&mut bytes, message).now_or_never();
    sent.expect("in-memory I/O is always ready")
        .expect("it is small");
    bytes
}

/// Valid inputs.
pub mod seeds {
    use hickory_proto::op::{Edns, ResponseCode};
    use hickory_proto::rr::{RData, Record};

    use super::*;
    pub use crate::tunnel::fuzzing::seeds as tunnel_signal;
    pub use crate::tunnel::userspace::fuzzing::seeds as tunnel_frame;

    /// Returns seeds for [`super::dns_query`].
    #[must_use]
    pub fn dns_query() -> Vec<Vec<u8>> {
        let mut edns =
            Message::from_vec(&question("web.", RecordType::A)).expect("the seed is valid");
        edns.set_edns(Edns::new());
        vec![
            question("web.", RecordType::A),
            question("tasks.web.back.", RecordType::ANY),
            question("vip.", RecordType::AAAA),
            question("example.com.", RecordType::MX),
            question("11.1.0.10.in-addr.arpa.", RecordType::PTR),
            edns.to_vec().expect("the seed is valid"),
        ]
    }

    /// Returns seeds for [`super::dns_answer`].
    #[must_use]
    pub fn dns_answer() -> Vec<Vec<u8>> {
        let query =
            Message::from_vec(&question("example.com.", RecordType::A)).expect("the seed is valid");
        let mut answer = answer::respond(&query, ResponseCode::NoError);
        let name = Name::from_ascii("example.com.").expect("a name");
        let addr = RData::from(IpAddr::from([192, 0, 2, 1]));
        answer.add_answer(Record::from_rdata(name, 60, addr));
        vec![
            answer.to_vec().expect("the seed is valid"),
            answer::respond(&query, ResponseCode::NXDomain)
                .to_vec()
                .expect("the seed is valid"),
            b"search a\nnameserver 192.0.2.1\nnameserver ::1\n".to_vec(),
        ]
    }

    /// Returns seeds for [`super::netlink_reply`].
    #[must_use]
    pub fn netlink_reply() -> Vec<Vec<u8>> {
        let mut elements = Request::default();
        elements.message(0xa0c, 0, &[2, 0, 0, 0]).nest(3, |list| {
            list.nest(1, |element| {
                element
                    .nest(1, |data| {
                        data.attr(1, &[6, 0, 0, 0, 0x1f, 0x90, 0, 0]);
                    })
                    .nest(2, |data| {
                        data.attr(1, &[10, 0, 0, 2, 0, 80, 0, 0]);
                    });
            });
        });
        let mut tracked = Request::default();
        tracked.message(0x100, 0, &[2, 0, 0, 0]);
        for kind in [1, 2] {
            tracked.nest(kind, |tuple| {
                tuple
                    .nest(1, |ip| {
                        ip.attr(1, &[10, 0, 0, 2]).attr(2, &[10, 0, 0, 3]);
                    })
                    .nest(2, |protocol| {
                        protocol.u8(1, 6);
                    });
            });
        }
        let mut error_reply = Request::default();
        error_reply.message(2, 0, &[0; 20]).text(1, "no such thing");
        let mut seeds = route::fuzzing::seeds();
        seeds.extend([elements, tracked, error_reply].map(|request| request.bytes().to_vec()));
        seeds
    }

    /// Returns seeds for [`super::names_frame`].
    #[must_use]
    pub fn names_frame() -> Vec<Vec<u8>> {
        let retain = Frame::Retain {
            sandboxes: vec!["t".into()],
            networks: vec!["n1".into()],
        };
        vec![
            frame(&Frame::Hello(1)),
            frame(&retain),
            frame(&Frame::Sandbox(sandbox_dns())),
            frame(&Frame::Network(NetworkRecords {
                tasks: Vec::new(),
                ..network()
            })),
            frame(&Reply::Failed("no".into())),
            [
                frame(&Frame::RemoveNetwork("n1".into())),
                frame(&Frame::End),
            ]
            .concat(),
        ]
    }
}
