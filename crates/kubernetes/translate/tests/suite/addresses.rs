//! ServiceCIDRs and IPAddresses.

use gantry_kube_objects::Json;

use crate::cluster::{Cluster, assert_refused, condition};

const PARENT: &str = "spec: {parentRef: {group: example.test, resource: routers, name: edge}}";

#[test]
fn the_metadata_of_the_default_service_cidr_is_writable() {
    let mut cluster = Cluster::new();
    let object = "ServiceCIDR/kubernetes";
    let before = cluster.get(object);
    cluster.apply(object, "metadata: {annotations: {seen: 'true'}}");
    let after = cluster.get(object);
    assert_eq!(after.text("metadata.annotations.seen"), "true");
    for path in ["metadata.uid", "spec", "status"] {
        assert_eq!(after.at(path), before.at(path), "{path}");
    }
}

#[test]
fn a_service_cidr_is_a_pool_until_its_last_address_is_free_or_in_another() {
    let pools = |cluster: &Cluster| {
        let all = &cluster
            .state()
            .cluster()
            .expect("it is initialized")
            .config
            .service_pools;
        gantry_model::pools::list(&all[1..])
    };
    let at = |address: &str| format!("spec: {{clusterIP: {address}, ports: [{{port: 80}}]}}");
    let mut cluster = Cluster::new();
    cluster.apply("ServiceCIDR/wide", "spec: {cidrs: [172.30.0.0/16]}");
    cluster.apply("ServiceCIDR/part", "spec: {cidrs: [172.30.1.0/24]}");
    assert_eq!(cluster.names("ServiceCIDR"), ["kubernetes", "part", "wide"]);
    cluster.apply("Service/a", &at("172.30.0.7"));
    cluster.apply("Service/b", &at("172.30.1.7"));
    cluster.delete("ServiceCIDR/wide");
    assert_eq!(
        condition(&cluster.get("ServiceCIDR/wide"), "Ready"),
        "False Terminating"
    );
    cluster.apply("ServiceCIDR/wide", "metadata: {finalizers: null}");
    cluster.assert_warned("remains until");
    cluster.apply("Service/a", "metadata: {labels: {a: b}}");
    for text in ["spec.clusterIPs", r#"ServiceCIDR "wide" is being deleted"#] {
        assert_refused(cluster.try_apply("Service/c", &at("172.30.0.8")), 422, text);
    }
    assert_eq!(pools(&cluster), "172.30.0.0/16");
    cluster.delete("Service/a");
    assert_eq!(cluster.names("ServiceCIDR"), ["kubernetes", "part"]);
    assert_eq!(pools(&cluster), "172.30.1.0/24");
    cluster.delete("Service/b");
    cluster.delete("ServiceCIDR/part");
    assert_eq!(pools(&cluster), "");
    let of_nodes = cluster.try_apply("ServiceCIDR/nodes", "spec: {cidrs: [192.0.2.0/24]}");
    assert_refused(of_nodes, 422, "overlaps");
}

#[test]
fn ip_addresses_are_those_of_services_and_the_stored_ones() {
    let mut cluster = Cluster::new();
    cluster.apply("Service/web", "spec: {ports: [{port: 80}]}");
    cluster.apply("IPAddress/fe80::1", PARENT);
    let address = cluster.get("Service/web").text("spec.clusterIP").to_string();
    let object = format!("IPAddress/{address}");
    assert_eq!(cluster.names("IPAddress"), [address.as_str(), "fe80::1"]);
    assert_eq!(cluster.get(&object).text("spec.parentRef.name"), "web");
    cluster.delete(&object);
    assert!(cluster.find(&object).is_some());

    cluster.delete("Service/web");
    cluster.delete("IPAddress/fe80::1");
    assert_eq!(cluster.names("IPAddress"), [""; 0]);
    cluster.apply(&object, PARENT);
    let requested = format!("spec: {{clusterIP: {address}, ports: [{{port: 80}}]}}");
    assert_refused(cluster.try_apply("Service/web", &requested), 422, "already allocated");
    cluster.apply("Service/web", "spec: {ports: [{port: 80}]}");
    assert_ne!(cluster.get("Service/web").text("spec.clusterIP"), address);
}

#[test]
fn a_load_balancer_of_another_class_gets_the_address_that_its_controller_writes() {
    let mut cluster = Cluster::new();
    let object = "Service/web";
    cluster.apply(
        object,
        "spec: {type: LoadBalancer, loadBalancerClass: example.com/other, ports: [{port: 8080}]}",
    );
    assert!(!cluster.get(object).has("status.loadBalancer.ingress"));
    let status = "status: {loadBalancer: {ingress: [{ip: 198.51.100.7}]}}";
    assert_eq!(cluster.try_patch(object, "status", status), Ok(()));
    cluster.apply(object, "metadata: {labels: {team: a}}");
    assert_eq!(
        cluster.get(object).items("status.loadBalancer.ingress")[0]["ip"],
        "198.51.100.7"
    );
    let mut frontends = cluster
        .state()
        .all_claimants()
        .filter_map(|claimant| claimant.frontend());
    let address = std::net::Ipv4Addr::new(198, 51, 100, 7);
    assert!(frontends.any(|frontend| frontend.traffic.external_addresses.contains(&address)));
}

