//! Log drivers and their options, parsed the same way by managers, nodes and clients.
//!
//! The node keeps logs in local files with every driver except `none`, so that `service logs`
//! works. Some drivers also forward them.

use std::collections::BTreeMap;

use crate::size;
use crate::v1::LogDriver;

/// All log drivers. The first is the default.
pub const DRIVERS: [&str; 7] = [
    "json-file",
    "local",
    "none",
    "journald",
    "syslog",
    "gelf",
    "otlp",
];

/// Options for log file rotation.
const FILE_OPTIONS: &[&str] = &["max-size", "max-file"];
/// Docker options that tune a driver without changing its output. Accepted and ignored.
const NO_EFFECT: &[&str] = &["compress", "max-buffer-size", "mode"];
/// The same for `gelf`, which reconnects without a limit.
const GELF_NO_EFFECT: &[&str] = &["gelf-tcp-max-reconnect", "gelf-tcp-reconnect-delay"];
/// Docker options that add metadata to each line. Local files ignore them: each task has its own.
const METADATA_OPTIONS: &[&str] = &["env", "env-regex", "labels", "labels-regex", "tag"];
/// Options for the local files of a forwarding driver.
const CACHE_OPTIONS: &[&str] = &[
    "cache-compress",
    "cache-disabled",
    "cache-max-file",
    "cache-max-size",
];
const SYSLOG_OPTIONS: &[&str] = &[
    "syslog-address",
    "syslog-facility",
    "syslog-format",
    "syslog-tls-ca-cert",
    "syslog-tls-cert",
    "syslog-tls-key",
];
const GELF_OPTIONS: &[&str] = &[
    "gelf-address",
    "gelf-compression-level",
    "gelf-compression-type",
];
const OTLP_OPTIONS: &[&str] = &["otlp-endpoint", "otlp-headers"];

/// Syslog facility names, indexed by their numbers in RFC 5424.
const FACILITIES: [&str; 24] = [
    "kern", "user", "mail", "daemon", "auth", "syslog", "lpr", "news", "uucp", "cron", "authpriv",
    "ftp", "", "", "", "", "local0", "local1", "local2", "local3", "local4", "local5", "local6",
    "local7",
];

/// The destination to which logs are forwarded, in addition to the local files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Destination {
    /// No forwarding.
    Files,
    /// The node's journal.
    Journald,
    /// A local or remote syslog server.
    Syslog(Syslog),
    /// Graylog, Logstash or another receiver of GELF.
    Gelf(Gelf),
    /// An OpenTelemetry collector.
    Otlp(Otlp),
}

impl Destination {
    /// Whether the options name a file or socket on the host, which the node would open.
    #[must_use]
    pub fn names_a_file(&self) -> bool {
        let Self::Syslog(syslog) = self else {
            return false;
        };
        match &syslog.address {
            LogAddress::Unix(_) => true,
            LogAddress::Tls { ca, own, .. } => ca.is_some() || own.is_some(),
            LogAddress::Local | LogAddress::Udp(_) | LogAddress::Tcp(_) => false,
        }
    }

    /// Whether logs are sent to a network address. The node connects from the host's network
    /// namespace, not the container's.
    #[must_use]
    pub fn is_on_the_network(&self) -> bool {
        match self {
            Self::Files | Self::Journald => false,
            Self::Syslog(syslog) => {
                !matches!(syslog.address, LogAddress::Local | LogAddress::Unix(_))
            }
            Self::Gelf(_) | Self::Otlp(_) => true,
        }
    }
}

/// Settings of the syslog driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Syslog {
    /// The server's address.
    pub address: LogAddress,
    /// Syslog facility, 0 to 23.
    pub facility: u8,
    /// Message format.
    pub format: SyslogFormat,
}

/// Settings of the GELF driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gelf {
    /// The server's address, for UDP or TCP.
    pub address: LogAddress,
    /// The compression of datagrams, with its level from 0 to 9.
    pub compression: Option<(Compression, u32)>,
}

/// The format of compressed messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// RFC 1952
    Gzip,
    /// RFC 1950
    Zlib,
}

/// Where a log server listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogAddress {
    /// The node's default syslog socket.
    Local,
    /// Path of a stream or datagram socket on the node.
    Unix(String),
    /// UDP to "host:port".
    Udp(String),
    /// TCP to "host:port".
    Tcp(String),
    /// TLS over TCP. File paths refer to the node.
    Tls {
        /// "host:port"
        address: String,
        /// Path of the trusted CA certificates; `None` = the node's trust store.
        ca: Option<String>,
        /// Paths of the client certificate and its key.
        own: Option<(String, String)>,
    },
}

