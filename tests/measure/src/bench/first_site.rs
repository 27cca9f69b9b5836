//! Times the way from fresh machines to an HTTPS site, and the update of one file in a large image.

use std::time::Instant;

use anyhow::Result;
use swarm_lab::wait_until;
use swarm_tests::acme_ca::Ca;
use swarm_tests::cluster::{WAIT_TIMEOUT, busybox};
use swarm_tests::engine::Engine;
use swarm_tests::machines::Machines;
use swarm_tests::visitor::Visitor;

use super::Bench;
use super::machine::Conditions;
use super::report::{Goal, Report, Samples, Section};

const IMAGE_MB: u32 = 300;
const COMPOSE: &str = "services: {web: {build: ./site, init: true, x-routes: [shop.example:80], deploy: {replicas: 2}}}";
const SWARM: &str = "swarm -H ssh://root@a.example";

/// Runs the benchmark.
///
/// # Errors
/// Fails if a command or a request fails, or an update sends more than one layer.
pub fn run(bench: &Bench, report: &mut Report) -> Result<()> {
    let mut conditions = Conditions::default();
    conditions.sample()?;
    let mut lab = Machines::up()?;
    let ca = Ca::start(&lab.cluster, "h2", 86_400)?;
    let docker = Engine::start(&lab.cluster, "h4")?;
    let (socket, root, base) = (docker.socket().display(), ca.root(), busybox());
    lab.env += &format!("; export DOCKER_HOST=unix://{socket} CURL_CA_BUNDLE={root}");
    lab.run(&format!(
        r"echo '{COMPOSE}' >compose.yaml; mkdir base site; head -c {IMAGE_MB}000000 /dev/urandom >base/data
        printf 'FROM {base}\nCOPY data /\n' >base/Dockerfile; docker build -t base base; echo 0 >site/index.html
        printf 'FROM base\nCOPY index.html /www/\nCMD exec httpd -f -h /www\n' >site/Dockerfile"
    ))?;
    let deploy = format!("{SWARM} stack deploy -d -c compose.yaml shop");
    // Requests go to the two tasks in turn.
    let await_version = |version: usize| {
        let get = format!("[ $(curl -fsS https://shop.example/?[1-6] | grep -cx {version}) = 6 ]");
        wait_until(WAIT_TIMEOUT, "the site has changed", || {
            lab.run(&get).map(Some)
        })
    };

    let begin = Instant::now();
    lab.run("swarm node add root@a.example root@b.example root@c.example")?;
    lab.run(&format!("{SWARM} cluster update {}; {deploy}", ca.flags()))?;
    await_version(0)?;
    let first = begin.elapsed().as_secs_f64();

    let visitor = Visitor::start(&lab.cluster, "h4", "h3", &root)?;
    let [mut updates, mut commands, mut dockers] = <[Samples; 3]>::default();
    for version in 1..=bench.rounds {
        lab.run(&format!(
            "{SWARM} stack deploy --no-build -c compose.yaml shop --detach=false; sync"
        ))?;
        lab.run(&format!("echo {version} >site/index.html"))?;
        let begin = Instant::now();
        lab.prints(&deploy, "Sent 1 of ")?;
        commands.push(begin.elapsed().as_secs_f64());
        await_version(version)?;
        updates.push(begin.elapsed().as_secs_f64());
    }
    visitor.stop()?;
    for version in 1..=bench.rounds {
        let begin = Instant::now();
        lab.run(&format!("echo other{version} >site/index.html; docker build -t other site; docker save other >/dev/null"))?;
        dockers.push(begin.elapsed().as_secs_f64());
    }

    let mut section = Section::with_percentiles("From a laptop to an HTTPS site, in s");
    section.add_samples(
        "one changed file, until both tasks serve it",
        &updates,
        None,
    );
    section.add_samples("of that, `stack deploy -d`", &commands, None);
    section.add_samples("`docker build` and `docker save` alone", &dockers, None);
    section.headline(
        "first site: seconds from fresh machines",
        first,
        Goal::AtMost(120.0),
    );
    section.headline(
        "first site: seconds for a changed file",
        updates.p50(),
        Goal::AtMost(5.0),
    );
    section.note(format!(
        "Three machines with `sshd`, Pebble as the CA, and an image with {IMAGE_MB} MB of random data. Each update sent one layer, \
         and no request failed, on a kept connection or on new ones."
    ));
    // An engine ends before its host does.
    drop(docker);
    conditions.sample()?;
    section.set_conditions(conditions);
    report.add(section);
    Ok(())
}
