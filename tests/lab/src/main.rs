//! The lab's command line. See `deploy/lab`.

use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::{Parser, Subcommand};
use swarm_lab::faults::{parse_percent, parse_span};
use swarm_lab::{Lab, LabConfig, Link, Nat, images, run_relay, undo_when_interrupted};

/// A cluster on one machine: hosts in network namespaces, joined by a switch.
#[derive(Parser)]
#[command(name = "deploy/lab")]
struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Make hosts h1…hN, start swarmd on each, form the cluster; returns when all are Ready
    Up {
        /// How many hosts
        #[arg(long, default_value_t = 3)]
        hosts: usize,
        /// How many of them are managers
        #[arg(long, default_value_t = 1)]
        managers: usize,
        /// Do not form the cluster: only start swarmd on each host
        #[arg(long)]
        no_cluster: bool,
        /// Put a host behind a NAT router of its own; repeatable
        #[arg(long, value_name = "HOST[:cone|:symmetric]", value_parser = parse_nat)]
        nat: Vec<(String, Nat)>,
        /// Use addresses that count as public: 198.51.100.N
        #[arg(long)]
        public: bool,
        /// Add to a host's round trips from the start, such as h2=40ms; repeatable
        #[arg(long, value_name = "HOST=DELAY", value_parser = parse_delay)]
        delay: Vec<(String, Link)>,
        /// Give a host a disk of its own, of 4 GiB; repeatable
        #[arg(long, value_name = "HOST")]
        disk: Vec<String>,
    },
    /// Run a command on a host; its exit status is passed on
    Exec {
        /// h1, h2…
        host: String,
        /// The command, after `--`
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
    /// Print shell commands that point `docker` and `swarm` at a host: eval "$(deploy/lab env h1)"
    Env {
        /// Use this manager's cluster-wide Docker socket
        #[arg(long)]
        swarm: bool,
        /// h1, h2…
        host: String,
    },
    /// SIGKILL to a host's swarmd
    Kill {
        /// h1, h2…
        host: String,
    },
    /// Graceful stop of a host's swarmd
    Stop {
        /// h1, h2…
        host: String,
    },
    /// Start a host's swarmd again
    Start {
        /// h1, h2…
        host: String,
    },
    /// Shut a host down cleanly, as systemd does, and boot it
    Reboot {
        /// h1, h2…
        host: String,
    },
    /// SIGSTOP to a host's swarmd
    Pause {
        /// h1, h2…
        host: String,
    },
    /// SIGCONT to a host's swarmd
    Resume {
        /// h1, h2…
        host: String,
    },
    /// Drop every packet between two hosts, both ways
    Cut {
        /// First host
        a: String,
        /// Second host
        b: String,
        /// Only the packets that the first one sends to the second
        #[arg(long)]
        one_way: bool,
    },
    /// Randomly drop some of the packets to and from a host
    Loss {
        /// h1, h2…
        host: String,
        /// Percentage to drop, such as 5%
        share: String,
    },
    /// Replace a host's delay, jitter and rate limit; without flags, remove them
    Link {
        /// h1, h2…
        host: String,
        /// Time added to each round trip, such as 150ms
        #[arg(long, default_value = "0ms", value_parser = parse_span)]
        delay: Duration,
        /// Upper bound of a further, random time per round trip
        #[arg(long, default_value = "0ms", value_parser = parse_span)]
        jitter: Duration,
        /// Limit of each direction in Mbit/s, such as 20 or 20mbit
        #[arg(long, value_parser = parse_rate)]
        rate: Option<u32>,
    },
    /// Add to the round trip between two hosts only
    Distance {
        /// First host
        a: String,
        /// Second host
        b: String,
        /// Round-trip time, such as 80ms; 0ms removes it
        #[arg(value_parser = parse_span)]
        rtt: Duration,
    },
    /// Give a host's NAT router another public address, and forget its mappings
    Renumber {
        /// h1, h2…
        host: String,
    },
    /// Carry a host's frames; the lab starts this on its switch
    #[command(hide = true)]
    Relay { host: String, socket: PathBuf },
    /// Delay each fsync of a host's swarmd
    SlowDisk {
        /// h1, h2…
        host: String,
        /// Delay, such as 200ms
        delay: String,
    },
    /// Simulate a full disk for a host's state directory
    FullDisk {
        /// h1, h2…
        host: String,
    },
    /// Fail one write-back on a host's own disk, which then recovers
    FailWriteback {
        /// A host that `up --disk` has named
        host: String,
    },
    /// Offset the wall clock of a host's swarmd
    Skew {
        /// h1, h2…
        host: String,
        /// Offset: +90s is ahead, -90s is behind
        #[arg(allow_hyphen_values = true)]
        by: String,
    },
    /// Undo all cuts, losses, and faults of disks and clocks; links and distances stay
    Heal,
    /// Show the images in the lab's registry
    Image {
        #[command(subcommand)]
        verb: ImageVerb,
    },
    /// Show the hosts, their swarmd processes and their links
    Status,
    /// Remove everything the lab made, and only that
    Down,
}

