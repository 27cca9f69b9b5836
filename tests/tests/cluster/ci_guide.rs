//! Runs the commands and the Compose file of docs/ci.md.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use swarm_lab::host_dir;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};
use swarm_tests::visitor::Visitor;

use crate::authorization::listen;
use crate::https::{create_certificate, curl};
use crate::pushed_images::write_archive_with;
use crate::support::{Commands as _, quote};
use crate::tutorial::{MANAGER_ADDRESS, commands};

const GUIDE: &str = include_str!("../../../docs/ci.md");

/// The guide's application. It serves the name that replaces `RELEASE`.
const SHOP: &str = "#!/bin/sh
case $1-RELEASE in
serve-*) mkdir /site; echo RELEASE | tee /site/health >/site/index.html; exec httpd -f -p 8000 -h /site ;;
migrate-broken) echo cannot alter a table; exit 1 ;;
*) test -s /run/secrets/shop_database_url && echo $1 of RELEASE is done ;;
esac";

/// Also covers docker/cli#6752, where a deployment that was rolled back exits with 0.
#[test]
fn the_ci_guide_deploys_undoes_and_reports_a_failed_migration() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    listen(&mut cluster, "h1")?;
    cluster.wait_ready(WAIT_TIMEOUT)?;
    let root = create_certificate(&cluster, "create")?;
    let dir = host_dir("h1");
    let mut blocks = GUIDE.split("```");
    let compose = blocks.find_map(|block| block.strip_prefix("yaml\n"));
    fs::write(
        dir.join("compose.yaml"),
        compose.context("the guide has no Compose file")?,
    )?;
    fs::write(dir.join("database-url.txt"), "postgres://db/shop")?;

    // Returns the output of a script, followed by its exit status.
    let run = |host: &str, script: &str| -> Result<String> {
        let script = quote(&script.replace(MANAGER_ADDRESS, cluster.addr("h1")?));
        let dir = dir.display();
        cluster.host_sh(
            host,
            &format!("cd {dir}; timeout 120 sh -exc {script} 2>&1; echo exit $?"),
        )
    };
    let [job, setup, inspect] = scripts()?;
    let login = job.lines().next().context("the job is empty")?;
    // On a worker, commands can succeed only with the certificate.
    let deploy = |release: &str| -> Result<String> {
        let program = SHOP.replace("RELEASE", release);
        let archive = write_archive_with(&cluster, "build:1", "shop", &program)?;
        run(
            "h3",
            &format!("cp {archive} shop.tar; export RELEASE={release}\n{job}"),
        )
    };
    let get = format!("{} -f https://shop.example/", curl(&cluster, "h2", &root)?);
    let serves = |release: &str| -> Result<()> {
        let seen = cluster.script("h3", &format!("for _ in 1 2 3 4; do {get}; done | uniq"))?;
        ensure!(seen == release, "the site serves {seen:?}, not {release}");
        Ok(())
    };

    ensure_exit(
        &run("h1", &format!("cat cert.pem key.pem >shop.pem\n{setup}"))?,
        0,
        &[],
    )?;
    ensure_exit(&deploy("one")?, 0, &[])?;
    cluster.wait_script("h3", &get)?;
    let visitor = Visitor::start(&cluster, "h3", "h2", &root)?;
    ensure_exit(&deploy("two")?, 0, &[])?;
    serves("two")?;

    let expected = [
        "succeeded",
        "migrate of two is done",
        "check of two is done",
    ];
    ensure_exit(&run("h3", &format!("{login}\n{inspect}"))?, 0, &expected)?;
    serves("one")?;

    ensure_exit(&deploy("broken")?, 1, &["cannot alter a table"])?;
    serves("one")?;
    let seen = visitor.stop()?;
    ensure!(
        seen == "1 2",
        "numbers of certificates and releases: {seen}"
    );
    Ok(())
}

/// Returns the guide's commands, as one script for each run of lines with the same prompt.
fn scripts() -> Result<[String; 3]> {
    let commands = commands(GUIDE)?;
    let scripts: Vec<String> = commands
        .chunk_by(|a, b| a.0 == b.0)
        .map(|lines| Vec::from_iter(lines.iter().map(|line| line.1)).join("\n"))
        .collect();
    let scripts = <[String; 3]>::try_from(scripts).ok();
    scripts.context("the guide must have a job, a setup, and commands to inspect")
}

fn ensure_exit(output: &str, code: i32, texts: &[&str]) -> Result<()> {
    ensure!(
        output.ends_with(&format!("exit {code}\n"))
            && texts.iter().all(|text| output.contains(text)),
        "expected exit status {code} and {texts:?}:\n{output}"
    );
    Ok(())
}
