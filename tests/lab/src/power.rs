//! Shuts down, boots and clones hosts, and cuts their power. In a power cut, a host with a disk of
//! its own loses what it has not synced.

use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::processes::{kill_all, remove_cgroups, stop_all, terminate_all};
use super::{Lab, cgroup, host_dir, wait_until};

pub(super) const DATA_DIR: &str = "/var/lib/swarm";
/// The image of a volume's own disk, beside the volume's data.
const VOLUME_DISK: &str = "disk";
/// The argument of `EXT4_IOC_SHUTDOWN`, which XFS also has, that flushes neither data nor the journal.
const NO_LOG_FLUSH: u32 = 2;
/// Time between the SIGTERM and the SIGKILL that end a shutdown. systemd waits 90 s.
const FINAL_SIGTERM_WAIT: Duration = Duration::from_secs(10);

nix::ioctl_read!(ext4_shutdown, b'X', 125, u32);

pub(super) fn disk_image(host: &str) -> PathBuf {
    host_dir(host).join("disk")
}

impl Lab {
    /// Moves a host's data directory to a file system of its own, of `megabytes` MiB.
    ///
    /// # Errors
    /// Fails if the machine has no loop devices.
    pub fn add_disk(&mut self, host: &str, megabytes: u64) -> Result<()> {
        self.stop(host)?;
        let image = disk_image(host);
        File::create(&image)?.set_len(megabytes << 20)?;
        let image = image.display();
        self.on_host(host, &format!("mkfs.ext4 -q -m 0 -d {DATA_DIR} {image}"))?;
        self.reserve_last_block(host)?;
        self.mount_disk(host)?;
        self.start(host)
    }

    /// Like [`Lab::add_disk`], with XFS, which has reflinks. It needs at least 300 MiB.
    ///
    /// # Errors
    /// Fails if the machine has no loop devices, or no `mkfs.xfs`.
    pub fn add_xfs_disk(&mut self, host: &str, megabytes: u64) -> Result<()> {
        self.stop(host)?;
        let image = disk_image(host);
        File::create(&image)?.set_len(megabytes << 20)?;
        let image = image.display();
        self.on_host(
            host,
            &format!("mkfs.xfs -q {image} && cp -a {DATA_DIR} /run/kept"),
        )?;
        self.mount_disk(host)?;
        self.on_host(
            host,
            &format!("cp -a /run/kept/. {DATA_DIR} && rm -r /run/kept"),
        )?;
        self.start(host)
    }

