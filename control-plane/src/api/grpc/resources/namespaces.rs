//! The quota in the messages of namespaces. It is stored as a ResourceQuota, not in their settings.

use gantry_kube_translate::native_quota;
use gantry_model::Name;
use gantry_model::resource::Resource;
use gantry_proto::api;
use gantry_state::State;

/// Returns the settings of a namespace with the quotas that it has in `state`.
pub(super) fn with_quotas(state: &State, settings: &Resource, version: u64) -> api::Resource {
    let name = &settings.metadata.name;
    let mut message = api::Resource::new(settings, version);
    message.set_quotas(native_quota::read(state, name), other_limits(state, name));
    message
}

fn other_limits(state: &State, namespace: &Name) -> Vec<api::QuotaLimit> {
    let limits = native_quota::other_limits(state, namespace).into_iter();
    limits
        .map(|limit| api::QuotaLimit {
            quota: limit.quota,
            key: limit.key,
            hard: limit.hard,
            is_scoped: limit.is_scoped,
        })
        .collect()
}
