//! The paths that a server could read in the path of a request. Does no I/O.
//!
//! Servers differ in how often they decode, and in whether they ignore case, empty segments, trailing
//! dots and ";" parameters. Frameworks read "/users.json" as "/users" in another format. An access
//! rule must hold for all of them.

use foldhash::HashMap;
use percent_encoding::percent_decode;

/// The number of times that a path is decoded: by a web server, a framework and an application.
const DECODINGS: usize = 3;
/// What can follow a resource's name: a child, a format, a custom method of a gRPC gateway, an OData key.
const NAME_ENDS: &[u8] = b"/.:(";

/// The simplest forms of one path, each in lower case and with a final slash.
pub struct Readings(Vec<Vec<u8>>);

impl Readings {
    /// Returns `None` if a server could find a ".." segment.
    pub fn of(path: &str) -> Option<Self> {
        let mut readings = vec![simplest(path.as_bytes())?];
        // A parameter or a host can hide a separator that only a later decoding reveals.
        let mut path = path.as_bytes().to_vec();
        for _ in 0..DECODINGS {
            let rest = after_host(&path);
            if let Some(rest) = rest {
                readings.push(simplest(rest)?);
            }
            for path in rest
                .into_iter()
                .chain([&*path])
                .filter(|it| it.contains(&b';'))
            {
                let segments = path.split(|byte| *byte == b'/');
                let bare = segments.filter_map(|it| it.split(|byte| *byte == b';').next());
                readings.push(simplest(&Vec::from_iter(bare).join(&b'/'))?);
            }
            path = percent_decode(&path).collect();
        }
        Some(Self(readings))
    }
}

/// Values by path prefix. The time of a lookup does not depend on their number.
pub struct Prefixes<T> {
    /// The keys have no final slash.
    by_simplest: HashMap<Vec<u8>, Vec<T>>,
    /// The length of the longest key.
    longest: usize,
}

impl<T> Default for Prefixes<T> {
    fn default() -> Self {
        Self {
            by_simplest: HashMap::default(),
            longest: 0,
        }
    }
}

impl<T> Prefixes<T> {
    pub fn insert(&mut self, prefix: &str, value: T) {
        // A prefix with ".." could stand for any path.
        let mut key = simplest(prefix.as_bytes()).unwrap_or_default();
        key.pop();
        self.longest = self.longest.max(key.len());
        self.by_simplest.entry(key).or_default().push(value);
    }

    pub fn is_empty(&self) -> bool {
        self.by_simplest.is_empty()
    }

    /// Returns the values of the prefixes at or below which a server could find the path, once for
    /// each such reading.
    pub fn above<'a>(&'a self, readings: &'a Readings) -> impl Iterator<Item = &'a T> {
        let keys = readings.0.iter().flat_map(move |path| {
            let ends = 0..path.len().min(self.longest + 1);
            let ends = ends.filter(move |end| NAME_ENDS.contains(&path[*end]));
            ends.map(move |end| &path[..end])
        });
        keys.filter_map(move |key| self.by_simplest.get(key))
            .flatten()
    }
}

/// Whether one decoding reveals a ".." segment.
pub fn has_parent_segment(path: &str) -> bool {
    let decoded: std::borrow::Cow<'_, [u8]> = percent_decode(path.as_bytes()).into();
    let mut segments = decoded.split(|byte| matches!(byte, b'/' | b'\\' | b';'));
    segments.any(|segment| segment == b"..")
}

fn is_separator(byte: u8) -> bool {
    matches!(byte, b'/' | b'\\')
}

/// Returns the path that a URL parser finds in "//HOST/PATH".
fn after_host(path: &[u8]) -> Option<&[u8]> {
    let start = path.iter().position(|byte| !is_separator(*byte))?;
    let length = path[start..].iter().position(|byte| is_separator(*byte))?;
    (start >= 2).then(|| &path[start + length..])
}

fn simplest(path: &[u8]) -> Option<Vec<u8>> {
    let mut path = path.to_vec();
    for _ in 0..DECODINGS {
        path = percent_decode(&path).collect();
    }
    let mut simplest = vec![b'/'];
    for segment in path.split(|byte| is_separator(*byte)) {
        let name = segment.split(|byte| b";?#\0".contains(byte)).next()?;
        let name = trim(name, |byte| !byte.is_ascii_graphic());
        if name == b".." {
            return None;
        }
        let is_padding = |byte: &&u8| **byte == b'.' || !byte.is_ascii_graphic();
        let name = &name[..name.len() - name.iter().rev().take_while(is_padding).count()];
        if !name.is_empty() {
            simplest.extend(name.iter().map(u8::to_ascii_lowercase));
            simplest.push(b'/');
        }
    }
    Some(simplest)
}

fn trim(bytes: &[u8], is_ignored: fn(&u8) -> bool) -> &[u8] {
    let rest = &bytes[bytes.iter().take_while(|it| is_ignored(it)).count()..];
    &rest[..rest.len() - rest.iter().rev().take_while(|it| is_ignored(it)).count()]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_admin(path: &str) -> Option<bool> {
        matching(&["/Admin"], path).map(|found| !found.is_empty())
    }

    fn matching<'a>(all: &[&'a str], path: &str) -> Option<Vec<&'a str>> {
        let mut prefixes = Prefixes::default();
        for prefix in all {
            prefixes.insert(prefix, *prefix);
        }
        Some(prefixes.above(&Readings::of(path)?).copied().collect())
    }

    #[test]
    fn nested_prefixes_and_those_that_read_alike_all_match() {
        let all = ["", "/x/..", "/a", "/A", "/a/b", "/a/b/c", "/ab", "/b"];
        assert_eq!(matching(&all, "/a//B/d").unwrap(), all[..5]);
        assert_eq!(matching(&all, "/a/b/c").unwrap(), all[..6]);
        assert_eq!(matching(&all, "/").unwrap(), all[..2]);
    }

    #[test]
    fn every_spelling_of_a_prefix_is_below_it() {
        let spellings = r"/admin /ADMIN/x //admin /./admin /%61dmin /%2561dmin /admin%2fx /%2fadmin
            /\admin /admin;a=b/x /;/admin /;x%2fy/admin /%3bx%5cy/admin /admin. /admin%20 /admin%00.png
            /admin%3f /%09admin /admin%c2%a0 /%2e/admin
            /admin.json /admin.json/ /Admin%2eXML /admin.tar.gz /admin.php/x /admin.json;a
            /admin:batchGet /admin(1) //x/admin /\x/admin ///x:80/admin.json //x%2fy/admin //x/;a%2fb/admin
            /%2fx/admin";
        for path in spellings.split_whitespace() {
            assert_eq!(is_admin(path), Some(true), "{path}");
        }
        for path in [
            "/",
            "/administrator",
            "/x/admin",
            "/x//admin",
            "//x/y/admin",
            "/admins.css",
            "/x.admin",
            "/.admin",
        ] {
            assert_eq!(is_admin(path), Some(false), "{path}");
        }
    }

    #[test]
    fn a_parent_segment_has_no_reading() {
        for path in
            r"/x/../admin /x/%2e%2e/admin /x/%252e./a /x/..;/a /x\..\a /x/..%20/a".split(' ')
        {
            assert_eq!(is_admin(path), None, "{path}");
        }
    }
}
