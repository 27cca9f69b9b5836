//! Merges the nodes' progress messages for an image pull or load into one stream, with one status
//! line per node.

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
use swarm_docker_api::engine::progress::{self, ProgressMessage};
use swarm_docker_api::lossless::Lossless;
use swarm_runtime::standalone::ByteStream;
use tokio::sync::mpsc;
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use super::members::{Member, Members, send_http, target};
use crate::api::Api;
use crate::request::Query;
use crate::response::{self, ApiError, ApiResult};

/// Maximum length of a JSON line from a node, in bytes.
const LINE_MAX: usize = 1 << 20;
/// Number of archive chunks buffered per node.
const CHUNKS_MAX: usize = 4;
/// Timeout for a node to accept an archive chunk. After a timeout, the upload to that node stops.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for uploading a whole archive.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(3600);

/// Parses a node's response as JSON lines. If the connection breaks, the last item is an error.
pub fn lines(response: Response<Incoming>) -> BoxStream<'static, Value> {
    let pieces = response.into_body().into_data_stream();
    let reader = StreamReader::new(pieces.map_err(io::Error::other));
    let lines = FramedRead::new(reader, LinesCodec::new_with_max_length(LINE_MAX));
    let values = lines.map(|line| match line {
        Ok(line) if line.trim().is_empty() => Value::Null,
        Ok(line) => serde_json::from_str(&line).unwrap_or_default(),
        Err(error) => json!({"error": format!("the connection to the node was lost: {error}")}),
    });
    values
        .filter(|value| std::future::ready(!value.is_null()))
        .boxed()
}

/// A progress message, which may have come from a node.
type Message = Lossless<ProgressMessage>;

/// Parses a node's response as progress messages, like [`lines`].
pub fn messages(response: Response<Incoming>) -> BoxStream<'static, Message> {
    lines(response).map(Lossless::or_default).boxed()
}

/// One node's progress, accumulated from its messages. Pure.
#[derive(Debug, Default)]
struct NodeProgress {
    /// Completed and total bytes per layer.
    layers: BTreeMap<String, (u64, u64)>,
    failed: Option<String>,
}

impl NodeProgress {
    /// Folds one progress message into this node's status line. Messages without a layer ID pass
    /// through unchanged.
    fn next(&mut self, doing: &str, node: &str, message: Message) -> Option<Message> {
        if let Some(error) = &message.error {
            self.failed = Some(error.clone());
            return Some(outcome(doing, node, error));
        }
        let Some(layer) = message.id.clone() else {
            // "Digest: …" and "Loaded image: …" are the same on all nodes, so add no node name.
            return Some(message);
        };
        let status = ProgressMessage::status(node, format!("{doing}..."));
        let detail = message.progress_detail.as_ref();
        let Some(bytes) = detail.and_then(|detail| detail.current.zip(detail.total)) else {
            let first = self.layers.is_empty();
            self.layers.entry(layer).or_default();
            return first.then(|| status.into());
        };
        self.layers.insert(layer, bytes);
        let sums = self.layers.values();
        let (done, all) = sums.fold((0, 0), |sum, layer| (sum.0 + layer.0, sum.1 + layer.1));
        Some(status.with_bytes(done, all).into())
    }
}

/// Builds a node's last status line, such as "Pulling nginx... : done".
fn outcome(doing: &str, node: &str, result: &str) -> Message {
    ProgressMessage::status(node, format!("{doing}... : {result}")).into()
}

/// A progress line, or the notice that a node has finished, with its name and its error, if any.
enum Update {
    Line(Box<Message>),
    Ended(String, Option<String>),
}

fn node_progress(
    doing: String,
    member: Member,
    response: Result<Response<Incoming>, ApiError>,
) -> BoxStream<'static, Update> {
    let response = match response {
        Ok(response) => response,
        Err(error) => {
            let line = Update::Line(outcome(&doing, &member.name, &error.message).into());
            let ended = Update::Ended(member.name, Some(error.message));
            return stream::iter([line, ended]).boxed();
        }
    };
    let state = (messages(response), NodeProgress::default(), false);
    stream::unfold(state, move |(mut lines, mut work, finished)| {
        let (doing, node) = (doing.clone(), member.name.clone());
        async move {
            if finished {
                return None;
            }
            while let Some(line) = lines.next().await {
                if let Some(line) = work.next(&doing, &node, line) {
                    return Some((Update::Line(line.into()), (lines, work, false)));
                }
            }
            let failed = work.failed.take();
            Some((Update::Ended(node, failed), (lines, work, true)))
        }
    })
    .boxed()
}

