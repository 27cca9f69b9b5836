//! One action on all nodes, as one stream of progress: each node has a line, which begins with its name.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use http::{Method, Request, Response};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use serde_json::{Value, json};
use swarm_agent::runtime::personal::ByteStream;
use tokio::sync::mpsc;
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use super::members::{Member, Members, sent, target};
use crate::Api;
use crate::answer::{self, Refusal, Reply};
use crate::call::Query;

/// Longest line of JSON that a node may send.
const LINE_MAX: usize = 1 << 20;
/// Pieces of an archive that may wait on their way to one node.
const PIECES: usize = 4;
/// A node that takes no piece for so long gets no more.
const PIECE_WITHIN: Duration = Duration::from_secs(60);
/// How long all of an archive may be on its way.
const ARCHIVE_WITHIN: Duration = Duration::from_secs(3600);

/// The lines of JSON that a node sends. Where the connection breaks off, the last one is an error.
#[must_use]
pub fn lines(answer: Response<Incoming>) -> BoxStream<'static, Value> {
    let pieces = answer.into_body().into_data_stream();
    let reader = StreamReader::new(pieces.map_err(io::Error::other));
    let lines = FramedRead::new(reader, LinesCodec::new_with_max_length(LINE_MAX));
    let values = lines.map(|line| match line {
        Ok(line) if line.trim().is_empty() => Value::Null,
        Ok(line) => serde_json::from_str(&line).unwrap_or_default(),
        Err(error) => json!({"error": format!("the connection has ended: {error}")}),
    });
    values
        .filter(|value| std::future::ready(!value.is_null()))
        .boxed()
}

/// What a node is doing, from the lines that it sends. Pure.
#[derive(Debug, Default)]
struct Work {
    /// Bytes of each layer: those that are there, and all.
    layers: BTreeMap<String, (u64, u64)>,
    failed: Option<String>,
}

impl Work {
    /// The line of this node after one more of its own; or one that is about no node.
    fn next(&mut self, doing: &str, node: &str, line: &Value) -> Option<Value> {
        if let Some(error) = line["error"].as_str() {
            self.failed = Some(error.to_owned());
            return Some(json!({"id": node, "status": format!("{doing}... : {error}")}));
        }
        let Some(layer) = line["id"].as_str() else {
            // "Digest: …", "Loaded image: …": the same from all.
            return Some(line.clone());
        };
        let bytes = &line["progressDetail"];
        let (Some(done), Some(all)) = (bytes["current"].as_u64(), bytes["total"].as_u64()) else {
            let first = self.layers.is_empty();
            self.layers.entry(layer.to_owned()).or_default();
            return first.then(|| json!({"id": node, "status": format!("{doing}...")}));
        };
        self.layers.insert(layer.to_owned(), (done, all));
        let sums = self.layers.values();
        let (done, all) = sums.fold((0, 0), |sum, layer| (sum.0 + layer.0, sum.1 + layer.1));
        Some(json!({
            "id": node,
            "status": format!("{doing}..."),
            "progressDetail": {"current": done, "total": all},
        }))
    }
}

/// A line, or that a node is ready with what it had to do.
enum Told {
    Line(Value),
    Ended(String, Option<String>),
}

fn told(
    doing: String,
    member: Member,
    answer: Result<Response<Incoming>, Refusal>,
) -> BoxStream<'static, Told> {
    let answer = match answer {
        Ok(answer) => answer,
        Err(refusal) => {
            let line = json!({"error": refusal.message});
            let line = Work::default().next(&doing, &member.name, &line);
            let line = line.map(Told::Line).into_iter();
            let ended = Told::Ended(member.name, Some(refusal.message));
            return stream::iter(line.chain([ended])).boxed();
        }
    };
    let state = (lines(answer), Work::default(), false);
    stream::unfold(state, move |(mut lines, mut work, over)| {
        let (doing, node) = (doing.clone(), member.name.clone());
        async move {
            if over {
                return None;
            }
            while let Some(line) = lines.next().await {
                if let Some(line) = work.next(&doing, &node, &line) {
                    return Some((Told::Line(line), (lines, work, false)));
                }
            }
            let failed = work.failed.take();
            Some((Told::Ended(node, failed), (lines, work, true)))
        }
    })
    .boxed()
}

