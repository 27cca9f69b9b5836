//! Allow lists, basic authentication and forward authentication.

use swarm_proto::v1::{ForwardAuth, RouteUsers};

use super::*;

#[tokio::test]
async fn no_spelling_of_a_path_avoids_its_allow_list() {
    let web = &[echo("web").await][..];
    let allow = |network: &str| {
        let all = vec![network.to_owned()];
        move |it: &mut Route| it.allow = all
    };
    let site = Site::of(vec![
        ("web", route("", |_| {}), web),
        ("web", route("/admin", allow("192.0.2.0/24")), web),
        ("web", route("/v1", |it| it.strip_prefix = true), web),
        ("web", route("/admin.css", |_| {}), web),
        ("web", route("/admin/open", allow("127.0.0.1")), web),
    ])
    .await;
    for (path, status) in [
        ("/administrator", " 200 "),
        ("/admin/open/a", " 200 "),
        ("/v1/a", " 200 "),
        ("/v1/admin", " 403 "),
        ("/admin", " 403 "),
        ("//host/admin", " 403 "),
        ("/v1//host/admin", " 403 "),
        ("/admin.json", " 403 "),
        ("/v1/admin.json", " 403 "),
        ("/admin/open.json", " 403 "),
        ("/admin.css", " 200 "),
        ("/admin.css.json", " 403 "),
        ("//%41dmin;a/b", " 403 "),
        ("/%61dmin/OPEN", " 403 "),
        ("https://SHOP.example.:443/admin", " 403 "),
        ("/a/../admin", " 400 "),
        ("/admin/open/%2e%2e/a", " 400 "),
    ] {
        let forged = "X-Forwarded-For: 192.0.2.1\r\nX-Original-URL: /evil\r\nX-Replaced-Path: /evil\r\n\
            X-Original-URI: /evil\r\nX-Original-Method: evil\r\nScript_Name: /evil\r\n";
        assert_has(&site.ask(&get(path, forged)).await, &[status, "!evil"]);
    }
}

#[tokio::test]
async fn a_grpc_client_forges_no_header_in_its_trailers() {
    let (listener, addr) = listen().await;
    let site = Site::new(&[("", &[addr])]).await;
    let service = service_fn(async |request: Request<Incoming>| {
        let body = request.collect().await.unwrap();
        let count = body.trailers().map_or(0, HeaderMap::len);
        Ok::<_, !>(Response::new(count.to_string()))
    });
    tokio::spawn(async move {
        let stream = TokioIo::new(listener.accept().await.unwrap().0);
        let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        server.serve_connection(stream, service).await
    });
    let (mut sender, connection) = h2::client::handshake(site.connect("h2").await)
        .await
        .unwrap();
    tokio::spawn(connection);
    let (response, mut stream) = sender.send_request(grpc("/").map(drop), false).unwrap();
    let forged = [("x-forwarded-user".parse().unwrap(), 1.into())];
    stream.send_trailers(HeaderMap::from_iter(forged)).unwrap();
    let count = response.await.unwrap().into_body().data().await;
    assert_eq!(count.unwrap().unwrap(), "0");
}

#[tokio::test]
async fn basic_authentication_follows_its_secret_and_fails_closed() {
    use base64::Engine as _;

    let guarded = route("", |it| it.basic_auth = "users".to_owned());
    let mut site = Site::of(vec![("web", guarded, &[echo("web").await])]).await;
    let ask = async |site: &Site, credentials: &str| {
        let encoded = base64::engine::general_purpose::STANDARD.encode(credentials);
        let headers = format!("Authorization: basic {encoded}\r\nX-Forwarded-User: root\r\n");
        site.ask(&get("/", &headers)).await
    };
    assert_has(&ask(&site, "ann:a:b").await, &[" 503 "]);
    // No password is asked for without TLS.
    let challenge = get("/.well-known/acme-challenge/a", "");
    assert_has(&site.ask_plain(&challenge).await, &[" 308 "]);
    for (password, former) in [("a:b", ""), ("new", "a:b")] {
        let hash = bcrypt::hash_with_salt(password, 4, [1; 16]).unwrap();
        let users = RouteUsers {
            secret: "users".to_owned(),
            hashes: [("ann".to_owned(), hash.to_string())].into(),
        };
        site.configure(|it| it.users = vec![users]);
        for _ in 0..2 {
            let response = ask(&site, &format!("ann:{password}")).await;
            assert_has(&response, &["web GET", "-User: ann", "!root"]);
        }
        for wrong in [
            format!("ann:{former}"),
            format!("bob:{password}"),
            "ann".into(),
        ] {
            assert_has(&ask(&site, &wrong).await, &[" 401 ", "Basic realm"]);
        }
    }
}

