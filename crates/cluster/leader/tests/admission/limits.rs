//! Checks that hold for every command, not only for `apply`.

use super::*;

#[test]
fn a_manual_cron_run_counts_against_the_replica_limit_of_the_cluster() {
    let mut cluster = Cluster::new();
    cluster.apply(&application(&[("backup", cron())]));
    for number in 0..20 {
        let replicas = if number == 0 { 99_999 } else { 100_000 };
        let filler = ServiceSpec {
            mode: Mode::Replicated { replicas },
            ..spec()
        };
        cluster.apply(&application(&[(format!("filler{number}").as_str(), filler)]));
    }
    let refused = admission::control_cron(
        &cluster.state,
        &cluster.env,
        &cluster.service("backup"),
        CronAction::Run,
    );
    assert_eq!(refused.expect_err("the cluster is full").code, ErrorCode::Exhausted);
}

/// An application whose replicas share a node-local volume; `per_node` is 0 for no limit.
fn sharing(replicas: u32, per_node: u32) -> Application {
    let mut db = spec();
    db.mode = Mode::Replicated { replicas };
    db.placement.max_replicas_per_node = per_node;
    db.template.containers[0]
        .spec
        .environment
        .insert("PER_NODE".to_string(), Some(per_node.to_string()));
    db.template.containers[0].spec.mounts = vec![Mount {
        target: "/data".to_string(),
        read_only: false,
        kind: MountKind::Volume {
            name: Some(name("data")),
            node_name: Some("shop_data".to_string()),
            no_copy: false,
            subpath: None,
            device: None,
        },
    }];
    let mut shop = application(&[("db", db)]);
    shop.volumes.insert(name("data"), VolumeSpec::default());
    shop
}

#[test]
fn scaling_out_is_refused_if_replicas_that_share_a_volume_cannot_share_a_node() {
    let mut cluster = Cluster::new();
    cluster.apply(&sharing(1, 1));
    let scale = |replicas| admission::scale(&cluster.state, &cluster.env, &cluster.service("db"), replicas);
    let refused = scale(2).expect_err("only one fits on the node");
    assert!(refused.reason.contains("max_replicas_per_node is 1"), "{refused}");
    assert!(scale(0).is_ok());
}

#[test]
fn scaling_out_warns_of_a_second_writer() {
    let mut cluster = Cluster::new();
    cluster.apply(&sharing(1, 0));
    let scale = |replicas| admission::scale(&cluster.state, &cluster.env, &cluster.service("db"), replicas);
    let warnings = scale(2).expect("they can share a node").warnings();
    assert!(
        matches!(&warnings[..], [warning] if warning.contains("same files in volume 'data'")),
        "{warnings:?}"
    );
    assert!(scale(0).expect("scaling in is allowed").warnings().is_empty());
}

#[test]
fn a_rollback_is_refused_if_replicas_that_share_a_volume_cannot_share_a_node() {
    let mut cluster = Cluster::new();
    cluster.apply(&sharing(1, 1));
    cluster.apply(&sharing(2, 0));
    let refused = admission::rollback(&cluster.state, &cluster.env, &cluster.service("db"), 1);
    let refused = refused.expect_err("a rollback keeps both replicas");
    assert!(refused.reason.contains("max_replicas_per_node is 1"), "{refused}");
}

#[test]
fn the_listen_port_of_an_agent_is_reserved_when_it_advertises_another() {
    let mut cluster = Cluster::new();
    cluster.add_node(NodeFacts {
        listen_port: Some(9000),
        ..NodeFacts::default()
    });
    let port = serde_json::json!({ "target": 80, "published": 9000, "protocol": "tcp", "mode": "ingress" });
    let web = ServiceSpec {
        ports: vec![serde_json::from_value(port).expect("a port")],
        ..spec()
    };
    let refused = admission::apply(&cluster.state, &cluster.env, &application(&[("web", web)]), false);
    let refused = refused.expect_err("the agent listens there");
    assert!(refused.reason.contains("reserved for Gantry's agents"), "{refused}");
}

#[test]
fn the_services_that_share_a_volume_are_limited() {
    let mut shop = sharing(1, 0);
    let db = shop.services[&name("db")].clone();
    let more = (0..gantry_model::limits::VOLUME_GROUP_MAX).map(|number| (name(&format!("db{number}")), db.clone()));
    shop.services.extend(more);
    let cluster = Cluster::new();
    let refused = admission::apply(&cluster.state, &cluster.env, &shop, false).expect_err("one too many");
    assert!(refused.reason.contains("too many services"), "{refused}");
}

#[test]
fn every_mount_of_a_secret_counts_against_the_size_limit() {
    let mut web = token_user();
    let mounts = &mut web.template.containers[0].spec.secrets;
    let mount = mounts[0].clone();
    mounts.extend((0..50).map(|number| DataMount {
        target: format!("/copy/{number}"),
        ..mount.clone()
    }));
    let with = |services: &[(&str, ServiceSpec)], bytes: usize| {
        let mut shop = application(services);
        shop.secrets.insert(name("token"), secret(&"x".repeat(bytes)));
        shop
    };
    let mut cluster = Cluster::new();
    cluster.apply(&with(&[("web", web.clone())], 10));
    // The second one only rotates the secret.
    for shop in [with(&[("web", web)], 400_000), with(&[("other", spec())], 400_000)] {
        let refused = admission::apply(&cluster.state, &cluster.env, &shop, false).expect_err("20 MB are mounted");
        assert!(refused.reason.contains("limit of 16 MiB"), "{refused}");
    }
}