/// The format of syslog messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyslogFormat {
    /// RFC 3164 without the hostname, as used for a local socket.
    Local,
    /// RFC 3164
    Rfc3164,
    /// RFC 5424, with seconds.
    Rfc5424,
    /// RFC 5424, with microseconds.
    Rfc5424Micro,
}

/// Settings of the OTLP driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Otlp {
    /// Base URL of the collector, such as "http://collector:4318", without "/v1/logs".
    pub endpoint: String,
    /// HTTP headers sent with each request.
    pub headers: BTreeMap<String, String>,
}

/// An error in a log driver's configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogError {
    /// The driver is unknown.
    #[error("log driver {:?} is not available: {}", .0, alternative(.0).unwrap_or(ANY_ALTERNATIVE))]
    Driver(String),
    /// The driver has no such option.
    #[error(
        "unknown log opt {option:?} for {driver} log driver: there {}",
        known(driver)
    )]
    Option {
        /// Name of the driver.
        driver: String,
        /// The unknown option.
        option: String,
    },
    /// The option's value is invalid. It is not repeated, because it may hold a token.
    #[error("invalid value for {option}: must be {must}")]
    Value {
        /// Name of the option.
        option: String,
        /// The expected form, such as "a size, as in 10m".
        must: &'static str,
    },
}

const ANY_ALTERNATIVE: &str = "use json-file, local, none, journald, syslog, gelf or otlp; an OpenTelemetry Collector behind otlp reaches most other destinations";

/// Says how to reach the destination of one of Docker's drivers or of a plugin. `None` for any other name.
#[must_use]
pub fn alternative(driver: &str) -> Option<&'static str> {
    Some(match driver {
        "fluentd" => {
            "use the driver syslog or otlp, with the input of that protocol in Fluentd or Fluent Bit"
        }
        "awslogs" | "gcplogs" | "logentries" | "splunk" => {
            "use the driver otlp, with an OpenTelemetry Collector that exports to this service"
        }
        _ if driver.contains("loki") => {
            "use the driver otlp, with the option otlp-endpoint=http://LOKI:3100/otlp"
        }
        _ if driver == "etwlogs" || driver.contains(['/', ':']) => ANY_ALTERNATIVE,
        _ => return None,
    })
}

/// Lists a driver's options for an error message, such as "are max-size and max-file".
fn known(driver: &str) -> String {
    let own: &[&str] = match driver {
        "none" => return "is none".to_owned(),
        "journald" => &["tag", "labels", "env"],
        "syslog" => &["tag"],
        "gelf" | "otlp" => &["tag", "labels", "env"],
        _ => FILE_OPTIONS,
    };
    let more: &[&str] = match driver {
        "syslog" => SYSLOG_OPTIONS,
        "gelf" => GELF_OPTIONS,
        "otlp" => OTLP_OPTIONS,
        _ => &[],
    };
    let all = [own, more].concat();
    match all.split_last() {
        Some((last, [])) => format!("is {last}"),
        Some((last, others)) => format!("are {} and {last}", others.join(", ")),
        None => String::new(),
    }
}

impl LogDriver {
    /// Returns the driver's name, or the default if it is empty.
    #[must_use]
    pub fn driver(&self) -> &str {
        match self.name.as_str() {
            "" => DRIVERS[0],
            name => name,
        }
    }

    /// Whether a valid option has any effect with this driver.
    #[must_use]
    pub fn has_effect(&self, option: &str) -> bool {
        let is_sent = !matches!(self.driver(), "json-file" | "local" | "none");
        let is_metadata = METADATA_OPTIONS.contains(&option);
        !NO_EFFECT.contains(&option)
            && !matches!(option, "cache-compress" | "cache-disabled")
            && (!is_metadata || is_sent && (self.driver() != "syslog" || option == "tag"))
    }

    /// Returns the maximum file size in bytes and the maximum number of files, where set. Zero
    /// files means that no logs are kept.
    #[must_use]
    pub fn limits(&self) -> (Option<u64>, Option<u32>) {
        let option = |name: &str| {
            let cache = format!("cache-{name}");
            self.options.get(name).or_else(|| self.options.get(&cache))
        };
        let bytes = option("max-size").and_then(|text| size::parse(text));
        let files = option("max-file").and_then(|text| text.parse().ok());
        let files = match self.driver() {
            "none" => Some(0),
            _ => files.map(|files: u32| files.max(1)),
        };
        (bytes.and_then(|bytes| u64::try_from(bytes).ok()), files)
    }

