//! Why a request has failed, whether to repeat it, and what the user can do. No I/O.

use std::{fmt, io};

use swarm_proto::errors::chain;

use crate::xml::{self, text};

/// Maximum number of characters that are kept of a server's message.
const MESSAGE_MAX: usize = 300;

#[derive(Default)]
struct Body {
    code: String,
    message: Option<String>,
    region: Option<String>,
}

#[derive(Debug)]
pub(crate) enum Failure {
    /// No complete response has arrived.
    Transport(String),
    /// No trusted CA has issued the server's certificate.
    Untrusted(String),
    /// The server has responded with an error.
    Refused {
        status: u16,
        code: String,
        message: String,
        /// The bucket's region, if the server names it.
        region: Option<String>,
    },
    /// The response is not one of S3.
    Invalid(String),
}

impl From<reqwest::Error> for Failure {
    fn from(error: reqwest::Error) -> Self {
        // The URL has a signature, with which a reader of the log could repeat the request.
        let error = error.without_url();
        if swarm_tls::cause_of(&error).is_some_and(swarm_tls::is_untrusted) {
            Self::Untrusted(chain(&error))
        } else {
            Self::Transport(chain(&error))
        }
    }
}

impl Failure {
    /// Reads an error response. `region` is its header `x-amz-bucket-region`.
    pub fn of_response(status: u16, region: Option<String>, body: &str) -> Self {
        let body = parse(body).unwrap_or_default();
        let short = |text: &str| String::from_iter(text.trim().chars().take(MESSAGE_MAX));
        Self::Refused {
            status,
            code: short(&body.code),
            message: short(&body.message.unwrap_or_default()),
            region: region.or(body.region).map(|region| short(&region)),
        }
    }

    /// Returns the error in a response with the status 200, which S3 sends before a long operation
    /// has ended.
    pub fn in_success(body: &str) -> Option<Self> {
        parse(body).map(|_| Self::of_response(200, None, body))
    }

    /// Whether the same request may succeed later.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Transport(_) | Self::Untrusted(_) => true,
            Self::Invalid(_) => false,
            Self::Refused { .. } if self.kind() == io::ErrorKind::QuotaExceeded => false,
            Self::Refused { status, code, .. } => {
                matches!(status, 408 | 429 | 500 | 502..=504)
                    || matches!(
                        code.as_str(),
                        "InternalError"
                            | "SlowDown"
                            | "RequestTimeout"
                            | "OperationAborted"
                            | "BadDigest"
                    )
            }
        }
    }

    /// Returns the bucket's region, if the request has failed because it was signed for another.
    pub fn other_region(&self) -> Option<&str> {
        match self {
            Self::Refused {
                status: 301 | 307 | 400,
                region,
                ..
            } => region.as_deref(),
            _ => None,
        }
    }

    /// Whether a retention rule of the bucket forbids deleting or replacing the object.
    fn is_locked(&self) -> bool {
        let Self::Refused { code, message, .. } = self else {
            return false;
        };
        let words = format!("{code} {message}").to_lowercase().replace(' ', "");
        let signs = ["objectlocked", "worm", "immutable", "retentionpolicy"];
        signs.iter().any(|it| words.contains(it))
    }

    fn kind(&self) -> io::ErrorKind {
        let Self::Refused {
            status,
            code,
            message,
            ..
        } = self
        else {
            return match self {
                Self::Transport(_) | Self::Untrusted(_) => io::ErrorKind::HostUnreachable,
                _ => io::ErrorKind::Other,
            };
        };
        // Amazon's buckets have no size limit, so each other provider has its own code.
        let words = format!("{code} {message}").to_lowercase().replace(' ', "");
        let is_full = ["quota", "storagefull", "capexceeded"]
            .iter()
            .any(|it| words.contains(it));
        match status {
            _ if is_full || *status == 507 => io::ErrorKind::QuotaExceeded,
            _ if self.is_locked() => io::ErrorKind::PermissionDenied,
            401 | 403 | 405 => io::ErrorKind::PermissionDenied,
            404 => io::ErrorKind::NotFound,
            _ => io::ErrorKind::Other,
        }
    }

    fn remedy(&self) -> Option<String> {
        let (status, code, region) = match self {
            Self::Refused {
                status,
                code,
                region,
                ..
            } => (*status, code.as_str(), region),
            Self::Untrusted(_) => {
                return Some(
                    "install ca-certificates, or name the server's CA with AWS_CA_BUNDLE".into(),
                );
            }
            _ => return Some("check the endpoint and the network".into()),
        };
        let remedy = match (code, status, region) {
            _ if self.kind() == io::ErrorKind::QuotaExceeded => {
                "the bucket is full: raise its quota, or keep fewer backups"
            }
            _ if self.is_locked() => "a retention rule of the bucket protects the object",
            ("InvalidAccessKeyId" | "SignatureDoesNotMatch", ..) => {
                "check the access key and its secret"
            }
            ("ExpiredToken" | "InvalidToken", ..) => "use credentials that have not expired",
            ("RequestTimeTooSkewed", ..) => "synchronise this host's clock",
            ("NoSuchBucket", ..) => "create the bucket, or check its name",
            ("InvalidObjectState", ..) => "restore the object from its archive storage class first",
            (_, 301 | 307 | 400, Some(region)) => {
                return Some(format!("add region={region} to the URL"));
            }
            (_, 300..400, _) | ("", ..404, _) => "check the endpoint and the region",
            (_, 401 | 403, _) => {
                "check the credentials, their permissions, the bucket's quota and this host's clock"
            }
            (_, 412, _) => "the object was replaced while it was read; try again",
            (_, 500.., _) => "check the server, and whether it has free space",
            _ => return None,
        };
        Some(remedy.to_owned())
    }
}

