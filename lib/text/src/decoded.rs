//! Decodes text files in the encodings that editors and shells write.

use crate::lines::numbered_lines;

/// The text of a file, without its byte order mark.
#[derive(Debug)]
pub struct Decoded {
    /// The text, with U+FFFD in place of each invalid sequence.
    pub text: String,
    /// The first line with an invalid sequence, starting at 1.
    pub invalid_line: Option<usize>,
}

impl Decoded {
    /// Decodes UTF-8, or UTF-16 as Windows tools write it.
    #[must_use]
    pub fn new(data: &[u8]) -> Self {
        match data {
            [0xff, 0xfe, rest @ ..] => Self::utf16(rest, u16::from_le_bytes),
            [0xfe, 0xff, rest @ ..] => Self::utf16(rest, u16::from_be_bytes),
            // Text has no zero bytes, so these are ASCII characters in UTF-16 without a mark.
            [1..=0x7f, 0, ..] => Self::utf16(data, u16::from_le_bytes),
            [0, 1..=0x7f, ..] => Self::utf16(data, u16::from_be_bytes),
            [0xef, 0xbb, 0xbf, rest @ ..] | rest => {
                Self::collect(rest.utf8_chunks().flat_map(|chunk| {
                    let invalid = (!chunk.invalid().is_empty()).then_some(None);
                    chunk.valid().chars().map(Some).chain(invalid)
                }))
            }
        }
    }

    fn utf16(data: &[u8], unit: fn([u8; 2]) -> u16) -> Self {
        let (pairs, odd_byte) = data.as_chunks();
        let chars = char::decode_utf16(pairs.iter().copied().map(unit)).map(Result::ok);
        Self::collect(chars.chain(odd_byte.iter().map(|_| None)))
    }

    /// Collects characters, where `None` stands for an invalid sequence.
    fn collect(chars: impl Iterator<Item = Option<char>>) -> Self {
        let (mut text, mut invalid_line) = (String::new(), None);
        for next in chars {
            if next.is_none() && invalid_line.is_none() {
                invalid_line = Some(1 + text.matches('\n').count());
            }
            text.push(next.unwrap_or(char::REPLACEMENT_CHARACTER));
        }
        Self { text, invalid_line }
    }

    /// Returns the first line with an invalid sequence that is not a `#` comment. Files in a legacy
    /// encoding such as Latin-1 are often ASCII apart from their comments.
    #[must_use]
    pub fn damaged_line(&self) -> Option<usize> {
        let first = self.invalid_line?;
        let mut lines = numbered_lines(&self.text);
        let found = lines
            .find(|(number, line)| *number >= first && line.contains(char::REPLACEMENT_CHARACTER));
        found.map(|(number, _)| number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_bytes_select_the_encoding() {
        let files: [&[u8]; 5] = [
            b"A\0=\x001\0",
            b"A=1",
            b"\xef\xbb\xbfA=1",
            b"\xff\xfeA\0=\x001\0",
            b"\xfe\xff\0A\0=\x001",
        ];
        for data in files {
            let decoded = Decoded::new(data);
            assert_eq!((decoded.text.as_str(), decoded.invalid_line), ("A=1", None));
        }
    }

    #[test]
    fn only_comments_may_be_in_another_encoding() {
        let damaged = |data: &[u8]| Decoded::new(data).damaged_line();
        assert_eq!(damaged(b"# gr\xfcn\r\nA=1\r\n"), None);
        assert_eq!(damaged(b"# gr\xfcn\nA=\xe9"), Some(2));
        assert_eq!(damaged(b"\xff\xfeA"), Some(1));
    }
}
