//! Stopping and starting services.

use gantry_leader::admission::{self, Action, suspend};
use gantry_model::ErrorCode;
use gantry_model::object::Suspension;
use gantry_model::spec::{Dependency, DependencyCondition};

use crate::{Cluster, application, name, spec};

#[test]
fn stopped_service_keeps_its_spec_until_a_start_or_an_apply() {
    let mut web = spec();
    let dependency = Dependency {
        condition: DependencyCondition::Started,
        restart: false,
        required: true,
    };
    web.depends_on.insert(name("db"), dependency);
    let mut cluster = Cluster::new();
    let shop = application(&[("db", spec()), ("web", web)]);
    cluster.apply(&shop);
    let before = cluster.service("db");
    let both = [name("db"), name("web")];
    let stop = |cluster: &Cluster| suspend::stop(&cluster.state, &cluster.env, &shop.namespace, &both).expect("valid");
    let decision = stop(&cluster);
    cluster.commit(&decision.transaction);
    let db = cluster.service("db");
    assert_eq!((db.suspension, &db.spec), (Some(Suspension::Stopped), &before.spec));
    assert!(db.generation() > before.generation());
    assert!(
        stop(&cluster).transaction.ops.is_empty(),
        "a repeated request changes nothing"
    );

    let decision = suspend::start(&cluster.state, &cluster.env, &shop.namespace, &both[..1]).expect("valid");
    cluster.commit(&decision.transaction);
    assert_eq!(cluster.service("db").suspension, None);

    let mut decision = admission::apply(&cluster.state, &cluster.env, &shop, false).expect("valid");
    suspend::start_applied(&cluster.state, &shop, &mut decision);
    cluster.commit(&decision.transaction);
    let actions: Vec<Action> = decision.changes.iter().map(|change| change.action).collect();
    assert_eq!(actions, [Action::Unchanged, Action::Update]);
    assert_eq!(cluster.service("web").suspension, Some(Suspension::Starting));

    let decision = stop(&cluster);
    cluster.commit(&decision.transaction);
    let mut names = vec![name("web")];
    suspend::add_dependencies(&cluster.state, &shop.namespace, &mut names);
    assert_eq!(names, [name("web"), name("db")]);
    assert_eq!(suspend::all(&cluster.state, &shop.namespace), both);
    let decision = suspend::restart(&cluster.state, &cluster.env, &shop.namespace, &both).expect("valid");
    cluster.commit(&decision.transaction);
    let db = cluster.service("db");
    assert_eq!((db.suspension, db.spec.restart_generation), (None, 1));
    assert_eq!(db.metadata.continuing_revision, Some(db.revision));
    assert_eq!(cluster.service("web").suspension, Some(Suspension::Starting));

    let missing = suspend::stop(
        &cluster.state,
        &cluster.env,
        &shop.namespace,
        &[name("db"), name("cache")],
    );
    assert_eq!(missing.expect_err("cache does not exist").code, ErrorCode::NotFound);
}

#[test]
fn apply_of_the_next_restart_generation_replaces_replicas_once() {
    let mut cluster = Cluster::new();
    let mut web = spec();
    cluster.apply(&application(&[("web", web.clone())]));
    web.restart_generation = 1;
    let forced = application(&[("web", web)]);
    assert_eq!(cluster.apply(&forced), ["web"]);
    assert!(cluster.apply(&forced).is_empty(), "a retried request changes nothing");
    assert!(cluster.apply(&application(&[("web", spec())])).is_empty());
}
