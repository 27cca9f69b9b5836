//! Logins, the messages of SSH, and the port test of `node add`. The host h4 is the user's laptop.

use anyhow::{Result, ensure};
use swarm_tests::cluster::busybox;
use swarm_tests::machines::Machines;

use crate::support::Commands as _;

/// Succeeds if no `ssh` and no `sleep 987` runs on the host.
const NOTHING_LEFT: &str = "! pgrep --ns $$ --nslist net -f '^(ssh |sleep 987)'";

/// Runs a script on the laptop, and returns the number of its logins to a.example.
fn logins(lab: &Machines, script: &str) -> Result<usize> {
    lab.cluster.script("h1", ": >/run/sshd.log")?;
    lab.run(script)?;
    let log = lab.cluster.script("h1", "cat /run/sshd.log")?;
    Ok(log.matches("Accepted publickey").count())
}

#[test]
fn a_command_logs_in_once_and_leaves_nothing_running() -> Result<()> {
    let mut lab = Machines::up()?;
    assert_eq!(logins(&lab, "swarm node add a.example")?, 1);
    lab.env += "; export SWARM_HOST=ssh://a.example";
    lab.run(&format!(
        "swarm service create -q --update-monitor 0s --init --name web --replicas 12 {} sleep 600",
        busybox()
    ))?;
    let stats = "[ $(swarm stats --no-stream | grep -c web) = 12 ]";
    let copy = "[ $(head -c 20000000 /dev/zero | swarm exec -i web.1 cat | wc -c) = 20000000 ]";
    let killed =
        "mkfifo up; swarm exec web.1 sh -c 'echo; sleep 600' >up & read line <up; kill -9 $!";
    for script in [stats, copy, killed] {
        assert_eq!(logins(&lab, script)?, 1, "{script}");
        lab.cluster.wait_script("h4", NOTHING_LEFT)?;
    }

    // The user's master connection is used, and outlives the commands.
    lab.run(r"cp /etc/ssh/ssh_config plain; printf 'ControlMaster auto\nControlPath /run/master\nControlPersist 60\n' >>/etc/ssh/ssh_config")?;
    assert_eq!(
        logins(
            &lab,
            &format!("{stats} && {stats} && ssh -O exit a.example")
        )?,
        1
    );
    lab.run("cp plain /etc/ssh/ssh_config")?;

    // An older release rejects the flag.
    lab.cluster.script("h1", r#"cd /usr/local/bin; mv swarm real
        printf '#!/bin/sh\ncase "$*" in *--multiplex*) exit 1; esac; exec /usr/local/bin/real "$@"' >swarm; chmod +x swarm"#)?;
    assert_eq!(logins(&lab, copy)?, 1);
    lab.run(stats)?;
    lab.cluster.wait_script("h4", NOTHING_LEFT)?;
    Ok(())
}

#[test]
fn port_forward_reaches_another_node_with_one_login() -> Result<()> {
    let mut lab = Machines::up()?;
    lab.run("swarm node add a.example b.example")?;
    lab.env += "; export SWARM_HOST=ssh://a.example";
    lab.run(&format!(
        "swarm service create -q --update-monitor 1s --init --name web --constraint node.role==worker {} httpd -f -h /etc",
        busybox()
    ))?;
    let script = "mkfifo up; timeout 120 swarm port-forward web 8080:80 >up & read line <up
        count=$(curl -sSZ --parallel-immediate -m 60 'http://127.0.0.1:8080/hosts?[1-20]' | grep -c ip6-allnodes)
        kill $!; [ $count = 20 ]";
    assert_eq!(logins(&lab, script)?, 1);
    lab.cluster.wait_script("h4", NOTHING_LEFT)?;
    Ok(())
}

#[test]
fn what_ssh_and_a_forced_command_say_is_shown() -> Result<()> {
    let lab = Machines::up()?;
    lab.run(r#"key=$(cat user.pub); printf 'command="echo Log in as admin.\033c; exit 142" %s\n' "$key" >user.pub"#)?;
    let text = lab.prints(
        "! swarm node add a.example",
        "a.example: Welcome Log in as admin.",
    )?;
    ensure!(!text.contains('\u{1b}'), "{text:?}");
    lab.run(r#"echo 'ProxyCommand sh -c "echo Visit login.example >&2; exec sleep 987"' >>/etc/ssh/ssh_config"#)?;
    lab.prints(
        "mkfifo said; swarm -H ssh://a.example ps 2>said & head -n 1 said; kill -9 $!",
        "a.example: Visit login.example",
    )?;
    lab.cluster.wait_script("h4", NOTHING_LEFT)?;
    Ok(())
}

#[test]
fn node_add_prints_the_missing_firewall_rules_before_any_change() -> Result<()> {
    let lab = Machines::up()?;
    let block = |host: &str, ports: &str| {
        lab.cluster.script(host, &format!(
            "nft 'add table inet wall; add chain inet wall arriving {{ type filter hook input priority 0; }}; flush table inet wall; add rule inet wall arriving meta l4proto {{ tcp, udp }} th dport {{ {ports} }} drop'"
        ))
    };
    lab.cluster.script(
        "h1",
        r"cd /usr/local/bin; printf '#!/bin/sh\necho Status: active' >ufw; chmod +x ufw",
    )?;
    block("h1", "443, 2377")?;
    block("h2", "2377, 4789, 4790")?;
    let rule = format!("ufw allow from {} to any port", lab.cluster.addr("h2")?);
    let text = lab.prints(
        "! swarm node add a.example b.example",
        &format!("{rule} 2377 proto tcp"),
    )?;
    for part in ["ufw allow 443/tcp", "b.example: UDP port 4790", "provider"] {
        ensure!(text.contains(part), "{text}");
    }
    ensure!(
        !text.contains("4789") && !text.contains("b.example: TCP"),
        "{text}"
    );
    lab.cluster.script("h1", "[ ! -e /usr/local/bin/swarmd ]")?;

    // A member is tested too, although the kernel holds its port.
    block("h1", "443, 4790")?;
    block("h2", "2377")?;
    let text = lab.prints("swarm node add a.example", "ufw allow 443/tcp")?;
    ensure!(!text.contains("80/tcp"), "{text}");
    lab.cluster.script(
        "h1",
        "ip link add held type vxlan id 1 dstport 4789; ip link set held up || true",
    )?;
    let add = "swarm -H ssh://a.example node add b.example";
    let text = lab.prints(&format!("! {add}"), &format!("{rule} 4790 proto udp"))?;
    ensure!(!text.contains("4789"), "{text}");
    lab.prints(
        &format!("{add} --skip-port-test"),
        "UDP port 4790 is blocked",
    )?;
    block("h1", "443")?;
    assert_eq!(logins(&lab, &add.replace("b.example", "c.example"))?, 1);
    Ok(())
}

#[test]
fn node_add_encrypts_a_new_cluster_and_does_not_change_an_existing_one() -> Result<()> {
    let mut lab = Machines::up()?;
    lab.run("swarm node add a.example")?;
    lab.env += "; export SWARM_HOST=ssh://a.example";
    lab.prints("swarm info", "Overlay Encryption: on")?;
    lab.prints(
        "! swarm node add --encrypt-overlays=false b.example",
        "run `swarm cluster update --encrypt-overlays=false`",
    )?;
    Ok(())
}
