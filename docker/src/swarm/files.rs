//! `docker secret` and `docker config`.

use http::StatusCode;
use swarm_docker_api::swarm::file::{self, File};
use swarm_docker_api::swarm::meta::Created;
use swarm_proto::v1::{
    CreateFileRequest, FileSpec, Filters as Common, GetFileRequest, ListFilesRequest,
    RemoveFileRequest, UpdateFileRequest,
};

use crate::filters::Filters;
use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult, created, done, empty, ok};

async fn spec(req: &mut ApiRequest) -> Result<FileSpec, ApiError> {
    Ok(req.json::<file::FileSpec>().await?.try_into()?)
}

/// Whether an object matches any of the filters `id`, `name` (prefixes) and `names` (whole names),
/// or none of them is given.
fn is_selected(filters: &Filters, id: &str, name: &str) -> bool {
    let [ids, prefixes, names] = ["id", "name", "names"].map(|key| filters.of(key));
    let name = name.to_lowercase();
    [ids, prefixes, names]
        .iter()
        .all(|values| values.is_empty())
        || ids.iter().any(|prefix| id.starts_with(prefix))
        || prefixes
            .iter()
            .any(|prefix| name.starts_with(&prefix.to_lowercase()))
        || names.iter().any(|whole| name == whole.to_lowercase())
}

macro_rules! nouns {
    ($($(#[$doc:meta])* $noun:ident: $many:ident, $get:ident, $create:ident, $update:ident, $remove:ident;)*) => {$(
        $(#[$doc])*
        pub mod $noun {
            use super::*;

            /// `ls`
            pub async fn list(req: ApiRequest) -> ApiResult {
                let filters = req.filters()?;
                filters.only(&["id", "label", "name", "names"])?;
                let request = ListFilesRequest {
                    filters: Some(Common {
                        labels: filters.owned("label"),
                        ..Common::default()
                    }),
                    ..ListFilesRequest::default()
                };
                let all = req.api.$many(request).await?;
                let selected = all.iter().filter(|one| is_selected(&filters, &one.id, one.name()));
                ok(&selected.map(File::from).collect::<Vec<_>>())
            }

            /// `inspect`
            pub async fn inspect(req: ApiRequest) -> ApiResult {
                let request = GetFileRequest {
                    r#ref: req.variable("id").to_owned(),
                };
                let found = req.api.control().$get(request).await?.into_inner();
                ok(&File::from(&found))
            }

            /// `create`
            pub async fn create(mut req: ApiRequest) -> ApiResult {
                let spec = Some(spec(&mut req).await?);
                let made = req.api.control().$create(CreateFileRequest { spec }).await;
                let made = made.map_err(ApiError::from_write_status)?.into_inner();
                created(&Created { id: made.id })
            }

            /// `update`. As in Docker, only labels can change; the `swarm` CLI can also update the
            /// data.
            pub async fn update(mut req: ApiRequest) -> ApiResult {
                let version = req.query.object_version(stringify!($noun).trim_end_matches('s'))?;
                let spec = spec(&mut req).await?;
                let reference = req.variable("id").to_owned();
                let request = GetFileRequest {
                    r#ref: reference.clone(),
                };
                let old = req.api.control().$get(request).await?.into_inner().spec;
                let old = old.unwrap_or_default();
                if spec.name() != old.name() {
                    return Err(ApiError::bad_request(
                        "rpc error: code = InvalidArgument desc = only updates to Labels are allowed",
                    ));
                }
                let request = UpdateFileRequest {
                    r#ref: reference,
                    version,
                    spec: Some(spec),
                    labels_only: true,
                };
                let changed = req.api.control().$update(request).await;
                changed.map_err(ApiError::from_write_status)?;
                Ok(empty(StatusCode::OK))
            }

            /// `rm`
            pub async fn remove(req: ApiRequest) -> ApiResult {
                let request = RemoveFileRequest {
                    r#ref: req.variable("id").to_owned(),
                };
                let removed = req.api.control().$remove(request).await;
                removed.map_err(ApiError::from_write_status)?;
                done()
            }
        }
    )*};
}

nouns! {
    /// `docker secret`
    secrets: secrets, get_secret, create_secret, update_secret, remove_secret;
    /// `docker config`
    configs: configs, get_config, create_config, update_config, remove_config;
}
