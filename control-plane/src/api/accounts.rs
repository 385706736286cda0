//! Decides whose share of the limiter a request counts against.
//!
//! **Invariant:** this grants nothing and waits for nothing. A credential that the local state does not know yet counts as anonymous.

use std::sync::Arc;

use gantry_auth::{Attributes, Authorizer, Principal, Scope, resource, verb};
use gantry_kube_translate::rbac::SERVICE_ACCOUNT_PREFIX;
use gantry_rpc::Caller;
use gantry_rpc::limiter::{Account, Accounts, Class};
use gantry_state::State;
use hyper::http::request::Parts;

use crate::access::Credential;
use crate::api::console;
use crate::context::Context;
use crate::registry;

/// The accounts of a server.
pub struct ServerAccounts(pub Arc<Context>);

impl Accounts for ServerAccounts {
    fn identify(&self, caller: &Caller, request: &Parts) -> Option<Account> {
        let context = &self.0;
        if caller.peer.is_none() && request.uri.path().starts_with("/v2") {
            let holder = registry::credential_holder(context, &request.headers)?;
            return Some(Account::new(Class::User, &holder));
        }
        let session = || console::credential(&request.headers);
        let presented = Credential::without_waiting(context, caller.peer.as_ref(), &request.headers);
        let state = context.raft.shared_state();
        let identity = presented.or_else(session)?.authenticate(&state, context.env.now());
        Some(account_of(&state, &identity.ok()?.principal))
    }

    fn is_lost(&self, id: &str) -> bool {
        self.0.raft.shared_state().is_lost_identity(id)
    }

    fn nodes(&self) -> usize {
        self.0.raft.shared_state().nodes().count()
    }
}

/// The service accounts of a namespace are one account, because an editor can create any number.
fn account_of(state: &State, principal: &Principal) -> Account {
    let change_servers = Attributes::new(verb::UPDATE, resource::SERVERS, Scope::Cluster);
    let is_admin = Authorizer::new(state.rbac()).allows(principal, &change_servers);
    let service_account = principal.name.strip_prefix(SERVICE_ACCOUNT_PREFIX);
    let (class, name) = match service_account.and_then(|rest| rest.split_once(':')) {
        Some((namespace, _)) => (Class::Namespace, format!("namespace {namespace}")),
        None => (Class::User, format!("user {}", principal.name)),
    };
    Account::new(if is_admin { Class::Admin } else { class }, &name)
}

#[cfg(test)]
mod tests {
    use gantry_kube_translate::accounts::principal;

    use super::*;

    #[test]
    fn further_service_accounts_gain_no_share() {
        let account = |namespace: &str, name: &str| account_of(&State::default(), &principal(namespace, name));
        assert_eq!(account("shop", "a"), account("shop", "b"));
        assert_ne!(account("shop", "a"), account("bank", "a"));
    }
}
