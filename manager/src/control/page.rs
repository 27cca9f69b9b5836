//! Pagination for lists that do not fit into one message.
//!
//! A page holds objects in ID order, and its token is its last ID. The server keeps no state
//! between pages, so any manager can serve the next page. An object that exists throughout is
//! listed exactly once, regardless of concurrent creations and removals.

use prost::Message;
use swarm_proto::defaults::MESSAGE_MAX;
use tonic::Status;

/// Maximum encoded size of a page, unless a single object is larger.
const PAGE_BYTES: usize = 512 << 10;

/// The pagination parameters of a list request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Page<'a> {
    /// Maximum number of objects per page; 0 means that all objects are returned in one message.
    size: usize,
    after: &'a str,
}

impl<'a> Page<'a> {
    /// Validates the pagination fields of a request.
    pub(super) fn of(size: u32, token: &'a str) -> Result<Self, Status> {
        if size == 0 && !token.is_empty() {
            return Err(Status::invalid_argument(
                "page_token requires page_size, the maximum number of objects per page",
            ));
        }
        Ok(Self {
            size: size as usize,
            after: token,
        })
    }

    /// Returns the ID after which the page begins.
    pub(super) fn after(&self) -> &'a str {
        self.after
    }

    /// Takes one page from `objects`, which must follow [`Page::after`] in ID order. Also returns
    /// the token of the next page, which is empty after the last page.
    ///
    /// # Errors
    /// Fails if an unpaginated list does not fit into one message.
    pub(super) fn take<T: Message>(
        &self,
        objects: impl Iterator<Item = T>,
        id: impl Fn(&T) -> &str,
    ) -> Result<(Vec<T>, String), Status> {
        let mut page: Vec<T> = Vec::new();
        let mut bytes = 0;
        for object in objects {
            bytes += object.encoded_len();
            if self.size == 0 {
                // Fail early, before all objects are copied.
                if bytes > MESSAGE_MAX {
                    return Err(super::too_large(bytes));
                }
                page.push(object);
                continue;
            }
            if let Some(last) = page.last()
                && (page.len() == self.size || bytes > PAGE_BYTES)
            {
                let token = id(last).to_owned();
                return Ok((page, token));
            }
            page.push(object);
        }
        Ok((page, String::new()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use swarm_proto::v1::{Node, NodeDescription};

    use super::*;

    fn node(id: &str) -> Node {
        Node {
            id: id.to_owned(),
            ..Node::default()
        }
    }

    #[test]
    fn a_token_without_a_size_is_refused() {
        assert!(Page::of(0, "").is_ok());
        assert!(Page::of(1, "x").is_ok());
        assert!(Page::of(0, "x").is_err());
    }

    #[test]
    fn a_list_that_does_not_fit_is_refused_before_all_of_it_is_copied() {
        let mut copied = 0;
        let many = (0..1_000_000).map(|at| {
            copied += 1;
            node(&format!("{at:01000}"))
        });
        let error = Page::of(0, "").unwrap().take(many, |node| &node.id);
        assert!(error.unwrap_err().message().contains("page_size"));
        assert!(copied < MESSAGE_MAX / 1000 + 1, "{copied}");
    }

    #[test]
    fn a_large_object_has_a_page_of_its_own() {
        let described = NodeDescription {
            hostname: "x".repeat(PAGE_BYTES + 1),
            ..NodeDescription::default()
        };
        let large = Node {
            description: Some(described),
            ..node("b")
        };
        let all = [node("a"), large, node("c")];
        let mut token = String::new();
        let mut pages = Vec::new();
        loop {
            let page = Page::of(10, &token).unwrap();
            let rest = all
                .iter()
                .filter(|node| node.id.as_str() > page.after())
                .cloned();
            let (objects, next) = page.take(rest, |node| &node.id).unwrap();
            pages.push(objects.len());
            if next.is_empty() {
                break;
            }
            token = next;
        }
        assert_eq!(pages, [1, 1, 1]);
    }

    proptest! {
        #[test]
        fn stable_objects_are_listed_once_despite_concurrent_changes(
            stays in prop::collection::btree_set("[a-z]{2}", 0..40),
            comes_and_goes in prop::collection::vec(prop::collection::btree_set("[a-z]{2}", 0..40), 1..8),
            size in 1..10_u32,
        ) {
            let mut token = String::new();
            let mut seen = Vec::new();
            for passing in comes_and_goes.iter().cycle() {
                let page = Page::of(size, &token).unwrap();
                let now: std::collections::BTreeSet<_> = stays.union(passing).collect();
                let rest = now.into_iter().filter(|id| id.as_str() > page.after()).map(|id| node(id));
                let (objects, next) = page.take(rest, |node| &node.id).unwrap();
                prop_assert!(objects.len() <= size as usize);
                prop_assert!(next.is_empty() || !objects.is_empty());
                seen.extend(objects.into_iter().map(|node| node.id));
                if next.is_empty() {
                    break;
                }
                token = next;
            }
            prop_assert!(seen.is_sorted_by(|a, b| a < b), "{seen:?}");
            seen.retain(|id| stays.contains(id));
            prop_assert_eq!(seen, stays.into_iter().collect::<Vec<_>>());
        }
    }
}
