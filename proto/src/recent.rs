//! The newest items of a history or a cache, within a limit in bytes.

use std::collections::VecDeque;

/// Items, oldest first, that take at most `BYTES` and number at most `COUNT`.
#[derive(Debug)]
pub struct Recent<T, const BYTES: usize, const COUNT: usize = { usize::MAX }> {
    /// Each item with its size.
    items: VecDeque<(T, usize)>,
    bytes: usize,
}

impl<T, const BYTES: usize, const COUNT: usize> Default for Recent<T, BYTES, COUNT> {
    fn default() -> Self {
        Self {
            items: VecDeque::new(),
            bytes: 0,
        }
    }
}

impl<T, const BYTES: usize, const COUNT: usize> Recent<T, BYTES, COUNT> {
    /// Adds an item that points to `heap_bytes`, and drops the oldest ones to make room. The new
    /// item stays even if it alone exceeds the limit.
    pub fn push(&mut self, item: T, heap_bytes: usize) {
        let bytes = size_of::<(T, usize)>() + heap_bytes;
        self.bytes += bytes;
        while (self.bytes > BYTES || self.items.len() >= COUNT)
            && let Some((_, freed)) = self.items.pop_front()
        {
            self.bytes -= freed;
        }
        self.items.push_back((item, bytes));
    }

    /// Keeps only the items that meet the condition.
    pub fn retain(&mut self, keep: impl Fn(&T) -> bool) {
        self.items.retain(|(item, _)| keep(item));
        self.bytes = self.items.iter().map(|(_, bytes)| bytes).sum();
    }

    /// Iterates from the oldest item to the newest.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &T> {
        self.items.iter().map(|(item, _)| item)
    }
}

/// Returns the memory that strings take in a collection.
pub fn text_bytes<'a>(texts: impl IntoIterator<Item = &'a String>) -> usize {
    texts
        .into_iter()
        .map(|text| size_of::<String>() + text.len())
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_items_make_room_by_size_and_by_number() {
        let mut recent = Recent::<char, 1000, 3>::default();
        for (item, bytes, kept) in [
            ('a', 400, "a"),
            ('b', 400, "ab"),
            ('c', 400, "bc"),
            ('d', 0, "bcd"),
            ('e', 0, "cde"),
            ('f', 5000, "f"),
            ('g', 400, "g"),
            ('h', 400, "gh"),
        ] {
            recent.push(item, bytes);
            assert_eq!(String::from_iter(recent.iter()), kept);
        }
        recent.retain(|item| *item != 'h');
        recent.push('i', 400);
        assert_eq!(String::from_iter(recent.iter()), "gi");
    }
}
