//! Runs Pebble, an ACME test CA, and its DNS server on the lab's switch.

use anyhow::Result;
use swarm_lab::{host_dir, wait_until};

use crate::cluster::{Cluster, WAIT_TIMEOUT};

const ADDRESS: &str = "172.30.99.254";

/// A running CA. It ends with the lab.
#[derive(Debug)]
pub struct Ca {
    dir: String,
}

impl Ca {
    /// Starts a CA whose certificates are valid for `seconds`. All names resolve to `host`.
    pub fn start(cluster: &Cluster, host: &str, seconds: u32) -> Result<Self> {
        let dir = host_dir("h1").join("ca").display().to_string();
        let target = cluster.addr(host)?;
        cluster.in_switch(&format!(
            r#"set -e; mkdir -p {dir}; cd {dir}
            openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=ca -keyout key.pem -out api.pem \
                -addext subjectAltName=IP:{ADDRESS} -addext basicConstraints=CA:false
            echo '{{"pebble": {{"listenAddress": "{ADDRESS}:14000", "managementListenAddress": "{ADDRESS}:15000",
                "certificate": "api.pem", "privateKey": "key.pem", "httpPort": 80, "tlsPort": 443,
                "certificateValidityPeriod": {seconds}}}}}' >config.json
            pebble-challtestsrv -defaultIPv4 {target} -defaultIPv6 '' -http01 '' -https01 '' -tlsalpn01 '' >dns.log 2>&1 &
            PEBBLE_VA_NOSLEEP=1 pebble -config config.json -dnsserver 127.0.0.1:8053 >log 2>&1 &"#
        ))?;
        let ready = format!(
            "cd {dir}; curl -s 127.0.0.1:8055 && curl -fsS --cacert api.pem https://{ADDRESS}:15000/roots/0 >root.pem"
        );
        wait_until(WAIT_TIMEOUT, "the CA answers", || {
            cluster.in_switch(&ready).map(Some)
        })?;
        Ok(Self { dir })
    }

    /// Returns the flags of `cluster update` that select this CA.
    pub fn flags(&self) -> String {
        format!(
            "--acme-directory https://{ADDRESS}:14000/dir --acme-ca {}/api.pem",
            self.dir
        )
    }

    /// Returns the path of the root of the certificates that it issues.
    pub fn root(&self) -> String {
        format!("{}/root.pem", self.dir)
    }

    /// Returns how often its log has `text`.
    pub fn logged(&self, text: &str) -> Result<usize> {
        Ok(std::fs::read_to_string(format!("{}/log", self.dir))?
            .matches(text)
            .count())
    }

    /// Returns the number of certificates that it has issued.
    pub fn issued(&self) -> Result<usize> {
        self.logged("Issued certificate serial")
    }
}
