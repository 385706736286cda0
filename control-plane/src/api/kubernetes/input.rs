//! The options and body of a create, update or patch, and the object that they ask for.

use gantry_kube_objects::managed::{self, Manager};
use gantry_kube_objects::normalize::{empty_lists, normalize};
use gantry_kube_objects::schema::Schema;
use gantry_kube_objects::{FieldError, Json, Status, decode, defaults, patch};
use hyper::header::{CONTENT_TYPE, USER_AGENT};
use serde_json::{Value, json};

use super::request::Request;
use super::response::{invalid_options, unserved_type};
use super::route::Verb;
use super::scale;

/// Maximum length of the name of a field manager, as in kube-apiserver.
const MANAGER_BYTES_MAX: usize = 128;

/// Maximum number of unknown and duplicate fields that are reported.
const REPORTED_MAX: usize = 100;

/// What the body of a request is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Content {
    Object,
    JsonPatch,
    MergePatch,
    StrategicPatch,
    Apply,
}

/// A decoded write request.
pub struct Input {
    pub content: Content,
    pub is_dry_run: bool,
    /// The author of the fields that it sets.
    manager: Manager,
    body: Value,
    /// A message for each field that the body repeats.
    duplicates: Vec<String>,
}

impl Input {
    /// Checks the options and decodes the body.
    pub fn decode(request: &Request, body: &[u8]) -> Result<Self, Status> {
        let content = content(request)?;
        let options = match request.target.verb {
            Verb::Create => "CreateOptions",
            Verb::Update => "UpdateOptions",
            _ => "PatchOptions",
        };
        check_options(request, content).map_err(|cause| invalid_options(options, cause))?;
        let decoded = match content {
            Content::Object => decode::body(request.header(CONTENT_TYPE), body)?,
            Content::Apply => decode::yaml(body)?,
            Content::JsonPatch | Content::MergePatch | Content::StrategicPatch => decode::json(body)?,
        };
        request.hold(&decoded.value)?;
        let is_yaml = request.header(CONTENT_TYPE).contains("yaml");
        let product = request.header(USER_AGENT).split('/').next().unwrap_or_default();
        let name = match request.query.text("fieldManager") {
            "" => product.get(..MANAGER_BYTES_MAX).unwrap_or(product),
            name => name,
        };
        Ok(Self {
            content,
            is_dry_run: is_dry_run(options, request.query.all("dryRun"))?,
            manager: Manager::new(
                request.resource(),
                name,
                &request.target.subresource,
                request.context.env.now().millis(),
            ),
            duplicates: describe_duplicates(is_yaml, body, &decoded.duplicates),
            body: decoded.value,
        })
    }

    /// Returns the whole object that the request asks for, with its defaults and managed fields. `live` is in the requested version.
    pub fn object(&self, request: &Request, live: Option<&Value>) -> Result<Value, Status> {
        let resource = request.resource();
        let schema = request.served.schema();
        if let Some(live) = live.filter(|_| request.target.subresource == "scale") {
            return self.scaled(request, live);
        }
        let mut new = self.combine(request, schema, live)?;
        let empty_lists = empty_lists(resource, &new);
        self.check(request, schema, (&resource.api_version(), &resource.kind), &mut new)?;
        for path in &empty_lists {
            new.set(path, json!([]));
        }
        defaults::apply(resource, &mut new);
        if self.content != Content::Apply {
            managed::update(schema, live, &mut new, &self.manager);
        }
        for path in empty_lists {
            new.set(path, Value::Null);
        }
        Ok(new)
    }

    /// Writes the scale of an object, and returns the object with it.
    fn scaled(&self, request: &Request, live: &Value) -> Result<Value, Status> {
        let resource = request.resource();
        let schemas = scale::schemas();
        let mut current = scale::of(resource, live);
        let path = scale::replicas_path(resource);
        managed::to_scale(live, path, &mut current);
        let mut requested = self.combine(request, schemas.root(), Some(&current))?;
        self.check(
            request,
            schemas.root(),
            (scale::API_VERSION, scale::KIND),
            &mut requested,
        )?;
        if self.content != Content::Apply {
            managed::update(schemas.root(), Some(&current), &mut requested, &self.manager);
        }
        let mut new = scale::apply(resource, live, &requested)?;
        managed::from_scale(&requested, path, &mut new);
        Ok(new)
    }

    /// Returns the body, or the result of patching `live` with it.
    fn combine(&self, request: &Request, schema: Schema<'_>, live: Option<&Value>) -> Result<Value, Status> {
        let body = &self.body;
        let current = live.unwrap_or(&Value::Null);
        match self.content {
            Content::Object if body.is_null() => Ok(json!({})),
            Content::Object => Ok(body.clone()),
            Content::JsonPatch => patch::json(current, body),
            Content::MergePatch => patch::merge(current, body),
            Content::StrategicPatch => patch::strategic(schema, current, body),
            Content::Apply => managed::apply(schema, live, body, &self.manager, request.query.is_true("force")),
        }
    }

