//! Backups and restores against several S3 servers, each with its own reading of the protocol.

use anyhow::{Result, ensure};
use swarm_lab::{IMAGE_DIR, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};
use swarm_tests::s3::{ADMIN, S3};

use crate::disasters::{create, in_task};
use crate::support::Commands as _;

const ADDRESS: &str = "172.30.99.254:9000";
/// In the form that Garage demands.
const KEY: &str = "GK000000000000000000000001";
const SECRET: &str = "0000000000000000000000000000000000000000000000000000000000000001";

fn env() -> String {
    format!(
        "export AWS_ENDPOINT_URL=http://{ADDRESS} AWS_ACCESS_KEY_ID={KEY} AWS_SECRET_ACCESS_KEY={SECRET}"
    )
}

fn curl(path: &str) -> String {
    format!(
        "curl -fsS -m 30 --aws-sigv4 aws:amz:us-east-1:s3 -u {KEY}:{SECRET} -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' 'http://{ADDRESS}/{path}'"
    )
}

/// Starts a server on the lab's switch, which has no way out, and repeats `prepare` until it succeeds.
fn serve(cluster: &Cluster, start: &str, prepare: &str) -> Result<tempfile::TempDir> {
    let dir = tempfile::tempdir()?;
    let enter = format!(
        "set -e; cd {}; export HOME=$PWD PATH={IMAGE_DIR}/s3-servers/bin:$PATH",
        dir.path().display()
    );
    cluster.in_switch(&format!("{enter}; ({start}) >log 2>&1 </dev/null &"))?;
    wait_until(WAIT_TIMEOUT, "the server has a bucket", || {
        cluster
            .in_switch(&format!("{enter}; tail -n 5 log >&2; {prepare}"))
            .map(Some)
    })?;
    Ok(dir)
}

/// Backs up a volume of three parts by command and on a schedule, and restores it. Returns what the
/// schedule's command has printed.
fn round_trip(cluster: &Cluster, env: &str) -> Result<String> {
    create(cluster, "db", "")?;
    let sum = in_task(
        cluster,
        "db",
        "head -c 12000000 /dev/urandom >/data/rows; md5sum /data/rows",
    )?
    .1;
    let run = |script: &str| cluster.script("h1", &format!("{env}; {script}"));
    let place = "'s3://backups/my shop+1'";
    run("swarm backup --volumes s3://backups/once; swarm backup verify s3://backups/once")?;
    let printed = run(&format!(
        "swarm backup --every 3s --keep 1 --volumes {place} 2>&1"
    ))?;
    let first = cluster.wait_script(
        "h1",
        "swarm backup ls -q | grep ^volumes/ | tail -n 1 | grep .",
    )?;
    cluster.wait_script(
        "h1",
        &format!("all=$(swarm backup ls -q); ! echo $all | grep {first}"),
    )?;
    run("! swarm status | grep backup-; swarm leave --force; swarm volume rm db")?;
    run(&format!("swarm restore {place}; swarm backup --off"))?;
    ensure!(in_task(cluster, "db", "md5sum /data/rows")?.1 == sum);
    Ok(printed)
}

#[test]
fn seaweedfs() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let server = S3::start(&cluster)?;
    round_trip(&cluster, &server.env(ADMIN)).map(drop)
}

#[test]
fn rclone() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let start = format!(
        "mkdir -p data/backups; exec rclone serve s3 --addr {ADDRESS} --auth-key {KEY},{SECRET} data"
    );
    let _dir = serve(&cluster, &start, &curl("backups"))?;
    round_trip(&cluster, &env()).map(drop)
}

/// Its region is "garage", which the URL does not name.
#[test]
fn garage() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let start = format!(
        r#"printf '%s\n' 'metadata_dir="meta"' 'data_dir="data"' replication_factor=1 'rpc_bind_addr="127.0.0.1:3901"' \
            'rpc_public_addr="127.0.0.1:3901"' 'rpc_secret="{SECRET}"' '[s3_api]' 's3_region="garage"' 'api_bind_addr="{ADDRESS}"' >toml
        exec garage -c toml server"#
    );
    let prepare = format!(
        "export GARAGE_CONFIG_FILE=toml; garage layout assign -z lab -c 1G $(garage node id -q | cut -d@ -f1)
        garage layout apply --version 1 || true; garage bucket create backups || true
        garage key import --yes {KEY} {SECRET} || true; garage bucket allow --read --write backups --key {KEY}"
    );
    let _dir = serve(&cluster, &start, &prepare)?;
    round_trip(&cluster, &env()).map(drop)
}

#[test]
fn minio_with_versions_and_a_wrong_endpoint() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let start = format!(
        "MINIO_ROOT_USER={KEY} MINIO_ROOT_PASSWORD={SECRET} MINIO_UPDATE=off MINIO_BROWSER=off MINIO_CI_CD=on exec minio server --address {ADDRESS} data"
    );
    let versioned = format!(
        "{} -X PUT -H 'x-amz-bucket-object-lock-enabled: true'",
        curl("backups")
    );
    let _dir = serve(&cluster, &start, &versioned)?;
    let env = env();
    let printed = round_trip(&cluster, &env)?;
    ensure!(printed.contains("noncurrent versions"), "{printed}");
    let doubled =
        format!("{env}; AWS_ENDPOINT_URL=http://{ADDRESS}/backups swarm backup s3://backups/x");
    cluster.script_fails("h1", &doubled, "remove the bucket's name")?;

    // The procedure for deleted backups in docs/recovery.md.
    let dir = tempfile::tempdir()?;
    let rclone = format!(
        "{IMAGE_DIR}/s3-servers/bin/rclone --config '' --s3-env-auth --s3-provider Other --s3-endpoint http://{ADDRESS}"
    );
    let time = cluster.script(
        "h1",
        &format!("{env}; date -u +%FT%T.%NZ; {rclone} delete :s3:backups/once"),
    )?;
    cluster.script_fails(
        "h1",
        &format!("{env}; swarm backup verify s3://backups/once"),
        "Deleted backups",
    )?;
    let dir = dir.path().display();
    cluster.script("h1", &format!("{env}; {rclone} copy --s3-version-at {time} :s3:backups/once {dir}; swarm backup verify {dir} | grep volumes/db")).map(drop)
}
