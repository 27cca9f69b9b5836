//! A user who pushes images on a manager's local socket.

use bytes::Bytes;
use futures::StreamExt as _;
use swarm_docker_http::Services;
use swarm_proto::v1::image_transfer_client::ImageTransferClient;
use swarm_proto::v1::push_request::Message as Sent;
use swarm_proto::v1::push_response::Message;
use swarm_proto::v1::{BlobChunk, PushHead, PushRequest};
use tonic::Status;

use super::ledger;
use crate::rng::Rng;
use crate::units::SECOND;
use crate::{check, scenario, world};

/// The number of different images.
const IMAGES: u64 = 6;
/// Mean delay between two pushes on one host, in nanoseconds.
const PAUSE: u64 = 8 * SECOND;

/// Pushes random images until faults end. Then pushes only what has lost all its copies.
pub async fn run(services: Services, mut rng: Rng) {
    loop {
        world::sleep(rng.around(PAUSE)).await;
        let Some(state) = check::newest() else {
            continue;
        };
        let lost = state.images().find(|it| !ledger::is_kept(&it.digest));
        let name = match lost {
            Some(image) => image.short_name().to_owned(),
            None if scenario::healing() && state.images().next().is_some() => continue,
            None => format!("site:{}", rng.below(IMAGES)),
        };
        if let Err(status) = push(services.clone(), name).await {
            tracing::debug!(%status, "a push failed");
        }
    }
}

async fn push(services: Services, name: String) -> Result<(), Status> {
    let content = Bytes::from(name.clone());
    let (sender, sent) = futures::channel::mpsc::unbounded();
    let head = PushHead {
        name,
        manifest: content.clone(),
        ..PushHead::default()
    };
    let _ = sender.unbounded_send(Some(Sent::Head(head)));
    let requests = sent.map(|message| PushRequest { message });
    let mut responses = ImageTransferClient::new(services).push(requests).await?;
    while let Some(response) = responses.get_mut().message().await? {
        match response.message {
            Some(Message::Wanted(_)) => {
                let chunk = BlobChunk {
                    data: content.clone(),
                    compressed: false,
                    last: true,
                };
                let _ = sender.unbounded_send(Some(Sent::Chunk(chunk)));
            }
            Some(Message::Pushed(pushed)) => {
                let digest = pushed.image.rsplit('@').next().unwrap_or_default();
                ledger::acknowledged(digest, pushed.nodes.len())
                    .unwrap_or_else(check::report_violation);
            }
            _ => {}
        }
    }
    Ok(())
}
