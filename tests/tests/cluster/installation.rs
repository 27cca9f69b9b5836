//! Installs with `node add` on h1, `install.sh` on h2 and the package on h3, and uninstalls with the
//! manual's commands. The host h4 is the user's laptop.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use swarm_lab::{bin_dir, host_dir};
use swarm_tests::cluster::busybox;
use swarm_tests::machines::Machines;

use crate::support::Commands as _;
use crate::tutorial::{LAPTOP, commands};

const MANUAL: &str = include_str!("../../../docs/uninstall.md");
const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const HOSTS: [&str; 3] = ["h1", "h2", "h3"];

/// Gives a host an overlay of this machine's root, whose changes are in /run/changes. `$dir` is the
/// host's directory in the lab.
const THROWAWAY_ROOT: &str = r#"
    mount --make-rprivate /
    mkdir "$dir/layers"; cd "$dir/layers"; mount -t tmpfs layers .; cd "$dir/layers"
    mkdir root upper work /run/changes
    mount --bind upper /run/changes
    mount -t overlay root -o lowerdir=/,upperdir=upper,workdir=work root
    for path in /dev /proc /sys /run /root /usr/local /usr/bin/docker /etc/resolv.conf /var/lib/swarm "$dir/../h4/home"; do
        mount --rbind "$path" "root$(realpath "$path")"
    done
    cp /etc/swarm/swarmd.toml /run/lab-settings
    cd root; pivot_root . mnt; cd /; umount -l /mnt
    mount --make-rshared /
    rm -rf /etc/swarm /etc/needrestart /run/swarm/* /run/docker.sock
    iptables -P FORWARD DROP"#;

/// Prints each file that the host has gained, except the records of apt and dpkg.
const NEW_FILES: &str = r#"
    { find /run/changes -type f -printf '/%P\n' -o -type l -printf '/%P\n'; find /usr/local ! -type d; } |
        sed -E '\,^/var/(lib/(dpkg|apt)|cache|log/(apt|dpkg))|^/tmp/,d'"#;

/// Prints the kernel's state of the host, and the processes that run its programs.
const HOST_STATE: &str = r#"
    ip -o link | cut -d ' ' -f 2; ip rule; ip -4 route show table all
    nft list tables; iptables -S; cat /proc/sys/net/ipv4/conf/eth0/forwarding
    cut -d ' ' -f 5 /proc/self/mountinfo | grep ^/run/ || true
    grep ' /var/lib/swarm/' /proc/self/mountinfo || true
    find /run/swarm /run/docker.sock /run/netns ! -type d 2>/dev/null || true
    pgrep -l --ns $$ --nslist uts --runstates D,R,S,T swarm || true"#;

/// Returns the mode and checksum of each installed file, by its path without the prefix.
fn installed(lab: &Machines, host: &str) -> Result<BTreeSet<String>> {
    // Only the package strips the programs, and its units name another prefix.
    let script = format!(
        r#"{NEW_FILES} | while read -r file; do
            case $file in
                */bin/*) sum=program ;;
                *.service) sum=$(sed s,/usr/local/,/usr/, "$file" | cksum) ;;
                *) sum=$(zcat -f "$file" | cksum) ;;
            esac
            path=${{file#/usr}}
            echo "${{path#/local}} $(stat -c '%a %U' "$file") $sum"
        done"#
    );
    let text = lab.cluster.script(host, &script)?;
    // `node add` starts swarmd, which makes the first two. Debian's policy requires the third.
    let others = ["/bin/docker ", "/var/log/", "/share/doc/swarmd/copyright "];
    Ok(text
        .lines()
        .filter(|line| !others.iter().any(|other| line.starts_with(other)))
        .map(String::from)
        .collect())
}

fn assert_same_files(expected: &BTreeSet<String>, found: &BTreeSet<String>, way: &str) {
    let differences = Vec::from_iter(expected.symmetric_difference(found));
    assert!(differences.is_empty(), "{way}: {differences:#?}");
}

/// Installs in each way, and compares the results.
fn install(lab: &Machines) -> Result<()> {
    let (programs, release) = (bin_dir()?, format!("{}/release", lab.dir));
    lab.run(&format!(
        "GZIP=-1 DPKG_DEB_COMPRESSOR_TYPE=none SWARM_BIN_DIR={programs:?} {REPOSITORY}/deploy/release release"
    ))?;
    lab.run("swarm node add a.example")?;
    lab.cluster.script("h2", &format!("{release}/install.sh"))?;
    // The triggers of the machine's other packages would only take time.
    let package = format!(": >/var/lib/dpkg/triggers/File; dpkg -i {release}/*.deb");
    lab.cluster.script("h3", &package)?;
    let expected = installed(lab, "h3")?;
    for path in [
        "/bin/swarm-shim ",
        "/lib/systemd/system/swarmd.service ",
        "/etc/needrestart/conf.d/swarmd.conf ",
        "/share/man/man1/swarm-node-add.1.gz ",
        "/share/doc/swarm/prometheus/alerts.yml ",
    ] {
        ensure!(expected.iter().any(|it| it.starts_with(path)), "no {path}");
    }
    assert_same_files(&expected, &installed(lab, "h1")?, "node add");
    assert_same_files(&expected, &installed(lab, "h2")?, "install.sh");

    // What `node add` of release 0.5.0 has installed.
    lab.cluster
        .script("h1", "rm -r /usr/local/share /etc/needrestart /etc/swarm")?;
    lab.prints("swarm node add a.example", "added the files")?;
    assert_same_files(&expected, &installed(lab, "h1")?, "node add again");
    Ok(())
}

/// Forms a cluster in which each node has all kinds of links, rules, mounts and helper processes.
fn use_the_hosts(lab: &Machines) -> Result<()> {
    // The daemon of h1 must start again, with the lab's settings.
    lab.cluster.script(
        "h1",
        "swarm leave --force; echo typo >/run/typo.toml; swarmd --config /run/typo.toml --down",
    )?;
    for host in HOSTS {
        lab.cluster
            .script(host, "cat /run/lab-settings >>/etc/swarm/swarmd.toml")?;
    }
    let image = busybox();
    lab.run(&format!(
        "swarm node add --skip-port-test --role worker a.example b.example c.example &&
        export SWARM_HOST=ssh://a.example &&
        swarm network create --opt encrypted net &&
        echo word | swarm secret create word - &&
        swarm service create -q --update-monitor 0s --stop-grace-period 0s --mode global --name web --network net \
            --secret word --publish 8080:80 --route shop.example:80 --mount src=data,dst=/data {image} \
            sh -c 'touch /data/kept; exec httpd -f'"
    ))?;
    for host in HOSTS {
        let script = format!(
            "swarm volume create -o type=tmpfs -o device=tmpfs memory
            swarm run -d --stop-timeout 0 --restart always -p 8081:80 -v memory:/memory {image} httpd -f"
        );
        lab.cluster.wait_script(host, "swarm info")?;
        lab.cluster.script(host, &script)?;
        lab.cluster
            .wait_script(host, "iptables -S FORWARD | grep swarm0")?;
    }
    Ok(())
}

/// Runs the commands of a section of the manual twice, each for the host that it applies to.
fn follow_manual(lab: &Machines, heading: &str) -> Result<()> {
    let section = MANUAL.split("\n## ").find(|it| it.starts_with(heading));
    let commands = commands(section.unwrap_or_default())?;
    assert_eq!(commands.len(), HOSTS.len(), "{heading}");
    // The manager comes last, so that the workers need not wait for it.
    for ((prompt, command), host) in commands.into_iter().zip(HOSTS).rev() {
        let release = format!("file://{}/release", lab.dir);
        let command = command.replace("https://example.com/swarm", &release);
        for _ in 0..2 {
            if prompt == LAPTOP {
                lab.run(&format!("cd {REPOSITORY}; {command}"))?;
            } else {
                lab.cluster.script(host, &command)?;
            }
        }
    }
    Ok(())
}

#[test]
fn each_way_installs_the_same_files_and_the_manual_removes_them() -> Result<()> {
    let lab = Machines::up()?;
    let mut before = Vec::new();
    for host in HOSTS {
        let dir = host_dir(host);
        let script = format!("dir={dir:?}; {THROWAWAY_ROOT}");
        lab.cluster.script(host, &script)?;
        before.push(lab.cluster.script(host, HOST_STATE)?);
    }
    install(&lab)?;
    use_the_hosts(&lab)?;

    // A purge of another prefix must notice the running daemon, wherever its program is.
    let purge = format!(
        "{}/release/install.sh --uninstall --purge --prefix /opt/none",
        lab.dir
    );
    let script = format!(
        "mv /usr/local/bin/swarmd /usr/local/hidden
        {purge} >/run/purge 2>&1 || cat /run/purge
        mv /usr/local/hidden /usr/local/bin/swarmd"
    );
    let output = lab.cluster.script("h2", &script)?;
    ensure!(output.contains("a swarmd is running"), "{output}");

    // The manager h1 runs, the daemon of h2 has crashed, and h3 has left the cluster.
    lab.cluster.script(
        "h2",
        "kill -9 $(pgrep --oldest --ns $$ --nslist net -f '^swarmd$')",
    )?;
    lab.cluster.script("h3", "swarm leave")?;
    follow_manual(&lab, "Keep the data")?;
    for (host, before) in HOSTS.into_iter().zip(before) {
        assert_eq!(lab.cluster.script(host, HOST_STATE)?, before, "{host}");
        let is_data = |path: &&str| path.starts_with("/etc/") || *path == "/var/log/swarmd.log";
        let files = lab.cluster.script(host, NEW_FILES)?;
        let left = Vec::from_iter(files.lines().filter(|path| !is_data(path)));
        assert!(left.is_empty(), "{host}: {left:?}");
        let data = "ls /var/lib/swarm/volumes/data/*/kept; grep ^insecure /etc/swarm/swarmd.toml";
        lab.cluster.script(host, data)?;
    }

    follow_manual(&lab, "Delete the data too")?;
    for host in HOSTS {
        let script = format!("{NEW_FILES}; ls -A /var/lib/swarm");
        assert_eq!(lab.cluster.script(host, &script)?, "", "{host}");
    }
    Ok(())
}
