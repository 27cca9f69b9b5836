//! Redirects, stripped prefixes, response headers, affinity, timeouts and wildcards.

use std::time::Duration;

use super::*;

#[tokio::test]
async fn redirects_and_stripped_prefixes_keep_the_rest_of_the_target() {
    let web = &[echo("web").await][..];
    let site = Site::of(vec![
        ("web", route("", |it| it.redirect = "b.example".into()), &[]),
        ("web", route("/api", |it| it.strip_prefix = true), web),
        (
            "web",
            route("/old", |it| {
                (it.strip_prefix, it.redirect) = (true, "b.example/new.html".into())
            }),
            &[],
        ),
    ])
    .await;
    for (target, parts) in [
        ("/a?b", [" 308 ", "location: https://b.example/a?b\r\n"]),
        (
            "/api/a?b",
            ["web GET /a?b ", "x-forwarded-prefix: /api\r\n"],
        ),
        (
            "/old?b",
            [" 308 ", "location: https://b.example/new.html?b\r\n"],
        ),
        ("/api?b", ["web GET /?b ", " 200 "]),
        ("/api", ["web GET / ", " 200 "]),
    ] {
        assert_has(&site.ask(&get(target, "")).await, &parts);
    }
}

#[tokio::test]
async fn response_headers_are_replaced_and_removed_also_in_errors() {
    let backend = canned("HTTP/1.1 204 OK\r\nServer: old\r\nA: old\r\nA: old\r\n\r\n").await;
    let headers = [("server", ""), ("A", "new")].map(|(name, value)| (name.into(), value.into()));
    let route = route("/a", |it| it.response_headers = headers.into());
    let site = Site::of(vec![("web", route, &[backend])]).await;
    for (target, status) in [("/a", " 204 "), ("/a/..", " 400 ")] {
        let parts = [status, ": new", "!: old", "!erver"];
        assert_has(&site.ask(&get(target, "")).await, &parts);
    }
}

#[tokio::test]
async fn a_cookie_keeps_a_client_on_its_task_at_every_node() {
    let (one, mut two) = (echo("one").await, echo("two").await);
    // The same socket address in another form stands for another task.
    two.set_ip("::ffff:127.0.0.1".parse().unwrap());
    let node = async |backends: &[SocketAddr]| {
        Site::of(vec![("web", route("", |it| it.affinity = true), backends)]).await
    };
    let first = node(&[one, two]).await.ask(&get("/", "")).await;
    let cookie = first
        .split("set-cookie: ")
        .nth(1)
        .unwrap()
        .split(';')
        .next();
    let request = get("/", &format!("Cookie: a=1; {}\r\n", cookie.unwrap()));
    let other = node(&[two, one]).await;
    for _ in 0..3 {
        assert_has(&other.ask(&request).await, &["one GET", "!set-cookie"]);
    }
    let moved = node(&[two]).await.ask(&request).await;
    assert_has(&moved, &["two GET", "set-cookie"]);
}

#[tokio::test]
async fn a_routes_timeout_can_exceed_that_of_a_silent_connection() {
    let ((listener, addr), timeout) = (listen().await, limits::STREAM_TIMEOUT * 2);
    let route = route("", |it| it.timeout = timeout.try_into().ok());
    let (site, request) = (Site::of(vec![("web", route, &[addr])]).await, get("/", ""));
    let backend = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        read_head(&mut stream).await;
        tokio::time::pause();
        tokio::time::sleep(timeout - Duration::from_secs(60)).await;
        tokio::time::resume();
        stream.write_all(b"HTTP/1.1 204 OK\r\n\r\n").await.unwrap();
    };
    assert_has(&tokio::join!(site.ask(&request), backend).0, &[" 204 "]);
}

#[tokio::test]
async fn a_short_timeout_ends_the_wait() {
    let (_silent, addr) = listen().await;
    let route = route("", |it| {
        it.timeout = Duration::from_millis(100).try_into().ok()
    });
    let site = Site::of(vec![("web", route, &[addr])]).await;
    assert_has(&site.ask(&get("/", "")).await, &[" 504 "]);
}

#[tokio::test]
async fn a_wildcard_matches_one_label_of_names_without_routes() {
    let mut site = Site::of(vec![
        ("any", Route::at("*.example"), &[echo("any").await]),
        ("own", Route::at("own.example/a"), &[]),
    ])
    .await;
    site.configure(|it| it.certificates[0].host = "*.example".to_owned());
    for (host, part) in [
        (HOST, "any GET"),
        ("a.shop.example", " 404 "),
        ("example", " 404 "),
        ("own.example", " 404 "),
    ] {
        assert_has(&site.ask(&get("/", "").replace(HOST, host)).await, &[part]);
    }
}