    /// Validates the options and returns the forwarding destination.
    ///
    /// # Errors
    /// Fails on an unknown driver, or on the first unknown option or invalid value.
    pub fn destination(&self) -> Result<Destination, LogError> {
        let driver = self.driver();
        if !DRIVERS.contains(&driver) {
            return Err(LogError::Driver(driver.to_owned()));
        }
        for (option, value) in &self.options {
            check(driver, option, value)?;
        }
        Ok(match driver {
            "journald" => Destination::Journald,
            "syslog" => Destination::Syslog(self.syslog()?),
            "gelf" => Destination::Gelf(self.gelf()?),
            "otlp" => Destination::Otlp(self.otlp()?),
            _ => Destination::Files,
        })
    }

    fn option(&self, name: &str) -> Option<&str> {
        let value = self.options.get(name).map(String::as_str);
        value.filter(|value| !value.is_empty())
    }

    fn invalid(option: &str, must: &'static str) -> LogError {
        LogError::Value {
            option: option.to_owned(),
            must,
        }
    }

    fn syslog(&self) -> Result<Syslog, LogError> {
        const ADDRESS: &str =
            "as in udp://host:514, tcp://host:514, tcp+tls://host:6514 or unix:///dev/log";
        const FACILITY: &str = "a facility, as in daemon or local0, or its number";
        let given = self.option("syslog-address");
        let wrong = || Self::invalid("syslog-address", ADDRESS);
        let address = match given.map(|address| address.split_once("://").ok_or_else(wrong)) {
            None => LogAddress::Local,
            Some(parts) => match parts? {
                ("unix" | "unixgram", path) if path.starts_with('/') => {
                    LogAddress::Unix(path.to_owned())
                }
                ("udp", at) => LogAddress::Udp(host_port(at, 514).ok_or_else(wrong)?),
                ("tcp", at) => LogAddress::Tcp(host_port(at, 514).ok_or_else(wrong)?),
                ("tcp+tls", at) => LogAddress::Tls {
                    address: host_port(at, 6514).ok_or_else(wrong)?,
                    ca: self.option("syslog-tls-ca-cert").map(str::to_owned),
                    own: match (
                        self.option("syslog-tls-cert"),
                        self.option("syslog-tls-key"),
                    ) {
                        (Some(cert), Some(key)) => Some((cert.to_owned(), key.to_owned())),
                        (None, None) => None,
                        (Some(_), None) => {
                            return Err(Self::invalid(
                                "syslog-tls-key",
                                "the path of the private key for syslog-tls-cert",
                            ));
                        }
                        (None, Some(_)) => {
                            return Err(Self::invalid(
                                "syslog-tls-cert",
                                "the path of the certificate for syslog-tls-key",
                            ));
                        }
                    },
                },
                _ => return Err(wrong()),
            },
        };
        let facility = self.option("syslog-facility").unwrap_or("daemon");
        let named = FACILITIES.iter().position(|name| *name == facility);
        let facility = named
            .or_else(|| facility.parse().ok())
            .and_then(|number| u8::try_from(number).ok())
            .filter(|number| *number < 24)
            .ok_or_else(|| Self::invalid("syslog-facility", FACILITY))?;
        let format = match self.option("syslog-format") {
            None => SyslogFormat::Local,
            Some("rfc3164") => SyslogFormat::Rfc3164,
            Some("rfc5424") => SyslogFormat::Rfc5424,
            Some("rfc5424micro") => SyslogFormat::Rfc5424Micro,
            Some(_) => {
                let must = "rfc3164, rfc5424 or rfc5424micro";
                return Err(Self::invalid("syslog-format", must));
            }
        };
        Ok(Syslog {
            address,
            facility,
            format,
        })
    }

