//! Resolves the user and groups of a container process from the image's /etc/passwd and /etc/group.
//! Does no I/O.

use serde::{Deserialize, Serialize};

/// The highest UID or GID that Docker accepts. The limit also rules out 2³² - 1, which `setresuid`
/// and `chown` treat as "leave the ID unchanged".
const MAX_ID: u32 = i32::MAX as u32;

/// User and groups as named by the task or the image; resolved inside the root file system.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct UserSpec {
    /// The user: "", "name", "1000", "name:group" or "1000:1000".
    pub user: String,
    /// Supplementary groups, as names or numbers.
    pub groups: Vec<String>,
}

/// Numeric identity of a process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Credentials {
    pub uid: u32,
    pub gid: u32,
    /// All groups in ascending order, including `gid`.
    pub groups: Vec<u32>,
    pub home: String,
}

impl Credentials {
    /// Returns the credentials as the `process.user` of an OCI spec.
    pub fn to_oci(&self) -> oci_spec::runtime::User {
        let mut user = oci_spec::runtime::User::default();
        user.set_uid(self.uid)
            .set_gid(self.gid)
            .set_additional_gids(Some(self.groups.clone()));
        user
    }
}

/// A line of /etc/passwd: name:password:uid:gid:comment:home:shell.
struct User<'a>(Vec<&'a str>);

/// A line of /etc/group: name:password:gid:members.
struct Group<'a>(Vec<&'a str>);

/// Splits the text of /etc/passwd or /etc/group into entries. Skips lines without a name or with
/// too few fields; `numbers` is the minimum field count.
fn entries(table: &str, numbers: usize) -> impl Iterator<Item = Vec<&str>> {
    let lines = table.lines().map(|line| line.trim().split(':').collect());
    lines.filter(move |fields: &Vec<&str>| !fields[0].is_empty() && fields.len() >= numbers)
}

impl User<'_> {
    fn home(&self) -> &str {
        let home = self.0.get(5).copied().unwrap_or_default();
        if home.is_empty() { "/" } else { home }
    }
}

impl Group<'_> {
    fn has(&self, user: &str) -> bool {
        let members = self.0.get(3).copied().unwrap_or_default();
        members.split(',').any(|member| member == user)
    }
}

fn id(text: &str) -> Option<u32> {
    text.parse().ok().filter(|id| *id <= MAX_ID)
}

/// Returns whether `text` is an integer, even one that is too large for a UID or GID.
fn is_number(text: &str) -> bool {
    text.parse::<i128>().is_ok()
}

/// A user or a group that the image cannot resolve, as it was requested.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UserError {
    #[error("user {0} is out of range: expected 0 to {MAX_ID}")]
    UserOutOfRange(String),
    #[error("unable to find user {0}: no matching entries in passwd file")]
    NoSuchUser(String),
    #[error("user {0:?} has no valid ID in the image's /etc/passwd")]
    InvalidUser(String),
    #[error("group {0} is out of range: expected 0 to {MAX_ID}")]
    GroupOutOfRange(String),
    #[error("group {0:?} is not in the image's /etc/group")]
    NoSuchGroup(String),
    #[error("group {0:?} has no valid ID in the image's /etc/group")]
    InvalidGroup(String),
}