#[test]
fn load_balancers_share_a_port_at_floating_addresses_until_the_pool_is_exhausted() {
    let mut cluster = Cluster::new();
    let mut record = cluster.state().cluster().expect("it is initialised").clone();
    record.config.floating_pool = [[192, 0, 2, 200].into(), [192, 0, 2, 201].into()].into();
    cluster.store([gantry_state::Object::from(record)]);
    let spec = |more: &str| format!("spec: {{type: LoadBalancer, ports: [{{port: 8080}}], {more}}}");
    cluster.apply("Service/fixed", &spec("loadBalancerIP: 192.0.2.201"));
    cluster.apply("Service/any", &spec("externalTrafficPolicy: Local"));
    cluster.apply("Service/late", &spec("externalTrafficPolicy: Cluster"));
    cluster.assert_warned("the floating pool (192.0.2.200-192.0.2.201) is exhausted");
    assert!(!cluster.get("Service/late").has("status.loadBalancer.ingress"));
    cluster.apply("Service/any", &spec("loadBalancerIP: 192.0.2.201"));
    cluster.assert_warned("192.0.2.201 belongs to");
    for (object, address) in [("Service/fixed", "192.0.2.201"), ("Service/any", "192.0.2.200")] {
        assert_eq!(
            cluster.get(object).items("status.loadBalancer.ingress")[0]["ip"],
            address
        );
    }
}

#[test]
fn a_load_balancer_for_local_endpoints_holds_a_health_check_port() {
    let mut cluster = Cluster::new();
    let object = "Service/web";
    let local = "spec: {type: LoadBalancer, externalTrafficPolicy: Local, ports: [{port: 8080}]}";
    cluster.apply(object, local);
    let port = cluster.get(object).integer("spec.healthCheckNodePort").expect("a port");
    assert!((30_000..=32_767).contains(&port), "{port}");
    let moved = format!("spec: {{healthCheckNodePort: {}}}", port ^ 1);
    assert_refused(cluster.try_apply(object, &moved), 422, "immutable");
    let rival = format!("spec: {{type: NodePort, ports: [{{port: 80, nodePort: {port}}}]}}");
    assert_refused(cluster.try_apply("Service/rival", &rival), 422, "already allocated");
    cluster.apply(object, "spec: {externalTrafficPolicy: Cluster}");
    assert!(!cluster.get(object).has("spec.healthCheckNodePort"));
    cluster.apply("Service/rival", &rival);
}

#[test]
fn an_endpoint_that_no_connection_can_reach_is_stored_with_a_warning() {
    let mut cluster = Cluster::new();
    cluster.apply("Service/web", "spec: {ports: [{port: 80}]}");
    cluster.apply("Service/alias", "spec: {selector: null, ports: [{port: 80}]}");
    let cluster_ip = cluster.get("Service/web").text("spec.clusterIP").to_string();
    for address in [cluster_ip.as_str(), "239.1.1.1", "168.63.129.16"] {
        let subsets = format!("subsets: [{{addresses: [{{ip: {address}}}], ports: [{{port: 80}}]}}]");
        cluster.apply("Endpoints/alias", &subsets);
        cluster.assert_warned(&format!("{address} gets no traffic"));
        assert_eq!(cluster.target_ports("alias", 80), [0_u16; 0]);
    }
}

#[test]
fn the_families_of_a_service_follow_its_policy_and_the_setting() {
    let spec = |fields: &str| format!("spec: {{selector: {{app: a}}, ports: [{{port: 80}}], {fields}}}");
    let mut cluster = Cluster::new();
    for fields in ["ipFamilyPolicy: RequireDualStack", "ipFamilies: [IPv6]"] {
        assert_refused(cluster.try_apply("Service/a", &spec(fields)), 422, "--dual-stack on");
    }
    cluster.apply("Service/a", &spec("ipFamilyPolicy: PreferDualStack"));
    assert_eq!(cluster.get("Service/a").strings("spec.ipFamilies"), ["IPv4"]);

    let mut record = cluster.state().cluster().expect("it is initialized").clone();
    record.config.dual_stack = true;
    cluster.store([gantry_state::Object::from(record)]);
    let ipv4 = "10.96.0.77";
    let ipv6 = "fd67:616e:7472:7900::a60:4d";
    for (fields, expected) in [
        (format!("clusterIP: {ipv4}"), vec![ipv4]),
        (
            format!("clusterIP: {ipv4}, ipFamilyPolicy: PreferDualStack"),
            vec![ipv4, ipv6],
        ),
        (
            format!("clusterIP: '{ipv6}', ipFamilyPolicy: RequireDualStack"),
            vec![ipv6, ipv4],
        ),
        (format!("clusterIP: '{ipv6}', ipFamilies: [IPv6]"), vec![ipv6]),
    ] {
        cluster.apply("Service/b", &spec(&fields));
        cluster.apply("Service/b", "metadata: {labels: {written: again}}");
        assert_eq!(
            cluster.get("Service/b").strings("spec.clusterIPs"),
            expected,
            "{fields}"
        );
        let slices = cluster.names("EndpointSlice");
        assert_eq!(
            slices.contains(&"b-s1".to_string()),
            expected.contains(&ipv6),
            "{fields}"
        );
        cluster.delete("Service/b");
    }
    cluster.apply("Service/b", &spec("ipFamilyPolicy: RequireDualStack"));
    cluster.apply("Service/b", &spec("ipFamilyPolicy: SingleStack"));
    assert_eq!(cluster.get("Service/b").items("spec.clusterIPs").len(), 1);
    for (fields, text) in [
        ("ipFamilies: [IPv4, IPv6]", "for two IP families"),
        (
            "ipFamilies: [IPv6], clusterIP: 10.96.0.78",
            "in the order of clusterIPs",
        ),
        ("clusterIP: 'fd00::1'", "not in the valid range"),
        (
            "ipFamilyPolicy: RequireDualStack, clusterIP: 10.96.0.78, clusterIPs: [10.96.0.78, 'fd00::1']",
            "follows from the first",
        ),
    ] {
        assert_refused(cluster.try_apply("Service/c", &spec(fields)), 422, text);
    }
}
