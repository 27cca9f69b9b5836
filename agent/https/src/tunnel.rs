//! Copies the bytes of an upgraded connection, such as a WebSocket.

use std::sync::Arc;

use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio_util::io::InspectReader;

use crate::activity::Activity;
use crate::client::Client;

/// Copies in both directions, until the connection ends or times out.
pub async fn relay(connection: Arc<Client>, client: OnUpgrade, backend: OnUpgrade) {
    let activity = &connection.activity;
    let _busy = activity.begin();
    let Ok((client, backend)) = tokio::try_join!(client, backend) else {
        return;
    };
    let [(from_client, to_client), (from_backend, to_backend)] =
        [client, backend].map(|it| tokio::io::split(TokioIo::new(it)));
    let copying = async {
        tokio::try_join!(
            copy(activity, from_client, to_backend),
            copy(activity, from_backend, to_client)
        )
    };
    tokio::select! {
        _ = copying => {}
        () = activity.expired() => {}
    }
}

async fn copy(
    activity: &Activity,
    from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> std::io::Result<()> {
    let mut from = InspectReader::new(from, |_| activity.touch());
    tokio::io::copy(&mut from, &mut to).await?;
    to.shutdown().await
}
