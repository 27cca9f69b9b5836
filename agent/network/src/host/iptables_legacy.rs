//! Detects `iptables-legacy` rules that block forwarded container traffic.
//!
//! These rules are invisible to nftables. This module reads them, using the struct layouts of
//! `linux/netfilter_ipv4/ip_tables.h`, and never changes them.

use std::io;
use std::os::fd::AsRawFd;

use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};

const GET_INFO: i32 = 64;
const GET_ENTRIES: i32 = 65;
/// Size of `struct ipt_getinfo`.
const INFO: usize = 84;
/// Size of `struct ipt_get_entries`, without its entries.
const HEAD: usize = 40;
/// Size of `struct ipt_entry`, without matches and target.
const ENTRY: usize = 112;
/// Size of `struct ipt_ip`, which holds an entry's address, interface and protocol conditions.
const CONDITIONS: usize = 84;
/// Maximum size of a table that is read, in bytes.
const SIZE_MAX: usize = 16 << 20;

/// Whether the `FORWARD` chain in the calling thread's namespace blocks the interface `link`.
pub fn forward_chain_blocks(link: &str) -> io::Result<bool> {
    // Check for the table first, because querying it would make the kernel create it.
    let tables = std::fs::read_to_string("/proc/thread-self/net/ip_tables_names");
    if !tables.is_ok_and(|tables| tables.lines().any(|table| table == "filter")) {
        return Ok(false);
    }
    let mut info = [0; INFO];
    info[..6].copy_from_slice(b"filter");
    get_option(GET_INFO, &mut info)?;
    let size = number(&info, INFO - 4).unwrap_or(0) as usize;
    if size > SIZE_MAX {
        return Ok(false);
    }
    let mut table = vec![0; HEAD + size];
    table[..6].copy_from_slice(b"filter");
    table[32..36].copy_from_slice(&(size as u32).to_ne_bytes());
    get_option(GET_ENTRIES, &mut table)?;
    Ok(blocks(&info, &table[HEAD..], link).unwrap_or(false))
}

fn get_option(what: i32, answer: &mut [u8]) -> io::Result<()> {
    let (family, flags) = (AddressFamily::Inet, SockFlag::SOCK_CLOEXEC);
    let socket = socket(family, SockType::Datagram, flags, None)?;
    let mut length = answer.len() as u32;
    // SAFETY: the pointers and the length describe `answer` and `length`, which live across the
    // call.
    let done = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_IP,
            what,
            answer.as_mut_ptr().cast(),
            &raw mut length,
        )
    };
    if done < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

fn number(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

/// Returns whether packets of the interface `link` reach an unconditional drop or a drop policy in
/// the `FORWARD` chain. Returns `None` if the table is malformed.
fn blocks(info: &[u8], entries: &[u8], link: &str) -> Option<bool> {
    const FORWARD: usize = 2;
    let wanted = [link.as_bytes(), &[0]].concat();
    let mut at = number(info, 36 + 4 * FORWARD)? as usize;
    let policy = number(info, 56 + 4 * FORWARD)? as usize;
    let mut named = [false, false];
    while at <= policy {
        let entry = entries.get(at..)?;
        let offset = |at: usize| Some(u16::from_ne_bytes(entry.get(at..at + 2)?.try_into().ok()?));
        let target = usize::from(offset(88)?);
        let next = usize::from(offset(90)?);
        let name = entry.get(target + 2..target + 31)?;
        let drops = name[0] == 0 && number(entry, target + 32)? as i32 == -1;
        let bare = target == ENTRY && entry[..CONDITIONS].iter().all(|byte| *byte == 0);
        if bare && (drops || name.starts_with(b"REJECT\0")) {
            return Some(named != [true, true]);
        }
        for (side, from) in named.iter_mut().zip([16, 32]) {
            *side |= entry.get(from..from + 16)?.starts_with(&wanted);
        }
        if next == 0 {
            return None;
        }
        at += next;
    }
    Some(false)
}

/// Returns the node status message for a blocking chain, including the commands that fix it.
pub fn explain(link: &str) -> String {
    format!(
        "the firewall of this host drops container traffic \
         (chain FORWARD of iptables-legacy); to let it pass: iptables-legacy -I FORWARD -i {link} -j ACCEPT; \
         iptables-legacy -I FORWARD -o {link} -j ACCEPT"
    )
}
