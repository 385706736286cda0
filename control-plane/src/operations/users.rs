//! Pages of users, each with the roles that are bound to it.

use gantry_auth::Principal;
use gantry_model::Name;
use gantry_model::resource::{Resource, Spec, Subject};
use gantry_proto::api;

use super::messages::page_size;

/// The number of grants that are listed per user, which bounds a page to 10,000 of them.
const GRANTS_MAX: usize = 20;

/// Returns one page of `users`, which are in order of name. The page token is the name of the previous page's last user.
pub fn select_users<'a>(
    users: impl Iterator<Item = &'a Resource>,
    bindings: &[&Resource],
    request: &api::ListUsersRequest,
    matches: impl Fn(&[&str]) -> bool,
) -> api::ListUsersResponse {
    let mut selected = users.filter_map(|user| {
        let Spec::User(spec) = &user.spec else { return None };
        let name = user.metadata.name.as_str();
        let groups = spec.groups.iter().map(Name::as_str);
        let fields: Vec<&str> = groups.chain([name]).collect();
        (name > request.page_token.as_str() && matches(&fields)).then_some((&user.metadata, spec))
    });
    let mut page = Vec::new();
    for (metadata, spec) in selected.by_ref().take(page_size(request.page_size)) {
        let principal = Principal::user(&metadata.name, spec);
        let mut granted = bindings.iter().filter_map(|binding| grant(binding, &principal));
        let grants: Vec<api::RoleGrant> = granted.by_ref().take(GRANTS_MAX).collect();
        page.push(api::UserRoles {
            name: metadata.name.to_string(),
            groups: spec.groups.iter().map(ToString::to_string).collect(),
            grants_total: u32::try_from(grants.len() + granted.count()).unwrap_or(u32::MAX),
            grants,
            created_at_ms: metadata.created_at.millis(),
        });
    }
    let last = page.last().filter(|_| selected.next().is_some());
    api::ListUsersResponse {
        next_page_token: last.map(|user| user.name.clone()).unwrap_or_default(),
        users: page,
    }
}

/// Returns what `binding` grants to `principal`, if it applies.
fn grant(binding: &Resource, principal: &Principal) -> Option<api::RoleGrant> {
    let Spec::RoleBinding(spec) = &binding.spec else {
        return None;
    };
    let group = match spec.subjects.iter().find(|subject| principal.is(subject))? {
        Subject::User(_) => String::new(),
        Subject::Group(group) => group.clone(),
    };
    let namespace = binding.metadata.namespace.as_ref();
    Some(api::RoleGrant {
        role: spec.role.name().to_string(),
        namespace: namespace.map(ToString::to_string).unwrap_or_default(),
        binding: binding.metadata.name.to_string(),
        group,
    })
}
