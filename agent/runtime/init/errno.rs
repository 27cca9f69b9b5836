//! The kernel's error numbers.

use core::fmt;

#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Errno(pub usize);

impl Errno {
    pub const EPERM: Self = Self(1);
    pub const ENOENT: Self = Self(2);
    pub const ESRCH: Self = Self(3);
    pub const EINTR: Self = Self(4);
    pub const E2BIG: Self = Self(7);
    pub const ENOEXEC: Self = Self(8);
    pub const EAGAIN: Self = Self(11);
    pub const ENOMEM: Self = Self(12);
    pub const EACCES: Self = Self(13);
    pub const ENOTDIR: Self = Self(20);
    pub const ETXTBSY: Self = Self(26);
    pub const ENAMETOOLONG: Self = Self(36);
    pub const ELOOP: Self = Self(40);
}

impl fmt::Display for Errno {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match *self {
            Self::EPERM => "Operation not permitted",
            Self::ENOENT => "No such file or directory",
            Self::E2BIG => "Argument list too long",
            Self::EAGAIN => "Resource temporarily unavailable",
            Self::ENOMEM => "Cannot allocate memory",
            Self::EACCES => "Permission denied",
            Self::ENOTDIR => "Not a directory",
            Self::ETXTBSY => "Text file busy",
            Self::ENAMETOOLONG => "File name too long",
            Self::ELOOP => "Too many levels of symbolic links",
            Self(number) => return write!(out, "error number {number}"),
        })
    }
}
