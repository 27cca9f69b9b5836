//! `swarm exec`: streams, exit codes, terminals and clients that disconnect.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use nix::pty::{OpenptyResult, Winsize, openpty};
use nix::sys::termios::LocalFlags;
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};

use crate::support::Commands as _;

#[test]
fn exec_passes_input_output_and_exit_status() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.create_service("h1", "box", 1, &format!("{} sleep 1000000", busybox()))?;
    let output = cluster.cli_output("h1", "exec box.1 sh -c 'echo out; echo err >&2; exit 5'")?;
    ensure!(output.status.code() == Some(5), "{}", output.status);
    ensure!(
        output.stdout == b"out\n" && output.stderr == b"err\n",
        "{output:?}"
    );
    let piped = cluster.host_sh("h1", "printf 'a\\nb\\n' | swarm exec -i box.1 wc -l")?;
    ensure!(piped.trim() == "2", "{piped}");
    let tty = cluster.host_sh(
        "h1",
        "script -qec 'swarm exec -it box.1 tty' /dev/null </dev/null",
    )?;
    ensure!(
        tty.contains("/dev/pts/") || tty.contains("/dev/console"),
        "{tty}"
    );
    Ok(())
}

/// Host scripts with the expected exit code and last line of output.
const EXECS: &[(&str, i32, &str)] = &[
    // Much input, and more output than input.
    (
        "head -c 20000000 /dev/urandom > /etc/swarm/dump; sha256sum < /etc/swarm/dump > /etc/swarm/sum; \
         swarm exec -i box.1 sha256sum < /etc/swarm/dump | cmp - /etc/swarm/sum && echo same",
        0,
        "same",
    ),
    (
        "head -c 3000000 /dev/zero | swarm exec -i box.1 hexdump -vC | wc -l",
        0,
        "187501",
    ),
    (
        "swarm exec -i box.1 cat < /etc/swarm/dump | sha256sum | cmp - /etc/swarm/sum && echo same",
        0,
        "same",
    ),
    // Input that is never read, is closed, or ends long before the output.
    ("cat /dev/zero | swarm exec -i box.1 sh -c 'exit 3'", 3, ""),
    (
        "cat /dev/zero | swarm exec -i box.1 sh -c 'exec 0<&-; sleep 0.2; echo closed'",
        0,
        "closed",
    ),
    (
        "printf abc | swarm exec -i box.1 sh -c 'cat; sleep 0.2; echo def'",
        0,
        "abcdef",
    ),
    ("swarm exec box.1 cat", 0, ""),
    // A slow reader, and one that exits early.
    (
        "swarm exec box.1 head -c 9000000 /dev/zero | (sleep 0.5; wc -c)",
        0,
        "9000000",
    ),
    ("swarm exec box.1 yes | head -n 1", 0, "y"),
    // A background process does not delay the exit, and keeps running.
    (
        "swarm exec box.1 sh -c 'sleep 27182 & echo started'",
        0,
        "started",
    ),
    (
        "swarm exec box.1 sh -c 'yes >&2 & echo loud' 2>/dev/null",
        0,
        "loud",
    ),
    // It may already have exited, from writing to a closed pipe.
    (
        "swarm exec box.1 sh -c 'kill $(pidof yes) 2>/dev/null; true'",
        0,
        "",
    ),
    (
        "swarm exec box.1 sh -c 'ps | grep -c \"[s]leep 27182\"'",
        0,
        "1",
    ),
    // Exit codes are Docker's.
    ("swarm exec box.1 sh -c 'kill -9 $$'", 137, ""),
    ("swarm exec box.1 no-such-program 2>/dev/null", 127, ""),
    ("swarm exec box.1 /etc/hosts 2>/dev/null", 126, ""),
    ("swarm exec -w /nowhere box.1 true 2>/dev/null", 126, ""),
    ("swarm exec -u nobody-knows box.1 true 2>/dev/null", 126, ""),
    // A service name or an ID prefix selects the task.
    ("swarm exec box echo by service", 0, "by service"),
    (
        "swarm exec $(swarm service ps -q box | cut -c 1-8) echo by prefix",
        0,
        "by prefix",
    ),
    // The output of a command that exits at once is not lost.
    (
        "for i in $(seq 100); do swarm exec box.1 echo heard; done | uniq -c | tr -d ' '",
        0,
        "100heard",
    ),
    (
        "HERE='a b' swarm exec -e HERE -e B=c box.1 sh -c 'echo $HERE $B'",
        0,
        "a b c",
    ),
    // Clients that are killed: with pending input, without input, and with a terminal.
    ("yes | timeout 1 swarm exec -i box.1 sleep 31415", 124, ""),
    (
        "timeout -s KILL 1 swarm exec box.1 sh -c 'sleep 31415; true'; echo killed",
        0,
        "killed",
    ),
    (
        "timeout -s INT 1 swarm exec box.1 sh -c 'setsid sleep 31415 & wait'",
        124,
        "",
    ),
    (
        "timeout -s KILL 1 script -qec \"swarm exec -it box.1 sh -c 'set -m; sleep 31415 & wait'\" /dev/null </dev/null >/dev/null; echo killed",
        0,
        "killed",
    ),
];

