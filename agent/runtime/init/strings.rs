//! The arguments and the environment, in the form that the kernel passes and `execve` takes.

use core::ffi::{CStr, c_char};
use core::slice;

/// A list of C strings, whose first entries may have been skipped.
pub struct Strings {
    /// The pointers to the strings, and a final null pointer.
    pointers: &'static mut [*const c_char],
    skipped: usize,
}

impl Strings {
    /// Takes over the list at `list`. Also returns the address that follows it.
    ///
    /// # Safety
    /// `list` must be a writable array of C strings that ends with a null pointer, stays valid,
    /// and has no other user.
    pub unsafe fn from_raw(list: *mut *const c_char) -> (Self, *mut *const c_char) {
        // SAFETY: nothing is read beyond the null pointer.
        unsafe {
            let mut length = 1;
            while !list.add(length - 1).read().is_null() {
                length += 1;
            }
            let strings = Self {
                pointers: slice::from_raw_parts_mut(list, length),
                skipped: 0,
            };
            (strings, list.add(length))
        }
    }

    pub fn as_ptr(&self) -> *const *const c_char {
        self.pointers[self.skipped..].as_ptr()
    }

    fn iter(&self) -> impl Iterator<Item = &'static [u8]> {
        let pointers = self.pointers[self.skipped..].iter();
        let strings = pointers.take_while(|pointer| !pointer.is_null());
        // SAFETY: each pointer is to a C string that stays valid.
        strings.map(|pointer| unsafe { CStr::from_ptr(*pointer) }.to_bytes())
    }

    pub fn first(&self) -> Option<&'static [u8]> {
        self.iter().next()
    }

    pub fn skip_first(&mut self) {
        if self.first().is_some() {
            self.skipped += 1;
        }
    }

    /// Returns the value of the entry `name=value`.
    pub fn variable(&self, name: &str) -> Option<&'static [u8]> {
        self.iter()
            .find_map(|entry| entry.strip_prefix(name.as_bytes())?.strip_prefix(b"="))
    }

    /// Replaces the first string with two, and returns the result for `execve`. Panics unless an
    /// entry has been skipped, because it takes that entry's place.
    pub fn with_first_replaced(self, by: [&CStr; 2]) -> *const *const c_char {
        let pointers = &mut self.pointers[self.skipped - 1..];
        pointers[..2].copy_from_slice(&by.map(CStr::as_ptr));
        pointers.as_ptr()
    }
}
