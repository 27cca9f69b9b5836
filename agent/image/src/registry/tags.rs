//! Lists the tags of a repository.

use reqwest::header::LINK;
use reqwest::{Method, Response, Url};
use serde::Deserialize;

use super::error::{RegistryError, read};
use super::transport::Request;
use super::{MANIFEST_MAX, Repository};
use crate::config::null_is_default;

/// Maximum number of tags in a repository's list.
const TAGS_MAX: usize = 100_000;
/// Maximum number of pages of that list.
const PAGES_MAX: usize = 2000;

#[derive(Deserialize)]
struct Page {
    #[serde(default, deserialize_with = "null_is_default")]
    tags: Vec<String>,
}

impl Repository<'_> {
    /// Returns all tags, in the registry's order. They are not validated.
    pub async fn tags(&self) -> Result<Vec<String>, RegistryError> {
        let (mut url, mut tags) = (self.url("tags", "list")?, Vec::new());
        for _ in 0..PAGES_MAX {
            let request = Request::new(Method::GET, url);
            let fetch = || async {
                let response = self.send(&request).await?;
                let next = next_page(&response);
                Ok((read(response, MANIFEST_MAX).await?, next))
            };
            let timeout = self.registries.limits.registry_timeout;
            let (body, next) = self.retrying(timeout, fetch).await?;
            let page: Page = serde_json::from_slice(&body)
                .map_err(|err| RegistryError::Unusable(format!("invalid list of tags: {err}")))?;
            tags.extend(page.tags);
            match next {
                _ if tags.len() > TAGS_MAX => break,
                Some(next) => url = next,
                None => return Ok(tags),
            }
        }
        Err(RegistryError::Unusable(format!(
            "the list of tags exceeds {TAGS_MAX} tags or {PAGES_MAX} pages: pull each tag by name"
        )))
    }
}

/// Returns the URL in a header such as `Link: </v2/a/tags/list?last=b>; rel="next"`.
fn next_page(response: &Response) -> Option<Url> {
    let headers = response.headers().get_all(LINK).iter();
    let links = headers.filter_map(|value| value.to_str().ok());
    let mut links = links
        .flat_map(|value| value.split('<'))
        .filter_map(|it| it.split_once('>'));
    let (target, _) = links.find(|(_, parameters)| parameters.contains("next"))?;
    response.url().join(target).ok()
}
