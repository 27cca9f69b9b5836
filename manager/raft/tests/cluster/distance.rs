//! Tests of members that are far apart.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use swarm_store::{Consensus, ProposeError};

use crate::lab::*;

/// Forms a group in which each member's requests take its round trip, in milliseconds.
async fn group(round_trips: [u64; 3]) -> Vec<Host> {
    let lab = Lab::new();
    let mut hosts: Vec<Host> = Vec::new();
    for millis in round_trips {
        let mut host = lab.host(&format!("n{}", hosts.len() + 1), |_| {});
        host.cable.delay(millis);
        if let Some(first) = hosts.first() {
            first.enroll(&host).await;
            host.join(first).await;
        } else {
            host.bootstrap().await;
        }
        hosts.push(host);
    }
    hosts
}

fn term(host: &Host) -> u64 {
    host.node().progress().voted_term
}

/// Writes through each running member in turn, and reads the write through the next.
async fn write_and_read(hosts: &[Host], numbers: Range<usize>) {
    let running: Vec<&Host> = hosts.iter().filter(|host| host.running.is_some()).collect();
    for number in numbers {
        let [writer, reader] = [number, number + 1].map(|n| running[n % running.len()].node());
        let index = writer.propose(numbered(number)).await.unwrap();
        assert!(reader.read().await.unwrap().index() >= index);
    }
}

/// Reads until the leader has measured a round trip in this range of milliseconds to both others.
async fn measures(leader: &Host, millis: Range<u128>) {
    let is_expected = |time: &Duration| millis.contains(&time.as_millis());
    let measuring = async {
        loop {
            leader.node().read().await.unwrap();
            let members = leader.node().members();
            let round_trips = members.iter().filter_map(|member| member.round_trip);
            if round_trips.filter(is_expected).count() == 2 {
                return;
            }
        }
    };
    within("measuring", measuring).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn distant_members_join_fail_over_and_restart() {
    let mut hosts = group([300, 250, 150]).await;
    let before = term(&hosts[0]);
    write_and_read(&hosts, 0..3).await;
    assert_eq!(term(&hosts[0]), before);
    hosts[0].kill();
    leader(&hosts).await;
    write_and_read(&hosts, 3..5).await;
    hosts[1].kill();
    hosts[2].kill();
    for host in &mut hosts {
        host.start().await.unwrap();
    }
    let lead = leader(&hosts).await;
    write_and_read(&hosts, 5..8).await;
    within("leaving", hosts[lead].node().leave()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_sends_no_old_entries_to_find_the_end_of_a_log() {
    let mut hosts = group([0; 3]).await;
    for number in 0..100 {
        let mut large = numbered(number);
        large.proposer = "x".repeat(50_000);
        hosts[0].node().propose(large).await.unwrap();
    }
    write_and_read(&hosts, 100..120).await;
    let old = leader(&hosts).await;
    hosts[old].kill();
    let sent = || -> u64 {
        let counts = hosts.iter().map(|host| &host.cable.sent);
        counts.map(|count| count.load(Ordering::SeqCst)).sum()
    };
    let before = sent();
    leader(&hosts).await;
    write_and_read(&hosts, 120..122).await;
    let bytes = sent() - before;
    assert!(bytes < 200_000, "{bytes} bytes");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sudden_delay_of_the_leader_causes_no_election() {
    let hosts = group([0; 3]).await;
    let leading = &hosts[leader(&hosts).await];
    let before = term(leading);
    leading.cable.delay(300);
    write_and_read(&hosts, 0..3).await;
    measures(leading, 300..u128::MAX).await;
    leading.cable.delay(0);
    measures(leading, 0..100).await;
    assert_eq!(term(leading), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn overlapping_writes_reach_every_distant_member() {
    let hosts = group([60; 3]).await;
    let writers = (0..20).map(|writer| write_and_read(&hosts, writer * 5..writer * 5 + 5));
    join_all(writers).await;
    for host in &hosts {
        host.node().read().await.unwrap();
        assert_eq!(networks(host.node()).len(), 100);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deposed_leader_cannot_confirm_its_read_with_a_write() {
    let hosts = group([40; 3]).await;
    let old = hosts[0].node();
    let (term, _) = old.read_as_leader().await.unwrap();
    old.propose_as_leader(term, numbered(0)).await.unwrap();
    hosts[0].cable.pull();
    leader(&hosts[1..]).await;
    hosts[0].cable.plug_in();
    old.read().await.unwrap();
    let stale = old.propose_as_leader(term, numbered(1)).await;
    assert!(matches!(stale, Err(ProposeError::NoLeader(_))), "{stale:?}");
}
