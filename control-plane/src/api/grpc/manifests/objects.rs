//! Lists, shows and edits single objects through the Kubernetes API.

use gantry_apply::Cluster;
use gantry_apply::kubernetes::{Change, Object, Report, parse};
use gantry_client::{KubernetesRequest, KubernetesResponse};
use gantry_compose::{Severity, Source};
use gantry_kube_objects::Json as _;
use gantry_kube_objects::decode::yaml_documents;
use gantry_kube_objects::types::split_api_version;
use gantry_model::{ApiError, ErrorCode};
use gantry_proto::api::object_table::Row;
use gantry_proto::api::{
    EditObjectRequest, ListObjectsRequest, ManifestFormat, ManifestReply, ObjectAddress, ObjectTable, ObjectText,
    ObjectType, ObjectTypes,
};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Map, Value};

use super::loopback::Loopback;
use super::reply::Reply;

const ACCEPT_DISCOVERY: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
const ACCEPT_TABLE: &str = "application/json;g=meta.k8s.io;v=v1;as=Table";

/// The characters that are encoded in a part of a URL.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.');

const PAGE_SIZE: usize = 500;

/// How often an edit is sent while the object's version changes between the read and the write.
const ATTEMPTS_MAX: usize = 5;

/// The fields that the server writes. An edit neither changes them nor conflicts with them.
const SERVER_FIELDS: [&str; 4] = [
    "metadata.generation",
    "metadata.managedFields",
    "metadata.resourceVersion",
    "status",
];

pub(super) async fn types(api: Loopback) -> Result<ObjectTypes, ApiError> {
    let mut types: Vec<ObjectType> = Vec::new();
    for path in ["/api", "/apis"] {
        let response = api.kubernetes(KubernetesRequest::GetAs(path, ACCEPT_DISCOVERY)).await?;
        for group in body(response, "object types")?.items("items") {
            types.extend(types_of(group));
        }
    }
    types.sort_by_cached_key(|found| (split_api_version(&found.api_version).0.to_string(), found.kind.clone()));
    Ok(ObjectTypes { types })
}

/// Returns each type of a group that can be listed, in the first version that has it.
fn types_of(group: &Value) -> Vec<ObjectType> {
    let mut types: Vec<ObjectType> = Vec::new();
    for version in group.items("versions") {
        let api_version = format!("{}/{}", group.text("metadata.name"), version.text("version"));
        for resource in version.items("resources") {
            let found = ObjectType {
                api_version: api_version.trim_start_matches('/').to_string(),
                resource: resource.text("resource").to_string(),
                kind: resource.text("responseKind.kind").to_string(),
                is_namespaced: resource.text("scope") == "Namespaced",
                verbs: resource.strings("verbs"),
            };
            let is_new = types.iter().all(|known| known.resource != found.resource);
            if is_new && found.verbs.iter().any(|verb| verb == "list") {
                types.push(found);
            }
        }
    }
    types
}

pub(super) async fn list(api: Loopback, request: ListObjectsRequest) -> Result<ObjectTable, ApiError> {
    let collection = collection_path(&request.api_version, &request.resource, &request.namespace)?;
    let token = utf8_percent_encode(&request.page_token, RESERVED);
    let path = format!("{collection}?limit={PAGE_SIZE}&continue={token}");
    let response = api.kubernetes(KubernetesRequest::GetAs(&path, ACCEPT_TABLE)).await?;
    Ok(table(&body(response, &request.resource)?))
}

fn table(table: &Value) -> ObjectTable {
    let is_shown = |column: &Value| column.integer("priority").unwrap_or(0) == 0 && column.text("format") != "name";
    let columns = table.items("columnDefinitions");
    let row = |row: &Value| {
        let cells = columns.iter().zip(row.items("cells"));
        let cells = cells
            .filter(|(column, _)| is_shown(column))
            .map(|(_, cell)| match cell {
                Value::String(text) => text.clone(),
                Value::Null => String::new(),
                other => other.to_string(),
            });
        Row {
            namespace: row.text("object.metadata.namespace").to_string(),
            name: row.text("object.metadata.name").to_string(),
            cells: cells.collect(),
        }
    };
    let shown = columns.iter().filter(|column| is_shown(column));
    ObjectTable {
        columns: shown.map(|column| column.text("name").to_string()).collect(),
        rows: table.items("rows").iter().map(row).collect(),
        next_page_token: table.text("metadata.continue").to_string(),
    }
}

pub(super) async fn get(api: Loopback, address: ObjectAddress) -> Result<ObjectText, ApiError> {
    let mut object = read(&api, &address).await?;
    object.remove_at("metadata.managedFields");
    let text = serde_saphyr::to_string(&object);
    let text = text.map_err(|error| ApiError::internal(title(&address), error.to_string()))?;
    Ok(ObjectText { text })
}

