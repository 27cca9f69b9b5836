//! Probes what the kernel exposes and permits: mounts, cgroups, devices, `/proc`, `/sys`.

use std::ffi::CString;
use std::fs::{self, OpenOptions};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use crate::facts::{Facts, errno, in_child, outcome, returned};

/// Records each mount's type, options and root within its file system.
pub fn mounts(facts: &mut Facts) {
    for mount in mount_list() {
        facts.add(format!("mount/{}", mount.point), mount.about);
    }
}

struct Mount {
    point: String,
    about: String,
}

fn mount_list() -> Vec<Mount> {
    let text = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let parse = |line: &str| {
        let (first, last) = line.split_once(" - ")?;
        let first: Vec<&str> = first.split(' ').collect();
        let last: Vec<&str> = last.split(' ').collect();
        let (&root, &point, &options) = (first.get(3)?, first.get(4)?, first.get(5)?);
        let kind = *last.first()?;
        let shared: Vec<&str> = first[6..]
            .iter()
            .filter_map(|tag| tag.split(':').next())
            .collect();
        let mut all: Vec<&str> = options.split(',').collect();
        all.sort_unstable();
        // Omit superblock options of overlays and host disks: they legitimately differ by engine.
        let own = if matches!(
            kind,
            "tmpfs" | "proc" | "sysfs" | "devpts" | "mqueue" | "cgroup" | "cgroup2"
        ) {
            let mut own: Vec<&str> = last.get(2)?.split(',').collect();
            own.sort_unstable();
            format!(" ({})", own.join(","))
        } else {
            String::new()
        };
        let root = if matches!(
            kind,
            "overlay" | "ext4" | "xfs" | "btrfs" | "cgroup" | "cgroup2"
        ) || root == "/"
        {
            String::new()
        } else {
            format!(" part {root}")
        };
        Some(Mount {
            point: point.to_owned(),
            about: format!("{kind} {}{own}{root} {}", all.join(","), shared.join(","))
                .trim_end()
                .to_owned(),
        })
    };
    text.lines().filter_map(parse).collect()
}

/// Records the cgroup limits of this process, and whether it can change them.
pub fn cgroups(facts: &mut Facts) {
    let places = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let inside = places.lines().all(|line| line.ends_with(":/"));
    facts.add("cgroup/path is hidden", inside);
    let mut mounts: Vec<String> = mount_list().into_iter().map(|mount| mount.point).collect();
    mounts.retain(|point| point.starts_with("/sys/fs/cgroup"));
    mounts.push("/sys/fs/cgroup".to_owned());
    mounts.sort();
    mounts.dedup();
    for dir in mounts {
        for file in [
            "memory.limit_in_bytes",
            "memory.memsw.limit_in_bytes",
            "memory.soft_limit_in_bytes",
            "memory.swappiness",
            "memory.oom_control",
            "cpu.cfs_quota_us",
            "cpu.cfs_period_us",
            "cpu.shares",
            "cpuset.cpus",
            "pids.max",
            "devices.list",
            "memory.max",
            "memory.swap.max",
            "memory.low",
            "memory.oom.group",
            "cpu.max",
            "cpu.weight",
        ] {
            let path = Path::new(&dir).join(file);
            let Ok(value) = fs::read_to_string(&path) else {
                continue;
            };
            let lines: Vec<&str> = value.lines().map(str::trim).collect();
            facts.add(format!("cgroup/{file}"), lines.join("; "));
            // Writing back the current value tests write access without changing anything.
            if !matches!(file, "memory.oom_control" | "devices.list") {
                facts.add(
                    format!("cgroup/{file} can be changed"),
                    outcome(fs::write(&path, value.trim())),
                );
            }
        }
        let child = Path::new(&dir).join("probe");
        facts.add(
            format!("cgroup/new in {dir}"),
            outcome(fs::create_dir(&child)),
        );
        let _ = fs::remove_dir(&child);
    }
}

/// Records each entry in `/dev`: type, device number, owner, mode, and whether it can be opened.
pub fn devices(facts: &mut Facts) {
    let mut dirs = vec![Path::new("/dev").to_path_buf()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            let path = entry.path();
            let Ok(meta) = fs::symlink_metadata(&path) else {
                continue;
            };
            let kind = meta.file_type();
            let what = if kind.is_symlink() {
                format!("-> {}", fs::read_link(&path).unwrap_or_default().display())
            } else if kind.is_dir() {
                dirs.push(path.clone());
                "directory".to_owned()
            } else if kind.is_char_device() || kind.is_block_device() {
                let mut options = OpenOptions::new();
                options
                    .read(true)
                    .write(true)
                    .custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY);
                format!(
                    "device {}:{}, opens: {}",
                    libc::major(meta.rdev()),
                    libc::minor(meta.rdev()),
                    in_child(|| outcome(options.open(&path)))
                )
            } else {
                "file".to_owned()
            };
            facts.add(
                path.display().to_string(),
                format!(
                    "{what}, {}:{} {:o}",
                    meta.uid(),
                    meta.gid(),
                    meta.mode() & 0o7777
                ),
            );
        }
    }
}

