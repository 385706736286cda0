//! The built-in cluster roles. They are compiled in, so an upgrade can extend them to new resources.

use std::sync::LazyLock;

use gantry_model::resource::{Kind, RoleSpec, Rule, WILDCARD};

use crate::resource::{
    BUILDS, CLUSTER, CONFIGS, EVENTS, IMAGES, IMAGES_CONTENT, METRICS, NETWORKS, NODES, REPLICAS, REPLICAS_EXEC,
    REPLICAS_LOG, REPLICAS_PORT_FORWARD, SECRETS, SERVICES, SERVICES_SCALE,
};
use crate::verb::{CREATE, DELETE, GET, LIST, UPDATE, WATCH};

static VIEW: LazyLock<RoleSpec> = LazyLock::new(|| {
    let namespaced = [
        SERVICES,
        REPLICAS,
        REPLICAS_LOG,
        CONFIGS,
        EVENTS,
        METRICS,
        Kind::Namespace.plural(),
        Kind::Volume.plural(),
        Kind::Frontend.plural(),
        Kind::Route.plural(),
    ];
    let rules = vec![
        Rule::new(&[GET, LIST, WATCH], &namespaced),
        Rule::new(&[GET, LIST, WATCH], &[NODES, IMAGES, NETWORKS, CLUSTER]),
    ];
    RoleSpec { rules }
});

static EDIT: LazyLock<RoleSpec> = LazyLock::new(|| {
    let mut rules = VIEW.rules.clone();
    rules.extend([
        Rule::new(&[CREATE, UPDATE, DELETE], &[SERVICES, CONFIGS, SECRETS, IMAGES]),
        Rule::new(
            &[CREATE, UPDATE, DELETE],
            &[Kind::Frontend.plural(), Kind::Route.plural()],
        ),
        Rule::new(&[GET, LIST, WATCH], &[SECRETS]),
        Rule::new(&[GET], &[IMAGES_CONTENT]),
        Rule::new(&[UPDATE], &[SERVICES_SCALE]),
        Rule::new(&[CREATE], &[REPLICAS_EXEC, REPLICAS_PORT_FORWARD, BUILDS]),
    ]);
    RoleSpec { rules }
});

static ADMIN: LazyLock<RoleSpec> = LazyLock::new(|| {
    let everything = Rule {
        api_groups: vec![WILDCARD.to_string()],
        ..Rule::new(&[WILDCARD], &[WILDCARD])
    };
    RoleSpec {
        rules: vec![everything],
    }
});

/// Returns the built-in role with this name, which is one of [`gantry_model::resource::BUILT_IN_ROLES`].
#[must_use]
pub fn built_in_role(name: &str) -> Option<&'static RoleSpec> {
    match name {
        "view" => Some(&*VIEW),
        "edit" => Some(&*EDIT),
        "admin" => Some(&*ADMIN),
        _ => None,
    }
}
