//! Minimal eBPF support: instruction encoding, program loading and hash maps.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

/// An eBPF register number: 0 holds the result, 1 the program's context, 10 the frame pointer.
pub type Register = u8;

/// Encodes one eBPF instruction.
pub fn instruction(code: u8, to: Register, from: Register, offset: i16, value: i32) -> u64 {
    let [offset0, offset1] = offset.to_ne_bytes();
    let [a, b, c, d] = value.to_ne_bytes();
    let registers = if cfg!(target_endian = "little") {
        to | from << 4
    } else {
        to << 4 | from
    };
    u64::from_ne_bytes([code, registers, offset0, offset1, a, b, c, d])
}

/// `BPF_PROG_TYPE_SCHED_CLS`: a tc classifier, which runs for each packet of an interface.
pub const CLASSIFIER: u32 = 3;

const MAP_CREATE: i32 = 0;
const MAP_UPDATE: i32 = 2;
const MAP_DELETE: i32 = 3;
const PROG_LOAD: i32 = 5;

/// The beginning of the kernel's `union bpf_attr` for [`PROG_LOAD`].
#[repr(C)]
#[derive(Default)]
struct Load {
    kind: u32,
    count: u32,
    instructions: u64,
    license: u64,
    log_level: u32,
    log_size: u32,
    log: u64,
}

/// Loads a program of type `kind` into the kernel, which verifies it. Closing the descriptor
/// unloads the program unless it is attached.
pub fn load(kind: u32, program: &[u64]) -> io::Result<OwnedFd> {
    let load = Load {
        kind,
        count: u32::try_from(program.len()).map_err(io::Error::other)?,
        instructions: program.as_ptr() as u64,
        license: c"MIT".as_ptr() as u64,
        ..Load::default()
    };
    let loaded = call(PROG_LOAD, &load)?;
    // SAFETY: the kernel just returned this descriptor, so it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(loaded) })
}

/// An eBPF hash map with `[u32; 2]` keys and values. It lives as long as a program refers to it.
#[derive(Debug)]
pub struct Map(OwnedFd);

/// The kernel's `union bpf_attr` for [`MAP_UPDATE`] and [`MAP_DELETE`].
#[repr(C)]
struct Element {
    map: i32,
    padding: u32,
    key: u64,
    value: u64,
}

impl Map {
    /// Creates an empty map with a capacity of `entries`.
    pub fn new(entries: u32) -> io::Result<Self> {
        const HASH: u32 = 1;
        const GROWS: u32 = 1;
        let made = call(MAP_CREATE, &[HASH, 8, 8, entries, GROWS])?;
        // SAFETY: the kernel just returned this descriptor, so it has no other owner.
        Ok(Self(unsafe { OwnedFd::from_raw_fd(made) }))
    }

    /// Sets the value for `key`, or removes the entry if `value` is `None`.
    pub fn set(&self, key: [u32; 2], value: Option<[u32; 2]>) -> io::Result<()> {
        let element = Element {
            map: self.0.as_raw_fd(),
            padding: 0,
            key: key.as_ptr() as u64,
            value: value.as_ref().map_or(0, |value| value.as_ptr() as u64),
        };
        call(
            if value.is_some() {
                MAP_UPDATE
            } else {
                MAP_DELETE
            },
            &element,
        )
        .map(drop)
    }

    /// Returns the instructions that load the map's address into `register`.
    pub fn load_into(&self, register: Register) -> [u64; 2] {
        const IS_MAP: Register = 1;
        [
            instruction(0x18, register, IS_MAP, 0, self.0.as_raw_fd()),
            0,
        ]
    }
}

/// Calls `bpf(2)`. `attributes` is the part of `union bpf_attr` that `command` reads.
pub fn call<T>(command: i32, attributes: &T) -> io::Result<i32> {
    // SAFETY: the kernel reads `size_of::<T>()` bytes and the memory they point to, all of which
    // outlives the call.
    let result = unsafe {
        let attributes = std::ptr::from_ref(attributes);
        libc::syscall(libc::SYS_bpf, command, attributes, size_of::<T>())
    };
    match i32::try_from(result) {
        Ok(result) if result >= 0 => Ok(result),
        _ => Err(io::Error::last_os_error()),
    }
}
