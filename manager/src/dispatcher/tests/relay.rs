//! Tests of the relay over real gRPC connections, with scripted agents.

use std::time::Duration;

use futures::FutureExt as _;
use swarm_identity::Tunnel;
use swarm_identity::tunnel::CHUNKS;
use swarm_node_client::Nodes as _;
use swarm_proto::NodeId;
use swarm_proto::level::LEVEL;
use swarm_proto::v1::relay_client::RelayClient;
use swarm_proto::v1::{NodeDescription, Register, RelayChunk, agent_message, manager_message};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Status};

use super::harness::{Agent, Served, TIMEOUT};
use crate::dispatcher::DirectRelay;

/// Starts a cluster with the manager m1 and the workers w1 and w2.
async fn served() -> Served {
    let served = Served::start(Duration::from_secs(5), &["m1", "w1", "w2"]).await;
    served.admit_itself();
    served
}

/// Registers an agent that supports the relay with this manager.
async fn agent(served: &Served, node: &str) -> Agent {
    let mut agent = served.caller(node).await;
    let description = NodeDescription {
        hostname: node.into(),
        data_path_addr: "192.0.2.7".into(),
        feature_level: LEVEL,
        ..NodeDescription::default()
    };
    let register = Register {
        description: Some(description),
    };
    agent
        .send_message(agent_message::Message::Register(register))
        .await;
    let welcome = agent.next().await;
    assert!(matches!(welcome, manager_message::Message::Registered(_)));
    agent
}

/// Waits for the manager's next connection request, and returns its number.
async fn requested(agent: &mut Agent) -> u64 {
    loop {
        if let manager_message::Message::Open(open) = agent.next().await {
            return open.connection;
        }
    }
}

/// Opens the agent's end of a requested connection.
async fn open(
    served: &Served,
    node: &str,
    connection: u64,
    refusal: &str,
) -> Result<Tunnel, Status> {
    let (outbound, sent) = mpsc::channel(CHUNKS);
    let first = RelayChunk {
        connection,
        refusal: refusal.into(),
        ..RelayChunk::default()
    };
    outbound.try_send(first).expect("room");
    let mut request = Request::new(ReceiverStream::new(sent));
    let metadata = request.metadata_mut();
    metadata.insert("node", node.parse().expect("ASCII"));
    let mut client = RelayClient::new(served.channel().await);
    let inbound = client.open(request).await?.into_inner();
    Ok(Tunnel::new(inbound, outbound, CancellationToken::new()))
}

/// Connects the manager `from` to a node whose session is at the manager `at`. Returns both ends.
async fn pair(from: &Served, at: &Served, agent: &mut Agent, node: &str) -> (Tunnel, Tunnel) {
    let id = NodeId::from(node);
    let connecting = from.dispatcher.relay().connect(&id);
    let opening = async {
        let connection = requested(agent).await;
        open(at, node, connection, "").await
    };
    let both = async { tokio::join!(connecting, opening) };
    let (near, far) = tokio::time::timeout(TIMEOUT, both).await.expect("in time");
    (near.expect("connected"), far.expect("taken"))
}

#[tokio::test]
async fn any_manager_reaches_a_node_and_each_direction_ends_on_its_own() {
    let leader = served().await;
    let mut w1 = agent(&leader, "w1").await;
    leader
        .until(|state| {
            let described = state.node("w1").and_then(|node| node.description.as_ref());
            described.is_some_and(|described| described.feature_level == LEVEL)
        })
        .await;
    let follower = leader.follower().await;
    // More data than all buffers on the path hold.
    let much: Vec<u8> = (0..20_000_000_u32).map(|at| (at / 7) as u8).collect();
    for from in [&leader, &follower] {
        let (mut near, mut far) = pair(from, &leader, &mut w1, "w1").await;
        let manager = async {
            near.write_all(b"how much?").await.expect("written");
            near.shutdown().await.expect("shut down");
            let mut answer = Vec::new();
            near.read_to_end(&mut answer).await.expect("all of it");
            answer
        };
        let node = async {
            let mut question = String::new();
            far.read_to_string(&mut question).await.expect("its end");
            far.write_all(&much).await.expect("written");
            far.shutdown().await.expect("shut down");
            // Close like a server that has sent its response.
            drop(far);
            question
        };
        let both = async { tokio::join!(manager, node) };
        let (answer, question) = tokio::time::timeout(TIMEOUT, both).await.expect("in time");
        assert_eq!(question, "how much?");
        assert!(answer == much, "{} bytes of {}", answer.len(), much.len());
    }
    follower.stop().await;
    leader.stop().await;
}

