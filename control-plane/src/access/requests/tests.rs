//! Tests what each request requires of its caller.

use gantry_model::spec::{Acme, HostPattern, PathPattern, SecretRef};

use super::*;

/// Returns the permissions of a request as text.
fn needs<T: Clone>(derive: fn(T) -> Derived, request: &T) -> Result<String, ApiError> {
    let permissions = derive(request.clone())?.permissions;
    let texts: Vec<String> = permissions.iter().map(ToString::to_string).collect();
    Ok(texts.join("; "))
}

#[test]
fn a_qualified_name_decides_the_namespace_only_where_the_handler_honors_it() {
    for (kind, name, expected) in [
        (api::Kind::Service, "b/web", "get services 'web' in namespace b"),
        (api::Kind::Service, "/web", "get services 'web' cluster-wide"),
        (api::Kind::Replica, "b/web", "get replicas in namespace a"),
        (api::Kind::Revision, "b/web", "get services in namespace a"),
    ] {
        let request = api::GetRequest {
            kind: kind.into(),
            namespace: "a".to_string(),
            name: name.to_string(),
            ..api::GetRequest::default()
        };
        assert_eq!(needs(get_resource, &request).expect("valid"), expected);
    }
}

#[test]
fn a_build_with_a_raised_priority_needs_host_access() {
    for name in ["rtprio", "nice"] {
        let mut request = BuildRequest::default();
        let limit = gantry_model::spec::Ulimit { soft: 1, hard: 1 };
        request.spec.ulimits.insert(name.to_string(), limit);
        let start = request.to_proto();
        let input = Some(api::build_input::Input::Start(start));
        let needed = needs(build, &api::BuildInput { input }).expect("valid");
        assert!(needed.ends_with("use hostaccess cluster-wide"), "{needed}");
    }
}

#[test]
fn a_build_is_namespaced_only_if_all_of_its_tags_are() {
    let needs_with = |other_tag: &str, host_network: bool| {
        let mut request = BuildRequest {
            tags: vec!["gantry.local/a/web".to_string()],
            ..BuildRequest::default()
        };
        request.spec.tags = vec![other_tag.to_string()];
        request.spec.host_network = host_network;
        let start = request.to_proto();
        let input = Some(api::build_input::Input::Start(start));
        needs(build, &api::BuildInput { input }).expect("valid")
    };
    assert_eq!(needs_with("gantry.local/a/db", false), "create builds in namespace a");
    assert!(needs_with("gantry.local/a/db", true).ends_with("use hostaccess cluster-wide"));
    for tag in ["gantry.local/b/db", "nginx"] {
        assert!(needs_with(tag, false).ends_with("update images cluster-wide"), "{tag}");
    }
}

#[test]
fn an_application_needs_to_read_the_secrets_that_it_can_mount() {
    let application = api::Application {
        namespace: "a".to_string(),
        services: [("web".to_string(), api::ServiceSpec::default())].into(),
        secrets: [("password".to_string(), api::DataSpec::default())].into(),
        ..api::Application::default()
    };
    let request = api::ApplyRequest {
        application: Some(application),
        ..api::ApplyRequest::default()
    };
    let needed = needs(apply, &request).expect("valid");
    assert!(needed.ends_with("get secrets in namespace a"), "{needed}");
}

#[test]
fn a_certificate_needs_permissions_on_secrets() {
    let name = Name::new("web").expect("valid name");
    let tls = |acme: Option<Acme>| IngressTls {
        secret: SecretRef::new(name.clone()),
        key: None,
        acme,
    };
    let acme = Acme {
        directory: "https://ca.example.org/directory".to_string(),
        email: None,
        dns: None,
    };
    for (tls, verbs) in [
        (None, &[][..]),
        (Some(tls(None)), &[GET][..]),
        (Some(tls(Some(acme))), &[GET, CREATE, UPDATE][..]),
    ] {
        let mut rule = IngressRule::new(HostPattern::Any, PathPattern::all(), Some(80));
        rule.tls = tls;
        let service = ServiceSpec {
            ingress: vec![rule.clone()],
            ..ServiceSpec::default()
        };
        let service = api::Service {
            spec: service.to_proto(),
            ..api::Service::default()
        };
        let route = RouteSpec {
            rules: vec![rule],
            ..RouteSpec::default()
        };
        let expected: Vec<String> = verbs
            .iter()
            .map(|verb| format!("{verb} secrets in namespace a"))
            .collect();
        let application = api::Application {
            namespace: "a".to_string(),
            services: [("web".to_string(), service.spec.clone().expect("a spec"))].into(),
            ..api::Application::default()
        };
        let request = api::ApplyRequest {
            application: Some(application),
            ..api::ApplyRequest::default()
        };
        let needed = needs(apply, &request).expect("valid");
        assert_eq!(needed.split("; ").skip(2).collect::<Vec<_>>(), expected);
        for spec in [
            api::resource::Spec::Service(service),
            api::resource::Spec::Route(route.to_proto()),
        ] {
            let metadata = api::ObjectMeta {
                namespace: "a".to_string(),
                ..api::ObjectMeta::default()
            };
            let resource = api::Resource {
                metadata: Some(metadata),
                spec: Some(spec),
                ..api::Resource::default()
            };
            let request = api::WriteRequest {
                resource: Some(resource),
                ..api::WriteRequest::default()
            };
            let needed = needs(create_resource, &request).expect("valid");
            assert_eq!(needed.split("; ").skip(1).collect::<Vec<_>>(), expected);
        }
    }
}