/// Resolves "user[:group]" as Docker does. Each part is a name or a number, and a number need not
/// exist in /etc/passwd or /etc/group. Without a group, the user gets its primary group and all
/// groups that list it as a member.
pub(crate) fn resolve_user(
    wanted: &UserSpec,
    passwd: &str,
    group: &str,
) -> Result<Credentials, UserError> {
    let mut words = wanted.user.split(':');
    let user = words.next().filter(|user| !user.is_empty()).unwrap_or("0");
    let own_group = words.next().filter(|group| !group.is_empty());
    let uid = id(user);
    if uid.is_none() && is_number(user) {
        return Err(UserError::UserOutOfRange(user.to_owned()));
    }
    // Look up a numeric user by UID only, even if an entry has that number as its name.
    let entry = entries(passwd, 4).map(User).find(|entry| match uid {
        Some(_) => id(entry.0[2]) == uid,
        None => entry.0[0] == user,
    });
    let number = |field: &str| id(field).ok_or_else(|| UserError::InvalidUser(user.to_owned()));
    let mut identity = match (&entry, uid) {
        (Some(entry), _) => Credentials {
            uid: number(entry.0[2])?,
            gid: number(entry.0[3])?,
            home: entry.home().to_owned(),
            ..Credentials::default()
        },
        (None, Some(uid)) => Credentials {
            uid,
            home: "/".to_owned(),
            ..Credentials::default()
        },
        (None, None) => {
            return Err(UserError::NoSuchUser(user.to_owned()));
        }
    };
    let groups: Vec<Group<'_>> = entries(group, 3).map(Group).collect();
    let find = |wanted: &str| -> Result<u32, UserError> {
        if let Some(gid) = id(wanted) {
            return Ok(gid);
        }
        if is_number(wanted) {
            return Err(UserError::GroupOutOfRange(wanted.to_owned()));
        }
        let listed = groups.iter().find(|group| group.0[0] == wanted);
        let listed = listed.ok_or_else(|| UserError::NoSuchGroup(wanted.to_owned()))?;
        id(listed.0[2]).ok_or_else(|| UserError::InvalidGroup(wanted.to_owned()))
    };
    match (own_group, &entry) {
        (Some(group), _) => identity.gid = find(group)?,
        (None, Some(entry)) => {
            let listing = groups.iter().filter(|group| group.has(entry.0[0]));
            identity.groups = listing.filter_map(|group| id(group.0[2])).collect();
        }
        (None, None) => {}
    }
    for group in &wanted.groups {
        identity.groups.push(find(group)?);
    }
    identity.groups.push(identity.gid);
    identity.groups.sort_unstable();
    identity.groups.dedup();
    Ok(identity)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str = "root:x:0:0:r:/root:/bin/sh\nweb:x:100:101:w:/srv:/bin/sh\n\n\
        short:x:7:8\n  spaces:x:9:9::/s:/bin/sh  \r\n1234:x:5:5::/five:/bin/sh\nbroken\n\
        bad:x:zero:0::/:/bin/sh\nhuge:x:4294967295:0::/:/bin/sh\nsame:x:100:300::/same:/bin/sh\n";
    const GROUP: &str = "root:x:0:root\nweb:x:101:\nmore:x:200:root,web\nother:x:300:\nfew:x:400\n\
        same:x:500:same\nbad:x:many:\n99:x:600:\n";

    fn find(user: &str, groups: &[&str]) -> Result<Credentials, UserError> {
        let wanted = UserSpec {
            user: user.into(),
            groups: groups.iter().map(|&group| group.to_owned()).collect(),
        };
        resolve_user(&wanted, PASSWD, GROUP)
    }

    #[test]
    fn users_and_groups_are_found_by_name_and_number() {
        for (user, more, uid, gid, groups, home) in [
            ("", &[][..], 0, 0, &[0, 200][..], "/root"),
            ("0", &[], 0, 0, &[0, 200], "/root"),
            ("root:root", &[], 0, 0, &[0], "/root"),
            (":300", &[], 0, 300, &[300], "/root"),
            ("web", &[], 100, 101, &[101, 200], "/srv"),
            ("web:", &[], 100, 101, &[101, 200], "/srv"),
            // The first entry with a given UID wins.
            ("100", &[], 100, 101, &[101, 200], "/srv"),
            ("same", &[], 100, 300, &[300, 500], "/same"),
            ("web:other", &[], 100, 300, &[300], "/srv"),
            ("web:few", &[], 100, 400, &[400], "/srv"),
            ("100:300", &[], 100, 300, &[300], "/srv"),
            ("1234:1234", &[], 1234, 1234, &[1234], "/"),
            // A number is an ID, even if a user has that name.
            ("1234", &[], 1234, 0, &[0], "/"),
            ("77", &["99"], 77, 0, &[0, 99], "/"),
            ("77:88", &["more", "9", "88"], 77, 88, &[9, 88, 200], "/"),
            ("short", &[], 7, 8, &[8], "/"),
            ("spaces", &[], 9, 9, &[9], "/s"),
        ] {
            let expected = Credentials {
                uid,
                gid,
                groups: groups.to_vec(),
                home: home.into(),
            };
            assert_eq!(find(user, more), Ok(expected), "{user:?} {more:?}");
        }
    }

    #[test]
    fn an_invalid_user_or_group_never_resolves_to_root() {
        for (user, more, word) in [
            ("nobody", &[][..], "nobody"),
            ("web:none", &[], "none"),
            ("web", &["none"], "none"),
            ("bad", &[], "no valid ID"),
            ("huge", &[], "no valid ID"),
            ("web:bad", &[], "no valid ID"),
            ("broken", &[], "broken"),
            // The kernel would treat this ID as "leave unchanged".
            ("4294967295", &[], "out of range"),
            ("-1", &[], "out of range"),
            ("1:4294967295", &[], "out of range"),
            ("1", &["4294967295"], "out of range"),
            ("99999999999999999999", &[], "out of range"),
        ] {
            let refused = find(user, more).unwrap_err().to_string();
            assert!(refused.contains(word), "{user:?} {more:?}: {refused}");
        }
    }

    #[test]
    fn an_image_needs_no_passwd_or_group_file() {
        let root = resolve_user(&UserSpec::default(), "", "").unwrap();
        assert_eq!((root.uid, root.gid, root.groups), (0, 0, vec![0]));
    }
}
