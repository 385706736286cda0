//! Puts a value from `.env` into every text of a Compose file, and looks for each in everything that a viewer can read.
//!
//! Only what may be visible is listed manually. The keys come from the tables of the Compose loader, the texts from the manifest,
//! the methods from the protocol, and the Kubernetes resources from discovery. The console calls the same methods.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use futures::{StreamExt, stream};
use gantry_compose::{Diagnostic, Options, Severity, Source, load_text};
use gantry_kube_objects::{Json, decode};
use gantry_model::object::{Replica, Service};
use gantry_proto::api::manifests_client::ManifestsClient;
use gantry_proto::api::resource::Spec;
use gantry_proto::api::{self, Kind};
use gantry_proto::{Convert, METHOD_PATHS};
use http_body_util::BodyExt;
use prost::Message;
use regex::Regex;
use serde_json::Value;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::http;

use crate::client::{Client, is_denial};
use crate::servers::{Cluster, DEADLINE};
use crate::services::with_agents;

const SHOP: &str = "shop";

/// A stream that has sent nothing for this long has sent what exists. On a busy machine, a first message can take over 300 ms.
const QUIET: Duration = Duration::from_millis(1500);

/// Reads a file, relative to this package.
pub fn read(path: &str) -> String {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    std::fs::read_to_string(Path::new(&package).join(path)).expect("the file exists")
}

fn fixture() -> Value {
    let text = read("tests/cluster/canaries/compose.yaml");
    decode::yaml(text.as_bytes()).expect("valid YAML").value
}

/// Collects the JSON pointer of every value.
fn walk(value: &Value, pointer: &str, found: &mut Vec<String>) {
    let children: Vec<(String, &Value)> = match value {
        Value::Object(fields) => fields.iter().map(|(key, child)| (key.clone(), child)).collect(),
        Value::Array(items) => (0..).map(|index: u32| index.to_string()).zip(items).collect(),
        _ => Vec::new(),
    };
    for (key, child) in children {
        let pointer = format!("{pointer}/{key}");
        walk(child, &pointer, found);
        found.push(pointer);
    }
}

/// The manifest with a variable in every text.
struct Manifest {
    document: Value,
    /// The patterns of `x-visible`.
    visible: Vec<String>,
    /// The place of each canary. The first is the variable SHARED.
    pointers: Vec<String>,
    hosts: BTreeSet<String>,
}

impl Manifest {
    fn new() -> Self {
        let mut document = fixture();
        document.remove_at("x-omitted");
        document.remove_at("x-reached");
        let groups = document.remove_at("x-visible").expect("a mapping");
        let groups: BTreeMap<String, Vec<String>> = serde_json::from_value(groups).expect("lists of patterns");
        let mut pointers = Vec::new();
        walk(&document, "", &mut pointers);
        let mut manifest = Self {
            document,
            visible: groups.into_values().flatten().collect(),
            pointers: vec!["SHARED".to_string()],
            hosts: BTreeSet::new(),
        };
        let known = manifest.diagnostics();
        assert!(
            known.iter().all(|found| found.severity == Severity::Warning),
            "{known:#?}"
        );
        for pointer in pointers {
            manifest.plant(pointer, known.len());
        }
        manifest
    }

    /// Appends a canary to a string, unless it is a number, a fixed word or a reference, which gives an error or a new warning.
    fn plant(&mut self, pointer: String, warnings: usize) {
        let Some(Value::String(written)) = self.document.pointer(&pointer).cloned() else {
            return;
        };
        if written.ends_with(".test") {
            self.hosts.insert(written);
        } else if written != "app:v1" && !written.contains('$') {
            let planted = format!("{written}${{CANARY{}}}", self.pointers.len());
            *self.document.pointer_mut(&pointer).expect("it exists") = planted.into();
            self.pointers.push(pointer.clone());
            let found = self.diagnostics();
            if found.len() > warnings || found.iter().any(|found| found.severity == Severity::Error) {
                self.pointers.pop();
                *self.document.pointer_mut(&pointer).expect("it exists") = written.into();
            }
        }
    }

    fn diagnostics(&self) -> Vec<Diagnostic> {
        let request = self.request('a');
        let source = Source {
            name: "compose.yaml".to_string(),
            text: request.text,
        };
        let options = Options {
            project_name: Some(SHOP.to_string()),
            environment: request.variables.into_iter().collect(),
            ..Options::default()
        };
        let (loaded, _) = load_text(source, options);
        loaded.diagnostics
    }

    /// The values that should be hidden end in `version`, so that they appear in the differences between revisions.
    fn request(&self, version: char) -> api::ManifestRequest {
        let variable = |(index, pointer): (usize, &String)| {
            let name = if index == 0 {
                pointer.clone()
            } else {
                format!("CANARY{index}")
            };
            let version = if self.pattern_for(pointer).is_some() {
                'x'
            } else {
                version
            };
            (name, format!("{}{version}", canary(index)))
        };
        api::ManifestRequest {
            text: self.document.to_string(),
            namespace: SHOP.to_string(),
            variables: self.pointers.iter().enumerate().map(variable).collect(),
            ..Default::default()
        }
    }

