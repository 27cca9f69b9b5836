//! The responses that the proxy makes itself.

use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue, LOCATION, WWW_AUTHENTICATE};
use http::{Response, StatusCode};

/// Why the proxy refuses a request, or cannot serve it: the status, and a sentence for the client.
pub type RequestError = (StatusCode, &'static str);

pub const MALFORMED: RequestError = (
    StatusCode::BAD_REQUEST,
    "the host name or the path is invalid",
);

pub fn error((status, why): RequestError) -> Response<String> {
    let mut response = text(status, format!("{status}: {why}\n"));
    if status == StatusCode::UNAUTHORIZED {
        let challenge = HeaderValue::from_static(r#"Basic realm="restricted", charset="UTF-8""#);
        response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
    }
    response
}

/// Redirects to `address`, which has no scheme.
pub fn redirect(address: &str) -> Result<Response<String>, RequestError> {
    let location = HeaderValue::try_from(format!("https://{address}")).map_err(|_| MALFORMED)?;
    let mut response = text(
        StatusCode::PERMANENT_REDIRECT,
        format!("see https://{address}\n"),
    );
    response.headers_mut().insert(LOCATION, location);
    Ok(response)
}

/// Tells a load balancer whether to send clients here.
pub fn health(is_ready: bool) -> Result<Response<String>, RequestError> {
    if !is_ready {
        let why = "this node has not received its certificates from a manager";
        return Err((StatusCode::SERVICE_UNAVAILABLE, why));
    }
    let mut response = text(StatusCode::OK, "OK\n".to_owned());
    response
        .headers_mut()
        .insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}

pub fn text(status: StatusCode, text: String) -> Response<String> {
    let mut response = Response::new(text);
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response
}