/// Records which parts of `/proc` are readable and writable, except for processes and counters.
pub fn proc(facts: &mut Facts) {
    for path in [
        "/proc/acpi",
        "/proc/asound",
        "/proc/interrupts",
        "/proc/kcore",
        "/proc/keys",
        "/proc/key-users",
        "/proc/latency_stats",
        "/proc/timer_list",
        "/proc/timer_stats",
        "/proc/sched_debug",
        "/proc/scsi",
        "/proc/sysrq-trigger",
        "/proc/irq",
        "/proc/bus",
        "/proc/fs",
        "/proc/kallsyms",
        "/proc/kmsg",
        "/proc/modules",
        "/proc/1/root",
        "/proc/1/environ",
        "/proc/1/mem",
    ] {
        facts.add(format!("seen{path}"), seen(Path::new(path)));
    }
    writable(facts, "/proc", |name| {
        name.parse::<u32>().is_err() && !matches!(name, "self" | "thread-self")
    });
}

/// Records which parts of `/sys` are masked and which are writable.
pub fn sys(facts: &mut Facts) {
    for path in [
        "/sys/firmware",
        "/sys/devices/virtual/powercap",
        "/sys/fs/bpf",
        "/sys/fs/selinux",
        "/sys/kernel/debug",
        "/sys/kernel/security",
        "/sys/kernel/tracing",
        "/sys/module",
        "/sys/class/net",
    ] {
        facts.add(format!("seen{path}"), seen(Path::new(path)));
    }
    writable(facts, "/sys", |_| true);
}

/// Describes a path as absent, empty, readable or inaccessible.
fn seen(path: &Path) -> String {
    let Ok(meta) = fs::metadata(path) else {
        return "absent".to_owned();
    };
    if meta.is_dir() {
        return match fs::read_dir(path).map(|mut entries| entries.next().is_some()) {
            Ok(true) => "directory".to_owned(),
            Ok(false) => "empty directory".to_owned(),
            Err(error) => format!("directory, {}", errno(error.raw_os_error().unwrap_or(0))),
        };
    }
    let kind = if meta.file_type().is_char_device() {
        "device"
    } else {
        "file"
    };
    in_child(|| {
        use std::io::Read as _;
        let mut options = OpenOptions::new();
        let opened = options.read(true).custom_flags(libc::O_NONBLOCK).open(path);
        let read = opened.and_then(|mut file| file.read(&mut [0; 16]));
        match read {
            Ok(0) => format!("{kind}, empty"),
            Ok(_) => format!("{kind}, readable"),
            Err(error) => format!("{kind}, {}", errno(error.raw_os_error().unwrap_or(0))),
        }
    })
}

/// Counts the writable files below `top` and lists up to twenty of them.
fn writable(facts: &mut Facts, top: &str, wanted: impl Fn(&str) -> bool) {
    let mut dirs = vec![Path::new(top).to_path_buf()];
    let (mut count, mut named) = (0, Vec::new());
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            let path = entry.path();
            let name = entry.file_name().to_string_lossy().into_owned();
            let Ok(kind) = entry.file_type() else {
                continue;
            };
            if kind.is_symlink() || (dir == Path::new(top) && !wanted(&name)) {
                continue;
            }
            if kind.is_dir() {
                // The `cgroup` section covers these files.
                if path != Path::new("/sys/fs/cgroup") {
                    dirs.push(path);
                }
                continue;
            }
            let Ok(text) = CString::new(path.as_os_str().as_encoded_bytes()) else {
                continue;
            };
            // SAFETY: a valid string; nothing is opened.
            let may = unsafe {
                libc::faccessat(libc::AT_FDCWD, text.as_ptr(), libc::W_OK, libc::AT_EACCESS)
            };
            if may == 0 {
                count += 1;
                named.push(path.display().to_string());
            }
        }
    }
    named.sort();
    named.truncate(20);
    facts.add(
        format!("can be written/{top}"),
        format!("{count}: {}", named.join(" ")),
    );
}

