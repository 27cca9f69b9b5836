//! Finds the paths in the HEADERS frames of an HTTP/2 connection (RFC 9113, 6.2; RFC 7541).
//!
//! A path that the client adds to its HPACK table is left alone, because both ends must agree on the
//! size of each entry. curl, Node and browsers never add one.

use std::borrow::Cow;

use super::{Scanner, Step, escaped, huffman};
use crate::limits::ESCAPED_MAX;

const PREFACE: usize = 24;
const FRAME_HEAD: usize = 9;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
/// The entries of ":path" in HPACK's static table.
const PATH: [usize; 2] = [4, 5];

pub struct Http2 {
    /// The bytes that come before the next frame.
    skipped: usize,
}

impl Default for Http2 {
    fn default() -> Self {
        Self { skipped: PREFACE }
    }
}

impl Scanner for Http2 {
    fn step(&mut self, input: &[u8]) -> Step {
        if self.skipped == 0 {
            let Some(&[high, middle, low, kind, ..]) = input.first_chunk::<FRAME_HEAD>() else {
                return Step::Wait;
            };
            let length = u32::from_be_bytes([0, high, middle, low]) as usize;
            if kind == HEADERS && length <= ESCAPED_MAX {
                let Some(frame) = input.get(..FRAME_HEAD + length) else {
                    return Step::Wait;
                };
                if let Some(new) = with_escaped_path(frame) {
                    return Step::Replace(frame.len(), new);
                }
            }
            self.skipped = FRAME_HEAD + length;
        }
        let count = self.skipped.min(input.len());
        self.skipped -= count;
        Step::Pass(count)
    }
}

fn with_escaped_path(frame: &[u8]) -> Option<Vec<u8>> {
    let flags = *frame.get(4)?;
    let options = usize::from(flags & PADDED != 0) + 5 * usize::from(flags & PRIORITY != 0);
    let before = seek_path(frame.get(FRAME_HEAD + options..)?)?;
    let mut after = before;
    let path = match string(&mut after)? {
        (true, coded) => Cow::Owned(huffman::decode_ascii(coded)?),
        (false, plain) => Cow::Borrowed(plain),
    };
    let path = escaped(&path)?;
    let start = &frame[..frame.len() - before.len()];
    let mut new = [start, &string_length(path.len()), &path, after].concat();
    let length = Some(new.len() - FRAME_HEAD).filter(|it| *it <= ESCAPED_MAX)?;
    new[..3].copy_from_slice(&(length as u32).to_be_bytes()[1..]);
    Some(new)
}

/// Returns the fields from the value of the path on.
fn seek_path(mut fields: &[u8]) -> Option<&[u8]> {
    loop {
        let (bits, is_literal) = match *fields.first()? {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let index = integer(&mut fields, bits)?;
        if PATH.contains(&index) && bits != 5 {
            return (bits == 4).then_some(fields);
        }
        for _ in 0..usize::from(is_literal) + usize::from(is_literal && index == 0) {
            string(&mut fields)?;
        }
    }
}

/// Takes a string, and tells whether it is Huffman-coded.
fn string<'a>(input: &mut &'a [u8]) -> Option<(bool, &'a [u8])> {
    let is_coded = input.first()? & 0x80 != 0;
    let length = integer(input, 7)?;
    Some((is_coded, input.split_off(..length)?))
}

/// Takes an integer that begins in the last `bits` of the first byte.
fn integer(input: &mut &[u8], bits: u32) -> Option<usize> {
    let limit = (1 << bits) - 1;
    let mut value = usize::from(*input.split_off_first()?) & limit;
    if value < limit {
        return Some(value);
    }
    for shift in [0, 7, 14] {
        let byte = usize::from(*input.split_off_first()?);
        value += (byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

fn string_length(length: usize) -> Vec<u8> {
    let Some(mut rest) = length.checked_sub(0x7f) else {
        return vec![length as u8];
    };
    let mut bytes = vec![0x7f];
    while rest >= 0x80 {
        bytes.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    bytes.push(rest as u8);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_length_is_read_back() {
        for length in 0..=ESCAPED_MAX {
            assert_eq!(integer(&mut &*string_length(length), 7), Some(length));
        }
    }
}