/// Streams the progress of all nodes. `doing` names the action, such as "Pulling nginx".
///
/// # Errors
/// Fails with the first node's error if every node rejects the request.
pub fn respond(
    doing: &str,
    begun: Vec<(Member, Result<Response<Incoming>, ApiError>)>,
    members: &Members,
) -> ApiResult {
    if begun.iter().all(|(_, response)| response.is_err()) {
        let refused = begun.into_iter().find_map(|(_, response)| response.err());
        return Err(refused.unwrap_or_else(|| ApiError::unavailable("no node is ready")));
    }
    let down = members.iter().filter(|member| !member.is_ready());
    let down = down.map(|member| outcome(doing, &member.name, "skipped, the node is down"));
    let down: Vec<_> = down.map(|line| Update::Line(line.into())).collect();
    let nodes = begun.into_iter();
    let nodes = nodes.map(|(member, response)| node_progress(doing.to_owned(), member, response));
    let doing = doing.to_owned();
    let mut seen = BTreeSet::new();
    let mut failed = Vec::new();
    let all = stream::iter(down).chain(stream::select_all(nodes));
    let all = all.map(Some).chain(stream::iter([None]));
    let all = all.filter_map(move |update| {
        let line = match update {
            Some(Update::Line(line)) => {
                let again = line.id.is_none() && !seen.insert(line.json().to_string());
                (!again).then_some(*line)
            }
            Some(Update::Ended(node, None)) => Some(outcome(&doing, &node, "done")),
            Some(Update::Ended(node, Some(why))) => {
                failed.push(format!("{node}: {why}"));
                None
            }
            None if failed.is_empty() => None,
            None => {
                let text = format!("{doing} failed on {}", failed.join("; "));
                Some(ProgressMessage::error(swarm_text::escape(&text)).into())
            }
        };
        std::future::ready(line.map(|line| Bytes::from(progress::line(&line))))
    });
    Ok(response::stream("application/json", all))
}

/// Streams archive chunks until the end marker (`None`) arrives. Fails if the channel closes first,
/// so that a truncated archive is not mistaken for a complete one.
fn until_end_marker(
    pieces: mpsc::Receiver<Option<Bytes>>,
) -> BoxStream<'static, io::Result<Frame<Bytes>>> {
    let pieces = stream::unfold(Some(pieces), |pieces| async move {
        let mut pieces = pieces?;
        match pieces.recv().await {
            Some(Some(piece)) => Some((Ok(Frame::data(piece)), Some(pieces))),
            Some(None) => None,
            None => Some((
                Err(io::Error::other("the archive upload was interrupted")),
                None,
            )),
        }
    });
    pieces.boxed()
}

/// Sends the same body to every ready node, at the pace of the slowest.
///
/// # Errors
/// Fails if `path` and `query` do not form a valid URI.
pub async fn to_all(
    api: &Api,
    members: &Members,
    path: &str,
    query: &Query,
    mut body: ByteStream,
) -> Result<Vec<(Member, Result<Response<Incoming>, ApiError>)>, ApiError> {
    let uri = target(path, query)?;
    let (mut senders, mut requests) = (Vec::new(), Vec::new());
    for member in members.ready() {
        let (sender, pieces) = mpsc::channel(CHUNKS_MAX);
        let mut request = Request::new(StreamBody::new(until_end_marker(pieces)));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = uri.clone();
        let tar = http::HeaderValue::from_static("application/x-tar");
        request
            .headers_mut()
            .insert(http::header::CONTENT_TYPE, tar);
        senders.push(sender);
        requests.push(async move {
            (
                member.clone(),
                send_http(api, member, request, ARCHIVE_TIMEOUT).await,
            )
        });
    }
    // Upload in a separate task, because a node may respond before reading the body.
    tokio::spawn(async move {
        // After a read error, send no end marker (`None`), so that each node's upload fails.
        while let Ok(piece) = body.next().await.transpose() {
            let sent = senders.into_iter().map(|sender| {
                let piece = piece.clone();
                async move {
                    let sent = tokio::time::timeout(CHUNK_TIMEOUT, sender.send(piece)).await;
                    matches!(sent, Ok(Ok(()))).then_some(sender)
                }
            });
            senders = join_all(sent).await.into_iter().flatten().collect();
            if piece.is_none() || senders.is_empty() {
                return;
            }
        }
    });
    Ok(join_all(requests).await)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_has_one_line_with_the_sum_of_its_layers() {
        let mut work = NodeProgress::default();
        let mut next = |line: Value| {
            let shown = work.next("Pulling nginx", "h1", Lossless::or_default(line));
            shown.map(|shown| shown.json().clone())
        };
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
    async fn an_interrupted_archive_ends_with_an_error() {
        for (end, expected) in [(true, 1), (false, 2)] {
            let (sender, pieces) = mpsc::channel(CHUNKS_MAX);
            sender.send(Some(Bytes::from("x"))).await.unwrap();
            if end {
                sender.send(None).await.unwrap();
            }
            drop(sender);
            let all: Vec<_> = until_end_marker(pieces).collect().await;
            assert_eq!(all.len(), expected);
            assert_eq!(all.iter().all(Result::is_ok), end);
        }
    }
}