/// Answers with the progress of all nodes. `doing` is what they do: "Pulling nginx".
///
/// # Errors
/// All of them refuse at once: as the first does.
pub fn answer(
    doing: &str,
    begun: Vec<(Member, Result<Response<Incoming>, Refusal>)>,
    members: &Members,
) -> Reply {
    if begun.iter().all(|(_, answer)| answer.is_err()) {
        let refused = begun.into_iter().find_map(|(_, answer)| answer.err());
        return Err(refused.unwrap_or_else(|| {
            Refusal::new(http::StatusCode::SERVICE_UNAVAILABLE, "no node is ready")
        }));
    }
    let down = members.iter().filter(|member| !member.is_ready());
    let down = down.map(|member| {
        let status = format!("{doing}... : the node is down, and is left out");
        Told::Line(json!({"id": member.name, "status": status}))
    });
    let down: Vec<_> = down.collect();
    let nodes = begun.into_iter();
    let nodes = nodes.map(|(member, answer)| told(doing.to_owned(), member, answer));
    let (done, doing) = (format!("{doing}... : done"), doing.to_owned());
    let mut seen = BTreeSet::new();
    let mut failed = Vec::new();
    let all = stream::iter(down).chain(stream::select_all(nodes));
    let all = all.map(Some).chain(stream::iter([None]));
    let all = all.filter_map(move |told| {
        let line = match told {
            Some(Told::Line(line)) => {
                let again = line.get("id").is_none() && !seen.insert(line.to_string());
                (!again).then_some(line)
            }
            Some(Told::Ended(node, None)) => Some(json!({"id": node, "status": done})),
            Some(Told::Ended(node, Some(why))) => {
                failed.push(format!("{node}: {why}"));
                None
            }
            None if failed.is_empty() => None,
            None => {
                let text = format!("{doing} has failed on {}", failed.join("; "));
                let text = swarm_text::escape(&text);
                Some(json!({"errorDetail": {"message": text}, "error": text}))
            }
        };
        std::future::ready(line.map(|line| Bytes::from(format!("{line}\r\n"))))
    });
    Ok(answer::stream("application/json", all))
}

/// Pieces until `None`. If that does not come, the stream fails: nobody takes a part for the whole.
fn whole(pieces: mpsc::Receiver<Option<Bytes>>) -> BoxStream<'static, io::Result<Frame<Bytes>>> {
    let pieces = stream::unfold(Some(pieces), |pieces| async move {
        let mut pieces = pieces?;
        match pieces.recv().await {
            Some(Some(piece)) => Some((Ok(Frame::data(piece)), Some(pieces))),
            Some(None) => None,
            None => Some((Err(io::Error::other("the archive has broken off")), None)),
        }
    });
    pieces.boxed()
}

/// Sends the same body to every node that is ready, as fast as the slowest takes it.
///
/// # Errors
/// There is no way to the nodes.
pub async fn to_all(
    api: &Api,
    members: &Members,
    path: &str,
    query: &Query,
    mut body: ByteStream,
) -> Result<Vec<(Member, Result<Response<Incoming>, Refusal>)>, Refusal> {
    let uri = target(path, query)?;
    let (mut ways, mut asked) = (Vec::new(), Vec::new());
    for member in members.ready() {
        let (way, pieces) = mpsc::channel(PIECES);
        let mut request = Request::new(StreamBody::new(whole(pieces)));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = uri.clone();
        let tar = http::HeaderValue::from_static("application/x-tar");
        (request.headers_mut()).insert(http::header::CONTENT_TYPE, tar);
        ways.push(way);
        asked.push(async move {
            (
                member.clone(),
                sent(api, member, request, ARCHIVE_WITHIN).await,
            )
        });
    }
    // On its own: nodes answer while they still read.
    tokio::spawn(async move {
        // After an error nothing more is sent, not even the end.
        while let Ok(piece) = body.next().await.transpose() {
            let sent = ways.into_iter().map(|way| {
                let piece = piece.clone();
                async move {
                    let sent = tokio::time::timeout(PIECE_WITHIN, way.send(piece)).await;
                    matches!(sent, Ok(Ok(()))).then_some(way)
                }
            });
            ways = join_all(sent).await.into_iter().flatten().collect();
            if piece.is_none() || ways.is_empty() {
                return;
            }
        }
    });
    Ok(join_all(asked).await)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_has_one_line_with_the_sum_of_its_layers() {
        let mut work = Work::default();
        let mut next = |line: Value| work.next("Pulling nginx", "h1", &line);
        let begun = json!({"id": "h1", "status": "Pulling nginx..."});
        assert_eq!(
            next(json!({"id": "aa", "status": "Pulling fs layer"})),
            Some(begun)
        );
        assert_eq!(next(json!({"id": "bb", "status": "Waiting"})), None);
        let bytes = |done: u64, all: u64| json!({"current": done, "total": all});
        next(json!({"id": "aa", "progressDetail": bytes(1, 10)}));
        let sum = next(json!({"id": "bb", "progressDetail": bytes(2, 20)})).unwrap();
        assert_eq!(sum["progressDetail"], bytes(3, 30));
        let digest = json!({"status": "Digest: sha256:12"});
        assert_eq!(next(digest.clone()), Some(digest));
        let failed = next(json!({"error": "no space"})).unwrap();
        assert_eq!(failed["status"], "Pulling nginx... : no space");
        assert_eq!(work.failed.as_deref(), Some("no space"));
    }

    #[tokio::test]
    async fn an_archive_that_breaks_off_is_no_whole_one() {
        for (end, expected) in [(true, 1), (false, 2)] {
            let (way, pieces) = mpsc::channel(PIECES);
            way.send(Some(Bytes::from("x"))).await.unwrap();
            if end {
                way.send(None).await.unwrap();
            }
            drop(way);
            let all: Vec<_> = whole(pieces).collect().await;
            assert_eq!(all.len(), expected);
            assert_eq!(all.iter().all(Result::is_ok), end);
        }
    }
}
