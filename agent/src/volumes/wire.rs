//! The framing of the messages between the two nodes of a move.

use std::io;

use prost::Message;
use swarm_identity::net::BoxStream;
use swarm_proto::defaults::MESSAGE_MAX;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

pub(super) async fn write(peer: &mut BoxStream, message: &impl Message) -> io::Result<()> {
    let length = u32::try_from(message.encoded_len()).map_err(io::Error::other)?;
    let mut frame = length.to_be_bytes().to_vec();
    message.encode(&mut frame)?;
    peer.write_all(&frame).await?;
    peer.flush().await
}

/// Reads one message, and nothing beyond it.
pub(super) async fn read<M: Message + Default>(peer: &mut BoxStream) -> io::Result<M> {
    let length = peer.read_u32().await? as usize;
    if length > MESSAGE_MAX {
        let reason = format!("the peer sent a message of more than {MESSAGE_MAX} bytes");
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    let mut bytes = vec![0; length];
    peer.read_exact(&mut bytes).await?;
    Ok(M::decode(&*bytes)?)
}
