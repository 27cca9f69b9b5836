//! Chooses by majority among the versions of an object that several nodes submit. Pure.

use std::cmp::Reverse;
use std::collections::BTreeSet;

/// One version of an object, and the nodes that submitted it.
pub(super) struct Variant<'a, T> {
    /// The submitted copies, in submission order. Never empty.
    pub(super) items: Vec<T>,
    pub(super) nodes: BTreeSet<&'a str>,
}

impl<T> Variant<'_, T> {
    /// Formats the node names as a list: "h2, h3".
    pub(super) fn holders(&self) -> String {
        Vec::from_iter(self.nodes.iter().copied()).join(", ")
    }
}

/// Groups `(node, item)` pairs into variants of equal items, sorted by number of nodes, highest
/// first. In a tie, the variant that appears earlier in `claims` comes first.
pub(super) fn tally<'a, T>(
    claims: impl IntoIterator<Item = (&'a str, T)>,
    is_same: impl Fn(&T, &T) -> bool,
) -> Vec<Variant<'a, T>> {
    let mut variants: Vec<Variant<'a, T>> = Vec::new();
    for (node, item) in claims {
        let known = variants
            .iter_mut()
            .find(|known| is_same(&known.items[0], &item));
        match known {
            Some(known) => {
                known.items.push(item);
                known.nodes.insert(node);
            }
            None => variants.push(Variant {
                items: vec![item],
                nodes: BTreeSet::from([node]),
            }),
        }
    }
    variants.sort_by_key(|variant| Reverse(variant.nodes.len()));
    variants
}

/// Describes the disagreement on `subject`, if there is more than one variant.
pub(super) fn dispute<T>(
    subject: &str,
    variants: &[Variant<'_, T>],
    describe: impl Fn(&T) -> String,
) -> Option<String> {
    let each = variants
        .iter()
        .map(|variant| format!("{} from {}", describe(&variant.items[0]), variant.holders()));
    match &each.collect::<Vec<_>>()[..] {
        [] | [_] => None,
        [chosen, others @ ..] => Some(format!(
            "{subject}: using {chosen}, not {}",
            others.join(", nor ")
        )),
    }
}
