//! The proxy behind a load balancer.

use swarm_proto::routes::HEALTH_PATH;
use swarm_proto::v1::TrustedProxies;

use super::*;

const HEADER: &str = "PROXY TCP4 192.0.2.1 10.0.0.1 4711 443\r\n";

fn trust(site: &mut Site, terminate_tls: bool) {
    let networks = vec!["127.0.0.0/8".to_owned()];
    site.configure(|it| {
        it.trusted_proxies = Some(TrustedProxies {
            networks,
            terminate_tls,
        })
    });
}

#[tokio::test]
async fn only_a_trusted_proxy_names_the_client_and_the_scheme() {
    let mut site = Site::new(&[("", &[echo("web").await])]).await;
    let forwarded = |proto: &str| {
        let headers = "X-Forwarded-For: 192.0.2.9, 192.0.2.1\r\nX-Forwarded-Host: evil\r\n";
        get("/", &format!("{headers}{proto}"))
    };
    let [secure, plain] =
        ["https", "http"].map(|it| forwarded(&format!("X-Forwarded-Proto: {it}\r\n")));
    assert_has(&site.ask_plain(&secure).await, &[" 308 "]);
    assert_has(
        &site.ask_plain(&format!("{HEADER}{secure}")).await,
        &[" 400 "],
    );
    for (terminate_tls, without_header) in [(false, " 308 "), (true, " 200 ")] {
        trust(&mut site, terminate_tls);
        let seen = ["For: 192.0.2.1\r\n", "Proto: https", "!evil", "!192.0.2.9"];
        assert_has(&site.ask_plain(&secure).await, &seen);
        assert_has(&site.ask_plain(&plain).await, &[" 308 "]);
        assert_has(&site.ask_plain(&forwarded("")).await, &[without_header]);
    }
}

#[tokio::test]
async fn a_client_behind_the_proxy_protocol_cannot_name_another() {
    let mut site = Site::new(&[("", &[echo("web").await])]).await;
    trust(&mut site, false);
    let mut stream = TcpStream::connect(site.https).await.unwrap();
    stream.set_nodelay(true).unwrap();
    for byte in HEADER.bytes() {
        stream.write_u8(byte).await.unwrap();
        tokio::task::yield_now().await;
    }
    let stream = site.secure(stream, HOST, "http/1.1").await.unwrap();
    let response = exchange(stream, &get("/", "X-Forwarded-For: 192.0.2.9\r\n")).await;
    assert_has(&response, &["For: 192.0.2.1\r\n", "!192.0.2.9"]);
    let plain = format!("{HEADER}{}", get("/", "X-Forwarded-Proto: https\r\n"));
    assert_has(&site.ask_plain(&plain).await, &[" 308 "]);
}

#[tokio::test]
async fn a_trusted_proxy_needs_no_host_name_for_tls_or_a_health_check() {
    let mut site = Site::new(&[("", &[])]).await;
    let mut found = Vec::new();
    for _ in 0..2 {
        let stream = TcpStream::connect(site.https).await.unwrap();
        let check = site.ask_plain("OPTIONS / HTTP/1.0\r\n\r\n").await;
        found.push((
            site.secure(stream, "", "http/1.0").await.is_ok(),
            check.contains(" 200 "),
        ));
        trust(&mut site, false);
    }
    assert_eq!(found, [(false, false), (true, true)]);
}

#[tokio::test]
async fn a_node_is_healthy_once_it_has_its_certificates() {
    let (log, (listener, addr)) = (tempfile::tempdir().unwrap(), listen().await);
    let proxy = Proxy::new(None, log.path()).unwrap();
    tokio::spawn(proxy.clone().serve(listener, Scheme::Http));
    for status in [" 503 ", " 200 "] {
        let stream = TcpStream::connect(addr).await.unwrap();
        assert_has(&exchange(stream, &get(HEALTH_PATH, "")).await, &[status]);
        proxy.set_certificates(&HostCertificates::default());
    }
}
