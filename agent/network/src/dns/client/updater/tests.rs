//! Tests of `updater.rs`.

use futures::FutureExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;

#[tokio::test]
async fn a_fully_read_reply_is_not_mistaken_for_eof() {
    let (mut ours, mut theirs) = UnixStream::pair().unwrap();
    theirs.write_all(&[0, 0, 0, 1, 1]).await.unwrap();
    ours.read_exact(&mut [0; 4]).await.unwrap();
    ours.read_exact(&mut [0; 1]).await.unwrap();
    assert!(ended(&ours).now_or_never().is_none());
    drop(theirs);
    ended(&ours).await;
}
