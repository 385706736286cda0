//! Resolves user and group names and IDs with the container's `/etc/passwd` and `/etc/group`.
//!
//! Performs no I/O. The caller reads the files inside the container's root.

/// Maximum bytes read from either file. Real images do not have more accounts than that.
pub const FILE_LENGTH_MAX: u64 = 4 << 20;

/// A resolved user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The UID.
    pub uid: u32,
    /// The GID.
    pub gid: u32,
    /// Supplementary groups, sorted and deduplicated.
    pub groups: Vec<u32>,
    /// The home directory, or `/` if the user is not in the file.
    pub home: String,
}

/// A name that is not defined in the container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UnknownName {
    /// Not in `/etc/passwd`, and not a number.
    User(String),
    /// Not in `/etc/group`, and not a number.
    Group(String),
}

impl std::fmt::Display for UnknownName {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::User(name) => write!(formatter, "user '{name}' is not in the image's /etc/passwd"),
            Self::Group(name) => write!(formatter, "group '{name}' is not in the image's /etc/group"),
        }
    }
}

struct Account<'a> {
    name: &'a str,
    uid: u32,
    gid: u32,
    home: &'a str,
}

fn accounts(passwd: &str) -> impl Iterator<Item = Account<'_>> {
    passwd.lines().filter_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        let _password = fields.next()?;
        let uid = fields.next()?;
        let gid = fields.next()?;
        let _comment = fields.next();
        Some(Account {
            name,
            uid: uid.parse().ok()?,
            gid: gid.parse().ok()?,
            home: fields.next().unwrap_or_default(),
        })
    })
}

/// Iterates over the name, GID and member list of each group.
fn groups(group: &str) -> impl Iterator<Item = (&str, u32, &str)> {
    group.lines().filter_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        let _password = fields.next()?;
        let gid = fields.next()?;
        Some((name, gid.parse().ok()?, fields.next().unwrap_or_default()))
    })
}

fn group_number(wanted: &str, group: &str) -> Result<u32, UnknownName> {
    let number = wanted.parse::<u32>().ok();
    number
        .or_else(|| groups(group).find(|(name, ..)| *name == wanted).map(|(_, gid, _)| gid))
        .ok_or_else(|| UnknownName::Group(wanted.to_string()))
}

/// Resolves a user as runc does. A UID without an account gets group 0 and home `/`.
///
/// **Invariant:** a number is an ID and never a name. Pod Security relies on this, because the container controls both files.
///
/// # Errors
/// Fails if a name is neither known nor numeric.
pub fn resolve(
    (user, user_group): (&str, Option<&str>),
    group_add: &[String],
    adds_memberships: bool,
    passwd: &str,
    group: &str,
) -> Result<Identity, UnknownName> {
    let number = user.parse::<u32>().ok();
    let account = accounts(passwd).find(|account| number.map_or(account.name == user, |uid| account.uid == uid));
    let uid = account.as_ref().map(|account| account.uid).or(number);
    let uid = uid.ok_or_else(|| UnknownName::User(user.to_string()))?;
    let mut supplementary = Vec::new();
    let gid = match user_group {
        Some(wanted) => group_number(wanted, group)?,
        None => account.as_ref().map_or(0, |account| account.gid),
    };
    if adds_memberships {
        let name = account.as_ref().map_or("", |account| account.name);
        let is_member = |members: &str| !name.is_empty() && members.split(',').any(|member| member == name);
        supplementary.extend(
            groups(group)
                .filter(|(.., members)| is_member(members))
                .map(|(_, gid, _)| gid),
        );
    }
    for wanted in group_add {
        supplementary.push(group_number(wanted, group)?);
    }
    // The kernel checks the effective group anyway, but Docker also lists it as a supplementary group.
    supplementary.push(gid);
    supplementary.sort_unstable();
    supplementary.dedup();
    let home = account.map_or("", |account| account.home);
    Ok(Identity {
        uid,
        gid,
        groups: supplementary,
        home: if home.is_empty() {
            "/".to_string()
        } else {
            home.to_string()
        },
    })
}

/// Returns the home directory of a UID, or `/` if it has no account.
#[must_use]
pub fn home_of(uid: u32, passwd: &str) -> String {
    let account = accounts(passwd).find(|account| account.uid == uid);
    match account.map_or("", |account| account.home) {
        "" => "/".to_string(),
        home => home.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str =
        "root:x:0:0:root:/root:/bin/sh\nbroken\nwww:x:33:34:web:/var/www:/bin/false\n1000:x:7:7::/odd:\n";
    const GROUP: &str = "root:x:0:\nwww:x:34:\nlogs:x:50:other,www\n";

    fn identity(user: &str, group: Option<&str>, add: &[&str]) -> Result<Identity, UnknownName> {
        let add: Vec<String> = add.iter().map(|name| (*name).to_string()).collect();
        resolve((user, group), &add, group.is_none(), PASSWD, GROUP)
    }

    #[test]
    fn names_and_numbers_resolve() {
        let www = identity("www", None, &[]).expect("known");
        assert_eq!(
            (www.uid, www.gid, www.groups, www.home.as_str()),
            (33, 34, vec![34, 50], "/var/www")
        );
        let number = identity("33", None, &["logs", "99"]).expect("known by number");
        assert_eq!((number.uid, number.gid, number.groups), (33, 34, vec![34, 50, 99]));
        let unlisted = identity("4242", None, &[]).expect("any number");
        assert_eq!((unlisted.uid, unlisted.gid, unlisted.home.as_str()), (4242, 0, "/"));
        let grouped = identity("www", Some("root"), &[]).expect("known group");
        assert_eq!((grouped.gid, grouped.groups), (0, vec![0]));
    }

    #[test]
    fn memberships_count_only_if_asked_for() {
        let of = |group, adds| resolve(("www", group), &[], adds, PASSWD, GROUP).map(|found| found.groups);
        assert_eq!(of(None, false), Ok(vec![34]));
        assert_eq!(of(Some("9"), true), Ok(vec![9, 50]));
    }

    #[test]
    fn a_number_is_never_a_name() {
        assert_eq!(identity("1000", None, &[]).map(|found| found.uid), Ok(1000));
        let found = resolve(
            ("5", Some("6")),
            &["7".to_string()],
            false,
            "5:x:0:0::/:\n",
            "6:x:0:\n7:x:0:\n",
        )
        .expect("numbers");
        assert_eq!((found.uid, found.gid, found.groups), (5, 6, vec![6, 7]));
    }

    #[test]
    fn unknown_names_are_reported() {
        assert_eq!(identity("missing", None, &[]), Err(UnknownName::User("missing".into())));
        assert_eq!(
            identity("root", Some("nope"), &[]),
            Err(UnknownName::Group("nope".into()))
        );
        assert_eq!(identity("-1", None, &[]), Err(UnknownName::User("-1".into())));
    }
}
