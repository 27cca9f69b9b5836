//! Parses the driver options of a container's endpoint, without any I/O.

use std::collections::BTreeMap;

use swarm_proto::defaults::INGRESS_LINK;
use swarm_proto::validate::text::quoted;

use crate::error::NetworkError;

const INTERFACE_NAME: &str = "com.docker.network.endpoint.ifname";
const SYSCTLS: &str = "com.docker.network.endpoint.sysctls";

/// The kernel's limit for an interface name, in bytes.
const NAME_MAX: usize = 15;
/// The limit for the list of sysctls, in bytes.
const SYSCTLS_MAX: usize = 4096;
/// The name of a macvlan interface while it is being created.
pub(crate) const TEMPORARY_NAME: &str = "swarm-new";
/// The names that the kernel or the data plane uses.
const RESERVED_NAMES: [&str; 7] = [
    ".",
    "..",
    "all",
    "default",
    "lo",
    INGRESS_LINK,
    TEMPORARY_NAME,
];

/// The settings of a container's interface on one network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EndpointOptions {
    /// `None` takes the first free name of eth0, eth1, and so on.
    pub(crate) interface_name: Option<String>,
    pub(crate) sysctls: Vec<InterfaceSysctl>,
}

/// A sysctl of one interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct InterfaceSysctl {
    /// The directory below `/proc/sys/net` that has one for each interface, such as "ipv4/conf".
    directory: String,
    setting: String,
    pub value: String,
}

impl EndpointOptions {
    /// Parses the options that Docker knows. Like Docker, skips the others.
    ///
    /// # Errors
    /// Fails if the interface name or a sysctl is invalid.
    pub fn parse(options: &BTreeMap<String, String>) -> Result<Self, NetworkError> {
        let given = |key| options.get(key).filter(|value| !value.is_empty());
        let interface_name = given(INTERFACE_NAME).map(|name| interface_name(name));
        let sysctls = given(SYSCTLS).map(|list| sysctls(list));
        Ok(Self {
            interface_name: interface_name.transpose()?,
            sysctls: sysctls.transpose()?.unwrap_or_default(),
        })
    }
}

fn interface_name(name: &str) -> Result<String, NetworkError> {
    // The kernel would replace "%d" with a number.
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"/:%".contains(&byte);
    let reason = if name.len() > NAME_MAX || !name.bytes().all(is_allowed) {
        format!("use at most {NAME_MAX} ASCII characters, without spaces, '/', ':' and '%'")
    } else if RESERVED_NAMES.contains(&name) {
        "it is reserved; choose another".to_owned()
    } else {
        return Ok(name.to_owned());
    };
    Err(NetworkError::Invalid(format!(
        "invalid interface name {}: {reason}",
        quoted(name)
    )))
}

fn sysctls(list: &str) -> Result<Vec<InterfaceSysctl>, NetworkError> {
    if list.len() > SYSCTLS_MAX {
        return Err(NetworkError::Invalid(format!(
            "the option {SYSCTLS} is longer than {SYSCTLS_MAX} bytes"
        )));
    }
    let parse = |text| {
        InterfaceSysctl::parse(text).ok_or_else(|| {
            NetworkError::Invalid(format!(
                "unrecognised network interface sysctl {}; represent 'net.X.Y.ethN.Z=V' as 'net.X.Y.IFNAME.Z=V', 'X' must be 'ipv4', 'ipv6' or 'mpls'",
                quoted(text)
            ))
        })
    };
    list.split(',').map(parse).collect()
}

impl InterfaceSysctl {
    /// Parses "net.ipv4.conf.IFNAME.log_martians=1".
    fn parse(text: &str) -> Option<Self> {
        let (key, value) = text.split_once('=')?;
        let parts: Vec<&str> = key.split('.').collect();
        // Docker's client converts the option to lower case.
        let [
            "net",
            family @ ("ipv4" | "ipv6" | "mpls"),
            table,
            "IFNAME" | "ifname",
            setting,
        ] = parts[..]
        else {
            return None;
        };
        let is_word = |part: &str| {
            !part.is_empty()
                && part
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        };
        (is_word(table) && is_word(setting)).then(|| Self {
            directory: format!("{family}/{table}"),
            setting: setting.to_owned(),
            value: value.to_owned(),
        })
    }

    /// Returns the sysctl's path below `/proc/sys/net` for the interface `link`.
    pub fn path(&self, link: &str) -> String {
        format!("{}/{link}/{}", self.directory, self.setting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(key: &str, value: &str) -> Result<EndpointOptions, NetworkError> {
        EndpointOptions::parse(&[(key.to_owned(), value.to_owned())].into())
    }

    #[test]
    fn an_interface_name_is_one_that_the_kernel_takes_unchanged() {
        let name = |text| parse(INTERFACE_NAME, text).map(|options| options.interface_name);
        assert_eq!(name("").unwrap(), None);
        assert_eq!(name("lan.fifteen-15b").unwrap().unwrap(), "lan.fifteen-15b");
        for bad in [
            "sixteen-letters1",
            "a b",
            "a/b",
            "a:1",
            "eth%d",
            "a\0",
            "..",
            "lo",
        ] {
            assert!(name(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_sysctl_belongs_to_the_interface() {
        let list = "net.ipv4.conf.IFNAME.log_martians=1,net.ipv6.neigh.ifname.app_solicit=2";
        let sysctls = parse(SYSCTLS, list).unwrap().sysctls;
        let paths: Vec<_> = sysctls.iter().map(|sysctl| sysctl.path("a.b")).collect();
        assert_eq!(
            paths,
            ["ipv4/conf/a.b/log_martians", "ipv6/neigh/a.b/app_solicit"]
        );
        for bad in [
            "net.ipv4.conf.eth0.forwarding=1",
            "net.ipv4.conf.IFNAME.forwarding",
            "net.core.conf.IFNAME.x=1",
            "net.ipv4.conf/all.IFNAME.x=1",
            "net.ipv4.conf.IFNAME.../all/forwarding=1",
            &[list; 99].join(","),
        ] {
            assert!(parse(SYSCTLS, bad).is_err(), "{bad}");
        }
    }
}
