//! Injects and heals network, disk and clock faults on lab hosts.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::links::ports;
use super::{Lab, faults_file};
use crate::faults::{self, Skew};

impl Lab {
    /// Drops every packet between two hosts, both ways.
    ///
    /// # Errors
    /// Fails if there is no such host.
    pub fn cut(&self, a: &str, b: &str) -> Result<()> {
        self.cut_one_way(a, b)?;
        self.cut_one_way(b, a)
    }

    /// Drops every packet that `from` sends to `to`; the other way stays open.
    ///
    /// # Errors
    /// Fails if there is no such host.
    pub fn cut_one_way(&self, from: &str, to: &str) -> Result<()> {
        self.host(from)?;
        self.host(to)?;
        ensure!(from != to, "a host cannot be cut off from itself");
        let (from, to) = (ports(from), ports(to));
        self.in_switch(&format!(
            "nft add table bridge lab && \
             nft add chain bridge lab forward '{{ type filter hook forward priority 0; }}' && \
             nft add rule bridge lab forward iifname {from} oifname {to} drop"
        ))
        .map(drop)
    }

    /// Randomly drops `share` ten-thousandths (see [`faults::parse_percent`]) of the packets to and
    /// from a host. Replaces any earlier loss rate.
    ///
    /// # Errors
    /// Fails if there is no such host.
    pub fn lose(&self, host: &str, share: u32) -> Result<()> {
        self.host(host)?;
        ensure!(
            (1..=10_000).contains(&share),
            "a share is between 1 and 10000"
        );
        // Not netem, which many kernels are built without.
        let lost = format!("numgen random mod 10000 <= {} drop", share - 1);
        let ports = ports(host);
        let mut script = "nft add table bridge lab".to_owned();
        for (hook, way) in [("prerouting", "iifname"), ("postrouting", "oifname")] {
            let chain = format!("{hook}-{host}");
            script += &format!(
                " && nft add chain bridge lab {chain} '{{ type filter hook {hook} priority 0; }}' \
                  && nft flush chain bridge lab {chain} \
                  && nft add rule bridge lab {chain} {way} {ports} '{lost}'"
            );
        }
        self.in_switch(&script).map(drop)
    }

    /// Adds `delay` to each fsync and fdatasync of the host's swarmd.
    ///
    /// # Errors
    /// Fails if there is no such host, the delay is above a minute, or the library is not built.
    pub fn slow_disk(&self, host: &str, delay: Duration) -> Result<()> {
        faults::set_sync_delay(&self.faults(host)?, delay)
    }

    /// Simulates a full disk: every write to the host's state directory fails.
    ///
    /// # Errors
    /// Fails if there is no such host, or the library is not built.
    pub fn full_disk(&self, host: &str) -> Result<()> {
        faults::set_full(&self.faults(host)?, true)
    }

    /// Offsets the wall clock of the host's swarmd.
    ///
    /// # Errors
    /// Fails if there is no such host, or the library is not built.
    pub fn skew(&self, host: &str, skew: Skew) -> Result<()> {
        faults::set_skew(&self.faults(host)?, skew)
    }

    /// The control file of the faults inside a host's swarmd.
    fn faults(&self, host: &str) -> Result<PathBuf> {
        self.host(host)?;
        faults::library(&self.bin_dir)?;
        let path = faults_file(host);
        ensure!(
            path.exists(),
            "swarmd of {host} was started without the library of faults: stop and start it"
        );
        Ok(path)
    }

    /// Undoes all cuts, losses, and faults of disks and clocks. Links and distances stay.
    ///
    /// # Errors
    /// Fails if `nft` fails or a file cannot be written. The other faults are still cleared.
    pub fn heal(&self) -> Result<()> {
        let network = self.in_switch("nft add table bridge lab && nft delete table bridge lab");
        let hosts = self.hosts();
        let files = hosts.iter().map(|host| faults_file(host));
        let cleared: Vec<_> = files
            .filter(|file| file.exists())
            .map(|file| faults::clear(&file))
            .collect();
        cleared.into_iter().collect::<Result<()>>()?;
        network.map(drop)
    }
}
