//! People who use a cluster while a test changes it: one who fetches pages, one who writes.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use parking_lot::Mutex;

use crate::cluster::{Cluster, PATIENCE, busybox};
use crate::lab::{Lab, wait_until};

/// Fetches a page by name in a container, without pause, until it is told to stop.
pub struct Fetcher {
    child: std::process::Child,
    /// The container's first process: while the fetcher runs, its sandbox has others too.
    container: String,
}

impl Fetcher {
    /// In `task` of `host`; results are counted in the container's /tmp.
    ///
    /// # Errors
    /// The container is not there.
    pub fn start(cluster: &Cluster, host: &str, task: &str, url: &str) -> Result<Self> {
        Self::run(cluster, host, task, "", url)
    }

    /// The same by an address that it asks `name` for once a second, and uses until then.
    ///
    /// # Errors
    /// The container is not there.
    pub fn remembering(cluster: &Cluster, host: &str, task: &str, name: &str) -> Result<Self> {
        let ask = format!(
            "now=$(date +%s); if [ \"$now\" != \"$at\" ]; then \
               at=$now; addr=$(ping -c 1 -W 1 {name} | sed -n '1s/.*(\\([0-9.]*\\)).*/\\1/p'); \
             fi;"
        );
        Self::run(cluster, host, task, &ask, "http://$addr")
    }

    fn run(cluster: &Cluster, host: &str, task: &str, before: &str, url: &str) -> Result<Self> {
        let script = format!(
            "rm -f /tmp/stop /tmp/good /tmp/bad; touch /tmp/good /tmp/bad; \
             while [ ! -e /tmp/stop ]; do {before} \
               if timeout 5 wget -qO- {url} >/dev/null 2>>/tmp/why; then echo >>/tmp/good; else date >>/tmp/bad; fi; \
             done"
        );
        // Not through swarmd, which the test kills: straight into the container.
        let pid = container_pid(cluster, host, task)?;
        let child = cluster
            .command(host, "nsenter")?
            .args(["-t", &pid, "-m", "-n", "-r", "-w", "/bin/sh", "-c", &script])
            .stdin(std::process::Stdio::null())
            .spawn()?;
        Ok(Self {
            child,
            container: pid,
        })
    }

    /// Good and failed fetches, and why they failed.
    ///
    /// # Errors
    /// The container has gone.
    pub fn stop(mut self, cluster: &Cluster, host: &str) -> Result<(usize, usize, String)> {
        let pid = self.container.clone();
        let read = |script: &str| {
            cluster.host_sh(
                host,
                &format!("nsenter -t {pid} -m -r -w /bin/sh -c '{script}'"),
            )
        };
        read("touch /tmp/stop")?;
        self.child.wait()?;
        let count = |text: String| text.trim().parse::<usize>().context("a count");
        Ok((
            count(read("wc -l </tmp/good")?)?,
            count(read("wc -l </tmp/bad")?)?,
            read("cat /tmp/bad /tmp/why")?,
        ))
    }
}

/// The first process of a task's container.
///
/// # Errors
/// There is no such task, or nothing runs in it.
pub fn container_pid(cluster: &Cluster, host: &str, task: &str) -> Result<String> {
    let id = cluster
        .tasks("h1", task.split('.').next().unwrap_or_default())
        .or_else(|_| cluster.tasks("h2", task.split('.').next().unwrap_or_default()))?
        .into_iter()
        .find(|line| line.name == task)
        .context("no such task")?
        .id;
    // The sandbox is named after the task; whoever is in it belongs to the container.
    let script = format!(
        "want=$(stat -Lc %i /run/swarm/netns/{id}); for p in /proc/[0-9]*; do \
           [ \"$(stat -Lc %i $p/ns/net 2>/dev/null)\" = \"$want\" ] && basename $p; done | sort -n | head -n 1"
    );
    let pid = cluster.host_sh(host, &script)?.trim().to_owned();
    ensure!(!pid.is_empty(), "no process in the sandbox of {task}");
    Ok(pid)
}

/// Creates services without tasks, one after the other, until it is told to stop.
pub struct Writer {
    written: Arc<Mutex<Written>>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Result<()>>,
}

/// What was acknowledged.
#[derive(Clone, Debug, Default)]
pub struct Written {
    /// Names of the services.
    pub services: Vec<String>,
    /// The longest time without an acknowledgement.
    pub gap: Duration,
}