    /// Returns the pattern that makes a place visible.
    fn pattern_for(&self, pointer: &str) -> Option<&String> {
        self.visible.iter().find(|pattern| {
            let mut keys = pointer.rsplit('/');
            let mut parts = pattern.rsplit('.');
            parts.all(|part| keys.next().is_some_and(|key| part == "*" || part == key))
        })
    }

    async fn apply(&self, client: &Client, version: char) {
        let mut manifests = ManifestsClient::new(client.channel());
        let reply = manifests.apply(self.request(version)).await;
        let reply = reply.expect("the call succeeds").into_inner();
        assert!(reply.ok, "{:#?}", reply.diagnostics);
    }

    /// Returns the messages that a method is tried with. Most requests start with a namespace, a name and a number.
    fn messages(&self, path: &str) -> Vec<Vec<u8>> {
        if path.contains(".Resources/") {
            let kinds = (0..64).filter(|number| Kind::try_from(*number).is_ok());
            return kinds.map(|kind| of_kind(path, kind)).collect();
        }
        if path.ends_with("/WatchUrl") {
            let request = |host| api::UrlRequest {
                url: format!("http://{host}/"),
                ..Default::default()
            };
            return self.hosts.iter().map(|host| request(host).encode_to_vec()).collect();
        }
        let named = |namespace: &str, service: &str, revision| {
            let request = api::RevisionTextRequest {
                namespace: namespace.to_string(),
                service: service.to_string(),
                revision,
            };
            request.encode_to_vec()
        };
        let mut messages = vec![Vec::new(), named(SHOP, "", 0), named("node0", "", 0)];
        for service in self.document["services"].as_object().expect("services").keys() {
            messages.extend([0, 1].map(|revision| named(SHOP, service, revision)));
        }
        messages
    }
}

fn canary(index: usize) -> String {
    format!("cnry{index:03}")
}

fn of_kind(path: &str, kind: i32) -> Vec<u8> {
    let watch = api::WatchRequest {
        kind,
        namespace: SHOP.to_string(),
        send_initial_state: path.ends_with("/Watch"),
        ..Default::default()
    };
    let get = api::GetRequest {
        kind,
        namespace: SHOP.to_string(),
        name: "web".to_string(),
        ..Default::default()
    };
    match path.ends_with("/Get") {
        true => get.encode_to_vec(),
        false => watch.encode_to_vec(),
    }
}

