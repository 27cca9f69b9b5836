//! `Debug` implementations that redact secret data, because `Debug` output ends up in logs.

use std::fmt;

use crate::v1::{
    AcmeAccount, AcmeOrder, ExternalAccount, FileSpec, GetTaskFileResponse, HeartbeatUrl,
    HostCertificate, IssuedCertificate, RouteUsers, S3Credentials, Webhook,
};

/// Implements `Debug` with only the given field, for messages that hold a private key.
macro_rules! show_only {
    ($($Message:ident.$field:ident),*) => {$(
        impl fmt::Debug for $Message {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_struct(stringify!($Message))
                    .field(stringify!($field), &self.$field)
                    .finish_non_exhaustive()
            }
        }
    )*};
}

show_only!(
    AcmeAccount.directory,
    AcmeOrder.url,
    ExternalAccount.kid,
    HeartbeatUrl.every,
    Webhook.name,
    HostCertificate.host,
    IssuedCertificate.not_after,
    RouteUsers.secret,
    S3Credentials.access_key_id
);

impl fmt::Debug for FileSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileSpec")
            .field("annotations", &self.annotations)
            .field("data", &format_args!("{} bytes", self.data.len()))
            .field("template_driver", &self.template_driver)
            .finish()
    }
}

impl fmt::Debug for GetTaskFileResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.data.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{Object, Secret};

    #[test]
    fn data_is_not_shown() {
        let data = bytes::Bytes::from_static(b"hunter2");
        let secret = Secret {
            spec: Some(FileSpec {
                data: data.clone(),
                ..FileSpec::default()
            }),
            ..Secret::default()
        };
        let shown = format!(
            "{:?} {:?}",
            Object::from(secret),
            GetTaskFileResponse { data }
        );
        assert!(
            shown.contains("7 bytes") && !shown.contains("hunter2"),
            "{shown}"
        );
        assert!(!shown.contains("104, 117"), "{shown}");
    }
}