#[test]
fn exec_streams_all_data_and_leaves_no_process_behind() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.create_service(
        "h1",
        "box",
        1,
        &format!("--init {} sleep 1000000", busybox()),
    )?;
    let by_container_id = "id=$(swarm ps -q) && swarm logs $id && swarm exec $id echo reached";
    ensure!(cluster.host_sh("h1", by_container_id)? == "reached\n");
    // A pager stalls for longer than the idle timeout of other connections.
    let pager = "swarm exec box.1 head -c 30000000 /dev/zero | (sleep 35; wc -c)";
    let pager = cluster
        .command("h1", "bash")?
        .args(["-c", pager])
        .stdout(std::process::Stdio::piped())
        .spawn()?;
    cluster.expect("h1", EXECS)?;
    let read = String::from_utf8(pager.wait_with_output()?.stdout)?;
    ensure!(read.trim() == "30000000", "of 30000000 bytes {read}");
    // Kill the client at various points during its start.
    for wait in 1..20 {
        let wait = format!("0.0{wait:02}");
        let argv = ["timeout", "-s", "KILL", &wait, "swarm", "exec", "box.1"];
        cluster.run("h1", &[&argv[..], &["sleep", "31415"]].concat())?;
    }
    wait_until(WAIT_TIMEOUT, "the abandoned processes have ended", || {
        let left = cluster.sh("h1", "box.1", "ps | grep -c '[s]leep 31415' || true")?;
        Ok((left.trim() == "0").then_some(()))
    })?;
    wait_until(WAIT_TIMEOUT, "no exec shim is left", || {
        let left = cluster.host_sh("h1", "pgrep --ns $$ --nslist uts -fc '[e]xec-shim' || true")?;
        Ok((left.trim() == "0").then_some(()))
    })
}

/// The master side of a pseudo-terminal on which a command runs.
struct Terminal {
    master: File,
    chunks: mpsc::Receiver<Vec<u8>>,
    text: String,
}