    /// Normalizes an object, and reports unknown and duplicate fields as `fieldValidation` asks.
    fn check(
        &self,
        request: &Request,
        schema: Schema<'_>,
        (api_version, kind): (&str, &str),
        object: &mut Value,
    ) -> Result<(), Status> {
        let undecodable = |why: String| match self.content {
            Content::Object | Content::Apply => {
                let version = api_version.rsplit('/').next().unwrap_or_default();
                Status::bad_request(format!(
                    "{kind} in version {version:?} cannot be handled as a {kind}: {why}"
                ))
            }
            Content::JsonPatch | Content::MergePatch | Content::StrategicPatch => {
                let cause = FieldError::new("patch", "FieldValueInvalid", "Invalid value", why);
                Status::invalid(&unserved_type("", ""), "", &[cause])
            }
        };
        if request.resource().definition.is_some() && object.is_object() && object.text("kind").is_empty() {
            return Err(Status::bad_request("Object 'Kind' is missing"));
        }
        let is_patch = !matches!(self.content, Content::Object | Content::Apply);
        set_type(object, api_version, kind)
            .map_err(|status| if is_patch { undecodable(status.message) } else { status })?;
        let unknown = normalize(schema, object).map_err(|status| undecodable(status.message))?;
        let unknown = unknown.iter().map(|path| format!("unknown field {path:?}"));
        let duplicates = self.duplicates.iter().cloned();
        let findings: Vec<String> = unknown.chain(duplicates).take(REPORTED_MAX).collect();
        match request.query.text("fieldValidation") {
            "Ignore" => {}
            "Strict" if !findings.is_empty() => {
                return Err(undecodable(format!("strict decoding error: {}", findings.join(", "))));
            }
            _ => request.warn(findings),
        }
        Ok(())
    }
}

/// As in kube-apiserver, YAML is reported with the line of a repeated field, and any other body with its path.
fn describe_duplicates(is_yaml: bool, body: &[u8], paths: &[String]) -> Vec<String> {
    let text = str::from_utf8(body).ok().filter(|_| is_yaml && !paths.is_empty());
    let document = text.and_then(|text| decode::yaml_documents(text).ok()?.pop());
    let describe = |path: &String| match &document {
        Some(document) => {
            let key = path.rsplit('.').next().unwrap_or_default();
            format!("line {}: key {key:?} already set in map", document.locate(path).line)
        }
        None => format!("duplicate field {path:?}"),
    };
    paths.iter().map(describe).collect()
}

/// Checks that a body is an object of this type, and fills in the type if it is missing.
pub fn set_type(object: &mut Value, api_version: &str, kind: &str) -> Result<(), Status> {
    if !object.is_object() {
        return Err(Status::bad_request(format!("the body must be a {kind} object")));
    }
    for (field, expected) in [("kind", kind), ("apiVersion", api_version)] {
        let found = object.text(field);
        if !found.is_empty() && found != expected {
            return Err(Status::bad_request(format!(
                "the {field} in the data ({found:.256}) does not match the expected {field} ({expected})"
            )));
        }
        object.set(field, expected);
    }
    Ok(())
}

/// Returns whether the values of `dryRun` ask for a dry run. `options` is the kind that has them.
pub fn is_dry_run<'a>(options: &str, values: impl Iterator<Item = &'a str>) -> Result<bool, Status> {
    let values: Vec<&str> = values.collect();
    if values.iter().any(|value| *value != "All") {
        return Err(invalid_options(
            options,
            FieldError::unsupported("dryRun", &values.into(), &["All"]),
        ));
    }
    Ok(!values.is_empty())
}

fn content(request: &Request) -> Result<Content, Status> {
    let is_built_in = request.resource().definition.is_none();
    match request
        .header(CONTENT_TYPE)
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
    {
        _ if request.target.verb != Verb::Patch => Ok(Content::Object),
        "application/json-patch+json" => Ok(Content::JsonPatch),
        "application/merge-patch+json" => Ok(Content::MergePatch),
        "application/strategic-merge-patch+json" if is_built_in => Ok(Content::StrategicPatch),
        "application/apply-patch+yaml" => Ok(Content::Apply),
        _ => {
            let strategic = if is_built_in {
                ", application/strategic-merge-patch+json"
            } else {
                ""
            };
            let message = format!(
                "the body of the request was in an unknown format - accepted media types include: application/json-patch+json, \
                 application/merge-patch+json, application/apply-patch+yaml{strategic}"
            );
            Err(Status::new(415, "UnsupportedMediaType", message))
        }
    }
}

fn check_options(request: &Request, content: Content) -> Result<(), FieldError> {
    let manager = request.query.text("fieldManager");
    let validation = request.query.text("fieldValidation");
    let supported = ["", "Ignore", "Strict", "Warn"];
    if !supported.contains(&validation) {
        return Err(FieldError::unsupported(
            "fieldValidation",
            &validation.into(),
            &supported,
        ));
    }
    if manager.len() > MANAGER_BYTES_MAX || manager.contains(char::is_control) {
        let why = format_args!("must be printable and at most {MANAGER_BYTES_MAX} bytes");
        return Err(FieldError::invalid("fieldManager", &manager.into(), why));
    }
    if content == Content::Apply && manager.is_empty() {
        return Err(FieldError::required("fieldManager", "is required for apply patch"));
    }
    if request.target.verb == Verb::Patch && content != Content::Apply && request.query.get("force").is_some() {
        return Err(FieldError::forbidden(
            "force",
            "may not be specified for non-apply patch",
        ));
    }
    Ok(())
}
