//! Keeps a guard, such as a semaphore permit, until a gRPC response has left the server's memory.
//!
//! The HTTP/2 connection queues a whole message and drops the response's body long before a slow
//! client has read it. The guard is therefore attached to the message's buffer, which is dropped
//! when it has been written or its stream ends.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use tonic::body::Body;

pub(crate) type Response = http::Response<Body>;

/// A response extension that holds a guard. [`crate::grpc_server`] drops the guard once the
/// response has been sent or discarded.
#[derive(Clone)]
pub struct UntilSent {
    _guard: Arc<dyn Send + Sync>,
}

impl UntilSent {
    /// Wraps the guard.
    #[must_use]
    pub fn new(guard: impl Send + Sync + 'static) -> Self {
        Self {
            _guard: Arc::new(guard),
        }
    }
}

struct GuardedBytes {
    data: Bytes,
    _guard: UntilSent,
}

impl AsRef<[u8]> for GuardedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// Moves the response's guard, if it has one, to its body and to each data frame.
pub(crate) fn guard_body(mut response: Response) -> Response {
    let Some(guard) = response.extensions_mut().remove::<UntilSent>() else {
        return response;
    };
    response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            let _guard = guard.clone();
            frame.map_data(|data| Bytes::from_owner(GuardedBytes { data, _guard }))
        }))
    })
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt, Full};
    use tokio::net::TcpListener;
    use tokio::sync::Semaphore;
    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::transport::Endpoint;
    use tower::ServiceExt as _;

    use super::{Arc, Body, Bytes, Response, UntilSent};

    #[tokio::test]
    async fn a_guard_is_held_until_its_response_is_read_or_dropped() {
        let permits = Arc::new(Semaphore::new(1));
        let of_service = Arc::clone(&permits);
        let service = tower::service_fn(move |_: http::Request<Body>| {
            let permit = Arc::clone(&of_service).try_acquire_owned().unwrap();
            let data = Full::new(Bytes::from(vec![0_u8; 1 << 20]));
            let mut response = Response::new(Body::new(data));
            response.extensions_mut().insert(UntilSent::new(permit));
            std::future::ready(Ok::<_, !>(response))
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let server =
            crate::grpc_server().serve_with_incoming(service, TcpListenerStream::new(listener));
        let client = async {
            let endpoint = Endpoint::from_shared(url).unwrap();
            let endpoint = endpoint.initial_stream_window_size(64_u32 << 10);
            let channel = endpoint.connect().await.unwrap();
            for reads_all in [true, false] {
                let request = http::Request::new(Body::empty());
                let response = channel.clone().oneshot(request).await.unwrap();
                let mut body = response.into_body();
                BodyExt::frame(&mut body).await.unwrap().unwrap();
                assert_eq!(permits.available_permits(), 0);
                if reads_all {
                    BodyExt::collect(body).await.unwrap();
                } else {
                    drop(body);
                }
                drop(permits.acquire().await.unwrap());
            }
        };
        tokio::select! {
            ended = server => panic!("the server has ended: {ended:?}"),
            () = client => {}
        }
    }
}
