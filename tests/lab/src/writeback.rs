//! Fails a write-back on a host's own disk, which then recovers.
//!
//! One file occupies the disk's last block. While the loop device is shorter by that block, the
//! kernel cannot write the file back. No other file is affected, so the journal stays intact.

use anyhow::{Result, ensure};

use super::Lab;
use super::power::{DATA_DIR, disk_image};

/// The file in `lost+found` that occupies the last block.
const VICTIM: &str = "last-block";

/// Returns a script that sets `image`, its block `size`, and the number of its `last` block.
fn geometry(host: &str) -> String {
    format!(
        "set -e; PATH=/usr/sbin:/sbin:$PATH; image={}
        field() {{ dumpe2fs -h $image 2>/dev/null | sed -n \"s/^$1: *//p\"; }}
        size=$(field 'Block size'); last=$(($(field 'Block count') - 1))",
        disk_image(host).display()
    )
}

impl Lab {
    /// Creates [`VICTIM`] on a new ext4 disk that is not mounted.
    pub(super) fn reserve_last_block(&self, host: &str) -> Result<()> {
        // `e2fsck` corrects the counts of blocks, and then exits with 1.
        let script = format!(
            "{}
            printf '%s\\n' 'cd lost+found' 'write /dev/null {VICTIM}' \"bmap {VICTIM} 0 $last\" \
                \"sif {VICTIM} size $size\" | debugfs -w -f - $image
            e2fsck -fy $image || [ $? = 1 ]",
            geometry(host)
        );
        self.in_switch(&script).map(drop)
    }

    /// Lets one write-back fail on the disk from [`Lab::add_disk`]. The disk has recovered when this
    /// returns, but its file system keeps the error for the next `syncfs`.
    ///
    /// # Errors
    /// Fails if the host has no ext4 disk of its own.
    pub fn fail_writeback(&self, host: &str) -> Result<()> {
        let victim = self.data_dir(host)?.join("lost+found").join(VICTIM);
        ensure!(
            victim.exists(),
            "{host} has no ext4 disk of its own; make the lab with `deploy/lab up --disk {host}`"
        );
        let script = format!(
            "{}
            device=$(losetup -n -O NAME -j $image); whole=$(stat -c %s $image)
            resize() {{ truncate -s $1 $image; losetup -c $device; }}
            trap 'resize $whole' EXIT
            resize $((last * size))
            LC_ALL=C dd if=/dev/zero of={DATA_DIR}/lost+found/{VICTIM} bs=$size count=1 conv=notrunc,fsync 2>&1 |
                grep 'Input/output error'",
            geometry(host)
        );
        self.on_host(host, &script)
    }
}