/// Returns the headers, the body and the trailers of a response, which may be a stream without an end.
async fn text_of(response: http::Response<Body>) -> String {
    let (head, mut body) = response.into_parts();
    let mut bytes = format!("{:?}", head.headers).into_bytes();
    while let Ok(Some(Ok(frame))) = timeout(QUIET, body.frame()).await {
        match frame.into_data() {
            Ok(data) => bytes.extend_from_slice(&data),
            Err(trailers) => bytes.extend(format!("{trailers:?}").into_bytes()),
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Returns the responses of all methods of the native API, with their errors.
async fn native_reads(client: &Client, manifest: &Manifest) -> Vec<(String, String)> {
    let mut calls = Vec::new();
    for path in METHOD_PATHS.iter().filter(|path| path.starts_with("/gantry.api.")) {
        let messages = manifest.messages(path);
        // The caller views the whole cluster, so no request for a namespace is allowed where an empty one is denied.
        if path.contains(".Resources/") || !is_denial(client.call(path, &messages[0]).await.code()) {
            calls.extend(messages.into_iter().map(|message| (*path, message)));
        }
    }
    let read = async |(path, message): (&str, Vec<u8>)| {
        let text = text_of(client.open_call(path, &message).await).await;
        (path.to_string(), text)
    };
    stream::iter(calls).map(read).buffer_unordered(24).collect().await
}

async fn get(client: &Client, path: &str, accept: &str) -> String {
    let request = http::Request::get(path).header("accept", accept);
    let body = client.send(request, Body::empty()).await.into_body().collect().await;
    String::from_utf8_lossy(&body.expect("a complete body").to_bytes()).into_owned()
}

/// Returns the metrics, and the lists and tables of all Kubernetes resources.
async fn http_reads(client: &Client) -> Vec<(String, String)> {
    const JSON: &str = "application/json";
    const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";
    let document = async |path: &str| serde_json::from_str::<Value>(&get(client, path, JSON).await).expect("JSON");
    let mut roots = vec!["/api/v1".to_string()];
    for group in document("/apis").await.items("groups") {
        roots.push(format!("/apis/{}", group.text("preferredVersion.groupVersion")));
    }
    let mut found = vec![("/metrics".to_string(), get(client, "/metrics", "*/*").await)];
    for root in roots {
        for resource in document(&root).await.items("resources") {
            if resource.strings("verbs").contains(&"list".to_string()) {
                let path = format!("{root}/{}", resource.text("name"));
                let text = get(client, &path, JSON).await + &get(client, &path, TABLE).await;
                found.push((path, text));
            }
        }
    }
    found
}

async fn docker_reads(client: &Client) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for (list, item) in [
        ("/containers/json?all=1", "/containers/ID/json"),
        ("/services", "/services/ID"),
        ("/tasks", "/tasks/ID"),
        ("/networks", "/networks/ID"),
    ] {
        let (_, text) = client.docker(SHOP, "GET", list).await;
        for listed in serde_json::from_str::<Vec<Value>>(&text).expect("a list") {
            let path = item.replace("ID", &[listed.text("Id"), listed.text("ID")].concat());
            found.push((item.to_string(), client.docker(SHOP, "GET", &path).await.1));
        }
        found.push((list.to_string(), text));
    }
    found
}

/// Waits until the stored objects of a kind, as an admin sees them, include one that satisfies `is_wanted`.
async fn until(cluster: &Cluster, kind: Kind, is_wanted: impl Fn(&Spec) -> bool) {
    let polling = async {
        while !cluster.list(kind).await.iter().any(&is_wanted) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let waited = timeout(DEADLINE, polling).await;
    assert!(waited.is_ok(), "{:#?}", cluster.list(kind).await);
}

fn is_serving(spec: &Spec, service: &str, revision: u32) -> bool {
    let Spec::Replica(message) = spec else { return false };
    let replica = Replica::from_proto(message.clone()).expect("a valid replica");
    replica.service_name.as_str() == service && replica.revision == revision && replica.is_endpoint()
}

fn retains_rules(spec: &Spec) -> bool {
    let Spec::Service(message) = spec else { return false };
    let service = Service::from_proto(message.clone()).expect("a valid service");
    service.retained().iter().any(|exposure| !exposure.ingress.is_empty())
}

#[test]
fn the_manifest_has_every_key_that_can_hold_a_text() {
    let document = fixture();
    let mut pointers = Vec::new();
    walk(&document, "", &mut pointers);
    let used: BTreeSet<&str> = pointers
        .iter()
        .filter_map(|pointer| pointer.rsplit('/').next())
        .collect();
    let omitted = Vec::from_iter(document.string_map("x-omitted").into_values()).join(" ");
    let omitted: BTreeSet<&str> = omitted.split_whitespace().collect();
    let tables =
        ["keys.rs", "keys/ingress.rs"].map(|file| read(&format!("../crates/formats/compose/src/compose/{file}")));
    let entry = Regex::new(r#"\("([^"]+)", Supported\)"#).expect("a valid expression");
    let entries = tables.iter().flat_map(|table| entry.captures_iter(table));
    let supported: BTreeSet<&str> = entries.map(|found| found.extract::<1>().1[0]).collect();
    let unused: BTreeSet<&str> = supported.difference(&used).copied().collect();
    let differences = Vec::from_iter(unused.symmetric_difference(&omitted));
    assert!(
        differences.is_empty(),
        "add these to the manifest, or correct x-omitted: {differences:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_viewer_reads_no_canary_except_in_names_images_hosts_and_paths() {
    let manifest = Manifest::new();
    let (cluster, _agents) = with_agents(1, 1).await;
    let admin = cluster.admin();
    manifest.apply(&admin, 'a').await;
    until(&cluster, Kind::Replica, |spec| is_serving(spec, "web", 1)).await;
    manifest.apply(&admin, 'b').await;
    until(&cluster, Kind::Service, retains_rules).await;
    until(&cluster, Kind::Replica, |spec| is_serving(spec, "quoted", 2)).await;

    let viewer = cluster.add_user("victor", "view", "").await;
    let mut reads = native_reads(&viewer, &manifest).await;
    reads.extend(http_reads(&viewer).await);
    reads.extend(docker_reads(&viewer).await);
    let mut failures = Vec::new();
    for (source, text) in &fixture().string_map("x-reached") {
        let has_text = |(path, response): &(String, String)| path.ends_with(source) && response.contains(text);
        if !reads.iter().any(has_text) {
            failures.push(format!("{source} lacks '{text}'"));
        }
    }

    let stored = format!("{:?}", cluster.list(Kind::Service).await).to_lowercase();
    reads.iter_mut().for_each(|(_, text)| text.make_ascii_lowercase());
    let mut unseen = BTreeSet::from_iter(&manifest.visible);
    for (index, pointer) in manifest.pointers.iter().enumerate() {
        let canary = canary(index);
        let sources = reads.iter().filter(|(_, text)| text.contains(&canary));
        let sources = BTreeSet::from_iter(sources.map(|(path, _)| path));
        match manifest.pattern_for(pointer) {
            Some(pattern) if !sources.is_empty() => {
                unseen.remove(pattern);
            }
            None if !sources.is_empty() => failures.push(format!("{pointer} is visible in {sources:?}")),
            _ if (pointer.starts_with("/services") || pointer.starts_with("/jobs")) && !stored.contains(&canary) => {
                failures.push(format!("{pointer} has no effect, so it checks nothing"));
            }
            _ => {}
        }
    }
    failures.extend(unseen.iter().map(|pattern| format!("{pattern} is not visible")));
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
