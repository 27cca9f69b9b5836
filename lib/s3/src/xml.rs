//! Reads XML. No I/O.
//!
//! Like Amazon's clients, this finds elements by their local names, and ignores namespaces, unknown
//! elements and the name of the root. Servers differ in all of these.

use roxmltree::{Document, Node};

/// Passes the root element to `read`.
pub(crate) fn read<T>(
    body: &str,
    read: impl FnOnce(Node<'_, '_>) -> T,
) -> Result<T, roxmltree::Error> {
    // A server sends spaces to keep the connection open during a long operation.
    let document = Document::parse(body.trim_start_matches('\u{feff}').trim())?;
    Ok(read(document.root_element()))
}

pub(crate) fn children<'a, 'b>(
    parent: Node<'a, 'b>,
    name: &str,
) -> impl Iterator<Item = Node<'a, 'b>> {
    parent
        .children()
        .filter(move |it| it.tag_name().name() == name)
}

/// Returns the text of a child element, unless it is empty.
pub(crate) fn text<'a>(parent: Node<'a, '_>, name: &str) -> Option<&'a str> {
    let found = children(parent, name).next()?.text();
    found.filter(|it| !it.trim().is_empty())
}