    fn gelf(&self) -> Result<Gelf, LogError> {
        let given = self.option("gelf-address").unwrap_or_default();
        let address = match given.split_once("://") {
            Some(("udp", at)) => host_port(at, 12201).map(LogAddress::Udp),
            Some(("tcp", at)) => host_port(at, 12201).map(LogAddress::Tcp),
            _ => None,
        };
        let must = "as in udp://host:12201 or tcp://host:12201";
        let address = address.ok_or_else(|| Self::invalid("gelf-address", must))?;
        let format = match self.option("gelf-compression-type") {
            None | Some("gzip") => Some(Compression::Gzip),
            Some("zlib") => Some(Compression::Zlib),
            Some("none") => None,
            Some(_) => return Err(Self::invalid("gelf-compression-type", "gzip, zlib or none")),
        };
        let level = match self.option("gelf-compression-level").unwrap_or("1") {
            "-1" => Some(6),
            level => level.parse().ok().filter(|level| *level <= 9),
        };
        let level = level.ok_or_else(|| Self::invalid("gelf-compression-level", "from -1 to 9"))?;
        // Over TCP, a null byte ends each message.
        let format = format.filter(|_| matches!(address, LogAddress::Udp(_)));
        Ok(Gelf {
            address,
            compression: format.map(|format| (format, level)),
        })
    }

    fn otlp(&self) -> Result<Otlp, LogError> {
        let endpoint = self
            .option("otlp-endpoint")
            .unwrap_or("http://localhost:4318");
        let place = endpoint
            .strip_prefix("http://")
            .or_else(|| endpoint.strip_prefix("https://"));
        let is_url = |rest: &str| {
            !rest.starts_with(['/', ':'])
                && !rest.contains(|c: char| c.is_whitespace() || c.is_control())
        };
        if !place.is_some_and(|rest| !rest.is_empty() && is_url(rest)) {
            let must = "a URL, as in http://collector:4318";
            return Err(Self::invalid("otlp-endpoint", must));
        }
        let endpoint = endpoint.trim_end_matches('/');
        let endpoint = endpoint.strip_suffix("/v1/logs").unwrap_or(endpoint);
        let mut headers = BTreeMap::new();
        for header in self.option("otlp-headers").unwrap_or_default().split(',') {
            let is_name = |name: &str| {
                !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
            };
            match header.split_once('=') {
                None if header.is_empty() => {}
                Some((name, value))
                    if is_name(name)
                        && value.bytes().all(|b| b.is_ascii_graphic() || b == b' ') =>
                {
                    headers.insert(name.to_owned(), value.to_owned());
                }
                _ => {
                    let must = "names and values, as in X-Scope-OrgID=me,X-Other=2";
                    return Err(Self::invalid("otlp-headers", must));
                }
            }
        }
        Ok(Otlp {
            endpoint: endpoint.to_owned(),
            headers,
        })
    }
}

/// Normalises an address to "host:port", with `port` as the default. `None` if it is invalid.
fn host_port(text: &str, port: u16) -> Option<String> {
    let text = text.trim_end_matches('/');
    let (host, given) = match text.rsplit_once(':') {
        // The colons of an IPv6 address are in brackets.
        Some((host, given)) if !given.contains(']') => (host, given.parse().ok()?),
        _ => (text, port),
    };
    let inner = host.strip_prefix('[').and_then(|h| h.strip_suffix(']'));
    let is_host = match inner {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => host
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_')),
    };
    (is_host && !host.is_empty() && given != 0).then(|| format!("{host}:{given}"))
}

