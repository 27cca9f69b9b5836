//! A large layer for the pull benchmark, and the time that each stage of a pull takes by itself.

use std::io;
use std::time::Instant;

use anyhow::Result;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use swarm_test_registry::Layer;

use super::report::Samples;

/// Number of files.
pub(super) const FILES: usize = 13_600;
/// The sizes of consecutive files. As in a distribution's image, most files are small, and most
/// bytes are in large files.
fn size_of_file(number: usize) -> usize {
    match number {
        _ if number.is_multiple_of(400) => 5_000_000,
        _ if number.is_multiple_of(10) => 110_000,
        _ => 4_000,
    }
}

/// Returns a tar archive of about 377 MB, whose text gzip compresses to less than half.
pub(super) fn archive() -> Result<Vec<u8>> {
    let mut random = StdRng::seed_from_u64(1);
    let mut word = || -> Vec<u8> {
        let length = random.random_range(3..14);
        (0..length)
            .map(|_| random.random_range(b'a'..=b'z'))
            .collect()
    };
    let words: Vec<Vec<u8>> = (0..512).map(|_| word()).collect();
    let mut builder = tar::Builder::new(Vec::new());
    for number in 0..FILES {
        let mut text = Vec::new();
        while text.len() < size_of_file(number) {
            text.extend(words.choose(&mut random).into_iter().flatten());
        }
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(text.len() as u64);
        let path = format!("usr/share/{}/{number}", number / 10);
        builder.append_data(&mut header, path, text.as_slice())?;
    }
    Ok(builder.into_inner()?)
}

/// Times the stages that limit a pull from a local registry, each by itself.
pub(super) fn stages(
    archive: &[u8],
    layer: &Layer,
    rounds: usize,
) -> Result<[(&'static str, Samples); 2]> {
    let (mut inflate, mut write) = (Samples::default(), Samples::default());
    for _ in 0..rounds {
        let begin = Instant::now();
        let mut decoder = flate2::bufread::GzDecoder::new(layer.packed.as_slice());
        io::copy(
            &mut decoder,
            &mut io::BufWriter::with_capacity(256 << 10, io::sink()),
        )?;
        inflate.push(begin.elapsed().as_secs_f64());

        let dir = tempfile::tempdir_in("/var/lib")?;
        nix::unistd::sync();
        let begin = Instant::now();
        tar::Archive::new(archive).unpack(dir.path())?;
        nix::unistd::sync();
        write.push(begin.elapsed().as_secs_f64());
    }
    Ok([("inflate alone", inflate), ("write and sync alone", write)])
}
