//! The objects that a manifest declares as external.

use super::*;

#[test]
fn external_network_must_exist() {
    let mut cluster = Cluster::new();
    let on = |network: &str, external: bool| {
        let mut service_spec = spec();
        let attachment = NetworkAttachment {
            network: "yard".to_string(),
            ..NetworkAttachment::default()
        };
        service_spec.networks = [(name(network), attachment)].into();
        let mut application = application(&[("web", service_spec)]);
        let yard = NetworkSpec {
            external,
            shared_name: Some(name("yard")),
            ..NetworkSpec::default()
        };
        application.networks.insert(name(network), yard);
        application
    };
    let refused =
        admission::apply(&cluster.state, &cluster.env, &on("outside", true), false).expect_err("there is none");
    assert_eq!(refused.object, "network yard");
    assert!(refused.hint.contains("gantry network create yard"), "{refused}");
    let mut incomplete = on("outside", true);
    for secret in ["key", "token"] {
        let external = DataSpec {
            content: None,
            shared_name: None,
            labels: BTreeMap::new(),
        };
        incomplete.secrets.insert(name(secret), external);
    }
    let refused = admission::apply(&cluster.state, &cluster.env, &incomplete, false).expect_err("there are none");
    let all = "3 external objects do not exist: network yard, secret shop/key, secret shop/token";
    assert_eq!(refused.reason, all);
    // A service that declares it as non-external creates it.
    cluster.apply(&on("own", false));
    assert!(admission::apply(&cluster.state, &cluster.env, &on("outside", true), false).is_ok());
}