/// An edit whose texts have been parsed.
pub(super) struct Edit {
    address: ObjectAddress,
    original: Value,
    objects: Vec<Object>,
    report: Report,
    is_dry_run: bool,
}

impl Edit {
    /// Fails unless the request has an address and an original. Errors in the edited text become diagnostics.
    pub(super) fn parse(request: EditObjectRequest) -> Result<Self, ApiError> {
        let address = request
            .object
            .ok_or_else(|| ApiError::invalid("object", "is required"))?;
        let original = yaml_documents(&request.original).ok().and_then(|mut all| all.pop());
        let original = original.ok_or_else(|| ApiError::invalid("original", "is not the text of an object"))?;
        let mut report = Report::new(vec![Source {
            name: "object".to_string(),
            text: request.text,
        }]);
        Ok(Self {
            address,
            original: original.value,
            objects: parse(&mut report),
            report,
            is_dry_run: request.dry_run,
        })
    }

    pub(super) async fn run(mut self, api: &Loopback) -> Result<ManifestReply, ApiError> {
        let mut reply = Reply::new(ManifestFormat::Kubernetes);
        match std::mem::take(&mut self.objects).as_mut_slice() {
            _ if self.report.errors() > 0 => {}
            [object] => {
                object.namespace.clone_from(&self.address.namespace);
                let change = self.submit(api, object).await?;
                reply.changes.extend(change.map(super::kubernetes::change));
            }
            _ => {
                let hint = "to create or delete objects, deploy a manifest or use kubectl";
                reply.note(Severity::Error, "the text must have exactly one object", hint);
            }
        }
        reply.diagnostics.extend_from_slice(self.report.diagnostics());
        Ok(reply.finish())
    }

    /// Returns `None` after a refusal, which is then in the report.
    async fn submit<'a>(&mut self, api: &Loopback, object: &'a Object) -> Result<Option<Change<'a>>, ApiError> {
        for path in [
            "apiVersion",
            "kind",
            "metadata.name",
            "metadata.namespace",
            "metadata.uid",
        ] {
            if object.value().at(path) != self.original.at(path) {
                self.report
                    .error(&object.origin, path, &format!("{path} cannot be changed"));
                return Ok(None);
            }
        }
        let dry_run = if self.is_dry_run { "&dryRun=All" } else { "" };
        let path = object_path(&self.address)?;
        let path = format!("{path}?fieldManager=gantry-console&fieldValidation=Strict{dry_run}");
        for _ in 0..ATTEMPTS_MAX {
            let live = read(api, &self.address).await?;
            let merged = self.merge_into(&live, object.value())?;
            let response = api.kubernetes(KubernetesRequest::Replace(&path, &merged)).await?;
            for warning in &response.warnings {
                self.report.warn(&object.origin, warning);
            }
            match response.code {
                200 => return Ok(Some(Change::between(object, Some(&live), &response.body))),
                409 if read(api, &self.address).await? != live => {}
                _ if response.body.has("message") => {
                    self.report.reject(&object.origin, &response.body);
                    return Ok(None);
                }
                _ => return Err(failure(&response, &title(&self.address))),
            }
        }
        Err(ApiError::unavailable(title(&self.address), "changes too often to be saved").hint("try again"))
    }

    /// Returns the stored object with the edit.
    fn merge_into(&self, live: &Value, edited: &Value) -> Result<Value, ApiError> {
        let conflict = |reason: String| {
            let error = ApiError::conflict(title(&self.address), reason);
            error.hint("load it again, and repeat your change")
        };
        if live.at("metadata.uid") != self.original.at("metadata.uid") {
            return Err(conflict("was deleted and created again since it was read".to_string()));
        }
        let merged = merge("", [Some(&self.original), Some(edited), Some(live)]);
        let merged = merged.map_err(|error| conflict(error.to_string()))?;
        Ok(merged.unwrap_or_default())
    }
}

/// A field that both sides have changed differently.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{path} was changed by someone else since it was read")]
struct MergeConflict {
    path: String,
}

/// Applies the difference between the original and the edited value to the live one. Lists are not merged.
fn merge(path: &str, [original, edited, live]: [Option<&Value>; 3]) -> Result<Option<Value>, MergeConflict> {
    if original == edited || edited == live || SERVER_FIELDS.contains(&path) {
        return Ok(live.cloned());
    }
    let (Some(Value::Object(ours)), Some(Value::Object(theirs))) = (edited, live) else {
        return (original == live)
            .then(|| edited.cloned())
            .ok_or_else(|| MergeConflict { path: path.to_string() });
    };
    let mut merged = Map::new();
    let base = original.and_then(Value::as_object);
    for key in theirs
        .keys()
        .chain(ours.keys().filter(|key| !theirs.contains_key(*key)))
    {
        let path = format!("{path:.512}{}{key:.320}", if path.is_empty() { "" } else { "." });
        let values = [base.and_then(|base| base.get(key)), ours.get(key), theirs.get(key)];
        merged.extend(merge(&path, values)?.map(|value| (key.clone(), value)));
    }
    Ok(Some(Value::Object(merged)))
}