    /// Moves the data of a volume that is not in use to a small ext4 file system, unless it has one.
    /// The host mounts that at each boot, for as long as the volume's directory exists.
    ///
    /// # Errors
    /// Fails if the host has no such volume, or the machine has no loop devices.
    pub fn add_volume_disk(&self, host: &str, volume: &str) -> Result<()> {
        let script = format!(
            "set -e; cd {DATA_DIR}/volumes/{volume}; [ ! -e {VOLUME_DISK} ] || exit 0
            mkfs.ext4 -q -m 0 -d _data new-disk 64M; rm -rf _data/*; mv new-disk {VOLUME_DISK}; sync -f .
            mount -o loop {VOLUME_DISK} _data; rmdir _data/lost+found"
        );
        self.on_host(host, &script).map(drop)
    }

    /// Gives a host that is off an empty disk in place of the one from [`Lab::add_disk`].
    ///
    /// # Errors
    /// Fails if the host has no disk of its own.
    pub fn replace_disk(&self, host: &str) -> Result<()> {
        let image = disk_image(host);
        let size = fs::metadata(&image)?.len();
        // The old loop device may still have the file open.
        fs::remove_file(&image)?;
        File::create(&image)?.set_len(size)?;
        self.in_switch(&format!("mkfs.ext4 -q -m 0 {}", image.display()))?;
        self.reserve_last_block(host)
    }

    /// Returns a host's data directory, as seen from outside the host.
    ///
    /// # Errors
    /// Fails if there is no such host.
    pub fn data_dir(&self, host: &str) -> Result<PathBuf> {
        Ok(format!("/proc/{}/root{DATA_DIR}", self.holder(host)?).into())
    }

    /// Disconnects a host and kills all its processes. Its mounts, links and `/run` are lost.
    ///
    /// # Errors
    /// Fails if the host is already off, or a process does not end.
    pub fn power_off(&mut self, host: &str) -> Result<()> {
        match self.host(host)?.router {
            Some(router) => router.unplug()?,
            None => self.in_switch(&format!("ip link del {host}"))?,
        };
        // An `fsync` that races with the shutdown can succeed without having written, so stop the
        // processes first. Killing them would unmount their overlays, which syncs the disk.
        stop_all(self.holder(host)?)?;
        if disk_image(host).exists() {
            let disk = File::open(self.data_dir(host)?)?;
            ensure!(
                disk.metadata()?.dev() != fs::metadata(host_dir(host))?.dev(),
                "the disk of {host} is not mounted"
            );
            let mut flags = NO_LOG_FLUSH;
            // SAFETY: the request reads one u32, which lives until it returns.
            unsafe { ext4_shutdown(disk.as_raw_fd(), &raw mut flags) }?;
        }
        kill_all(&[self.holder(host)?])?;
        remove_cgroups(&cgroup(host))?;
        fs::remove_dir_all(host_dir(host).join("run"))?;
        if let Some(host) = self.hosts.get_mut(host) {
            host.swarmd = None;
        }
        self.save_host(host)
    }

    /// Boots a host after [`Lab::power_off`].
    ///
    /// # Errors
    /// Fails if its disk cannot be mounted or swarmd does not start.
    pub fn power_on(&mut self, host: &str) -> Result<()> {
        self.boot(host)?;
        if disk_image(host).exists() {
            self.mount_disk(host)?;
        }
        self.start(host)
    }

    /// Shuts a host down in systemd's order: `swarmd --shutdown`, swarmd, the network, all remaining
    /// processes, the disk. [`Lab::power_on`] boots it again.
    ///
    /// # Errors
    /// Fails if `swarmd --shutdown` fails, except in a release that lacks the flag.
    pub fn shut_down(&mut self, host: &str) -> Result<()> {
        let output = self.run(host, &["swarmd", "--shutdown"])?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success() || stderr.contains("unexpected argument '--shutdown'"),
            "swarmd --shutdown on {host}: {stderr}"
        );
        if self.swarmd(host).is_ok() {
            self.stop(host)?;
        }
        self.on_host(host, "ip link set eth0 down")?;
        if disk_image(host).exists() && output.status.success() {
            // systemd unmounts the disks before its final SIGTERM.
            let users = format!(
                "find /proc/[0-9]*/root /proc/[0-9]*/cwd /proc/[0-9]*/fd/* -maxdepth 0 -lname '{DATA_DIR}*' -ls"
            );
            self.on_host(
                host,
                &format!("umount -R {DATA_DIR} || {{ {users} >&2; false; }}"),
            )?;
            self.mount_disk(host)?;
        }
        terminate_all(self.holder(host)?, FINAL_SIGTERM_WAIT)?;
        if disk_image(host).exists() {
            self.on_host(host, &format!("sync -f {DATA_DIR}"))?;
        }
        self.power_off(host)
    }

    /// Shuts a host down cleanly and boots it.
    ///
    /// # Errors
    /// Same as [`Lab::shut_down`] and [`Lab::power_on`].
    pub fn reboot(&mut self, host: &str) -> Result<()> {
        self.shut_down(host)?;
        self.power_on(host)
    }

    /// Like [`Lab::power_on`], but swarmd starts on the empty mount point before the disk is mounted.
    ///
    /// # Errors
    /// Also fails if the host has no disk of its own.
    pub fn power_on_with_late_disk(&mut self, host: &str) -> Result<()> {
        ensure!(disk_image(host).exists(), "{host} has no disk of its own");
        fs::remove_dir_all(host_dir(host).join("lib"))?;
        self.boot(host)?;
        self.start(host)?;
        self.mount_disk(host)
    }

    /// Adds a host whose disk is a snapshot of the disk of `original`, and returns its name. Its
    /// swarmd is not started.
    ///
    /// # Errors
    /// Fails if `original` has no disk of its own.
    pub fn add_clone(&mut self, original: &str) -> Result<String> {
        let from = disk_image(original);
        ensure!(from.exists(), "{original} has no disk of its own");
        let clone = self.add_host(self.hosts.len() + 1, None)?;
        if let Some(host) = self.hosts.get_mut(&clone) {
            host.is_clone = true;
        }
        self.save_host(&clone)?;
        let (from, to) = (from.display(), disk_image(&clone));
        let script = format!(
            "set -e; [ $(stat -c %d {DATA_DIR}) != $(stat -c %d {from}) ]
            trap 'fsfreeze -u {DATA_DIR}' EXIT; fsfreeze -f {DATA_DIR}; cp {from} {}",
            to.display()
        );
        self.on_host(original, &script)?;
        self.mount_disk(&clone)?;
        Ok(clone)
    }

    /// Cuts the power of the host that [`Lab::add_clone`] has added last, and deletes it.
    ///
    /// # Errors
    /// Same as [`Lab::power_off`].
    pub fn remove_clone(&mut self, clone: &str) -> Result<()> {
        self.power_off(clone)?;
        self.remove_relay(clone)?;
        self.hosts.remove(clone);
        fs::remove_dir_all(host_dir(clone))?;
        self.save_host(clone)
    }

    fn mount_disk(&self, host: &str) -> Result<()> {
        let image = disk_image(host);
        let image = image.display();
        // The kernel unmounts an earlier mount in the background, with the namespace that had it.
        let script =
            format!("[ -z \"$(losetup -j {image})\" ] && mount -o loop {image} {DATA_DIR}");
        wait_until(Duration::from_secs(20), "the disk is mounted", || {
            self.on_host(host, &script).map(Some)
        })?;
        let script = format!(
            "for disk in {DATA_DIR}/volumes/*/{VOLUME_DISK}; do
                [ ! -e $disk ] || mount -o loop $disk ${{disk%/*}}/_data || exit
            done"
        );
        self.on_host(host, &script).map(drop)
    }
}
