//! The mappings that take only some keys of a service.

use super::SERVICE;
use crate::yaml::cursor::Cursor;
use crate::yaml::support::{Key, Support};

/// The keys that Compose allows only in a service.
pub(crate) const OF_SERVICES: &str = "attach container_name deploy develop external_links links post_start pre_start \
    pre_stop provider restart scale";

/// The keys that Compose allows in a service and in a job, but not in a `pre_start` step.
pub(crate) const OF_WORKLOADS: &str = "build depends_on expose extends healthcheck ports profiles stdin_open tty";

/// Returns whether one of the lists, which are separated by spaces, has the key.
pub(crate) fn is_listed(key: &str, lists: &[&str]) -> bool {
    lists.iter().flat_map(|list| list.split(' ')).any(|known| known == key)
}

/// Like [`Cursor::check_keys`], for a mapping that has its `own` keys and those of a service except the `excluded` ones. `what` names
/// the mapping in errors.
pub(crate) fn check_subset(at: &Cursor<'_>, what: &str, own: &[Key], excluded: &[&str]) -> bool {
    if !at.is_map() {
        at.error_type("a mapping");
        return false;
    }
    for entry in at.entries().iter().filter(|entry| is_listed(entry.key(), excluded)) {
        let help = "remove it, or use a service".to_string();
        entry.error_key(format!("{what} cannot have '{}'", entry.key()), Some(help));
    }
    let shared = SERVICE.iter().map(|&(key, support)| match is_listed(key, excluded) {
        true => (key, Support::Silent),
        false => (key, support),
    });
    at.check_keys(&shared.chain(own.iter().copied()).collect::<Vec<_>>())
}