impl Terminal {
    /// Starts the command in a new session, with the terminal as its controlling terminal.
    fn run(
        cluster: &Cluster,
        host: &str,
        argv: &[&str],
    ) -> Result<(Self, OwnedFd, std::process::Child)> {
        let size = Winsize {
            ws_row: 33,
            ws_col: 101,
            ws_xpixel: 0,
            ws_ypixel: 0,
        };
        let OpenptyResult { master, slave } = openpty(Some(&size), None)?;
        let (program, args) = argv.split_first().context("an empty command")?;
        let mut command = cluster.command(host, program)?;
        command
            .args(args)
            .stdin(slave.try_clone()?)
            .stdout(slave.try_clone()?)
            .stderr(slave.try_clone()?);
        // SAFETY: only system calls, on the child's own standard input.
        unsafe {
            command.pre_exec(|| {
                nix::unistd::setsid()?;
                if libc::ioctl(0, libc::TIOCSCTTY, 0) < 0 {
                    return Err(std::io::Error::last_os_error());
                }
                Ok(())
            });
        }
        let child = command.spawn()?;
        let master = File::from(master);
        let mut reader = master.try_clone()?;
        let (sender, chunks) = mpsc::channel();
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            // Ends with an error when the other side is closed.
            while let Ok(count @ 1..) = reader.read(&mut buffer) {
                if sender.send(buffer[..count].to_vec()).is_err() {
                    break;
                }
            }
        });
        let text = String::new();
        Ok((
            Self {
                master,
                chunks,
                text,
            },
            slave,
            child,
        ))
    }

    fn press(&mut self, keys: &str) -> Result<()> {
        Ok(self.master.write_all(keys.as_bytes())?)
    }

    /// Pastes endless text, and returns once none has been accepted for a second.
    fn paste_until_blocked(&self) -> Result<()> {
        let (mut keyboard, (sender, progress)) = (self.master.try_clone()?, mpsc::channel());
        std::thread::spawn(move || {
            while keyboard.write_all(&[b'x'; 4096]).is_ok() && sender.send(()).is_ok() {}
        });
        while progress.recv_timeout(Duration::from_secs(1)).is_ok() {}
        Ok(())
    }

    /// Waits until the terminal shows `what`, and consumes and returns the output up to there.
    fn shows(&mut self, what: &str) -> Result<String> {
        let end = Instant::now() + WAIT_TIMEOUT;
        loop {
            if let Some(at) = self.text.find(what) {
                let rest = self.text.split_off(at + what.len());
                return Ok(std::mem::replace(&mut self.text, rest));
            }
            let left = end.saturating_duration_since(Instant::now());
            match self.chunks.recv_timeout(left) {
                Ok(bytes) => self.text += &String::from_utf8_lossy(&bytes),
                Err(_) => bail!("the terminal does not show {what:?}, but {:?}", self.text),
            }
        }
    }

    fn resize(&self, rows: u16, columns: u16) -> Result<()> {
        let size = Winsize {
            ws_row: rows,
            ws_col: columns,
            ws_xpixel: 0,
            ws_ypixel: 0,
        };
        // SAFETY: the structure is of the type that this request reads.
        ensure!(unsafe { libc::ioctl(self.master.as_raw_fd(), libc::TIOCSWINSZ, &size) } == 0);
        Ok(())
    }

    fn wait_for_size(&mut self, size: &str) -> Result<()> {
        wait_until(WAIT_TIMEOUT, "the new size is known inside", || {
            self.press("stty size; echo again-$((1+1))\r")?;
            let shown = self.shows("again-2")?;
            ensure!(shown.contains(size), "the terminal shows {shown:?}");
            Ok(Some(()))
        })
    }
}

#[test]
fn a_resize_behind_unread_input_does_not_stop_the_output() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let image = busybox();
    cluster.create_service("h1", "box", 1, &format!("{image} sleep 1000000"))?;
    cluster.swarm(
        "h1",
        &["run", "-d", "--name=solo", &image, "sleep", "1000000"],
    )?;
    for name in ["box.1", "solo"] {
        let script = "stty raw -echo; mkfifo /pipe; echo ready; cat /pipe; exec sleep 1000000";
        let argv = ["swarm", "exec", "-it", name, "sh", "-c", script];
        let (mut terminal, _slave, mut child) = Terminal::run(&cluster, "h1", &argv)?;
        terminal.shows("ready")?;
        terminal.paste_until_blocked()?;
        terminal.resize(50, 80)?;
        cluster.sh("h1", name, "echo answer >/pipe")?;
        terminal.shows("answer")?;
        child.kill()?;
        child.wait()?;
    }
    Ok(())
}

#[test]
fn a_resize_while_exec_starts_is_not_lost() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.create_service("h1", "box", 1, &format!("{} sleep 1000000", busybox()))?;
    // Resizes the terminal just after the command has read its size, and before it continues.
    let script = "strace -DD -o /run/trace -e trace=ioctl -e inject=ioctl:delay_exit=1s -P $(tty) swarm exec -it box.1 sh";
    let (mut terminal, _slave, mut child) = Terminal::run(&cluster, "h1", &["sh", "-c", script])?;
    // The first such call only tests for a terminal.
    cluster.wait_script("h1", "[ $(grep -c TIOCGWINSZ /run/trace) -ge 2 ]")?;
    terminal.resize(50, 80)?;
    terminal.wait_for_size("50 80")?;
    terminal.press("exit\r")?;
    ensure!(child.wait()?.success());
    Ok(())
}

