//! The client's side of paged lists. These are macros because the generated requests and responses
//! have the same field names, but no common trait.

/// Maximum number of objects per page. A page also ends at the message size limit.
pub const PAGE_SIZE: u32 = 5_000;

/// Calls a gRPC client's list method for each page. The future yields all pages, or the first error.
#[macro_export]
macro_rules! all_pages {
    ($client:expr, $method:ident, $request:expr) => {{
        let (mut client, mut request, mut pages) = ($client, $request, Vec::new());
        async move {
            loop {
                let page = client.$method(request.clone()).await?.into_inner();
                request.page_token.clone_from(&page.next_page_token);
                pages.push(page);
                if request.page_token.is_empty() {
                    return Ok::<_, tonic::Status>(pages);
                }
            }
        }
    }};
}

/// Defines methods that return complete lists, in a type whose `control()` is a Control API client.
/// Each is named after the response's field that has the objects.
#[macro_export]
macro_rules! list_methods {
    ($error:ty; $($name:ident: $method:ident($request:ident) -> $object:ident;)*) => {$(
        #[doc = concat!("Lists all `", stringify!($name), "` that match the request.")]
        ///
        /// # Errors
        /// Fails if the node is not a manager or a filter is invalid.
        pub async fn $name(
            &self,
            mut request: $crate::v1::$request,
        ) -> std::result::Result<Vec<$crate::v1::$object>, $error> {
            request.page_size = $crate::paging::PAGE_SIZE;
            let pages = $crate::all_pages!(self.control(), $method, request).await?;
            Ok(pages.into_iter().flat_map(|page| page.$name).collect())
        }
    )*};
}