impl Writer {
    /// Asks these hosts in turn. What is not answered well is not counted.
    #[must_use]
    pub fn start(cluster: &Cluster, hosts: &[&str]) -> Self {
        let (lab, image) = (Lab::clone(cluster), busybox());
        let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
        let written = Arc::new(Mutex::new(Written::default()));
        let stop = Arc::new(AtomicBool::new(false));
        let thread = std::thread::spawn({
            let (written, stop) = (written.clone(), stop.clone());
            move || -> Result<()> {
                let mut last = Instant::now();
                for number in 1.. {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                    let host = &hosts[number % hosts.len()];
                    let name = format!("write{number}");
                    let args = [
                        "service",
                        "create",
                        "--detach",
                        "--quiet",
                        "--no-resolve-image",
                        "--name",
                        &name,
                        "--replicas",
                        "0",
                        &image,
                    ];
                    let output = lab.command(host, "swarm")?.args(args).output()?;
                    if output.status.success() {
                        let mut written = written.lock();
                        written.services.push(name);
                        written.gap = written.gap.max(last.elapsed());
                        last = Instant::now();
                    }
                }
                Ok(())
            }
        });
        Self {
            written,
            stop,
            thread,
        }
    }

    /// Returns when `count` more services were acknowledged.
    ///
    /// # Errors
    /// Not within [`PATIENCE`].
    pub fn wait_for(&self, count: usize) -> Result<()> {
        let wanted = self.written.lock().services.len() + count;
        wait_until(
            PATIENCE,
            &format!("{count} more writes are acknowledged"),
            || Ok((self.written.lock().services.len() >= wanted).then_some(())),
        )
    }

    /// What was acknowledged so far.
    ///
    /// # Errors
    /// A command could not be run.
    pub fn stop(self) -> Result<Written> {
        self.stop.store(true, Ordering::Relaxed);
        let ended = self.thread.join();
        ended.map_err(|_| anyhow!("the writer panicked"))??;
        let written = self.written.lock().clone();
        Ok(written)
    }
}

impl Written {
    /// Fails if one of the services is not there, as `host` sees it.
    ///
    /// # Errors
    /// It names those that are lost.
    pub fn check(&self, cluster: &Cluster, host: &str) -> Result<()> {
        let listed = cluster.swarm(host, &["service", "ls", "--format", "{{.Name}}"])?;
        let listed: std::collections::BTreeSet<&str> = listed.lines().collect();
        let mut lost = self.services.iter().map(String::as_str).collect::<Vec<_>>();
        lost.retain(|name| !listed.contains(name));
        let count = self.services.len();
        ensure!(lost.is_empty(), "{count} acknowledged, lost: {lost:?}");
        Ok(())
    }
}

/// People outside of the cluster who fetch a page from its ports, without pause: some by the same connection
/// again and again, some by a new one each time.
pub struct Callers {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Called>>,
    pulse: JoinHandle<()>,
}

/// Knows when the whole machine stood still, as a virtual one does while it is moved or saved: time limits pass
/// meanwhile, and nobody can keep to them.
#[derive(Clone, Default)]
struct Pulse(Arc<Mutex<Option<Instant>>>);

impl Pulse {
    /// Longer than a busy machine keeps a thread from running.
    const PAUSE: Duration = Duration::from_secs(2);

    fn beat(&self, stop: &AtomicBool) {
        let mut last = Instant::now();
        while !stop.load(Ordering::Relaxed) {
            std::thread::sleep(PACE);
            if last.elapsed() > Self::PAUSE {
                *self.0.lock() = Some(Instant::now());
            }
            last = Instant::now();
        }
    }

    fn stood_still_since(&self, begin: Instant) -> bool {
        // The thread that notes it wakes up at the same time as whoever asks.
        std::thread::sleep(PACE * 5);
        self.0.lock().is_some_and(|end| end > begin)
    }
}

/// Good answers, and why the others failed.
type Called = (usize, Vec<String>);

/// Between two requests of one caller.
const PACE: Duration = Duration::from_millis(20);
/// Much longer than a busy machine delays the server, and shorter than the pauses that the drain allows for.
const TRANSIT: Duration = Duration::from_millis(200);

/// How a client uses its connections.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Client {
    /// One connection for each request.
    OneShot,
    /// Reuses its connection unless the server has closed it.
    KeepAlive,
    /// The same over a slow path: each request is in transit for [`TRANSIT`], so a FIN nearly always crosses one.
    Distant,
}

impl Callers {
    /// One of each kind for each door ("address:port").
    ///
    /// # Errors
    /// The lab is not up.
    pub fn start(cluster: &Cluster, doors: &[String]) -> Result<Self> {
        Self::of(cluster, doors, [Client::KeepAlive, Client::OneShot])
    }

