//! Decodes ASCII in the Huffman code of HPACK (RFC 7541, appendix B), which `h2` keeps private.

/// The code is canonical: each length in bits, and its characters in the order of their codes.
const CODES: [(u32, &[u8]); 11] = [
    (5, b"012aceiost"),
    (6, b" %-./3456789=A_bdfghlmnpru"),
    (7, b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz"),
    (8, b"&*,;XZ"),
    (10, b"!\"()?"),
    (11, b"'+|"),
    (12, b"#>"),
    (13, b"\0$@[]~"),
    (14, b"^}"),
    (15, b"<`{"),
    (19, b"\\"),
];

/// Returns `None` if the text has another character, or is not padded with ones.
pub fn decode_ascii(coded: &[u8]) -> Option<Vec<u8>> {
    let (mut text, mut bytes) = (Vec::with_capacity(coded.len() * 2), coded.iter());
    // The last `count` bits of `window` are unread, and the others are zero.
    let (mut window, mut count) = (0_u64, 0);
    loop {
        while count <= 32
            && let Some(byte) = bytes.next()
        {
            (window, count) = (window << 8 | u64::from(*byte), count + 8);
        }
        let Some((length, character)) = first(window, count) else {
            return (count < 8 && window + 1 == 1 << count).then_some(text);
        };
        text.push(character);
        count -= length;
        window &= (1 << count) - 1;
    }
}

/// Returns the length and the character of the code with which the bits begin.
fn first(window: u64, count: u32) -> Option<(u32, u8)> {
    let (mut lowest, mut previous) = (0_u64, 0);
    for (length, characters) in CODES {
        lowest <<= length - previous;
        let code = window >> count.checked_sub(length)?;
        if let Some(character) = characters.get((code - lowest) as usize) {
            return Some((length, *character));
        }
        (lowest, previous) = (lowest + characters.len() as u64, length);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_examples_of_the_rfc_are_decoded() {
        let coded = b"\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff";
        assert_eq!(decode_ascii(coded).unwrap(), b"www.example.com");
        for (coded, text) in [
            (&b"\xfe\x7f"[..], b"\""),
            (b"\xff\xf9", b"<"),
            (b"\xff\xfe\x1f", b"\\"),
        ] {
            assert_eq!(decode_ascii(coded).unwrap(), text);
        }
        assert_eq!(decode_ascii(b"\xff\xff\xfe\x2f"), None);
    }
}