#[tokio::test]
async fn an_invited_node_connects_to_the_inviter_or_else_through_its_session() {
    let leader = served().await;
    let mut w1 = agent(&leader, "w1").await;
    leader
        .until(|state| {
            let described = state.node("w1").and_then(|node| node.description.as_ref());
            described.is_some_and(|described| described.feature_level == LEVEL)
        })
        .await;
    let follower = leader.follower().await;
    let direct = DirectRelay(follower.dispatcher.relay().clone());
    for reaches_inviter in [true, false] {
        let node = async {
            let invitation = requested(&mut w1).await;
            if reaches_inviter {
                return open(&follower, "w1", invitation, "").await;
            }
            open(&leader, "w1", requested(&mut w1).await, "").await
        };
        let both = async { tokio::join!(direct.connect("w1"), node) };
        let (near, far) = tokio::time::timeout(TIMEOUT, both).await.expect("in time");
        let (mut near, mut far) = (near.expect("connected"), far.expect("taken"));
        far.write_u8(7).await.expect("written");
        assert_eq!(near.read_u8().await.expect("read"), 7);
    }
    follower.stop().await;
    leader.stop().await;
}

#[tokio::test]
async fn an_abandoned_session_does_not_hide_the_current_one() {
    let leader = served().await;
    let mut w1 = agent(&leader, "w1").await;
    leader
        .until(|state| {
            let described = state.node("w1").and_then(|node| node.description.as_ref());
            described.is_some_and(|described| described.feature_level == LEVEL)
        })
        .await;
    let follower = leader.follower().await;
    let _abandoned = agent(&follower, "w1").await;
    let (mut near, mut far) = pair(&follower, &leader, &mut w1, "w1").await;
    far.write_all(&[7]).await.expect("written");
    assert_eq!(near.read_u8().await.expect("read"), 7);
    follower.stop().await;
    leader.stop().await;
}

#[tokio::test]
async fn a_stalled_reader_blocks_no_other_connection() {
    let served = served().await;
    let mut w1 = agent(&served, "w1").await;
    let (mut near, mut far) = pair(&served, &served, &mut w1, "w1").await;
    let piece = vec![7; 64 << 10];
    // The node writes until backpressure stalls it.
    let mut sent = 0;
    while let Ok(written) =
        tokio::time::timeout(Duration::from_millis(500), far.write(&piece)).await
    {
        sent += written.expect("still there");
        assert!(sent < 64 << 20, "there is no backpressure");
    }
    let (mut other, mut end) = pair(&served, &served, &mut w1, "w1").await;
    end.write_all(b"hi").await.expect("written");
    let mut hi = [0; 2];
    other.read_exact(&mut hi).await.expect("read");
    assert_eq!(&hi, b"hi");
    // Once the manager reads, it receives everything that was sent.
    let mut read = vec![0; sent];
    near.read_exact(&mut read).await.expect("all of it");
    assert!(read.iter().all(|byte| *byte == 7));
    served.stop().await;
}

#[tokio::test]
async fn errors_name_the_missing_or_unreachable_node() {
    let served = served().await;
    let relay = served.dispatcher.relay();
    let id = NodeId::from("w1");
    let refused = |code: Code, message: &str, got: Result<Tunnel, Status>| {
        let got = got.expect_err("refused");
        assert_eq!((got.code(), got.message()), (code, message));
    };
    let missing = relay.connect(&"nobody".into()).await;
    refused(Code::NotFound, "node nobody not found", missing);

    let mut w1 = agent(&served, "w1").await;
    let (mut near, far) = pair(&served, &served, &mut w1, "w1").await;
    drop(far);
    // A dropped connection is an error, not a clean EOF.
    assert!(near.read_u8().await.is_err());

    let refusing = async {
        let connection = requested(&mut w1).await;
        // Another node cannot open w1's connection.
        let other = open(&served, "w2", connection, "").await;
        assert_eq!(other.expect_err("refused").code(), Code::NotFound);
        let _ = open(&served, "w1", connection, "it is full").await;
    };
    let (got, ()) = tokio::join!(relay.connect(&id), refusing);
    refused(Code::Unavailable, "it is full", got);

    refused(
        Code::Unavailable,
        "node w1 does not answer within 5s",
        relay.connect(&id).await,
    );
    let late = requested(&mut w1).await;
    let late = open(&served, "w1", late, "").await;
    assert_eq!(
        late.expect_err("the request has timed out").code(),
        Code::NotFound
    );

    drop(w1);
    // The session stays registered until the manager notices the disconnect.
    let unheard = "node w1 is not connected to any manager";
    let noticed = async {
        while relay.connect(&id).now_or_never().is_none() {
            tokio::task::yield_now().await;
        }
    };
    let _ = tokio::time::timeout(TIMEOUT, noticed).await;
    refused(Code::Unavailable, unheard, relay.connect(&id).await);
    served.stop().await;
}
