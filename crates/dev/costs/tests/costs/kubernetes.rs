//! Writes and reads of the Kubernetes API: the steps of the server's handlers, without HTTP and authorization.

use gantry_auth::Principal;
use gantry_env::Env;
use gantry_kube_objects::json::format_time;
use gantry_kube_objects::managed::{self, Manager};
use gantry_kube_objects::normalize::normalize;
use gantry_kube_objects::schema::Schemas;
use gantry_kube_objects::{Json, KubeKind, ResourceType, decode, defaults, strategy, validate};
use gantry_kube_translate::{Write, uid, verbs};
use serde_json::{Value, json};

use crate::budgets::Table;
use crate::cluster::{Cluster, IMAGE, checked};
use crate::meter::{Cost, Detail, Meter};

const CONFIG_MAPS: usize = 20;
const PODS: usize = 100;

pub fn measure(table: &mut Table) {
    let mut cluster = Cluster::new();
    cluster.join(2);
    table.add_steps(
        "Create 20 ConfigMaps",
        &create_many(&mut cluster, "ConfigMap", CONFIG_MAPS, config_map, Detail::Steps),
    );
    let deployments = create_many(&mut cluster, "Deployment", 9, deployment, Detail::Total);
    table.add("Create 9 Deployments of 10 pods", deployments.total());

    let pods = ResourceType::named(KubeKind::Pod);
    let render = || {
        let entries = verbs::list(&cluster.state, pods, Some("default"));
        let found = entries
            .iter()
            .filter_map(|entry| verbs::get(&cluster.state, pods, &entry.key));
        found.count()
    };
    let (count, cost) = Cost::of(render);
    assert_eq!(count, PODS);
    table.add("Render 100 pods", cost);
}

/// Creates `count` objects, after one that initializes the static tables of the kind and is not counted.
fn create_many(cluster: &mut Cluster, kind: &str, count: usize, object: fn(&str) -> Value, detail: Detail) -> Meter {
    let resource = ResourceType::named(KubeKind::from_name(kind));
    let schemas = Schemas::of(resource);
    let create_one = |cluster: &mut Cluster, number: usize| {
        create(cluster, resource, &schemas, &object(&format!("o{number}")).to_string());
        cluster.settle();
    };
    create_one(cluster, 0);
    cluster.measure(detail, |cluster| {
        (1..=count).for_each(|number| create_one(cluster, number))
    })
}

fn create(cluster: &mut Cluster, resource: &ResourceType, schemas: &Schemas, body: &str) {
    let now = cluster.env.now().millis();
    let mut new = cluster.meter.count("parse", || {
        let mut new = decode::body("application/json", body.as_bytes())
            .expect("valid JSON")
            .value;
        normalize(schemas.root(), &mut new).expect("the object matches its schema");
        defaults::apply(resource, &mut new);
        new
    });
    cluster.meter.count("record managed fields", || {
        managed::update(
            schemas.root(),
            None,
            &mut new,
            &Manager::new(resource, "costs", "", now),
        );
    });
    new.set("metadata.uid", uid::generate(&cluster.env));
    new.set("metadata.creationTimestamp", format_time(now));
    let errors = cluster.meter.count("validate", || {
        strategy::prepare(resource, "", None, &mut new);
        validate::validate(resource, "", None, &new)
    });
    assert!(errors.is_empty(), "{errors:?}");
    let principal = Principal::admin("costs");
    let transaction = cluster.meter.count("translate", || {
        let mut write = Write::new(&cluster.state, &cluster.env, &principal, &[]);
        verbs::put(&mut write, resource, "", None, &new).expect("the object is admitted");
        checked(&cluster.state, &cluster.env, write.finish().0.into())
    });
    cluster.commit(&transaction);
}

fn config_map(name: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": { "name": name, "namespace": "default", "labels": { "app": "shop" } },
        "data": { "key": "x".repeat(256) },
    })
}

fn deployment(name: &str) -> Value {
    let container = json!({
        "name": "main", "image": IMAGE, "ports": [{ "containerPort": 8080 }], "env": [{ "name": "LOG_LEVEL", "value": "info" }],
    });
    let labels = json!({ "app": name });
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": name, "namespace": "default" },
        "spec": {
            "replicas": 10,
            "selector": { "matchLabels": labels },
            "template": { "metadata": { "labels": labels }, "spec": { "containers": [container] } },
        },
    })
}
