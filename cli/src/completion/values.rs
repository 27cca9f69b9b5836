//! The fixed values of arguments that clap does not know, because the command or the daemon
//! validates them with Docker's own error messages. No I/O.

use clap::Arg;

const CAPABILITIES: &str = "ALL AUDIT_CONTROL AUDIT_READ AUDIT_WRITE BLOCK_SUSPEND BPF \
    CHECKPOINT_RESTORE CHOWN DAC_OVERRIDE DAC_READ_SEARCH FOWNER FSETID IPC_LOCK IPC_OWNER KILL \
    LEASE LINUX_IMMUTABLE MAC_ADMIN MAC_OVERRIDE MKNOD NET_ADMIN NET_BIND_SERVICE NET_BROADCAST \
    NET_RAW PERFMON SETFCAP SETGID SETPCAP SETUID SYSLOG SYS_ADMIN SYS_BOOT SYS_CHROOT SYS_MODULE \
    SYS_NICE SYS_PACCT SYS_PTRACE SYS_RAWIO SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG WAKE_ALARM";

/// Returns the values of an argument of the command with this path.
pub fn of(command: &str, argument: &Arg) -> Vec<String> {
    let words = match (command, argument.get_id().as_str()) {
        (_, "format") => "json",
        (_, "signal" | "stop_signal") => {
            "SIGCONT SIGHUP SIGINT SIGKILL SIGQUIT SIGSTOP SIGTERM SIGUSR1 SIGUSR2 SIGWINCH"
        }
        (_, "cap_add" | "cap_drop") => CAPABILITIES,
        (_, "restart") => "no on-failure always unless-stopped",
        (_, "attach") => "stdin stdout stderr",
        (_, "cgroupns") => "host private",
        (_, "ipc") => "host private shareable none container:",
        (_, "uts") => "host",
        (_, "isolation") => "default",
        (_, "template_driver") => "golang",
        ("events" | "audit", "filter") => {
            "type= event= service= node= network= task= volume= name="
        }
        ("join-token", "role") => "worker manager",
        ("network create", "scope") => "swarm local",
        ("volume create", "driver") => "local",
        ("cluster update", "disallow") => "privileged device gpus security-opt host-namespaces",
        ("inspect", "type") => "container image node network volume service task",
        ("diff", "kinds") => "service task node network secret config container volume cluster",
        _ => return listed(&argument.get_help().cloned().unwrap_or_default().to_string()),
    };
    words.split_whitespace().map(str::to_owned).collect()
}

/// Returns the choices that a help text lists, as in `Endpoint mode ("vip", "dnsrr")`.
fn listed(help: &str) -> Vec<String> {
    let list = help.find("(\"").map_or("", |at| &help[at..]);
    let list = list.split(')').next().unwrap_or_default();
    let quoted: Vec<&str> = list.split('"').skip(1).step_by(2).collect();
    // A single quoted text is an example or a syntax.
    if quoted.len() < 2 {
        return Vec::new();
    }
    let choices = quoted
        .iter()
        .filter_map(|choice| choice.split(['<', '[']).next());
    choices
        .filter(|choice| choice.starts_with(|first: char| first.is_ascii_lowercase()))
        .map(str::to_owned)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn choices_are_read_from_the_help() {
        for (help, expected) in [
            (r#"Mode ("vip", "dnsrr") or "x""#, "vip dnsrr"),
            (r#"PID ("host", "container:<name|id>")"#, "host container:"),
            (r#"Label ("key=value")"#, ""),
            (r#"Size (e.g. "a", "b")"#, ""),
            (r#"Port ("80" or "80/udp")"#, ""),
        ] {
            assert_eq!(listed(help).join(" "), expected);
        }
    }
}
