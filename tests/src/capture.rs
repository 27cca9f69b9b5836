//! Searches the packets on the lab's switch for cleartext.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Stdio};
use std::sync::mpsc::{Receiver, channel};

use anyhow::{Context as _, Result};
use swarm_lab::wait_until;

use crate::cluster::{Cluster, WAIT_TIMEOUT};

/// Texts that h1 sends to h2, which prove that the capture sees such packets.
const MARKS: [&str; 2] = ["the-first-packet", "the-last-packet"];

/// A running capture. It ends on drop.
#[derive(Debug)]
pub struct Capture {
    processes: [Child; 2],
    matches: Receiver<String>,
    found: BTreeSet<String>,
}

impl Capture {
    /// Begins to search for `texts`.
    ///
    /// # Errors
    /// Fails if `tcpdump` does not start or sees nothing.
    pub fn start(cluster: &Cluster, texts: &[&str]) -> Result<Self> {
        let mut tcpdump = cluster
            .switch_command("tcpdump")?
            .args(["-i", "br0", "-B", "65536", "-Uw-"])
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        let mut grep = cluster
            .switch_command("grep")?
            .args([
                "--line-buffered",
                "-aoF",
                &[texts, &MARKS].concat().join("\n"),
            ])
            .env("LC_ALL", "C")
            .stdin(tcpdump.stdout.take().context("a pipe")?)
            .stdout(Stdio::piped())
            .spawn()?;
        let lines = BufReader::new(grep.stdout.take().context("a pipe")?).lines();
        let (sender, matches) = channel();
        std::thread::spawn(move || {
            lines
                .map_while(Result::ok)
                .try_for_each(|line| sender.send(line))
        });
        let mut capture = Self {
            processes: [tcpdump, grep],
            matches,
            found: BTreeSet::new(),
        };
        capture.pass(cluster, MARKS[0])?;
        Ok(capture)
    }

    /// Returns the texts that have crossed the switch.
    ///
    /// # Errors
    /// Fails if the capture has stopped early.
    pub fn finish(mut self, cluster: &Cluster) -> Result<Vec<String>> {
        self.pass(cluster, MARKS[1])?;
        let texts = self
            .found
            .iter()
            .filter(|text| !MARKS.contains(&text.as_str()));
        Ok(texts.cloned().collect())
    }

    fn pass(&mut self, cluster: &Cluster, mark: &str) -> Result<()> {
        let send = format!("bash -c 'echo {mark} >/dev/udp/{}/9'", cluster.addr("h2")?);
        wait_until(WAIT_TIMEOUT, "the capture sees a packet", || {
            cluster.host_sh("h1", &send)?;
            self.found.extend(self.matches.try_iter());
            Ok(self.found.contains(mark).then_some(()))
        })
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
