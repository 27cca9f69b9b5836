//! The messages of the syslog log driver.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use swarm_proto::defaults::LOG_LINE_MAX;
use swarm_proto::log_driver::{LogAddress, Syslog, SyslogFormat};

use super::{LogMetadata, text};
use crate::LogLine;

/// Maximum length of a line in a datagram, which leaves room for the header.
const DATAGRAM_LINE_MAX: usize = 60 << 10;

/// Syslog severities: error and informational.
pub(super) const ERROR: u8 = 3;
pub(super) const INFO: u8 = 6;

pub(super) struct Format {
    to: Syslog,
    hostname: String,
}

impl Format {
    pub fn new(to: Syslog, hostname: String) -> Self {
        Self { to, hostname }
    }

    /// Returns the length of the longest line that fits into one message.
    pub fn line_max(&self) -> usize {
        match self.to.address {
            LogAddress::Tcp(_) | LogAddress::Tls { .. } => LOG_LINE_MAX,
            _ => DATAGRAM_LINE_MAX,
        }
    }

    /// Returns whether messages are length-prefixed, which RFC 5425 requires for syslog over TLS.
    fn counts_bytes(&self) -> bool {
        let is_new = matches!(
            self.to.format,
            SyslogFormat::Rfc5424 | SyslogFormat::Rfc5424Micro
        );
        is_new && matches!(self.to.address, LogAddress::Tls { .. })
    }

    pub fn message(&self, metadata: &LogMetadata, line: &LogLine) -> Vec<u8> {
        let severity = if line.stderr { ERROR } else { INFO };
        let priority = self.to.facility * 8 + severity;
        let mut message = head(
            self.to.format,
            priority,
            line.time_nanos,
            &self.hostname,
            &metadata.tag,
        );
        message.extend_from_slice(text(line));
        message.push(b'\n');
        if self.counts_bytes() {
            [format!("{} ", message.len()).into_bytes(), message].concat()
        } else {
            message
        }
    }
}

/// Formats the syslog header. As in Docker, the PID field is the daemon's, not the container's.
fn head(format: SyslogFormat, priority: u8, nanos: i128, hostname: &str, tag: &str) -> Vec<u8> {
    let time = Timestamp::from_nanosecond(nanos).unwrap_or_default();
    let time = time.to_zoned_datetime(TimeZone::system());
    let pid = std::process::id();
    let head = match format {
        SyslogFormat::Local => {
            format!(
                "<{priority}>{} {tag}[{pid}]: ",
                time.strftime("%b %e %H:%M:%S")
            )
        }
        SyslogFormat::Rfc3164 => {
            let time = time.strftime("%b %e %H:%M:%S");
            format!("<{priority}>{time} {hostname} {tag}[{pid}]: ")
        }
        SyslogFormat::Rfc5424 | SyslogFormat::Rfc5424Micro => {
            let time = time.strftime(match format {
                SyslogFormat::Rfc5424 => "%Y-%m-%dT%H:%M:%S%:z",
                _ => "%Y-%m-%dT%H:%M:%S.%6f%:z",
            });
            format!("<{priority}>1 {time} {hostname} {tag} {pid} {tag} - ")
        }
    };
    head.into_bytes()
}
