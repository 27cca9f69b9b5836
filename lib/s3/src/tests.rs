//! The client against a server that misbehaves on request. The cluster tests use a real one.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Read as _, Write as _};
use std::sync::Arc;

use base64::Engine as _;
use bytes::Bytes;
use futures::stream;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::{Request, Response};
use md5::{Digest as _, Md5};
use parking_lot::Mutex;
use swarm_proto::v1::S3Credentials;
use tokio::task::spawn_blocking;

use crate::Bucket;

const NAMESPACE: &str = r#"xmlns="http://s3.amazonaws.com/doc/2006-03-01/""#;

#[derive(Clone, Copy)]
enum Fault {
    /// The request has no effect.
    Refuse(u16, &'static str),
    /// The request takes effect, but the connection breaks in the middle of the response.
    Cut,
}

#[derive(Default)]
struct Server {
    objects: BTreeMap<String, (Vec<u8>, String)>,
    upload: Option<BTreeMap<u16, Vec<u8>>>,
    /// The next request of each kind gets the first of its faults.
    faults: BTreeMap<&'static str, VecDeque<Fault>>,
}

fn tag(data: &[u8]) -> String {
    format!("{:032x}", u128::from_be_bytes(Md5::digest(data).into()))
}

fn error(status: u16, code: &str) -> (u16, String, Vec<u8>) {
    let body = format!("<Error><Code>{code}</Code><Region>there</Region></Error>");
    (status, String::new(), body.into())
}

impl Server {
    /// Returns the status, the entity tag and the body.
    fn serve(&mut self, kind: &str, request: &Request<Bytes>) -> (u16, String, Vec<u8>) {
        let url = reqwest::Url::parse(&format!("http://s3{}", request.uri())).unwrap();
        let query: BTreeMap<_, _> = url.query_pairs().collect();
        let key = url.path().trim_start_matches("/b/").to_owned();
        let (data, ok) = (request.body().to_vec(), |body: String| {
            (200, String::new(), body.into())
        });
        if request.method() == "PUT" {
            let md5 = base64::engine::general_purpose::STANDARD.encode(Md5::digest(&data));
            assert_eq!(request.headers()["content-md5"], md5);
        }
        match (kind, &mut self.upload) {
            ("create", upload) => {
                *upload = Some(BTreeMap::new());
                ok(format!(
                    "<InitiateMultipartUploadResult {NAMESPACE}><UploadId>u</UploadId></InitiateMultipartUploadResult>"
                ))
            }
            ("part" | "complete", None) => error(404, "NoSuchUpload"),
            ("part", Some(parts)) => {
                let tag = tag(&data);
                parts.insert(query["partNumber"].parse().unwrap(), data);
                (200, tag, Vec::new())
            }
            ("complete", upload) => {
                let parts = Vec::from_iter(upload.take().unwrap().into_values());
                assert!(parts.iter().rev().skip(1).all(|part| part.len() == 5 << 20));
                let digests = Vec::from_iter(parts.iter().flat_map(Md5::digest));
                let tag = format!("{}-{}", tag(&digests), parts.len());
                self.objects.insert(key, (parts.concat(), tag));
                ok(format!(
                    "<CompleteMultipartUploadResult {NAMESPACE}><ETag>t</ETag></CompleteMultipartUploadResult>"
                ))
            }
            ("abort", upload) => {
                *upload = None;
                ok(String::new())
            }
            ("delete", _) => {
                self.objects.remove(&key);
                ok(String::new())
            }
            ("put", _) => {
                self.objects.insert(key, (data.clone(), tag(&data)));
                ok(String::new())
            }
            ("list", _) => {
                // One object on each page.
                let after = query.get("continuation-token").map_or("", |it| &**it);
                let mut keys = self
                    .objects
                    .keys()
                    .filter(|it| it.starts_with(&*query["prefix"]));
                let page = keys.find(|key| key.as_str() > after).map(|key| {
                    format!("<Contents><Key>{key}</Key></Contents><IsTruncated>true</IsTruncated><NextContinuationToken>{key}</NextContinuationToken>")
                });
                ok(format!(
                    "<ListBucketResult {NAMESPACE}>{}</ListBucketResult>",
                    page.unwrap_or_default()
                ))
            }
            _ => {
                let Some((data, tag)) = self.objects.get(&key).cloned() else {
                    return error(404, "NoSuchKey");
                };
                let Some(range) = request.headers().get("range") else {
                    return (200, tag, data);
                };
                let start = range
                    .to_str()
                    .unwrap()
                    .trim_matches(|c: char| !c.is_ascii_digit());
                (206, tag, data[start.parse().unwrap()..].to_vec())
            }
        }
    }
}

async fn respond(
    server: Arc<Mutex<Server>>,
    request: Request<Incoming>,
) -> Result<Response<BoxBody<Bytes, io::Error>>, hyper::Error> {
    let (head, body) = request.into_parts();
    let request = Request::from_parts(head, body.collect().await?.to_bytes());
    let has = |word| request.uri().query().unwrap().contains(word);
    let kind = match request.method().as_str() {
        "POST" if has("uploads") => "create",
        "POST" => "complete",
        "PUT" if has("partNumber") => "part",
        "PUT" => "put",
        "DELETE" if has("uploadId") => "abort",
        "DELETE" => "delete",
        "GET" if has("list-type") => "list",
        _ => "get",
    };
    let mut server = server.lock();
    let fault = server.faults.entry(kind).or_default().pop_front();
    let (status, tag, mut body) = match fault {
        Some(Fault::Refuse(status, code)) => error(status, code),
        _ => server.serve(kind, &request),
    };
    let cut = matches!(fault, Some(Fault::Cut)).then(|| {
        body.truncate(body.len() / 2);
        Err(io::Error::other("cut"))
    });
    let frames = stream::iter([Ok(Frame::data(body.into()))].into_iter().chain(cut));
    let response = Response::builder()
        .status(status)
        .header("etag", format!("\"{tag}\""));
    Ok(response.body(StreamBody::new(frames).boxed()).unwrap())
}

async fn start(faults: &[(&'static str, Fault)]) -> (Bucket, Arc<Mutex<Server>>) {
    let server = Arc::new(Mutex::new(Server::default()));
    for (kind, fault) in faults {
        server
            .lock()
            .faults
            .entry(kind)
            .or_default()
            .push_back(*fault);
    }
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!(
        "s3://b/dir?endpoint=http://{}",
        listener.local_addr().unwrap()
    );
    let shared = server.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let server = shared.clone();
            let service = hyper::service::service_fn(move |it| respond(server.clone(), it));
            let stream = hyper_util::rt::TokioIo::new(stream);
            tokio::spawn(
                hyper::server::conn::http1::Builder::new().serve_connection(stream, service),
            );
        }
    });
    let credentials = S3Credentials {
        access_key_id: "key".to_owned(),
        secret_access_key: "secret".to_owned(),
        ..S3Credentials::default()
    };
    (
        Bucket::new(url.parse().unwrap(), credentials)
            .await
            .unwrap(),
        server,
    )
}

