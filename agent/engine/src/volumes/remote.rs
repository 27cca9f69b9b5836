//! The syntax of the devices and mount options of NFS and CIFS.

use std::io;
use std::net::{IpAddr, ToSocketAddrs as _};

fn is_cifs(kind: &str) -> bool {
    matches!(kind, "cifs" | "smb3")
}

/// Splits the mount options of a file system of type `kind`. In a CIFS password, ",," stands for a
/// comma.
pub(super) fn words<'a>(kind: &str, mut options: &'a str) -> Vec<&'a str> {
    let mut words = Vec::new();
    while !options.is_empty() {
        let key = options.split('=').next().unwrap_or_default();
        let is_password = is_cifs(kind) && matches!(key, "pass" | "password" | "password2");
        let mut end = 0;
        loop {
            end = options[end..]
                .find(',')
                .map_or(options.len(), |at| end + at);
            if !(is_password && options[end..].starts_with(",,")) {
                break;
            }
            end += 2;
        }
        words.extend(Some(&options[..end]).filter(|word| !word.is_empty()));
        options = options.get(end + 1..).unwrap_or_default();
    }
    words
}

/// Returns the mount options with the server's IP address, because the kernel does not resolve
/// names. The server is the one in `addr=` or `ip=`, or else the one in `device`.
pub(super) fn with_address(
    kind: &str,
    device: &str,
    options: &str,
    resolve: impl Fn(&str) -> io::Result<IpAddr>,
) -> io::Result<String> {
    if !is_cifs(kind) && !kind.starts_with("nfs") {
        return Ok(options.to_owned());
    }
    let (mut resolved, mut has_address) = (Vec::new(), false);
    for word in words(kind, options) {
        resolved.push(match word.split_once('=') {
            Some((key @ ("addr" | "ip"), host)) => {
                has_address = true;
                format!("{key}={}", resolve(host)?)
            }
            _ => word.to_owned(),
        });
    }
    if !has_address && let Some(host) = host_of(kind, device) {
        resolved.insert(0, format!("addr={}", resolve(host)?));
    }
    Ok(resolved.join(","))
}

/// Returns the host of "//host/share" or "host:/path".
fn host_of<'a>(kind: &str, device: &'a str) -> Option<&'a str> {
    let host = if is_cifs(kind) {
        let rest = device
            .strip_prefix("//")
            .or_else(|| device.strip_prefix(r"\\"))?;
        let server = rest.split(['/', '\\']).next()?;
        // A colon in a name means that a slash in a password has cut it short.
        let host = server.rsplit('@').next()?;
        Some(host).filter(|host| !host.contains(':') || host.parse::<IpAddr>().is_ok())?
    } else {
        device.split_once(":/")?.0.trim_matches(['[', ']'])
    };
    Some(host).filter(|host| !host.is_empty())
}

/// Looks up a host's IP address. Blocks.
pub(super) fn resolve(host: &str) -> io::Result<IpAddr> {
    let failed = |why| io::Error::other(format!("cannot resolve host {host}: {why}"));
    let found = (host, 0).to_socket_addrs();
    let found = found.map_err(|error| failed(error.to_string()))?.next();
    let found = found.ok_or_else(|| failed("no IP address found".to_owned()))?;
    Ok(found.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_doubled_comma_stays_in_a_cifs_password() {
        let options = "user=a,,password=b,,ro,,,ro";
        assert_eq!(words("cifs", options), ["user=a", "password=b,,ro,,", "ro"]);
        assert_eq!(words("nfs", options), ["user=a", "password=b", "ro", "ro"]);
    }

    #[test]
    fn the_server_is_resolved_from_the_options_or_else_the_device() {
        let resolve = |host: &str| match host {
            "nas" => Ok(IpAddr::from([192, 0, 2, 1])),
            _ => host.parse().map_err(io::Error::other),
        };
        for (kind, device, options, expected) in [
            (
                "cifs",
                "//nas/share",
                "pass=a,,addr=b",
                "addr=192.0.2.1,pass=a,,addr=b",
            ),
            ("smb3", r"\\nas\share", "", "addr=192.0.2.1"),
            ("cifs", "//other/share", "ip=nas", "ip=192.0.2.1"),
            ("nfs", "nas:/export", "vers=4", "addr=192.0.2.1,vers=4"),
            ("nfs4", "[2001:db8::1]:/export", "", "addr=2001:db8::1"),
            ("nfs", ":/export", "addr=nas", "addr=192.0.2.1"),
            ("nfs", ":/export", "", ""),
            ("tmpfs", "nas:/export", "addr=nas", "addr=nas"),
        ] {
            let given = with_address(kind, device, options, resolve);
            assert_eq!(given.unwrap(), expected, "{device}");
        }
    }
}