#[derive(Subcommand)]
enum ImageVerb {
    /// The names to use in `swarm service create`
    Ls,
}

fn parse_nat(text: &str) -> Result<(String, Nat)> {
    match text.split_once(':').unwrap_or((text, "cone")) {
        (host, "cone") => Ok((host.to_owned(), Nat::Cone)),
        (host, "symmetric") => Ok((host.to_owned(), Nat::Symmetric)),
        _ => bail!("the kind of NAT must be cone or symmetric, as in h5:symmetric"),
    }
}

fn parse_delay(text: &str) -> Result<(String, Link)> {
    let (host, delay) = text
        .split_once('=')
        .context("expected a host and its delay, such as h2=40ms")?;
    let link = Link {
        delay: parse_span(delay)?,
        ..Link::default()
    };
    Ok((host.to_owned(), link))
}

fn parse_rate(text: &str) -> Result<u32> {
    let text = text.to_ascii_lowercase();
    let number = text.strip_suffix("mbit").unwrap_or(&text);
    number
        .parse()
        .context("expected whole Mbit/s, such as 20 or 20mbit")
}

fn main() -> ExitCode {
    match run(Args::parse().verb) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("lab: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(verb: Verb) -> Result<()> {
    match verb {
        Verb::Up {
            hosts,
            managers,
            no_cluster,
            nat,
            public,
            delay,
            disk,
        } => {
            let mut config = LabConfig::new(hosts, managers)?;
            config.form = !no_cluster;
            config.nat = nat;
            config.public = public;
            config.links = delay;
            config.disks = disk;
            undo_when_interrupted()?;
            print!("{}", Lab::up(&config)?.status()?);
        }
        Verb::Exec { host, command } => {
            return Err(Lab::open()?
                .command(&host, &command[0])?
                .args(&command[1..])
                .exec()
                .into());
        }
        Verb::Env { swarm, host } => print!("{}", Lab::open()?.env(&host, swarm)?),
        Verb::Kill { host } => Lab::open()?.kill(&host)?,
        Verb::Stop { host } => Lab::open()?.stop(&host)?,
        Verb::Start { host } => Lab::open()?.start(&host)?,
        Verb::Reboot { host } => Lab::open()?.reboot(&host)?,
        Verb::Pause { host } => Lab::open()?.pause(&host)?,
        Verb::Resume { host } => Lab::open()?.resume(&host)?,
        Verb::Cut {
            a,
            b,
            one_way: false,
        } => Lab::open()?.cut(&a, &b)?,
        Verb::Cut {
            a,
            b,
            one_way: true,
        } => Lab::open()?.cut_one_way(&a, &b)?,
        Verb::Loss { host, share } => Lab::open()?.lose(&host, parse_percent(&share)?)?,
        Verb::Link {
            host,
            delay,
            jitter,
            rate: mbit,
        } => Lab::open()?.set_link(
            &host,
            Link {
                delay,
                jitter,
                mbit,
            },
        )?,
        Verb::Distance { a, b, rtt } => Lab::open()?.set_distance(&a, &b, rtt)?,
        Verb::Renumber { host } => Lab::open()?.renumber(&host)?,
        Verb::Relay { host, socket } => run_relay(&host, &socket)?,
        Verb::SlowDisk { host, delay } => Lab::open()?.slow_disk(&host, parse_span(&delay)?)?,
        Verb::FullDisk { host } => Lab::open()?.full_disk(&host)?,
        Verb::FailWriteback { host } => Lab::open()?.fail_writeback(&host)?,
        Verb::Skew { host, by } => Lab::open()?.skew(&host, by.parse()?)?,
        Verb::Heal => Lab::open()?.heal()?,
        Verb::Image {
            verb: ImageVerb::Ls,
        } => {
            for image in images()? {
                println!("{image}");
            }
        }
        Verb::Status => print!("{}", Lab::open()?.status()?),
        Verb::Down => Lab::open()?.down()?,
    }
    Ok(())
}
