//! Runs `SeaweedFS`, an S3 server, on the lab's switch.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use serde_json::json;
use swarm_lab::{IMAGE_DIR, Lab, wait_until};

use crate::cluster::WAIT_TIMEOUT;

/// The server's URL.
pub const ENDPOINT: &str = "http://172.30.99.254:8333";
/// Its URL with TLS. The certificate is self-signed.
pub const TLS_ENDPOINT: &str = "https://172.30.99.254:8444";
/// The name of its bucket.
pub const BUCKET: &str = "backups";
/// The access key with all rights. The secret of a key is its name followed by "-secret".
pub const ADMIN: &str = "admin";
/// The access key that may not delete.
pub const APPEND_ONLY: &str = "append";

/// A server with one bucket. It ends with the lab, but its objects last as long as this value.
#[derive(Debug)]
pub struct S3 {
    dir: tempfile::TempDir,
}

impl S3 {
    /// Starts a server with an empty bucket.
    pub fn start(lab: &Lab) -> Result<Self> {
        Self::start_in(lab, &std::env::temp_dir())
    }

    /// Like [`Self::start`], with the objects in a new directory below `parent`.
    pub fn start_in(lab: &Lab, parent: &Path) -> Result<Self> {
        ensure!(weed().exists(), "SeaweedFS is missing: run tests/install");
        let dir = tempfile::tempdir_in(parent)?;
        let identity = |name: &str, actions: &[&str]| {
            let key = json!({"accessKey": name, "secretKey": format!("{name}-secret")});
            json!({"name": name, "credentials": [key], "actions": actions})
        };
        let identities = [
            identity(ADMIN, &["Admin", "Read", "Write", "List"]),
            identity(APPEND_ONLY, &["Read", "Write", "List"]),
        ];
        let config = json!({"identities": identities});
        std::fs::write(dir.path().join("s3.json"), config.to_string())?;
        lab.in_switch(&format!(
            "cd {}; openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=s3 \
                -addext subjectAltName=IP:172.30.99.254 -keyout key.pem -out cert.pem",
            dir.path().display()
        ))?;
        let server = Self { dir };
        server.resume(lab)?;
        Ok(server)
    }

    /// Starts the server with its objects in another lab, after the first has ended.
    pub fn resume(&self, lab: &Lab) -> Result<()> {
        // Its sockets have fixed paths in /tmp, so each server needs its own.
        lab.in_switch(&format!(
            "unshare --mount sh -ec 'mount --bind {dir} /mnt; mount -t tmpfs tmpfs /tmp; cd /mnt
                exec {weed} server -dir=/mnt -ip=127.0.0.1 -master.telemetry=false -master.raftHashicorp \
                -master.electionTimeout=1s -master.volumeSizeLimitMB=4000 -volume.max=100 -volume.minFreeSpace=0 \
                -s3.port.https=8444 -s3.cert.file=cert.pem -s3.key.file=key.pem \
                -s3 -s3.config=s3.json -s3.ip.bind=172.30.99.254 -s3.port.iceberg=0' >>{dir}/log 2>&1 </dev/null &",
            dir = self.dir.path().display(),
            weed = weed().display(),
        ))?;
        let policy = json!({"Version": "2012-10-17", "Statement": [{
            "Effect": "Deny",
            "Principal": "*",
            "Action": "s3:DeleteObject",
            "Resource": format!("arn:aws:s3:::{BUCKET}/*"),
            "Condition": {"StringEquals": {"aws:username": APPEND_ONLY}},
        }]});
        // Only an object of some size needs the volume server.
        let (bucket, probe) = (curl(""), curl(".ready"));
        let ready = format!(
            "{bucket} -X PUT; {bucket}'?policy=' -X PUT -H 'content-type: application/json' -d '{policy}' &&
            head -c 100000 /dev/zero | {probe} -X PUT -H 'content-type: a/b' --data-binary @- && {probe} -X DELETE"
        );
        wait_until(WAIT_TIMEOUT * 2, "the S3 server accepts an object", || {
            lab.in_switch(&ready).map(|_| Some(()))
        })
    }

    /// Returns the path of the certificate for [`TLS_ENDPOINT`].
    #[must_use]
    pub fn certificate(&self) -> PathBuf {
        self.dir.path().join("cert.pem")
    }

    /// Returns the URL of `path` in the bucket. A shell needs it in quotes.
    #[must_use]
    pub fn url(&self, path: &str) -> String {
        format!("s3://{BUCKET}/{path}?endpoint={ENDPOINT}")
    }

    /// Returns the shell command that sets the endpoint and the credentials of an access key.
    #[must_use]
    pub fn env(&self, key: &str) -> String {
        format!(
            "export AWS_ENDPOINT_URL={ENDPOINT} AWS_ACCESS_KEY_ID={key} AWS_SECRET_ACCESS_KEY={key}-secret"
        )
    }

    /// Limits the bucket to 1 MB, which makes it full if it holds more; or removes that limit.
    pub fn set_quota(&self, lab: &Lab, is_on: bool) -> Result<()> {
        let size = if is_on { 1 } else { 1 << 20 };
        let commands = format!(
            "s3.bucket.quota -name={BUCKET} -op=set -sizeMB={size}\ns3.bucket.quota.enforce -apply"
        );
        let shell = format!(
            "echo '{commands}' | timeout 50 {} shell -master=127.0.0.1:9333",
            weed().display()
        );
        // The server learns the bucket's size with a delay.
        wait_until(WAIT_TIMEOUT * 2, "the quota takes effect", || {
            Ok(lab
                .in_switch(&shell)?
                .contains("changing bucket")
                .then_some(()))
        })
    }
}

/// Returns a `curl` command for an object, or for the bucket if `key` is empty, with all rights.
#[must_use]
pub fn curl(key: &str) -> String {
    let slash = if key.is_empty() { "" } else { "/" };
    format!(
        "curl -fsS -m 30 --aws-sigv4 aws:amz:us-east-1:s3 -u {ADMIN}:{ADMIN}-secret \
            -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' {ENDPOINT}/{BUCKET}{slash}{key}"
    )
}

fn weed() -> PathBuf {
    Path::new(IMAGE_DIR).join("seaweedfs/bin/weed")
}
