//! The discovery and OpenAPI documents. The expected values are those of kube-apiserver 1.34.3.

use std::collections::BTreeMap;
use std::sync::Arc;

use gantry_kube_objects::{Json, KubeKind, ResourceType, custom, discovery, openapi};
use serde_json::{Value, json};

/// Returns the published v2 schema of a custom resource, without the fields that every object has.
fn published(schema: &Value) -> Value {
    let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}});
    let spec = json!({"group": "example.com", "names": {"plural": "things", "kind": "Thing"}, "versions": [version]});
    let mut document = openapi::swagger(&custom::types_of(&Arc::new(json!({"spec": spec}))));
    let mut definition = document["definitions"]["com.example.v1.Thing"].take();
    for path in [
        "properties.apiVersion",
        "properties.kind",
        "properties.metadata",
        "x-kubernetes-group-version-kind",
    ] {
        definition.remove_at(path);
    }
    definition
}

#[test]
fn every_reference_of_openapi_v2_has_a_definition() {
    let document = openapi::swagger(ResourceType::built_in());
    let definitions = &document["definitions"];
    let text = document.to_string();
    assert!(!text.contains("#/components/"));
    for rest in text.split("\"#/definitions/").skip(1) {
        let name = rest.split('"').next().unwrap();
        assert!(definitions[name].is_object(), "{name}");
    }
    let quantity = &definitions["io.k8s.apimachinery.pkg.api.resource.Quantity"];
    assert_eq!(*quantity, json!({"type": "string"}));
    let containers = definitions["io.k8s.api.core.v1.PodSpec"].at("properties.containers");
    assert_eq!(
        containers["items"],
        json!({"$ref": "#/definitions/io.k8s.api.core.v1.Container"})
    );
    assert_eq!(containers["x-kubernetes-patch-merge-key"], "name");
    let patch = &document["paths"]["/api/v1/namespaces/{namespace}/configmaps/{name}"]["patch"];
    let validation = json!({"name": "fieldValidation", "in": "query", "required": false, "type": "string"});
    assert!(patch.items("parameters").contains(&validation), "{patch}");
}

#[test]
fn openapi_v2_omits_what_would_make_a_client_reject_a_valid_object() {
    let open = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": {"a": {"type": "string"}}});
    assert_eq!(published(&open), json!({"type": "object"}));
    let schema = json!({"type": "object", "required": ["nullable", "size"], "properties": {
        "open": open,
        "nullable": {"type": "array", "nullable": true, "items": {"type": "string"}},
        "port": {"x-kubernetes-int-or-string": true, "anyOf": [{"type": "integer"}, {"type": "string"}]},
        "size": {"type": "integer", "default": 1, "minimum": 1},
    }});
    let expected = json!({"type": "object", "required": ["size"], "properties": {
        "open": {"x-kubernetes-preserve-unknown-fields": true},
        "nullable": {},
        "port": {"x-kubernetes-int-or-string": true},
        "size": {"type": "integer", "minimum": 1},
    }});
    assert_eq!(published(&schema), expected);
}

#[test]
fn aggregated_discovery_nests_subresources_and_marks_unreachable_servers() {
    let service = |version: &str, priority: i64| json!({"spec": {"group": "example.com", "version": version, "groupPriorityMinimum": 100, "versionPriority": priority}});
    let services = [service("v1", 1), service("v1beta1", 2)];
    let list = json!({"resources": [{"name": "pods/requests", "namespaced": true, "kind": "Value", "verbs": ["get"]}]});
    let fetched = BTreeMap::from([("v1.example.com".to_string(), list)]);
    let types = [ResourceType::named(KubeKind::Deployment).clone()];
    let document = discovery::aggregated(&types, &services, &fetched, "/apis");
    let deployments = &document["items"][0]["versions"][0]["resources"][0];
    assert_eq!(deployments["shortNames"], json!(["deploy"]));
    assert_eq!(deployments["subresources"][0].text("responseKind.kind"), "Scale");
    let versions = document["items"][1].items("versions");
    assert_eq!(versions[0], json!({"version": "v1beta1", "freshness": "Stale"}));
    assert_eq!(
        versions[1]["resources"][0]["subresources"][0]["subresource"],
        "requests"
    );

    let list = discovery::document(&types, &[], "/apis/apps/v1").unwrap();
    assert_eq!(list["resources"][0]["storageVersionHash"], "8aSe+NMegvE=");
}

#[test]
fn openapi_v2_includes_only_the_registered_version_of_another_server() {
    const METADATA: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
    let pretty = json!({"name": "pretty", "in": "query", "type": "string"});
    let item = json!({"get": {"parameters": [{"$ref": "#/parameters/pretty-1"}]}});
    let remote = json!({
        "paths": {"/apis/example.com/v1/things": item, "/apis/example.com/v1beta1/things": item},
        "parameters": {"pretty-1": pretty},
        "definitions": {"Thing": {"type": "object"}, METADATA: {"type": "string"}},
    });
    let own = openapi::swagger(&[ResourceType::named(KubeKind::Secret).clone()]);
    let merged = openapi::merge_swagger(own, &openapi::swagger_part(remote, "/apis/example.com/v1"));
    assert_eq!(
        merged["paths"]["/apis/example.com/v1/things"]["get"]["parameters"],
        json!([pretty])
    );
    assert!(merged["paths"]["/apis/example.com/v1beta1/things"].is_null());
    assert_eq!(merged["definitions"]["Thing"]["type"], "object");
    assert_eq!(merged["definitions"][METADATA]["type"], "object");
}

#[test]
fn built_in_types_and_their_fields_have_descriptions() {
    let document = openapi::document(ResourceType::built_in(), "/openapi/v3/api/v1").unwrap();
    let schema = |name: &str| &document["components"]["schemas"][format!("io.k8s.api.core.v1.{name}")];
    assert!(schema("Pod").text("description").contains("containers"));
    assert!(
        schema("ContainerPort")
            .text("properties.hostIP.description")
            .contains("IP")
    );
    assert!(
        schema("ContainerPort")
            .text("properties.containerPort.description")
            .contains("< 65536")
    );
    assert!(
        schema("Volume")
            .text("properties.emptyDir.description")
            .contains("temporary")
    );
}
