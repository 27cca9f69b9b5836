//! IPv6 overlay networks on an IPv4 underlay.

use std::collections::BTreeSet;
use std::net::{Ipv6Addr, SocketAddr};
use std::path::Path;

use hickory_proto::rr::RecordType;
use swarm_network::Dataplane;

use super::lab::*;

#[tokio::test(flavor = "multi_thread")]
async fn containers_of_an_ipv6_network_find_each_other_and_their_services() {
    let (mut lab, mut view, one, two) = two_hosts_on("fd77::/64").await;
    let every: SocketAddr = (Ipv6Addr::UNSPECIFIED, 80).into();
    serve_at(&one.netns, every, "one");
    serve_at(&two.netns, every, "two");
    assert_eq!(fetch(&one.netns, "[fd77::12]:80").unwrap(), "two");
    assert_eq!(fetch(&two.netns, "[fd77::11]:80").unwrap(), "one");
    for (kind, name, expected) in [
        (RecordType::AAAA, "web", &["fd77::200"][..]),
        (RecordType::AAAA, "tasks.web", &["fd77::11", "fd77::12"]),
        (RecordType::A, "web", &[]),
    ] {
        let (found, code) = resolve_as(kind, &one.netns, name).unwrap();
        assert_eq!((found, &*code), (addrs(expected), "NoError"), "{name}");
    }
    // The VIP's backends include the client container itself.
    let served = || -> BTreeSet<String> {
        let answers = (0..4).filter_map(|_| fetch(&one.netns, "[fd77::200]:80").ok());
        answers.collect()
    };
    assert_eq!(served(), ["one", "two"].map(str::to_owned).into());
    // A restarted agent adopts the network and keeps updating it.
    let old = lab.hosts.remove(0);
    old.close().await;
    drop(old);
    let new = lab.start(1).await;
    new.reconcile(vec![spec(&[&view], 11)]).await.unwrap();
    assert_eq!(fetch(&one.netns, "[fd77::12]:80").unwrap(), "two");
    lab.hosts.insert(0, new);
    edit(&mut view, 11, |endpoint| endpoint.ready = false);
    lab.set_network(&view).await;
    assert_eq!(served(), ["two".to_owned()].into());
    edit(&mut view, 12, |endpoint| endpoint.ready = false);
    lab.set_network(&view).await;
    let refused = fetch(&one.netns, "[fd77::200]:80").unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);
    // An IPv4-only sandbox gets no IPv6 rules.
    let mut other = network("b", "10.78.0.0/24", 5001, false);
    add_task(&mut other, 13, 1);
    lab.set_network(&other).await;
    let three = lab.hosts[0].ensure_sandbox(&spec(&[&other], 13)).await;
    let tables = |netns: &Path| command(netns, "nft list tables").1;
    assert_eq!(tables(&three.unwrap().netns), "table ip swarm\n");
    assert!(tables(&one.netns).contains("table ip6 swarm"));
    lab.end().await;
}