    /// Two keep-alive clients for each "address:port" that always have a request in transit or in progress.
    ///
    /// # Errors
    /// The lab is not up.
    pub fn distant(cluster: &Cluster, doors: &[String]) -> Result<Self> {
        Self::of(cluster, doors, [Client::Distant; 2])
    }

    fn of(cluster: &Cluster, doors: &[String], clients: [Client; 2]) -> Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let pulse = Pulse::default();
        let mut threads = Vec::new();
        for (door, client) in doors.iter().flat_map(|door| clients.map(|it| (door, it))) {
            let (netns, stop, pulse) = (cluster.switch_netns()?, stop.clone(), pulse.clone());
            let door = door.parse()?;
            threads.push(std::thread::spawn(move || {
                if let Err(error) = nix::sched::setns(netns, nix::sched::CloneFlags::CLONE_NEWNET) {
                    return (0, vec![format!("entering the switch: {error}")]);
                }
                call(door, client, &stop, &pulse)
            }));
        }
        let pulse = std::thread::spawn({
            let stop = stop.clone();
            move || pulse.beat(&stop)
        });
        Ok(Self {
            stop,
            threads,
            pulse,
        })
    }

    /// How many requests were answered, and why the others failed.
    ///
    /// # Errors
    /// A caller has panicked.
    pub fn stop(self) -> Result<Called> {
        self.stop.store(true, Ordering::Relaxed);
        let (mut good, mut bad) = (0, Vec::new());
        for thread in self.threads {
            let called = thread
                .join()
                .map_err(|_| anyhow!("a caller has panicked"))?;
            good += called.0;
            bad.extend(called.1);
        }
        let ended = self.pulse.join();
        ended.map_err(|_| anyhow!("the pulse has panicked"))?;
        Ok((good, bad))
    }
}

fn call(door: std::net::SocketAddr, client: Client, stop: &AtomicBool, pulse: &Pulse) -> Called {
    let keeps = client != Client::OneShot;
    let (transit, pause) = match client {
        Client::Distant => (TRANSIT, Duration::ZERO),
        _ => (Duration::ZERO, PACE),
    };
    let (mut good, mut bad) = (0, Vec::new());
    let mut open: Option<TcpStream> = None;
    while !stop.load(Ordering::Relaxed) {
        let begin = Instant::now();
        // As clients do: a connection that was closed while nobody used it is no failure.
        let reused = open.take().filter(|stream| !has_ended(stream));
        std::thread::sleep(transit);
        let kind = match (keeps, &reused) {
            (false, _) => "a new connection",
            (true, None) => "a new connection to keep",
            (true, Some(_)) => "a kept connection",
        };
        let asked = reused
            .map_or_else(|| connect(door), Ok)
            .and_then(|mut stream| {
                get(&mut stream, keeps)?;
                Ok(stream)
            });
        match asked {
            Ok(stream) => {
                good += 1;
                open = Some(stream).filter(|_| keeps);
            }
            Err(_) if pulse.stood_still_since(begin) => {}
            Err(error) => bad.push(format!(
                "{door} by {kind} after {:?}: {error}",
                begin.elapsed()
            )),
        }
        std::thread::sleep(pause);
    }
    (good, bad)
}

fn connect(door: std::net::SocketAddr) -> std::io::Result<TcpStream> {
    let limit = Duration::from_secs(5);
    let stream = TcpStream::connect_timeout(&door, limit)?;
    stream.set_read_timeout(Some(limit))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

fn has_ended(stream: &TcpStream) -> bool {
    let _ = stream.set_nonblocking(true);
    let ended =
        !matches!(stream.peek(&mut [0]), Err(error) if error.kind() == ErrorKind::WouldBlock);
    let _ = stream.set_nonblocking(false);
    ended
}

/// Fetches a short page and reads all of it.
fn get(stream: &mut TcpStream, keeps: bool) -> std::io::Result<()> {
    let connection = if keeps { "keep-alive" } else { "close" };
    write!(
        stream,
        "GET /host HTTP/1.1\r\nHost: web\r\nConnection: {connection}\r\n\r\n"
    )?;
    let (mut said, mut buffer) = (Vec::new(), [0; 4096]);
    loop {
        let length = stream.read(&mut buffer)?;
        if length == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        said.extend(&buffer[..length]);
        let text = String::from_utf8_lossy(&said);
        let Some((head, body)) = text.split_once("\r\n\r\n") else {
            continue;
        };
        if !head.starts_with("HTTP/1.1 200") {
            return Err(std::io::Error::other(head.to_owned()));
        }
        let size = head
            .lines()
            .find_map(|line| line.strip_prefix("Content-Length: "));
        if size.and_then(|size| size.parse().ok()) == Some(body.len()) {
            return Ok(());
        }
    }
}
