//! What a C library would provide: the entry point, and the functions that compiled code calls.
//!
//! The loops use volatile accesses, or the compiler would replace each with a call of itself.

use core::arch::global_asm;
use core::ffi::{c_char, c_int, c_void};

use crate::strings::Strings;
use crate::sys;

#[cfg(target_arch = "x86_64")]
global_asm!(".globl _start", "_start:", "mov rdi, rsp", "call {}", sym start);
#[cfg(target_arch = "aarch64")]
global_asm!(".globl _start", "_start:", "mov x0, sp", "bl {}", sym start);

/// Takes the initial stack, which holds the number of arguments, the arguments and the environment.
unsafe extern "C" fn start(stack: *mut *const c_char) -> ! {
    // SAFETY: the kernel ends both lists with a null pointer, and nothing else uses them.
    let (args, env) = unsafe {
        let (args, next) = Strings::from_raw(stack.add(1));
        (args, Strings::from_raw(next).0)
    };
    sys::exit(crate::main(args, env))
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    sys::exit(101)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn memcpy(to: *mut c_void, from: *const c_void, count: usize) -> *mut c_void {
    let (target, source) = (to.cast::<u8>(), from.cast::<u8>());
    for at in 0..count {
        // SAFETY: the caller passes `count` bytes at both addresses.
        unsafe { target.add(at).write_volatile(source.add(at).read()) };
    }
    to
}

#[unsafe(no_mangle)]
unsafe extern "C" fn memset(to: *mut c_void, byte: c_int, count: usize) -> *mut c_void {
    for at in 0..count {
        // SAFETY: the caller passes `count` bytes.
        unsafe { to.cast::<u8>().add(at).write_volatile(byte as u8) };
    }
    to
}

#[unsafe(no_mangle)]
unsafe extern "C" fn memcmp(left: *const c_void, right: *const c_void, count: usize) -> c_int {
    // SAFETY: the caller passes `count` bytes at both addresses.
    let byte = |bytes: *const c_void, at| unsafe { bytes.cast::<u8>().add(at).read_volatile() };
    (0..count)
        .map(|at| c_int::from(byte(left, at)) - c_int::from(byte(right, at)))
        .find(|difference| *difference != 0)
        .unwrap_or(0)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn bcmp(left: *const c_void, right: *const c_void, count: usize) -> c_int {
    // SAFETY: both functions have the same contract.
    unsafe { memcmp(left, right, count) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn strlen(text: *const c_char) -> usize {
    let mut length = 0;
    // SAFETY: the caller passes a string that ends with NUL.
    while unsafe { text.add(length).read_volatile() } != 0 {
        length += 1;
    }
    length
}