/// Returns data for two parts and a byte.
fn large() -> Vec<u8> {
    let mut data = b"0123456".repeat(2 << 20);
    data.truncate((10 << 20) + 1);
    data
}

async fn put(bucket: &Bucket, name: &str, data: Vec<u8>) -> io::Result<()> {
    let mut upload = bucket.upload(name);
    let writing = spawn_blocking(move || upload.write_all(&data).and_then(|()| upload.finish()));
    writing.await.unwrap()
}

async fn get(bucket: &Bucket, name: &str) -> io::Result<Vec<u8>> {
    let (mut download, mut data) = (bucket.download(name), Vec::new());
    let reading = spawn_blocking(move || download.read_to_end(&mut data).map(|_| data));
    reading.await.unwrap()
}

#[tokio::test]
async fn an_object_arrives_whole_despite_refusals_and_broken_connections() {
    let (bucket, _) = start(&[
        ("create", Fault::Refuse(503, "SlowDown")),
        ("part", Fault::Cut),
        ("part", Fault::Refuse(400, "RequestTimeout")),
        ("complete", Fault::Refuse(200, "InternalError")),
        ("complete", Fault::Cut),
        ("get", Fault::Refuse(500, "InternalError")),
    ])
    .await;
    put(&bucket, "x", large()).await.unwrap();
    assert!(get(&bucket, "x").await.unwrap() == large());
}

