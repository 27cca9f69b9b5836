//! The flags of `swarm cluster update` for the load balancers in front of routes.

use swarm_proto::routes::network;
use swarm_proto::v1::TrustedProxies;

use crate::failure::Result;

#[derive(clap::Args, Clone, Debug, Default, PartialEq)]
pub struct ProxyFlags {
    /// Let a load balancer or CDN name the clients of routes, by header or by PROXY protocol
    #[arg(long, value_name = "ADDRESS|CIDR", value_delimiter = ',')]
    trusted_proxy_add: Vec<String>,
    /// Stop trusting a load balancer or CDN
    #[arg(long, value_name = "ADDRESS|CIDR", value_delimiter = ',')]
    trusted_proxy_rm: Vec<String>,
    /// The trusted proxies have the certificates of routes and send plain HTTP; order none
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    proxies_terminate_tls: Option<bool>,
}

impl ProxyFlags {
    /// Applies the flags to `setting`.
    pub fn change(&self, setting: &mut Option<TrustedProxies>) -> Result {
        if *self == Self::default() {
            return Ok(());
        }
        Ok(self.apply(setting.get_or_insert_default())?)
    }

    fn apply(&self, proxies: &mut TrustedProxies) -> std::result::Result<(), String> {
        let all = &mut proxies.networks;
        let position = |all: &[String], text: &str| -> std::result::Result<_, String> {
            let wanted = network(text)?.trunc();
            let is_same = |it: &String| network(it).is_ok_and(|it| it.trunc() == wanted);
            Ok(all.iter().position(is_same))
        };
        for text in &self.trusted_proxy_rm {
            let absent = || format!("{text} is not a trusted proxy: `swarm info` lists them");
            let index = position(all, text)?.ok_or_else(absent)?;
            all.remove(index);
        }
        for text in &self.trusted_proxy_add {
            if position(all, text)?.is_none() {
                all.push(text.clone());
            }
        }
        proxies.terminate_tls = self.proxies_terminate_tls.unwrap_or(proxies.terminate_tls);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_is_found_in_any_spelling() {
        let mut proxies = TrustedProxies::default();
        let mut apply = |add: &[&str], rm: &[&str]| {
            let flags = ProxyFlags {
                trusted_proxy_add: add.iter().map(|it| (*it).to_owned()).collect(),
                trusted_proxy_rm: rm.iter().map(|it| (*it).to_owned()).collect(),
                proxies_terminate_tls: None,
            };
            let applied = flags.apply(&mut proxies);
            applied.map(|()| proxies.networks.join(" "))
        };
        let added = apply(&["192.0.2.7", "192.0.2.7/32", "10.1.2.3/8"], &[]);
        assert_eq!(added.unwrap(), "192.0.2.7 10.1.2.3/8");
        assert_eq!(apply(&[], &["10.0.0.0/8"]).unwrap(), "192.0.2.7");
        assert!(apply(&[], &["::1"]).unwrap_err().contains("not a trusted"));
        assert!(apply(&["lb"], &[]).unwrap_err().contains("invalid address"));
    }
}
