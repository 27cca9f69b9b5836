//! The text form of a link, as stored in `ContainerEndpoint.links`. Pure.

/// A link to another container.
///
/// Clients write "NAME", "NAME:ALIAS" or "/NAME:/PARENT/ALIAS". A link on the default bridge is
/// stored as "ID/NAME:ALIAS".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Link<'a> {
    /// The internal ID of the linked container; empty if the link refers to it only by name.
    pub id: &'a str,
    /// The name of the linked container when the link was created.
    pub name: &'a str,
    /// The name by which the linking container knows it.
    pub alias: &'a str,
}

impl<'a> Link<'a> {
    pub fn parse(text: &'a str) -> Self {
        let (other, alias) = text.split_once(':').unwrap_or((text, text));
        let (id, name) = other.rsplit_once('/').unwrap_or(("", other));
        let alias = alias.rsplit_once('/').map_or(alias, |(_, alias)| alias);
        Self { id, name, alias }
    }

    /// Returns the stored form.
    pub fn text(self) -> String {
        format!("{}/{}:{}", self.id, self.name, self.alias)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_gives_the_name_and_the_alias() {
        for (text, id, alias) in [
            ("db", "", "db"),
            ("db:store", "", "store"),
            ("/db:/web/store", "", "store"),
            ("c1/db:store", "c1", "store"),
        ] {
            let link = Link::parse(text);
            assert_eq!((link.id, link.name, link.alias), (id, "db", alias));
            assert_eq!(Link::parse(&link.text()), link);
        }
    }
}
