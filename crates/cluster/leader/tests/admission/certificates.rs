//! The limits on what an ACME CA can store, and the turns of orders.

use gantry_env::Env;
use gantry_leader::tasks::certificate::{DueCertificate, OrderQueue};

use super::*;

#[test]
fn a_ca_stores_no_more_than_an_editor_could() {
    let mut cluster = Cluster::new();
    cluster.apply(&application(&[("web", with_acme("shop.test"))]));
    let now = cluster.env.now();
    let [due] = certificate::due(&cluster.state, now).try_into().expect("one host");
    let issue_expired = |cluster: &Cluster, bytes: usize| {
        certificate::store_issued(&cluster.state, &cluster.env, &due, vec![b'a'; bytes], Timestamp(1))
    };
    let large = issue_expired(&cluster, 17 << 10).expect_err("it is too large");
    assert!(large.reason.contains("chain exceeds"), "{large}");
    let publish = |token: &str| certificate::publish_challenge(&cluster.state, &cluster.env, &due, (token, token));
    publish("token").expect("it is short");
    let long = publish(&"a".repeat(257)).expect_err("it is too long");
    assert!(long.reason.contains("token exceeds"), "{long}");

    let failure = certificate::record_failure(&cluster.state, &cluster.env, &due, &"a".repeat(100_000));
    cluster.commit(&failure.expect("the service exists").transaction);
    assert!(cluster.service("web").certificates.reason.len() <= gantry_model::limits::MESSAGE_BYTES_MAX);
    let described = certificate::describe(
        &cluster.service("web").certificates,
        cluster.env.now().after(DurationMs(23_163)),
    );
    assert!(described.expect("it has failed").ends_with("; retrying in 37s"));

    certificate::check_room(&cluster.state, &cluster.env, &due).expect("the namespace is empty");
    cluster.commit(&issue_expired(&cluster, 4 << 10).expect("it fits").transaction);
    let due_after = |seconds| certificate::due(&cluster.state, now.after(DurationMs::secs(seconds))).len();
    assert_eq!([due_after(3599), due_after(3600)], [0, 1]);

    for index in 0..66 {
        let config = DataSpec {
            content: Some(Bytes64(vec![0; 1000 << 10])),
            shared_name: None,
            labels: BTreeMap::new(),
        };
        let mut large = application(&[("other", spec())]);
        large.configs.insert(name(&format!("c{index}")), config);
        cluster.apply(&large);
    }
    for result in [
        issue_expired(&cluster, 5 << 10).map(drop),
        certificate::store_account(&cluster.state, &cluster.env, &due, b"account".into()).map(drop),
        certificate::check_room(&cluster.state, &cluster.env, &due),
    ] {
        let error = result.expect_err("the namespace is full");
        assert!(error.reason.contains("configs and secrets would exceed"), "{error}");
    }
}

#[test]
fn namespaces_take_turns_with_their_certificate_orders() {
    let mut cluster = Cluster::new();
    for index in 0..10 {
        let services = ["a", "b"].map(|service| (service, with_acme(&format!("{service}{index}.test"))));
        cluster.apply(&Application {
            namespace: name(&format!("team{index}")),
            ..application(&services)
        });
    }
    let hosts = |orders: &[DueCertificate]| Vec::from_iter(orders.iter().map(|order| order.host.clone()));
    let now = cluster.env.now();
    let mut queue = OrderQueue::default();
    let first = queue.start(&cluster.state, now);
    assert_eq!(
        hosts(&first),
        Vec::from_iter((0..8).map(|index| format!("a{index}.test")))
    );
    assert_eq!(queue.start(&cluster.state, now), []);

    for order in &first[..3] {
        let failure = certificate::record_failure(&cluster.state, &cluster.env, order, "it timed out");
        cluster.commit(&failure.expect("the service exists").transaction);
        queue.finish(order);
    }
    let second = queue.start(&cluster.state, now.after(DurationMs::secs(3600)));
    assert_eq!(hosts(&second), ["a8.test", "a9.test", "b0.test"]);
}

#[test]
fn a_dns_order_keeps_its_record_and_is_retried_when_the_provider_changes() {
    let mut web = with_acme("a.shop.test");
    let tls = web.ingress[0].tls.as_mut().expect("a certificate");
    tls.acme.as_mut().expect("a CA").dns = Some(gantry_model::spec::AcmeDns {
        secret: name("provider"),
        domain: "*.shop.test".to_string(),
    });
    let with_secret = |key: &str, content: &str| {
        let secret = DataSpec {
            content: Some(Bytes64(content.into())),
            shared_name: None,
            labels: BTreeMap::new(),
        };
        let mut shop = application(&[("web", web.clone())]);
        shop.secrets = [(name("provider"), secret.clone()), (name(key), secret)].into();
        shop
    };
    let mut cluster = Cluster::new();
    cluster.apply(&with_secret("provider", "wrong"));
    let due_now = |cluster: &Cluster| certificate::due(&cluster.state, cluster.env.now());
    let [due] = due_now(&cluster).try_into().expect("one certificate");
    assert_eq!(due.host, "*.shop.test");

    let record = gantry_model::resource::DnsRecord {
        secret: name("provider"),
        name: "_acme-challenge.shop.test.".to_string(),
        value: "digest".to_string(),
    };
    let noted = certificate::set_dns_record(&cluster.state, &cluster.env, &due, Some(record.clone()));
    cluster.commit(&noted.expect("the service exists").transaction);
    let failure = certificate::record_failure(&cluster.state, &cluster.env, &due, "refused");
    cluster.commit(&failure.expect("the service exists").transaction);
    assert_eq!(certificate::dns_record(&cluster.state, &due), Some(record));
    assert_eq!(due_now(&cluster), []);

    cluster.env.advance(DurationMs::secs(1));
    cluster.apply(&with_secret(due.secret.as_str(), "right"));
    assert_eq!(due_now(&cluster).len(), 1);
    let taken = certificate::check_room(&cluster.state, &cluster.env, &due).expect_err("a user's secret has the name");
    assert!(taken.reason.contains("the cluster has not created it"), "{taken}");
}
