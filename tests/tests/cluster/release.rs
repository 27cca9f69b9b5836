//! Installs and upgrades from a release directory that the laptop serves on its loopback.

use anyhow::Result;
use swarm_lab::bin_dir;
use swarm_tests::machines::Machines;

use crate::ssh::follow_tutorial;
use crate::support::Commands as _;

const VERSION: &str = env!("CARGO_PKG_VERSION");
const URL: &str = "http://127.0.0.1:8000";

/// Copies of the release: the name, the command that damages it, and a part of the error.
const DAMAGED: [(&str, &str, &str); 4] = [
    (
        "wrong",
        "sed -i 's/^0/1/; t; s/^./0/' SHA256SUMS",
        "does not match its checksum",
    ),
    (
        "unlisted",
        "sed -i /$archive/d SHA256SUMS",
        "has no checksum",
    ),
    ("unchecked", "rm SHA256SUMS", "cannot get"),
    (
        "truncated",
        "head -c 1M $archive >part; mv part $archive",
        "does not match its checksum",
    ),
];

/// Serves the release `good` and its damaged copies. Then takes Rust and the build off the PATH.
fn serve_releases(lab: &mut Machines) -> Result<()> {
    let (tests, programs) = (env!("CARGO_MANIFEST_DIR"), bin_dir()?);
    // The first archive in the list is for an architecture that no machine has.
    lab.run(&format!(
        "GZIP=-1 DPKG_DEB_COMPRESSOR_TYPE=none SWARM_BIN_DIR={programs:?} {tests}/../deploy/release www/good &&
        cd www/good && sed -i \"1i $(printf %064d 0)  swarm-{VERSION}-linux-riscv64.tar.gz\" SHA256SUMS"
    ))?;
    assert_eq!(lab.run("dpkg-deb --field www/good/*.deb Version")?, VERSION);
    for (name, damage, _) in DAMAGED {
        lab.run(&format!(
            "cp -al www/good www/{name} && cd www/{name} && archive=$(ls *.tar.gz) && {damage}"
        ))?;
    }
    lab.run("busybox httpd -p 127.0.0.1:8000 -h www")?;
    lab.env += "; PATH=$PWD/local/bin:/usr/bin:/bin";
    lab.run("! command -v cargo && ! command -v swarm")
        .map(drop)
}

/// Checks that `command`, followed by the URL of a damaged release, fails and names the cause.
fn refuses_damaged(lab: &Machines, command: &str) -> Result<()> {
    for (name, _, cause) in DAMAGED {
        lab.prints(&format!("! {command} {URL}/{name}"), cause)?;
    }
    Ok(())
}

fn install_on_the_laptop(lab: &Machines) -> Result<()> {
    let shell = "sh -s -- --prefix local";
    let install = format!("curl -fsS {URL}/good/install.sh | {shell}");
    refuses_damaged(lab, &install)?;
    lab.run(&format!(
        "! head -c -4 www/good/install.sh | {shell} {URL}/good"
    ))?;
    lab.run("[ ! -e local ]")?;
    lab.prints(
        &format!("{install} {URL}/good/"),
        &format!("Installed swarm {VERSION} in"),
    )?;
    let state = "find local -type f -printf '%p %i %C@\\n' | sort";
    let before = lab.run(state)?;
    lab.run("www/good/install.sh --prefix local")?;
    assert_eq!(lab.run(state)?, before);
    // What `cargo install` leaves.
    lab.run("rm local/bin/swarmd local/bin/swarm-shim")
        .map(drop)
}

/// Installs with nothing but BusyBox, which has wget and no curl.
fn install_with_busybox(lab: &Machines) -> Result<()> {
    lab.run("mkdir tools && busybox --install -s tools")?;
    let install = "PATH=$PWD/tools tools/sh www/good/install.sh --prefix minimal";
    refuses_damaged(lab, install)?;
    lab.run("[ ! -e minimal ]")?;
    lab.prints(&format!("{install} {URL}/good"), "Installed swarm")?;
    lab.run("rm -r minimal").map(drop)
}

#[test]
fn a_release_leads_to_the_tutorials_site_and_a_damaged_one_installs_nothing() -> Result<()> {
    let mut lab = Machines::up()?;
    serve_releases(&mut lab)?;
    install_with_busybox(&lab)?;
    install_on_the_laptop(&lab)?;

    lab.prints("! swarm node add a.example", "pass --release")?;
    refuses_damaged(&lab, "swarm node add a.example --release")?;
    assert_eq!(lab.cluster.script("h1", "find /usr/local -type f")?, "");
    let (_ca, _docker) = follow_tutorial(&mut lab, &format!("--release {URL}/good"))?;

    lab.env += "; export SWARM_HOST=ssh://a.example";
    let versions = "swarm version -f '{{.Client.Version}} {{.Server.Version}}'; swarm node ls --format {{.EngineVersion}}";
    assert_eq!(
        Vec::from_iter(lab.run(versions)?.split_whitespace()),
        [VERSION; 5]
    );

    let upgrade = "swarm upgrade --monitor 1s h2 --release";
    refuses_damaged(&lab, upgrade)?;
    lab.cluster.script("h2", "! ls /var/lib/swarm/builds/*")?;
    lab.prints(
        &format!("{upgrade} {URL}/good"),
        &format!("Release {VERSION} runs"),
    )?;
    lab.cluster
        .script("h2", "ls /var/lib/swarm/builds/*/swarm-shim")?;
    lab.prints(&format!("{upgrade} www/good"), "h2: already up to date")?;
    lab.prints("curl -fsS https://shop.example", "Hello")?;
    Ok(())
}