fn parse(body: &str) -> Option<Body> {
    // Most bodies are listings, which need not be parsed twice.
    let body = Some(body).filter(|it| it.contains("Error"))?;
    let read = xml::read(body, |root| {
        let error = root
            .descendants()
            .find(|it| it.tag_name().name() == "Error")?;
        let field = |name| text(error, name).map(str::to_owned);
        Some(Body {
            code: field("Code")?,
            message: field("Message"),
            region: field("Region"),
        })
    });
    read.ok().flatten()
}

impl fmt::Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Transport(why) | Self::Untrusted(why) => {
                write!(formatter, "no response from the S3 server: {why}")?
            }
            Self::Invalid(why) => {
                write!(formatter, "the response is not one of an S3 server: {why}")?
            }
            Self::Refused { status, code, .. } if code.is_empty() => {
                write!(formatter, "the S3 server responded with status {status}")?;
            }
            Self::Refused { code, message, .. } => {
                write!(formatter, "the S3 server responded with {code} ({message})")?;
            }
        }
        match self.remedy() {
            Some(remedy) => write!(formatter, "; {remedy}"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Failure {}

impl From<Failure> for io::Error {
    fn from(failure: Failure) -> Self {
        Self::new(failure.kind(), failure)
    }
}

/// Returns the server's error code, if `error` was converted from its refusal.
pub(crate) fn code_of(error: &io::Error) -> Option<&str> {
    match error.get_ref()?.downcast_ref()? {
        Failure::Refused { code, .. } => Some(code),
        Failure::Transport(_) | Failure::Untrusted(_) | Failure::Invalid(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_error_has_its_remedy_and_only_passing_ones_are_repeated() {
        for (status, code, is_transient, remedy) in [
            (403, "SignatureDoesNotMatch", false, "check the access key"),
            (403, "QuotaExceeded", false, "the bucket is full"),
            (
                400,
                "XMinioAdminBucketQuotaExceeded",
                false,
                "the bucket is full",
            ),
            (507, "XMinioStorageFull", false, "the bucket is full"),
            (
                400,
                "AuthorizationQueryParametersError",
                false,
                "region=eu-west-1",
            ),
            (404, "NoSuchBucket", false, "create the bucket"),
            (400, "RequestTimeout", true, "RequestTimeout"),
            (503, "SlowDown", true, "check the server"),
        ] {
            let body = format!(
                "<?xml version=\"1.0\"?>\n<Error><Code>{code}</Code><Message>a &amp; b</Message><Region>eu-west-1</Region><RequestId>1</RequestId></Error>"
            );
            let failure = Failure::of_response(status, None, &body);
            assert_eq!(failure.is_transient(), is_transient, "{code}");
            let text = io::Error::from(failure).to_string();
            assert!(text.contains(remedy) && text.contains("a & b"), "{text}");
        }
    }
}