fn check(driver: &str, option: &str, value: &str) -> Result<(), LogError> {
    let is_sent = !matches!(driver, "json-file" | "local" | "none");
    let is_known = NO_EFFECT.contains(&option)
        || METADATA_OPTIONS.contains(&option)
        || matches!(driver, "json-file" | "local") && FILE_OPTIONS.contains(&option)
        || is_sent && CACHE_OPTIONS.contains(&option)
        || driver == "syslog" && SYSLOG_OPTIONS.contains(&option)
        || driver == "gelf" && (GELF_OPTIONS.contains(&option) || GELF_NO_EFFECT.contains(&option))
        || driver == "otlp" && OTLP_OPTIONS.contains(&option);
    if !is_known {
        return Err(LogError::Option {
            driver: driver.to_owned(),
            option: option.to_owned(),
        });
    }
    let must = match option {
        "max-size" | "cache-max-size" if size::parse(value).is_none_or(|size| size <= 0) => {
            "a size, as in 10m"
        }
        "max-file" | "cache-max-file" if !value.parse::<u32>().is_ok_and(|count| count > 0) => {
            "a number of at least 1"
        }
        _ if value.contains(|c: char| c.is_control()) => "one line",
        _ => return Ok(()),
    };
    Err(LogError::Value {
        option: option.to_owned(),
        must,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn driver(name: &str, options: &[(&str, &str)]) -> LogDriver {
        let options = options.iter();
        LogDriver {
            name: name.to_owned(),
            options: options
                .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
                .collect(),
        }
    }

    #[test]
    fn each_driver_knows_its_destination() {
        let to = |name: &str, options: &[(&str, &str)]| driver(name, options).destination();
        assert_eq!(to("", &[("max-size", "1m")]), Ok(Destination::Files));
        assert_eq!(to("journald", &[("tag", "x")]), Ok(Destination::Journald));
        let syslog = |address: &str| match to("syslog", &[("syslog-address", address)]) {
            Ok(Destination::Syslog(syslog)) => Ok(syslog.address),
            Ok(other) => panic!("{other:?}"),
            Err(error) => Err(error.to_string()),
        };
        assert_eq!(syslog(""), Ok(LogAddress::Local));
        assert_eq!(
            syslog("udp://10.0.0.1"),
            Ok(LogAddress::Udp("10.0.0.1:514".into()))
        );
        assert_eq!(
            syslog("tcp://[::1]:601"),
            Ok(LogAddress::Tcp("[::1]:601".into()))
        );
        assert_eq!(
            syslog("unixgram:///dev/log"),
            Ok(LogAddress::Unix("/dev/log".into()))
        );
        for wrong in [
            "10.0.0.1",
            "udp://",
            "tcp://a:b",
            "unix://x",
            "ftp://a",
            "tcp://a:0",
        ] {
            assert!(
                syslog(wrong).unwrap_err().contains("udp://host:514"),
                "{wrong}"
            );
        }
        let otlp = to(
            "otlp",
            &[
                ("otlp-endpoint", "https://c/otlp/v1/logs"),
                ("otlp-headers", "X-Scope-OrgID=me,Authorization=Basic a=="),
            ],
        );
        let Ok(Destination::Otlp(otlp)) = otlp else {
            panic!("{otlp:?}")
        };
        assert_eq!(otlp.endpoint, "https://c/otlp");
        assert_eq!(otlp.headers["Authorization"], "Basic a==");
    }

    #[test]
    fn errors_name_invalid_drivers_options_and_values() {
        for (name, option, value, says) in [
            ("fluentd", "", "", "use the driver syslog or otlp"),
            ("grafana/loki:latest", "", "", "LOKI:3100/otlp"),
            ("other", "", "", "journald, syslog, gelf or otlp"),
            ("gelf", "", "", "udp://host:12201"),
            ("gelf", "gelf-address", "tls://a:1", "udp://host:12201"),
            (
                "none",
                "max-size",
                "1m",
                "unknown log opt \"max-size\" for none log driver: there is none",
            ),
            (
                "json-file",
                "max-sise",
                "1m",
                "there are max-size and max-file",
            ),
            ("json-file", "max-size", "much", "must be a size, as in 10m"),
            ("local", "max-file", "0", "must be a number of at least 1"),
            (
                "journald",
                "syslog-address",
                "",
                "there are tag, labels and env",
            ),
            (
                "syslog",
                "syslog-facility",
                "kernel",
                "as in daemon or local0",
            ),
            ("syslog", "syslog-facility", "24", "as in daemon or local0"),
            (
                "syslog",
                "syslog-format",
                "new",
                "rfc3164, rfc5424 or rfc5424micro",
            ),
            (
                "otlp",
                "otlp-endpoint",
                "collector",
                "http://collector:4318",
            ),
            ("otlp", "otlp-headers", "a b=c", "X-Scope-OrgID=me"),
        ] {
            let options = [(option, value)];
            let options = if option.is_empty() {
                &[][..]
            } else {
                &options[..]
            };
            let error = driver(name, options).destination().unwrap_err().to_string();
            assert!(error.contains(says), "{error}");
        }
        let tls = [("syslog-address", "tcp+tls://a"), ("syslog-tls-cert", "/c")];
        let error = driver("syslog", &tls).destination().unwrap_err();
        assert!(error.to_string().contains("syslog-tls-key"), "{error}");
    }

    #[test]
    fn files_are_bounded_with_every_driver() {
        assert_eq!(driver("none", &[]).limits(), (None, Some(0)));
        let cache = [("cache-max-size", "1k"), ("cache-max-file", "2")];
        assert_eq!(driver("syslog", &cache).limits(), (Some(1024), Some(2)));
        assert!(!driver("", &[]).has_effect("tag") && driver("syslog", &[]).has_effect("tag"));
        assert!(!driver("syslog", &[]).has_effect("labels"));
        assert!(driver("journald", &[]).has_effect("labels"));
    }
}