#[test]
fn exec_with_a_tty_handles_resize_interrupt_and_hangup() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.create_service("h1", "box", 1, &format!("{} sleep 1000000", busybox()))?;
    let argv = ["swarm", "exec", "-it", "box.1", "sh"];
    let (mut terminal, slave, mut child) = Terminal::run(&cluster, "h1", &argv)?;
    // The container sees the terminal size, initially and after a resize.
    terminal.press("stty size; echo done-$((1+1))\r")?;
    ensure!(terminal.shows("done-2")?.contains("33 101"));
    terminal.resize(50, 80)?;
    terminal.wait_for_size("50 80")?;
    // Ctrl-C reaches the process in the container, not `swarm`. The command prints when it is
    // ready, because a shell that has not started it yet would swallow the signal.
    terminal.press("sh -c 'echo ready-$((1+1)); exec sleep 1000000'\r")?;
    terminal.shows("ready-2")?;
    terminal.press("\u{3}")?;
    terminal.press("echo status-$?\r")?;
    terminal.shows("status-130")?;
    terminal.press("exit 7\r")?;
    let status = child.wait()?;
    ensure!(status.code() == Some(7), "{status}");
    // The user's terminal is restored: echo and canonical mode are on.
    let flags = nix::sys::termios::tcgetattr(&slave)?.local_flags;
    ensure!(
        flags.contains(LocalFlags::ICANON | LocalFlags::ECHO | LocalFlags::ISIG),
        "{flags:?}"
    );
    // Closing the window leaves no process running in the container.
    let argv = [
        "swarm",
        "exec",
        "-it",
        "box.1",
        "sh",
        "-c",
        "echo here; exec sleep 31415",
    ];
    let (mut terminal, slave, mut child) = Terminal::run(&cluster, "h1", &argv)?;
    terminal.shows("here")?;
    drop((terminal, slave));
    nix::sys::signal::kill(
        nix::unistd::Pid::from_raw(i32::try_from(child.id())?),
        nix::sys::signal::Signal::SIGHUP,
    )?;
    child.wait()?;
    wait_until(WAIT_TIMEOUT, "the process inside has ended", || {
        let left = cluster.sh("h1", "box.1", "ps | grep -c '[s]leep 31415' || true")?;
        Ok((left.trim() == "0").then_some(()))
    })
}

#[test]
fn exec_ends_when_its_shim_is_killed() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let before = cluster.create_service("h1", "box", 1, &format!("{} sleep 1000000", busybox()))?;
    let argv = ["-c", "swarm exec box.1 sh -c 'echo here; exec sleep 31415'"];
    let mut exec = cluster
        .command("h1", "sh")?
        .args(argv)
        .stdout(std::process::Stdio::piped())
        .stderr(std::process::Stdio::piped())
        .spawn()?;
    let mut here = [0; 5];
    let stdout = exec.stdout.as_mut().context("a pipe")?;
    stdout.read_exact(&mut here)?;
    let shim = format!("kill -9 $(pgrep -f '[e]xec-shim.*{}')", before[0].id);
    cluster.host_sh("h1", &shim)?;
    let ended = exec.wait_with_output()?;
    let output = String::from_utf8_lossy(&ended.stderr);
    ensure!(
        ended.status.code() == Some(255),
        "{}: {output}",
        ended.status
    );
    ensure!(
        output == "exec failed: the exec shim exited unexpectedly\n",
        "{output}"
    );
    wait_until(WAIT_TIMEOUT, "the process inside has ended", || {
        let left = cluster.sh("h1", "box.1", "ps | grep -c '[s]leep 31415' || true")?;
        Ok((left.trim() == "0").then_some(()))
    })?;
    ensure!(cluster.wait_running("h1", "box", 1)? == before);
    Ok(())
}
