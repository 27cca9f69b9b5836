//! The settings of a standalone container on each of its networks.

use anyhow::{Result, ensure};
use swarm_tests::cluster::{Cluster, busybox};

use crate::support::Commands as _;

const NAME: &str = "com.docker.network.endpoint.ifname";
const SYSCTLS: &str = "com.docker.network.endpoint.sysctls";

#[test]
fn a_container_chooses_its_gateway_and_the_settings_of_its_interfaces() -> Result<()> {
    let mut cluster = Cluster::up(1, 1)?;
    let image = busybox();
    cluster.script(
        "h1",
        &format!(
            "docker network create --subnet 10.71.0.0/24 a
         docker network create --subnet 10.72.0.0/24 b
         swarm network create -d overlay --attachable --subnet 10.73.0.0/24 over
         swarm network create -d macvlan --scope swarm --attachable --subnet 172.30.99.0/24 \
             --gateway 172.30.99.254 --ip-range 172.30.99.128/28 -o parent=eth0 lan
         swarm run -d --name web -p 8080:80 --init --network a \
             --network name=b,gw-priority=10,driver-opt={NAME}=eth0 {image} httpd -f -h /etc
         swarm network connect --driver-opt {NAME}=back.1 \
             --driver-opt {SYSCTLS}=net.ipv4.conf.IFNAME.arp_announce=2 over web"
        ),
    )?;
    let expect = |cluster: &Cluster, script: &str, expected: &str| {
        let output = cluster.script("h1", script)?;
        ensure!(output.contains(expected), "{script}: {output}");
        Ok(())
    };
    let routes = "swarm exec web ip route";
    expect(&cluster, routes, "default via 10.72.0.1 dev eth0")?;
    expect(&cluster, routes, "10.71.0.0/24 dev eth1")?;
    expect(&cluster, routes, "10.73.0.0/24 dev back.1")?;
    expect(
        &cluster,
        "swarm exec web cat /proc/sys/net/ipv4/conf/back.1/arp_announce",
        "2",
    )?;
    expect(&cluster, "swarm inspect web", "\"GwPriority\": 10")?;

    // The published port follows the default route, also for a new `swarmd`.
    cluster.kill("h1")?;
    cluster.start("h1")?;
    cluster.wait_script("h1", "swarm network disconnect b web")?;
    let page = "curl -sSm 5 127.0.0.1:8080/hosts";
    expect(&cluster, routes, "default via 10.71.0.1 dev eth1")?;
    expect(&cluster, page, "localhost")?;
    cluster.script("h1", "swarm network connect --gw-priority 1 b web")?;
    expect(&cluster, routes, "default via 10.72.0.1")?;
    expect(&cluster, page, "localhost")?;

    let on_lan = format!(
        "swarm run --rm --network a --network name=lan,gw-priority=1,mac-address=02:00:00:00:00:09,driver-opt={NAME}=lan \
         {image} sh -c 'echo $(cat /sys/class/net/lan/address; ip route)'"
    );
    expect(
        &cluster,
        &on_lan,
        "02:00:00:00:00:09 default via 172.30.99.254 dev lan",
    )?;
    expect(
        &cluster,
        &format!(
            "swarm run --rm --network name=over,mac-address=02:00:00:00:00:09 {image} true 2>&1"
        ),
        "has no effect: network over derives it",
    )?;
    for (flags, error) in [
        (format!("name=a,driver-opt={NAME}=lo"), "it is reserved"),
        (
            format!("name=a,driver-opt={NAME}=x --network name=b,driver-opt={NAME}=x"),
            "has an interface x already",
        ),
        (
            format!("name=a,driver-opt={SYSCTLS}=net.ipv4.conf.IFNAME.nil=1"),
            "cannot set the sysctl",
        ),
        (
            "name=over,mac-address=01:00:5e:00:00:01".to_owned(),
            "invalid MAC address",
        ),
    ] {
        expect(
            &cluster,
            &format!("! swarm run --rm --network {flags} {image} true 2>&1"),
            error,
        )?;
    }
    Ok(())
}
