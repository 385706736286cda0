//! The entry points and paths of a router.

/// The conventional names of the entry points for HTTP and HTTPS. They are defined in the static configuration, so any other name
/// may stand for a private address.
const PLAIN_ENTRY_POINTS: [&str; 2] = ["web", "http"];
const TLS_ENTRY_POINTS: [&str; 3] = ["websecure", "web-secure", "https"];

/// The public ports on which a router is served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryPoints {
    /// Only HTTP.
    Plain,
    /// Only HTTPS.
    Tls,
    /// HTTP and HTTPS.
    Both,
}

impl EntryPoints {
    /// Parses a list with commas. Returns `None` if one of them may be private.
    #[must_use]
    pub fn parse(list: &str) -> Option<Self> {
        let names = list.split(',').map(str::trim);
        let (plain, others): (Vec<&str>, Vec<&str>) = names.partition(|name| PLAIN_ENTRY_POINTS.contains(name));
        let are_public = others.iter().all(|name| TLS_ENTRY_POINTS.contains(name));
        are_public.then_some(match (plain.len(), others.len()) {
            (_, 0) => Self::Plain,
            (0, _) => Self::Tls,
            _ => Self::Both,
        })
    }
}

/// Returns a regular expression for a literal text.
#[must_use]
pub fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        escaped.extend(r"\.+*?()|[]{}^$".contains(character).then_some('\\'));
        escaped.push(character);
    }
    escaped
}