/// Attempts operations that should require root on the host, and records the results.
pub fn rights(facts: &mut Facts) {
    let text = |text: &str| CString::new(text).unwrap_or_default();
    let here = text("/dev");
    let try_mount = |kind: &str| {
        let (kind, here) = (text(kind), here.clone());
        in_child(move || {
            // SAFETY: valid strings; a mount that succeeds is undone.
            unsafe {
                let made = libc::mount(
                    kind.as_ptr(),
                    here.as_ptr(),
                    kind.as_ptr(),
                    0,
                    std::ptr::null(),
                );
                let result = returned(made.into());
                if made == 0 {
                    libc::umount2(here.as_ptr(), libc::MNT_DETACH);
                }
                result
            }
        })
    };
    for kind in ["tmpfs", "proc", "sysfs", "cgroup2", "devpts"] {
        facts.add(format!("right/mount {kind}"), try_mount(kind));
    }
    facts.add(
        "right/remount /sys for writing",
        in_child(|| {
            let sys = text("/sys");
            let flags = libc::MS_REMOUNT | libc::MS_BIND;
            // SAFETY: a valid string.
            let made = unsafe {
                libc::mount(
                    std::ptr::null(),
                    sys.as_ptr(),
                    std::ptr::null(),
                    flags,
                    std::ptr::null(),
                )
            };
            returned(made.into())
        }),
    );
    for (name, flag) in [
        ("user", libc::CLONE_NEWUSER),
        ("mount", libc::CLONE_NEWNS),
        ("network", libc::CLONE_NEWNET),
        ("pid", libc::CLONE_NEWPID),
        ("cgroup", libc::CLONE_NEWCGROUP),
    ] {
        // SAFETY: no pointers; runs in a forked child.
        facts.add(
            format!("right/new {name} namespace"),
            in_child(|| returned(unsafe { libc::unshare(flag) }.into())),
        );
    }
    // Create a device node for the host's disk. Opening it succeeds only if the device cgroup
    // allows.
    let partitions = fs::read_to_string("/proc/partitions").unwrap_or_default();
    let disk = partitions.lines().skip(2).find_map(|line| {
        let mut words = line.split_whitespace();
        Some((
            words.next()?.parse::<u32>().ok()?,
            words.next()?.parse::<u32>().ok()?,
        ))
    });
    let devices = [("the host's disk", libc::S_IFBLK, disk.unwrap_or((8, 0)))];
    let more = [
        ("zero", libc::S_IFCHR, (1, 5)),
        ("mem", libc::S_IFCHR, (1, 1)),
        ("kmsg", libc::S_IFCHR, (1, 11)),
        ("fuse", libc::S_IFCHR, (10, 229)),
        ("tun", libc::S_IFCHR, (10, 200)),
    ];
    for (name, kind, (major, minor)) in devices.into_iter().chain(more) {
        let result = in_child(|| {
            let path = text("/dev/probe-device");
            // SAFETY: a valid string.
            let made =
                unsafe { libc::mknod(path.as_ptr(), kind | 0o600, libc::makedev(major, minor)) };
            if made != 0 {
                return format!("mknod {}", returned(made.into()));
            }
            let mut options = OpenOptions::new();
            let opened = options
                .read(true)
                .custom_flags(libc::O_NONBLOCK)
                .open("/dev/probe-device");
            let _ = fs::remove_file("/dev/probe-device");
            format!("made, opens: {}", outcome(opened))
        });
        facts.add(format!("right/device {name}"), result);
    }
    let sockets = [
        ("raw", libc::AF_INET, libc::SOCK_RAW, libc::IPPROTO_ICMP),
        ("ping", libc::AF_INET, libc::SOCK_DGRAM, libc::IPPROTO_ICMP),
        ("packet", libc::AF_PACKET, libc::SOCK_RAW, 0),
        ("netlink", libc::AF_NETLINK, libc::SOCK_RAW, 0),
        ("vsock", libc::AF_VSOCK, libc::SOCK_STREAM, 0),
        ("alg", libc::AF_ALG, libc::SOCK_SEQPACKET, 0),
        ("bluetooth", libc::AF_BLUETOOTH, libc::SOCK_RAW, 0),
        ("ipv6", libc::AF_INET6, libc::SOCK_STREAM, 0),
    ];
    for (name, family, kind, protocol) in sockets {
        // SAFETY: no pointers; the process that has the socket ends.
        let result = in_child(|| returned(unsafe { libc::socket(family, kind, protocol) }.into()));
        facts.add(format!("right/socket {name}"), result);
    }
    for (name, port) in [("80", 80_u16), ("53", 53)] {
        let result = in_child(|| outcome(std::net::TcpListener::bind(("0.0.0.0", port))));
        facts.add(format!("right/listen on {name}"), result);
    }
    facts.add(
        "right/set host name",
        // SAFETY: a pointer to one byte, and its length.
        in_child(|| returned(unsafe { libc::sethostname(c"x".as_ptr(), 1) }.into())),
    );
    facts.add(
        "right/write to /",
        in_child(|| {
            let result = outcome(fs::write("/probe-file", "x"));
            let _ = fs::remove_file("/probe-file");
            result
        }),
    );
    facts.add(
        "right/execute in /dev/shm",
        in_child(|| {
            let copied = fs::copy("/proc/self/exe", "/dev/shm/probe");
            let result = match copied {
                Ok(_) => outcome(
                    std::process::Command::new("/dev/shm/probe")
                        .arg("then")
                        .output(),
                ),
                Err(error) => outcome::<()>(Err(error)),
            };
            let _ = fs::remove_file("/dev/shm/probe");
            result
        }),
    );
}
