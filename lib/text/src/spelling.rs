//! Finds the names that a misspelt one may mean. No I/O.

use strsim::osa_distance;

/// Maximum length in bytes of a name that is compared by edit distance.
const NAME_MAX: usize = 128;
/// Minimum length of an object's name for a guess. Shorter ones are similar to almost anything.
const GUESS_MIN: usize = 3;

/// Returns the known name with the smallest edit distance, if it is close enough to suggest.
pub fn nearest<'k>(name: &str, known: &[&'k str]) -> Option<&'k str> {
    all_nearest(name, known.iter().copied()).into_iter().min()
}

/// Returns the names of objects that `name` may mean, by the first rule that finds any: the name
/// within a stack ("shop_web" for "web"), a typo, or the start of a name.
pub fn similar<'k>(name: &str, known: impl Iterator<Item = &'k str> + Clone) -> Vec<&'k str> {
    let in_stack = format!("_{name}");
    let found: Vec<_> = known
        .clone()
        .filter(|one| one.ends_with(&in_stack))
        .collect();
    if !found.is_empty() || name.len() < GUESS_MIN {
        return found;
    }
    match all_nearest(&name.to_lowercase(), known.clone()) {
        found if found.is_empty() => known.filter(|one| one.starts_with(name)).collect(),
        found => found,
    }
}

/// Returns all known names with the smallest edit distance, if it is close enough to suggest.
pub fn all_nearest<'k>(name: &str, known: impl Iterator<Item = &'k str>) -> Vec<&'k str> {
    let far = 1 + name.len() / 4;
    let known = known.filter(|one| name.len() <= NAME_MAX && one.len().abs_diff(name.len()) <= far);
    let measured: Vec<_> = known.map(|one| (osa_distance(name, one), one)).collect();
    let least = measured.iter().map(|(distance, _)| *distance).min();
    let near = measured
        .into_iter()
        .filter(|(distance, _)| *distance <= far);
    near.filter_map(|(distance, one)| (Some(distance) == least).then_some(one))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stack_prefixes_typos_and_abbreviations_are_recognised() {
        let known = ["api", "blog_db", "h1", "postgres", "shop_db", "web.1"];
        for (name, expected) in [
            ("db", "blog_db shop_db"),
            ("aip", "api"),
            ("API", "api"),
            ("shop-db", "shop_db"),
            ("web.7", "web.1"),
            ("post", "postgres"),
            ("h9", ""),
            ("redis", ""),
            ("", ""),
        ] {
            assert_eq!(similar(name, known.into_iter()).join(" "), expected);
        }
    }
}
