//! What the namespaces of a routing table take of the node.
//!
//! **Invariant:** a namespace compiles more regular expressions only while it then holds no more than remains free. The total therefore
//! stays within the limit however many namespaces there are, and the large ones are refused first. With 128 MiB, the first may take
//! 64 MiB; the next one 32 MiB, and a namespace with a few short expressions still fits after eight such ones.

use gantry_model::Name;
use imbl::OrdMap;

use crate::backends::Setting;
use crate::budget::Account;

/// The namespaces that have rules. Clones are cheap.
#[derive(Clone, Default)]
pub(crate) struct Namespaces {
    by_name: OrdMap<Name, Namespace>,
    /// The accounts of the namespaces that had open requests when they lost their last rule. A new rule must not start a new share.
    departed: OrdMap<Name, Account>,
    pub(crate) expression_bytes: u64,
    pub(crate) expression_bytes_max: Option<u64>,
}

#[derive(Clone)]
struct Namespace {
    /// The number of its services and routes with rules.
    owners: usize,
    expression_bytes: u64,
    requests: Account,
}

impl Namespaces {
    /// Returns by how many bytes the expressions of a namespace may grow.
    pub(crate) fn expression_room(&self, name: &Name) -> u64 {
        let own = self.by_name.get(name).map_or(0, |namespace| namespace.expression_bytes);
        let limit = self.expression_bytes_max.unwrap_or(u64::MAX);
        limit.saturating_sub(self.expression_bytes + own) / 2
    }

    /// Returns the account of a namespace's requests, which is new unless the namespace has rules or requests.
    pub(crate) fn account(&self, name: &Name) -> Account {
        let account = self.by_name.get(name).map(|namespace| &namespace.requests);
        account.or_else(|| self.departed.get(name)).cloned().unwrap_or_default()
    }

    /// Counts a service or route.
    pub(crate) fn add(&mut self, setting: &Setting, expression_bytes: u64) {
        let entry = self.by_name.entry(setting.source.namespace.clone());
        let namespace = entry.or_insert_with(|| Namespace {
            owners: 0,
            expression_bytes: 0,
            requests: setting.account.clone(),
        });
        namespace.owners += 1;
        namespace.expression_bytes += expression_bytes;
        self.expression_bytes += expression_bytes;
    }

    /// Reverts [`Self::add`].
    pub(crate) fn remove(&mut self, setting: &Setting, expression_bytes: u64) {
        let name = &setting.source.namespace;
        let namespace = self.by_name.get_mut(name).expect("the owner has been added");
        namespace.owners -= 1;
        namespace.expression_bytes -= expression_bytes;
        self.expression_bytes -= expression_bytes;
        if namespace.owners == 0 {
            self.by_name.remove(name);
            self.departed.insert(name.clone(), setting.account.clone());
            let departed = std::mem::take(&mut self.departed).into_iter();
            self.departed = departed.filter(|(_, account)| account.bytes() > 0).collect();
        }
    }
}
