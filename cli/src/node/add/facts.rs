//! What is known about a machine, and whether it can be a node. Pure.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use swarm_proto::defaults::API_PORT;
use swarm_proto::routes;

/// The script that collects the facts.
pub const SCRIPT: &str = include_str!("facts.sh");
/// The oldest supported kernel.
const KERNEL_MIN: (u32, u32) = (5, 12);
/// Maximum difference between the machine's clock and this one, in seconds.
const SKEW_MAX: u64 = 30;

/// The output of [`SCRIPT`].
#[derive(Clone, Debug, Default)]
pub struct Facts {
    system: String,
    /// As `uname -m` prints it.
    pub architecture: String,
    kernel: String,
    /// The machine's own address of the SSH connection.
    pub address: String,
    /// The same for two names of one machine.
    pub boot: String,
    /// Whether swarmd is installed.
    pub is_installed: bool,
    /// Whether swarmd listens on its socket.
    pub is_running: bool,
    /// Seconds by which its clock differs from this machine's.
    skew: u64,
    missing_modules: Vec<String>,
    tcp_ports: BTreeSet<u16>,
    udp_ports: BTreeSet<u16>,
}

impl Facts {
    /// Parses the output of a run of the script during `period`, in seconds since the Unix epoch.
    pub fn parse(text: &str, period: &RangeInclusive<u64>) -> Self {
        let mut facts = Self::default();
        for (key, value) in text.lines().filter_map(|line| line.split_once('=')) {
            let port = u16::from_str_radix(value, 16);
            match key {
                "system" => value.clone_into(&mut facts.system),
                "architecture" => value.clone_into(&mut facts.architecture),
                "kernel" => value.clone_into(&mut facts.kernel),
                "address" => value.clone_into(&mut facts.address),
                "boot" => value.clone_into(&mut facts.boot),
                "installed" => facts.is_installed = true,
                "running" => facts.is_running = true,
                "missing" => facts.missing_modules.push(value.to_owned()),
                "tcp" => facts.tcp_ports.extend(port),
                "udp" => facts.udp_ports.extend(port),
                "time" => {
                    let time: u64 = value.parse().unwrap_or_default();
                    let ahead = time.saturating_sub(*period.end());
                    facts.skew = ahead.max(period.start().saturating_sub(time));
                }
                _ => {}
            }
        }
        facts
    }

    /// Returns why the machine cannot become a node, each cause with its remedy. `data_port` is the
    /// first of the cluster's two UDP ports.
    pub fn problems(&self, is_manager: bool, data_port: u16) -> Vec<String> {
        if self.system != "Linux" {
            return vec![format!("a node needs Linux, but this is {:?}", self.system)];
        }
        let mut problems = Vec::new();
        let mut numbers = self.kernel.split(|it: char| !it.is_ascii_digit());
        let mut number = || numbers.next().and_then(|it| it.parse().ok()).unwrap_or(0);
        if (number(), number()) < KERNEL_MIN {
            let (kernel, (major, minor)) = (&self.kernel, KERNEL_MIN);
            problems.push(format!(
                "its kernel {kernel} is too old: install Linux {major}.{minor} or newer"
            ));
        }
        if !self.missing_modules.is_empty() {
            let names = self.missing_modules.join(", ");
            problems.push(format!("its kernel lacks the modules {names}: install the kernel's extra modules, or reboot if the kernel was upgraded"));
        }
        if self.skew > SKEW_MAX {
            let skew = self.skew;
            problems.push(format!("its clock differs from this machine's by {skew} s: synchronize both, e.g. with `timedatectl set-ntp true`"));
        }
        let tcp = (is_manager && self.tcp_ports.contains(&API_PORT)).then_some(("TCP", API_PORT));
        let udp = self
            .udp_ports
            .range(data_port..=data_port.saturating_add(1));
        for (protocol, port) in tcp.into_iter().chain(udp.map(|port| ("UDP", *port))) {
            problems.push(format!(
                "{protocol} port {port} is in use: stop the program that `ss -lntup` shows for it"
            ));
        }
        problems
    }

    /// Returns what does not keep the machine from being a node, but the user should know.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let taken = routes::PORTS
            .into_iter()
            .filter(|it| self.tcp_ports.contains(it));
        taken.map(|port| {
            format!("TCP port {port} is in use, so this node cannot serve HTTPS routes")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(more: &str) -> Facts {
        let text =
            format!("Welcome\nsystem=Linux\nkernel=6.1.0-9-amd64\ntime=1000\ntcp=0016\n{more}");
        Facts::parse(&text, &(990..=1010))
    }

    #[test]
    fn each_unmet_requirement_is_named() {
        assert_eq!(facts("time=1040").problems(true, 4789), [""; 0]);
        assert_eq!(facts("tcp=0949").problems(false, 4789), [""; 0]);
        assert_eq!(facts("udp=12B5").problems(true, 4791), [""; 0]);
        for (line, cause) in [
            ("system=Darwin", "needs Linux"),
            ("kernel=5.4.0-100-generic", "5.4.0-100-generic is too old"),
            ("missing=vxlan\nmissing=cls_bpf", "modules vxlan, cls_bpf"),
            ("time=1041", "by 31 s"),
            ("time=0", "by 990 s"),
            ("tcp=0949", "TCP port 2377"),
            ("udp=12B6", "UDP port 4790"),
        ] {
            let problems = facts(line).problems(true, 4789);
            assert!(
                problems.len() == 1 && problems[0].contains(cause),
                "{problems:?}"
            );
        }
    }

    #[test]
    fn a_web_server_is_only_a_warning() {
        let facts = facts("tcp=0050");
        assert!(facts.problems(true, 4789).is_empty());
        assert_eq!(facts.warnings().count(), 1);
    }
}
