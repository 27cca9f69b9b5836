//! Reads a text file that a flag names.

use std::fs::File;
use std::io::Read as _;

/// Maximum file size in bytes.
const SIZE_MAX: u64 = 16 << 20;

/// Reads a file in UTF-8, or in UTF-16 with a byte order mark, as Windows tools write it.
pub fn text_file(path: &str) -> Result<String, String> {
    let mut data = Vec::new();
    File::open(path)
        .and_then(|file| file.take(SIZE_MAX + 1).read_to_end(&mut data))
        .map_err(|error| format!("open {path}: {error}"))?;
    if data.len() as u64 > SIZE_MAX {
        return Err(format!(
            "{path} exceeds the limit of {} MiB",
            SIZE_MAX >> 20
        ));
    }
    decode(&data).ok_or_else(|| format!("{path} is not valid text: save it as UTF-8"))
}

fn decode(data: &[u8]) -> Option<String> {
    let utf16 = |data: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, []) = data.as_chunks() else {
            return None;
        };
        let units = pairs.iter().copied().map(unit);
        char::decode_utf16(units).map(Result::ok).collect()
    };
    match data {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => String::from_utf8(rest.to_vec()).ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_selects_the_encoding() {
        let files: [&[u8]; 4] = [
            b"A=1",
            b"\xef\xbb\xbfA=1",
            b"\xff\xfeA\0=\x001\0",
            b"\xfe\xff\0A\0=\x001",
        ];
        for data in files {
            assert_eq!(decode(data).as_deref(), Some("A=1"));
        }
        assert_eq!(decode(b"\xff\xfeA"), None);
        assert_eq!(decode(b"A=\xe9"), None);
    }

    #[test]
    fn an_endless_file_is_refused() {
        assert!(text_file("/dev/zero").unwrap_err().contains("16 MiB"));
    }
}
