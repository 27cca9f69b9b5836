//! Peers that break the protocol.

use std::ffi::CString;
use std::fs;
use std::io::sink;
use std::os::unix::fs::{MetadataExt, symlink};

use proptest::prelude::*;
use serde::Serialize;
use swarm_sys::inode::{Kind, Time};
use swarm_sys::metadata::Metadata;

use super::pair::Pair;
use crate::blocks::Checksum;
use crate::hash::Key;
use crate::wire::{Content, Hello, Offer, Request, VERSION, Writer};
use crate::{Error, Mode, Usage, receive, send};

fn encode(messages: &[impl Serialize]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut writer = Writer::new(&mut bytes);
    for message in messages {
        writer.send(message).unwrap();
    }
    bytes
}

fn metadata() -> Metadata {
    let (uid, gid) = (
        nix::unistd::geteuid().as_raw(),
        nix::unistd::getegid().as_raw(),
    );
    Metadata {
        uid,
        gid,
        mode: 0o777,
        ..Metadata::default()
    }
}

fn enter(name: &str) -> Offer {
    Offer::Enter {
        name: CString::new(name).unwrap(),
        metadata: metadata(),
    }
}

fn file(name: &str) -> Offer {
    let name = CString::new(name).unwrap();
    Offer::File {
        name,
        inode: 1,
        stamp: None,
        atime: Time::default(),
        disk_bytes: u64::MAX,
    }
}

fn special(name: &str, kind: Kind) -> Offer {
    Offer::Special {
        name: CString::new(name).unwrap(),
        inode: 1,
        kind,
        metadata: metadata(),
    }
}

fn end(size: u64) -> Content {
    Content::End {
        size,
        checksum: Checksum::default(),
        metadata: metadata(),
        stamp: None,
    }
}

/// Returns a sender's stream with `offers` in the root directory.
fn stream(offers: &[Offer], contents: &[Content]) -> Vec<u8> {
    let hello = Hello {
        mode: Mode::Live,
        usage: Usage::default(),
    };
    let offers = [&[enter(".")], offers, &[Offer::Leave]].concat();
    [
        encode(&[VERSION]),
        encode(&[hello]),
        encode(&offers),
        encode(contents),
    ]
    .concat()
}

fn play(pair: &Pair, stream: &[u8]) -> Result<(), Error> {
    receive(&pair.target, &pair.scratch, stream, sink(), &|_, _| {}).map(drop)
}

#[test]
fn the_types_of_other_crates_keep_their_encoding() {
    let time = |seconds, nanos| Time { seconds, nanos };
    let metadata = Metadata {
        uid: 1,
        gid: 2,
        mode: 3,
        atime: time(2, 5),
        mtime: time(3, 7),
        xattrs: [(c"k".into(), vec![8])].into(),
    };
    let encoded = postcard::to_vec(&metadata).unwrap();
    assert_eq!(encoded, [1, 2, 3, 4, 5, 6, 7, 1, 1, b'k', 1, 8]);
    let kinds = [
        Kind::Directory,
        Kind::File,
        Kind::Symlink(c"t".into()),
        Kind::Fifo,
        Kind::Socket,
        Kind::CharacterDevice(9),
        Kind::BlockDevice(9),
    ];
    let encoded = postcard::to_vec(&kinds).unwrap();
    assert_eq!(encoded, [0, 1, 2, 1, b't', 3, 4, 5, 9, 6, 9]);
}

#[test]
fn invalid_messages_are_refused() {
    let data = |offset, len| Content::Data {
        offset,
        len,
        checksum: Checksum::default(),
    };
    let keep = |offset| Content::Keep { offset, len: 10 };
    let names = ["", ".", "..", "../escape", "a/b", &"x".repeat(256)];
    let mut streams = Vec::from_iter(names.map(|name| stream(&[file(name)], &[])));
    streams.extend([
        encode(&[VERSION + 1]),
        vec![0xff; 8],
        stream(&[enter("..")], &[]),
        stream(&[special("a", Kind::Directory)], &[]),
        stream(&[], &[end(0)]),
        stream(&[file("a")], &[Content::Done]),
        stream(&[file("a")], &[data(0, u32::MAX)]),
        stream(&[file("a")], &[keep(u64::MAX)]),
        stream(&[file("a")], &[keep(100), keep(0)]),
        stream(&[file("a")], &[keep(100), end(50)]),
    ]);
    for (number, stream) in streams.iter().enumerate() {
        let result = play(&Pair::new(), stream);
        assert!(
            matches!(result, Err(Error::Protocol(_))),
            "{number}: {result:?}"
        );
    }
}

#[test]
fn the_receiver_does_not_write_through_symlinks() {
    let pair = Pair::new();
    let before = fs::metadata(&pair.source).unwrap();
    let link = || special("a", Kind::Symlink(c"../source".into()));
    let done = [end(0), Content::Done];
    // The name is reused in the same pass, and then in a later one.
    play(
        &pair,
        &stream(&[link(), enter("a"), file("b"), Offer::Leave], &done[1..]),
    )
    .unwrap();
    play(
        &pair,
        &stream(&[enter("a"), file("b"), Offer::Leave], &done),
    )
    .unwrap();
    play(&pair, &stream(&[link()], &done[1..])).unwrap();
    play(&pair, &stream(&[file("a"), link()], &done)).unwrap();
    let after = fs::metadata(&pair.source).unwrap();
    assert_eq!(
        (before.mode(), before.mtime()),
        (after.mode(), after.mtime())
    );
    assert_eq!(fs::read_dir(&pair.source).unwrap().count(), 0);
}

#[test]
fn the_sender_does_not_read_outside_its_root() {
    let pair = Pair::new();
    let secret = pair.source.with_file_name("secret");
    fs::write(&secret, "password").unwrap();
    symlink(&secret, pair.source("link")).unwrap();
    symlink("..", pair.source("up")).unwrap();
    let inode = fs::metadata(&secret).unwrap().ino();
    for path in ["../secret", "link", "up/secret", secret.to_str().unwrap()] {
        let requests = [
            Request::File {
                path: path.into(),
                inode,
            },
            Request::End,
            Request::Done,
        ];
        let stream = [encode(&[Key::random()]), encode(&requests)].concat();
        let mut sent = Vec::new();
        send(&pair.source, Mode::Live, &stream[..], &mut sent).unwrap_err();
        assert!(!sent.windows(8).any(|bytes| bytes == b"password"), "{path}");
    }
}

proptest! {
    #[test]
    fn a_garbled_stream_causes_no_panic(changes in any::<[(prop::sample::Index, u8); 2]>()) {
        let offers = [enter("a"), file("b"), Offer::Leave, file("c"), special("d", Kind::Fifo)];
        let mut stream = stream(&offers, &[Content::Keep { offset: 1, len: 1 }, end(9), Content::Done]);
        for (index, byte) in changes {
            *index.get_mut(&mut stream) = byte;
        }
        let _ = play(&Pair::new(), &stream);
    }
}
