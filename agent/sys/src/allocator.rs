//! Makes glibc's allocator return unused memory to the kernel.
//!
//! By default it has eight arenas per core, and shrinks each only at its end. Every arena then
//! stays as large as it has ever been.

use std::time::Duration;

/// Size from which a buffer has a mapping of its own. By default, glibc raises it to that of the
/// largest buffer freed so far. It includes sled's 41 unused histograms, of which `calloc` would
/// otherwise touch a quarter.
const LARGE: libc::c_int = 512 << 10;
const ARENAS_MAX: libc::c_int = 4;
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Growth since the last trim after which the next one is due, in bytes.
const GROWTH: u64 = 512 << 10;
/// Number of checks after which a trim is due anyway, because freeing changes no counter.
const CHECKS_MAX: u32 = 15;
/// A larger heap is not trimmed. That locks each arena, and could delay Raft's heartbeats.
const HEAP_MAX: u64 = 512 << 20;

/// Must be called before the second thread starts.
pub fn configure() {
    // SAFETY: `mallopt` takes no pointers, and no other thread runs yet.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, LARGE);
        libc::mallopt(libc::M_TRIM_THRESHOLD, LARGE);
        libc::mallopt(libc::M_ARENA_MAX, ARENAS_MAX);
    }
}

/// Releases the free pages within the arenas.
pub fn trim() {
    // SAFETY: `malloc_trim` takes no pointers, and locks what it changes.
    unsafe { libc::malloc_trim(0) };
}

/// Calls [`trim`] when the heap has grown, and at intervals. Never returns.
pub async fn keep_trimmed() {
    let (mut trimmed, mut checks) = (0, 0);
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        checks = CHECKS_MAX.min(checks + 1);
        let now = anonymous_bytes().unwrap_or(0);
        if now <= HEAP_MAX && (now >= trimmed + GROWTH || checks == CHECKS_MAX) {
            let _ = tokio::task::spawn_blocking(trim).await;
            (trimmed, checks) = (anonymous_bytes().unwrap_or(0), 0);
        }
    }
}

fn anonymous_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|it| it.strip_prefix("RssAnon:"))?;
    Some(line.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}
