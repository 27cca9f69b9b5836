//! `docker secret` and `docker config`.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use swarm_proto::v1::{
    Annotations, CreateFileRequest, FileSpec, Filters as Common, GetFileRequest, ListFilesRequest,
    Meta, RemoveFileRequest, UpdateFileRequest,
};

use super::read::reject_if_set;
use super::write;
use crate::fields::Fields;
use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult, empty, json, ok};

/// The request body for a secret or a config.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Given {
    name: String,
    labels: BTreeMap<String, String>,
    data: String,
    driver: Value,
    templating: Option<Templating>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Templating {
    name: String,
}

fn to_json(id: &str, meta: Option<&Meta>, spec: Option<FileSpec>) -> Value {
    let spec = spec.unwrap_or_default();
    let annotations = spec.annotations.unwrap_or_default();
    let templating =
        (!spec.template_driver.is_empty()).then(|| json!({"Name": spec.template_driver}));
    let fields = Fields::new()
        .put("Name", annotations.name)
        .put("Labels", json!(annotations.labels))
        .some("Data", BASE64_STANDARD.encode(&spec.data))
        .maybe("Templating", templating);
    write::head(id, meta).put("Spec", fields).into()
}

async fn spec(req: &mut ApiRequest) -> Result<FileSpec, ApiError> {
    let given: Given = req.json().await?;
    reject_if_set("a secret driver", &given.driver)?;
    let data = BASE64_STANDARD.decode(&given.data);
    let data = data.map_err(|error| ApiError::bad_request(format!("invalid Data: {error}")))?;
    Ok(FileSpec {
        annotations: Some(Annotations {
            name: given.name,
            labels: given.labels,
        }),
        data: data.into(),
        template_driver: given.templating.unwrap_or_default().name,
    })
}

macro_rules! nouns {
    ($($(#[$doc:meta])* $noun:ident: $many:ident, $list:ident, $get:ident, $create:ident, $update:ident, $remove:ident;)*) => {$(
        $(#[$doc])*
        pub mod $noun {
            use super::*;

            /// `ls`
            pub async fn list(req: ApiRequest) -> ApiResult {
                let filters = req.filters()?;
                filters.only(&["id", "label", "name", "names"])?;
                let mut names = filters.owned("name");
                names.extend(filters.owned("names"));
                let mut request = ListFilesRequest {
                    filters: Some(Common {
                        ids: filters.owned("id"),
                        names,
                        labels: filters.owned("label"),
                    }),
                    ..ListFilesRequest::default()
                };
                let mut all: Vec<Value> = Vec::new();
                loop {
                    let page = req.api.control().$list(request.clone()).await?.into_inner();
                    let found = page.$many.into_iter();
                    all.extend(found.map(|one| to_json(&one.id, one.meta.as_ref(), one.spec)));
                    if page.next_page_token.is_empty() {
                        return ok(&all);
                    }
                    request.page_token = page.next_page_token;
                }
            }

            /// `inspect`
            pub async fn inspect(req: ApiRequest) -> ApiResult {
                let request = GetFileRequest {
                    r#ref: req.variable("id").to_owned(),
                };
                let found = req.api.control().$get(request).await?.into_inner();
                ok(&to_json(&found.id, found.meta.as_ref(), found.spec))
            }

            /// `create`
            pub async fn create(mut req: ApiRequest) -> ApiResult {
                let spec = Some(spec(&mut req).await?);
                let made = req.api.control().$create(CreateFileRequest { spec }).await;
                let made = made.map_err(ApiError::from_write_status)?.into_inner();
                Ok(json(StatusCode::CREATED, &json!({"ID": made.id})))
            }

            /// `update`. As in Docker, only labels can change; the `swarm` CLI can also update the
            /// data.
            pub async fn update(mut req: ApiRequest) -> ApiResult {
                let version = req.query.number("version")?.unwrap_or_default();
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
                Ok(empty(StatusCode::NO_CONTENT))
            }
        }
    )*};
}

nouns! {
    /// `docker secret`
    secrets: secrets, list_secrets, get_secret, create_secret, update_secret, remove_secret;
    /// `docker config`
    configs: configs, list_configs, get_config, create_config, update_config, remove_config;
}