#[tokio::test]
async fn an_authentication_service_decides_and_alone_names_the_user() {
    let web = &[echo("web").await][..];
    let guarded = |path, service: &str| {
        let auth = ForwardAuth {
            service: service.to_owned(),
            port: 80,
            path: "/verify?a".to_owned(),
            headers: vec!["Remote-User".to_owned(), "Remote-Groups".to_owned()],
        };
        ("web", route(path, |it| it.forward_auth = Some(auth)), web)
    };
    let denying = [canned("HTTP/1.1 302 Found\r\nLocation: /login\r\n\r\n").await];
    let (listener, granting) = listen().await;
    let site = Site::of(vec![
        ("web", route("", |_| {}), web),
        guarded("/in", "yes"),
        guarded("/out", "no"),
        guarded("/lost", "removed"),
        ("yes", route("/yes", |_| {}), &[granting]),
        ("no", route("/no", |_| {}), &denying),
    ])
    .await;
    let forged = "Remote-User: evil\r\nRemote_Groups: evil\r\nCookie: a=1\r\n";
    let grant = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let asked = [
            "GET /verify?a ",
            "-method: PUT",
            "-uri: /in/b?c",
            "yes:80\r\n",
            "a=1",
            "!evil",
        ];
        assert_has(&read_head(&mut stream).await, &asked);
        let response = "HTTP/1.1 204 OK\r\nRemote-User: ann\r\nSet-Cookie: a=2\r\n\r\n";
        stream.write_all(response.as_bytes()).await.unwrap();
    };
    let request = get("/in/b?c", forged).replace("GET", "PUT");
    let (response, ()) = tokio::join!(site.ask(&request), grant);
    assert_has(&response, &["web PUT", "User: ann", "cookie: a=2", "!evil"]);
    for (path, parts) in [
        ("/", ["web GET", "!evil"]),
        ("/out", ["/login", "!web GET"]),
        ("/lost", [" 503 ", "!web GET"]),
    ] {
        assert_has(&site.ask(&get(path, forged)).await, &parts);
    }
}

#[tokio::test]
async fn a_renewed_session_survives_an_error_and_yields_to_the_task() {
    let with_cookie = async |cookie: &str| {
        [canned(&format!("HTTP/1.0 204 OK\r\nSet-Cookie: {cookie}\r\n\r\n")).await]
    };
    let guarded = route("", |it| {
        let auth = it.forward_auth.insert(ForwardAuth::default());
        (auth.service, auth.port, it.max_body) = ("sso".to_owned(), 80, 1);
        it.response_headers = [("Set-Cookie".to_owned(), "b=1".to_owned())].into();
    });
    let closed = route("/sso", |it| it.allow = vec!["192.0.2.1".to_owned()]);
    let site = Site::of(vec![
        ("web", guarded, &with_cookie("a=ended").await),
        ("sso", closed, &with_cookie("a=renewed").await),
    ])
    .await;
    for (body, status, expected) in [
        ("", 204, &["a=renewed", "a=ended", "b=1"][..]),
        ("too large", 413, &["a=renewed", "b=1"]),
    ] {
        let request = Request::post("https://shop.example/").body(body.into());
        let response = site.ask_http2(request.unwrap()).await;
        assert_eq!(response.status(), status);
        assert_eq!(
            Vec::from_iter(response.headers().get_all("set-cookie")),
            expected
        );
    }
}

#[tokio::test]
async fn only_a_browsers_preflight_skips_the_login_and_only_by_the_option() {
    let web = &[echo("web").await][..];
    let guarded = |path, allow_preflight, allow: &[&str]| {
        let route = route(path, |it| {
            (it.basic_auth, it.allow_preflight) = ("users".to_owned(), allow_preflight);
            it.allow = allow.iter().copied().map(str::to_owned).collect();
        });
        ("web", route, web)
    };
    let site = Site::of(vec![
        guarded("", false, &[]),
        guarded("/api", true, &[]),
        guarded("/api/admin", false, &[]),
        guarded("/office", true, &["192.0.2.1"]),
    ])
    .await;
    let cors = "Origin: https://a.example\r\nAccess-Control-Request-Method: PUT\r\n";
    for (method, path, more, status) in [
        ("OPTIONS", "/api/a", "X-Forwarded-User: evil\r\n", " 200 "),
        ("OPTIONS", "/", "", " 503 "),
        ("OPTIONS", "/api/ADMIN", "", " 503 "),
        ("OPTIONS", "/office", "", " 403 "),
        ("GET", "/api", "", " 503 "),
        (
            "OPTIONS",
            "/api",
            "X-HTTP-Method-Override: DELETE\r\n",
            " 503 ",
        ),
        (
            "OPTIONS",
            "/api",
            "Authorization: Basic ZXZpbDo=\r\n",
            " 503 ",
        ),
    ] {
        let request = get(path, &format!("{cors}{more}")).replace("GET", method);
        assert_has(&site.ask(&request).await, &[status, "!evil"]);
    }
    let with_body = get("/api", &format!("{cors}Content-Length: 1\r\n")) + "a";
    for request in [get("/api", ""), with_body] {
        assert_has(
            &site.ask(&request.replace("GET", "OPTIONS")).await,
            &[" 503 "],
        );
    }
}
