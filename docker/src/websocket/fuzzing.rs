//! Fuzzes the frames of a WebSocket client. See [`crate::fuzzing`].

use super::*;

/// Compares the streaming decoder with one that sees all frames at once: the session must get the
/// same payload, and each ping its pong. The first byte is the size of the client's writes.
pub fn websocket(data: &[u8]) {
    let Some((&size, frames)) = data.split_first() else {
        return;
    };
    let (mut client, mut connection) = tokio::io::duplex(usize::from(size) + 1);
    let sending = async move { client.write_all(frames).await };
    let receiving = async move {
        let (mut input, replies) = (Vec::new(), Mutex::new(Vec::new()));
        while let Ok(true) = receive(&mut connection, &mut input, &replies).await {}
        (input, replies.into_inner())
    };
    let (_, (input, replies)) =
        futures::executor::block_on(futures::future::join(sending, receiving));

    let (mut rest, mut payloads, mut pongs) = (frames, Vec::new(), Vec::new());
    while let Some((opcode, payload)) = take_frame(&mut rest) {
        match (opcode, payload.len()) {
            (CONTINUATION | TEXT | BINARY, _) => payloads.extend(payload),
            (PING, length @ ..=125) => pongs.extend([vec![0x8a, length as u8], payload].concat()),
            (PONG, ..=125) => {}
            _ => break,
        }
    }
    assert_eq!(replies, pongs);
    // The whole chunks of a truncated frame are relayed too.
    let extra = input.strip_prefix(&*payloads).expect("all payloads arrive");
    assert!(extra.len().is_multiple_of(CHUNK_MAX));
}

/// Removes a complete, masked frame from `data`, and returns its opcode and payload.
fn take_frame(data: &mut &[u8]) -> Option<(u8, Vec<u8>)> {
    let head = data.split_off(..2)?;
    let number = |bytes: &[u8]| {
        bytes
            .iter()
            .fold(0, |sum, &byte| sum << 8 | usize::from(byte))
    };
    let length = match head[1].checked_sub(0x80)? {
        126 => number(data.split_off(..2)?),
        127 => number(data.split_off(..8)?),
        short => short.into(),
    };
    let mask = data.split_off(..4)?.iter().cycle();
    let payload = data.split_off(..length)?.iter().zip(mask);
    Some((
        head[0] & 15,
        payload.map(|(byte, key)| byte ^ key).collect(),
    ))
}

/// Returns seeds for [`websocket`].
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    vec![
        b"\0\x01\x82maskab\x89\x81maskp\x80\x81maskc\x8a\x80mask\x88\x80mask".to_vec(),
        b"\x02\x82\xff\0\0\0\0\0\0\0\x05maskhello".to_vec(),
        [&b"\xfe\x82\xfe\x80\x03mask"[..], &vec![7; CHUNK_MAX + 3]].concat(),
    ]
}