#[tokio::test]
async fn a_download_continues_where_its_connection_broke() {
    let (bucket, _) = start(&[("get", Fault::Cut), ("get", Fault::Cut)]).await;
    put(&bucket, "x", large()).await.unwrap();
    assert!(get(&bucket, "x").await.unwrap() == large());
    assert_eq!(
        get(&bucket, "y").await.unwrap_err().kind(),
        io::ErrorKind::NotFound
    );
}

#[tokio::test]
async fn a_failed_upload_is_aborted_and_leaves_the_earlier_object() {
    for (kind, fault, expected) in [
        (
            "part",
            Fault::Refuse(403, "QuotaExceeded"),
            "the bucket is full",
        ),
        (
            "complete",
            Fault::Refuse(404, "NoSuchUpload"),
            "NoSuchUpload",
        ),
        ("complete", Fault::Refuse(200, "InvalidPart"), "InvalidPart"),
    ] {
        let (bucket, server) = start(&[(kind, fault)]).await;
        put(&bucket, "x", b"earlier".into()).await.unwrap();
        let error = put(&bucket, "x", large()).await.unwrap_err().to_string();
        assert!(
            error.contains(expected) && !error.contains("X-Amz"),
            "{error}"
        );
        assert_eq!(get(&bucket, "x").await.unwrap(), b"earlier");
        assert!(server.lock().upload.is_none());
    }
}

#[tokio::test]
async fn a_listing_follows_all_pages() {
    let (bucket, _) = start(&[("list", Fault::Cut)]).await;
    for name in ["a/1", "a/2", "a/3", "b"] {
        put(&bucket, name, Vec::new()).await.unwrap();
    }
    let names = bucket.list("a/", true).await.unwrap().into_iter();
    assert!(names.map(|object| object.name).eq(["a/1", "a/2", "a/3"]));
}

#[tokio::test]
async fn the_test_of_a_bucket_sends_what_backups_and_restores_do() {
    let checked = async |kind, status, code| {
        let (bucket, server) = start(&[(kind, Fault::Refuse(status, code))]).await;
        let result = bucket.check().await.map_err(|error| error.to_string());
        (result, server.lock().objects.len())
    };
    for kind in ["list", "put", "create", "part", "complete", "get"] {
        let (result, left) = checked(kind, 501, "NotImplemented").await;
        assert!(result.is_err() && left == 0, "{kind}");
    }
    assert_eq!(
        checked("get", 403, "AccessDenied").await.0.unwrap().len(),
        1
    );
    let locked = checked("delete", 409, "ObjectLockedByBucketPolicy").await;
    assert_eq!(locked, (Ok(Vec::new()), 1));
    let doubled = checked("list", 404, "NoSuchKey").await.0.unwrap_err();
    assert!(doubled.contains("remove the bucket's name"), "{doubled}");
}

#[tokio::test]
async fn a_lock_forbids_a_deletion_and_a_redirect_changes_the_region() {
    let (bucket, _) = start(&[
        ("put", Fault::Refuse(400, "AuthorizationHeaderMalformed")),
        ("delete", Fault::Refuse(409, "ObjectLockedByBucketPolicy")),
    ])
    .await;
    put(&bucket, "x", Vec::new()).await.unwrap();
    assert_eq!(bucket.0.bucket().region(), "there");
    let refused = bucket.remove("x").await.unwrap_err();
    assert_eq!(refused.kind(), io::ErrorKind::PermissionDenied);
}