async fn read(api: &Loopback, address: &ObjectAddress) -> Result<Value, ApiError> {
    let response = api.kubernetes(KubernetesRequest::Get(&object_path(address)?)).await?;
    body(response, &title(address))
}

fn body(response: KubernetesResponse, object: &str) -> Result<Value, ApiError> {
    match response.code {
        200 => Ok(response.body),
        _ => Err(failure(&response, object)),
    }
}

fn failure(response: &KubernetesResponse, object: &str) -> ApiError {
    let code = match response.code {
        401 | 403 => ErrorCode::Denied,
        404 => ErrorCode::NotFound,
        429 | 502.. => ErrorCode::Unavailable,
        500 => ErrorCode::Internal,
        _ => ErrorCode::Invalid,
    };
    match response.body.text("message") {
        "" => ApiError::new(
            code,
            object,
            format!("the server responded with status {}", response.code),
        ),
        message => ApiError::new(code, object, message),
    }
}

fn title(address: &ObjectAddress) -> String {
    let separator = if address.namespace.is_empty() { "" } else { "/" };
    format!("{} {}{separator}{}", address.resource, address.namespace, address.name)
}

fn object_path(address: &ObjectAddress) -> Result<String, ApiError> {
    let collection = collection_path(&address.api_version, &address.resource, &address.namespace)?;
    Ok(collection + &segment("name", &address.name)?)
}

fn collection_path(api_version: &str, resource: &str, namespace: &str) -> Result<String, ApiError> {
    let (group, version) = split_api_version(api_version);
    let mut path = match group {
        "" => "/api".to_string(),
        group => format!("/apis{}", segment("api_version", group)?),
    };
    path += &segment("api_version", version)?;
    if !namespace.is_empty() {
        path += "/namespaces";
        path += &segment("namespace", namespace)?;
    }
    // These are prefixes of other paths, such as that of a watch, which would never end.
    if ["watch", "proxy"].contains(&resource) {
        return Err(ApiError::invalid("resource", "is not a type"));
    }
    Ok(path + &segment("resource", resource)?)
}

/// Returns a slash and one segment of a path, which cannot lead to a subresource.
fn segment(field: &str, text: &str) -> Result<String, ApiError> {
    if ["", ".", ".."].contains(&text) || text.contains(['/', '%']) {
        return Err(ApiError::invalid(field, "is missing, or is not a segment of a path"));
    }
    Ok(format!("/{}", utf8_percent_encode(text, RESERVED)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_edit_keeps_other_changes_and_conflicts_only_in_the_same_field() {
        let original = json!({"spec": {"a": 1, "b": 1, "c": 1, "list": [1]}, "status": 1});
        let edited = json!({"spec": {"a": 2, "b": 1, "d": 1, "list": [1, 2]}, "status": 2});
        let merged = |live: Value| merge("", [Some(&original), Some(&edited), Some(&live)]);
        assert_eq!(
            merged(json!({"spec": {"a": 1, "b": 3, "c": 1, "e": 1, "list": [1]}, "status": 3})),
            Ok(Some(
                json!({"spec": {"a": 2, "b": 3, "d": 1, "e": 1, "list": [1, 2]}, "status": 3})
            ))
        );
        for (spec, path) in [
            (json!({"a": 3, "b": 1, "c": 1, "list": [1]}), "spec.a"),
            (json!({"b": 1, "c": 1, "list": [1]}), "spec.a"),
            (json!({"a": 1, "b": 1, "c": 3, "list": [1]}), "spec.c"),
            (json!({"a": 1, "b": 1, "c": 1, "list": [3]}), "spec.list"),
        ] {
            assert_eq!(
                merged(json!({"spec": spec})),
                Err(MergeConflict { path: path.to_string() })
            );
        }
    }

    #[test]
    fn an_address_names_only_an_object() {
        let path = |api_version: &str, resource: &str, name: &str| {
            object_path(&ObjectAddress {
                api_version: api_version.to_string(),
                resource: resource.to_string(),
                namespace: "a".to_string(),
                name: name.to_string(),
            })
            .ok()
        };
        let expected = "/apis/apps/v1/namespaces/a/deployments/web%3Fx";
        assert_eq!(path("apps/v1", "deployments", "web?x").as_deref(), Some(expected));
        for (api_version, resource, name) in [("v1", "pods", "web/exec"), ("v1", "pods", ""), ("a/b/c", "pods", "web")]
        {
            assert_eq!(path(api_version, resource, name), None);
        }
    }
}
