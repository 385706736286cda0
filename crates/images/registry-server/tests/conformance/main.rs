//! Conformance with the OCI distribution specification 1.1, endpoint by endpoint, using HTTP messages and an in-memory
//! backend.

mod memory;

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderMap, Request, StatusCode};
use bytes::Bytes;
use gantry_model::Digest;
use gantry_registry_server::{MANIFEST_BYTES_MAX, router};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use tower::ServiceExt;

use memory::{Memory, PASSWORD, READER, digest_of};

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

struct Registry(Router);

struct TestResponse {
    status: u16,
    headers: HeaderMap,
    body: Bytes,
}

impl TestResponse {
    fn header(&self, name: &str) -> &str {
        self.headers
            .get(name)
            .map_or("", |value| value.to_str().expect("ASCII"))
    }

    fn json(&self) -> Value {
        serde_json::from_slice(&self.body).expect("JSON")
    }

    /// Returns the status and code of an error response.
    fn error(&self) -> (u16, String) {
        let document = self.json();
        let code = document["errors"][0]["code"].as_str().expect("a code");
        assert!(document["errors"][0]["message"].is_string());
        (self.status, code.to_string())
    }
}

impl Registry {
    fn new() -> Self {
        Self(router(Memory::default()))
    }

    async fn send(&self, request: Request<Body>) -> TestResponse {
        let response = self.0.clone().oneshot(request).await.expect("routers do not fail");
        let (parts, body) = response.into_parts();
        TestResponse {
            status: parts.status.as_u16(),
            headers: parts.headers,
            body: body.collect().await.expect("read the body").to_bytes(),
        }
    }

    /// Sends a request with full permissions.
    async fn request(&self, method: &str, path: &str, headers: &[(&str, &str)], body: impl Into<Body>) -> TestResponse {
        let login = ("authorization", basic(PASSWORD));
        let mut request = Request::builder().method(method).uri(path).header("host", "r:7600");
        request = request.header(login.0, login.1);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        self.send(request.body(body.into()).expect("a request")).await
    }

    async fn get(&self, path: &str) -> TestResponse {
        self.request("GET", path, &[], Body::empty()).await
    }

    async fn blob(&self, repository: &str, content: &'static [u8]) -> Digest {
        let digest = digest_of(content);
        let path = format!("/v2/{repository}/blobs/uploads/?digest={digest}");
        assert_eq!(self.request("POST", &path, &[], content).await.status, 201);
        digest
    }

    /// Pushes a manifest with one blob, merging in the fields of `more`.
    async fn manifest(&self, repository: &str, target: &str, more: Value) -> TestResponse {
        let config = self.blob(repository, b"{}").await;
        let mut manifest = json!({
            "schemaVersion": 2, "mediaType": MANIFEST,
            "config": { "mediaType": "application/vnd.oci.image.config.v1+json", "digest": config.to_string(), "size": 2 },
            "layers": [],
        });
        for (key, value) in more.as_object().expect("an object") {
            manifest[key] = value.clone();
        }
        let path = format!("/v2/{repository}/manifests/{target}");
        self.request("PUT", &path, &[("content-type", MANIFEST)], manifest.to_string())
            .await
    }
}

fn basic(password: &str) -> String {
    use base64::Engine as _;
    format!(
        "Basic {}",
        base64::prelude::BASE64_STANDARD.encode(format!("user:{password}"))
    )
}

fn get_request(path: &str, authorization: Option<&str>) -> Request<Body> {
    let mut request = Request::builder().uri(path).header("host", "r:7600");
    if let Some(authorization) = authorization {
        request = request.header("authorization", authorization);
    }
    request.body(Body::empty()).expect("a request")
}

#[tokio::test]
async fn unauthenticated_requests_get_a_bearer_challenge() {
    let registry = Registry::new();
    let response = registry.send(get_request("/v2/", None)).await;
    assert_eq!(response.error(), (401, "UNAUTHORIZED".to_string()));
    assert_eq!(
        response.header("www-authenticate"),
        "Bearer realm=\"https://r:7600/v2/token\",service=\"r:7600\""
    );
    assert_eq!(response.header("docker-distribution-api-version"), "registry/2.0");
    let response = registry.send(get_request("/v2/a/b/manifests/x", None)).await;
    assert!(
        response
            .header("www-authenticate")
            .ends_with(",scope=\"repository:a/b:pull\"")
    );
    for wrong in ["Basic x", "Basic dTp3cm9uZw==", "Bearer x", "Digest x", ""] {
        assert_eq!(
            registry.send(get_request("/v2/", Some(wrong))).await.status,
            401,
            "{wrong}"
        );
    }
    assert_eq!(registry.get("/v2/").await.status, 200);
    assert_eq!(registry.get("/v2").await.status, 200);
}

#[tokio::test]
async fn a_bearer_token_cannot_renew_itself() {
    let registry = Registry::new();
    let path = "/v2/token?service=r&scope=repository:public/a:pull";
    let issued = registry.send(get_request(path, Some(&basic(READER)))).await.json();
    let bearer = format!("Bearer {}", issued["token"].as_str().expect("token is a string"));
    assert_eq!(registry.send(get_request("/v2/", Some(&bearer))).await.status, 200);
    let renewal = registry.send(get_request(path, Some(&bearer))).await;
    assert_eq!(renewal.error(), (401, "UNAUTHORIZED".to_string()));
}

#[tokio::test]
async fn token_grants_only_requested_and_permitted_scopes() {
    let registry = Registry::new();
    registry.manifest("public/a", "1", json!({})).await;
    registry.manifest("private", "1", json!({})).await;
    let path = "/v2/token?service=r&scope=repository:public/a:pull,push&scope=repository:private:pull";
    assert_eq!(registry.send(get_request(path, None)).await.status, 401);
    let issued = registry.send(get_request(path, Some(&basic(READER)))).await.json();
    assert_eq!(issued["token"], issued["access_token"]);
    assert_eq!(issued["expires_in"], 300);
    let bearer = format!("Bearer {}", issued["token"].as_str().expect("token is a string"));
    let status = async |path: &str| registry.send(get_request(path, Some(&bearer))).await.status;
    assert_eq!(status("/v2/public/a/manifests/1").await, 200);
    assert_eq!(status("/v2/private/manifests/1").await, 401);
    let mut upload = get_request("/v2/public/a/blobs/uploads/", Some(&bearer));
    *upload.method_mut() = "POST".parse().expect("a method");
    assert_eq!(registry.send(upload).await.status, 401);
    // With Basic credentials instead of a token, a forbidden action is denied outright.
    let denied = registry
        .send(get_request("/v2/private/manifests/1", Some(&basic(READER))))
        .await;
    assert_eq!(denied.error(), (403, "DENIED".to_string()));
    let catalog = registry.send(get_request("/v2/_catalog", Some(&basic(READER)))).await;
    assert_eq!(catalog.json(), json!({ "repositories": ["public/a"] }));
}

#[tokio::test]
async fn monolithic_upload_and_ranged_download() {
    let registry = Registry::new();
    let digest = registry.blob("a/b", b"0123456789abcdef").await;
    let path = format!("/v2/a/b/blobs/{digest}");
    let whole = registry.get(&path).await;
    assert_eq!((whole.status, &whole.body[..]), (200, &b"0123456789abcdef"[..]));
    assert_eq!(whole.header("docker-content-digest"), digest.to_string());
    assert_eq!(whole.header("content-length"), "16");
    assert_eq!(whole.header("accept-ranges"), "bytes");
    let head = registry.request("HEAD", &path, &[], Body::empty()).await;
    assert_eq!(
        (head.status, head.header("content-length"), head.body.len()),
        (200, "16", 0)
    );
    for (range, part, named) in [
        ("bytes=0-3", "0123", "bytes 0-3/16"),
        ("bytes=10-", "abcdef", "bytes 10-15/16"),
        ("bytes=-2", "ef", "bytes 14-15/16"),
    ] {
        let part_of = registry.request("GET", &path, &[("range", range)], Body::empty()).await;
        assert_eq!((part_of.status, &part_of.body[..]), (206, part.as_bytes()), "{range}");
        assert_eq!(part_of.header("content-range"), named);
    }
    let outside = registry
        .request("GET", &path, &[("range", "bytes=16-")], Body::empty())
        .await;
    assert_eq!((outside.status, outside.header("content-range")), (416, "bytes */16"));
    // The blob is not visible in other repositories.
    let other = registry.get(&format!("/v2/other/blobs/{digest}")).await;
    assert_eq!(other.error(), (404, "BLOB_UNKNOWN".to_string()));
    assert_eq!(registry.request("DELETE", &path, &[], Body::empty()).await.status, 202);
    assert_eq!(registry.request("DELETE", &path, &[], Body::empty()).await.status, 404);
}

#[tokio::test]
async fn chunked_upload_requires_contiguous_chunks() {
    let registry = Registry::new();
    let started = registry
        .request("POST", "/v2/a/blobs/uploads/", &[], Body::empty())
        .await;
    assert_eq!((started.status, started.header("range")), (202, "0-0"));
    let location = started.header("location").to_string();
    assert!(!started.header("docker-upload-uuid").is_empty());
    let patch = async |range: &str, chunk: &'static str| {
        let length = chunk.len().to_string();
        let headers = [("content-range", range), ("content-length", length.as_str())];
        registry.request("PATCH", &location, &headers, chunk).await
    };
    let first = patch("0-3", "0123").await;
    assert_eq!(
        (first.status, first.header("range"), first.header("location")),
        (202, "0-3", location.as_str())
    );
    assert_eq!(
        patch("8-9", "89").await.error(),
        (416, "BLOB_UPLOAD_INVALID".to_string())
    );
    assert_eq!(patch("4-9", "45").await.error(), (400, "SIZE_INVALID".to_string()));
    let status = registry.get(&location).await;
    assert_eq!((status.status, status.header("range")), (204, "0-3"));
    // Like Docker, stream a chunk without a range.
    let streamed = registry.request("PATCH", &location, &[], "4567").await;
    assert_eq!((streamed.status, streamed.header("range")), (202, "0-7"));
    let digest = digest_of(b"0123456789");
    let missing = registry.request("PUT", &location, &[], "89").await;
    assert_eq!(missing.error(), (400, "DIGEST_INVALID".to_string()));
    let finished = registry
        .request("PUT", &format!("{location}?digest={digest}"), &[], "89")
        .await;
    assert_eq!(
        (finished.status, finished.header("location")),
        (201, &*format!("/v2/a/blobs/{digest}"))
    );
    assert_eq!(
        &registry.get(&format!("/v2/a/blobs/{digest}")).await.body[..],
        b"0123456789"
    );
    assert_eq!(
        registry.get(&location).await.error(),
        (404, "BLOB_UPLOAD_UNKNOWN".to_string())
    );
}

#[tokio::test]
async fn uploads_are_rejected_on_digest_mismatch_and_can_be_cancelled() {
    let registry = Registry::new();
    let digest = digest_of(b"right");
    for path in [
        format!("/v2/a/blobs/uploads/?digest={digest}"),
        "/v2/a/blobs/uploads/?digest=md5:1".to_string(),
        format!("/v2/a/blobs/uploads/?digest=sha512:{}", "0".repeat(128)),
        "/v2/a/blobs/uploads/?digest-algorithm=sha512".to_string(),
    ] {
        let rejected = registry.request("POST", &path, &[], "wrong").await;
        assert_eq!(rejected.error(), (400, "DIGEST_INVALID".to_string()));
    }
    let started = registry
        .request("POST", "/v2/a/blobs/uploads/", &[], Body::empty())
        .await;
    let location = started.header("location").to_string();
    assert_eq!(
        registry.request("DELETE", &location, &[], Body::empty()).await.status,
        204
    );
    for method in ["GET", "PATCH", "DELETE"] {
        let deleted = registry.request(method, &location, &[], Body::empty()).await;
        assert_eq!(deleted.error(), (404, "BLOB_UPLOAD_UNKNOWN".to_string()), "{method}");
    }
}

#[tokio::test]
async fn blob_is_mounted_from_a_readable_repository() {
    let registry = Registry::new();
    let digest = registry.blob("a", b"content").await;
    let mount = |from: &str, digest: Digest| format!("/v2/b/blobs/uploads/?mount={digest}{from}");
    for path in [
        mount("", digest),
        mount("&from=c", digest),
        mount("&from=a", digest_of(b"x")),
    ] {
        let upload = registry.request("POST", &path, &[], Body::empty()).await;
        assert_eq!(upload.status, 202, "{path}");
        assert!(upload.header("location").starts_with("/v2/b/blobs/uploads/"));
    }
    let mounted = registry
        .request("POST", &mount("&from=a", digest), &[], Body::empty())
        .await;
    assert_eq!(
        (mounted.status, mounted.header("location")),
        (201, &*format!("/v2/b/blobs/{digest}"))
    );
    assert_eq!(registry.get(&format!("/v2/b/blobs/{digest}")).await.status, 200);
}

#[tokio::test]
async fn manifests_are_stored_by_tag_and_by_digest() {
    let registry = Registry::new();
    let stored = registry.manifest("a/b", "v1", json!({})).await;
    assert_eq!(stored.status, 201);
    let digest = stored.header("docker-content-digest").to_string();
    assert_eq!(stored.header("location"), format!("/v2/a/b/manifests/{digest}"));
    for target in ["v1", &digest] {
        let path = format!("/v2/a/b/manifests/{target}");
        let read = registry.get(&path).await;
        assert_eq!((read.status, read.header("content-type")), (200, MANIFEST));
        assert_eq!(read.header("docker-content-digest"), digest);
        assert_eq!(digest_of(&read.body).to_string(), digest);
        let head = registry.request("HEAD", &path, &[], Body::empty()).await;
        assert_eq!((head.status, head.body.len()), (200, 0));
        assert_eq!(head.header("content-length"), read.body.len().to_string());
    }
    let by_digest = registry.manifest("a/b", &digest, json!({})).await;
    assert_eq!(by_digest.status, 201);
    assert_eq!(
        registry
            .request("DELETE", "/v2/a/b/manifests/v1", &[], Body::empty())
            .await
            .status,
        202
    );
    let deleted = registry.get("/v2/a/b/manifests/v1").await;
    assert_eq!(deleted.error(), (404, "MANIFEST_UNKNOWN".to_string()));
    let path = format!("/v2/a/b/manifests/{digest}");
    assert_eq!(registry.request("DELETE", &path, &[], Body::empty()).await.status, 202);
    assert_eq!(registry.get(&path).await.status, 404);
}

#[tokio::test]
async fn invalid_manifests_are_rejected() {
    let registry = Registry::new();
    let put = async |content_type: &str, body: String| {
        let headers = [("content-type", content_type)];
        registry
            .request("PUT", "/v2/a/manifests/v1", &headers, body)
            .await
            .error()
    };
    let mismatched = json!({ "schemaVersion": 2, "mediaType": "other/type" }).to_string();
    assert_eq!(
        put(MANIFEST, "not JSON".to_string()).await,
        (400, "MANIFEST_INVALID".to_string())
    );
    assert_eq!(put(MANIFEST, mismatched).await, (400, "MANIFEST_INVALID".to_string()));
    assert_eq!(
        put(MANIFEST, " ".repeat(MANIFEST_BYTES_MAX + 1)).await,
        (413, "SIZE_INVALID".to_string())
    );
    let missing = json!({ "layers": [{ "digest": digest_of(b"never").to_string() }] });
    let rejected = registry.manifest("a", "v1", missing).await;
    assert_eq!(rejected.error(), (404, "MANIFEST_BLOB_UNKNOWN".to_string()));
    let other = registry
        .manifest("a", &digest_of(b"other").to_string(), json!({}))
        .await;
    assert_eq!(other.error(), (400, "DIGEST_INVALID".to_string()));
    let tag = registry.manifest("a", ".wrong", json!({})).await;
    assert_eq!(tag.status, StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn lists_are_paginated() {
    let registry = Registry::new();
    for tag in ["b", "a", "d", "c"] {
        registry.manifest("x", tag, json!({})).await;
    }
    assert_eq!(
        registry.get("/v2/x/tags/list").await.json(),
        json!({ "name": "x", "tags": ["a", "b", "c", "d"] })
    );
    let page = registry.get("/v2/x/tags/list?n=2").await;
    assert_eq!(page.json()["tags"], json!(["a", "b"]));
    assert_eq!(page.header("link"), "</v2/x/tags/list?n=2&last=b>; rel=\"next\"");
    let rest = registry.get("/v2/x/tags/list?n=2&last=b").await;
    assert_eq!(
        (rest.json()["tags"].clone(), rest.header("link")),
        (json!(["c", "d"]), "")
    );
    assert_eq!(registry.get("/v2/x/tags/list?n=0").await.json()["tags"], json!([]));
    assert_eq!(registry.get("/v2/x/tags/list?n=many").await.status, 400);
    let unknown = registry.get("/v2/missing/tags/list").await;
    assert_eq!(unknown.error(), (404, "NAME_UNKNOWN".to_string()));
    registry.manifest("y", "a", json!({})).await;
    let catalog = registry.get("/v2/_catalog?n=1").await;
    assert_eq!(catalog.json()["repositories"], json!(["x"]));
    assert_eq!(catalog.header("link"), "</v2/_catalog?n=1&last=x>; rel=\"next\"");
}

#[tokio::test]
async fn referrers_are_listed_by_subject() {
    let registry = Registry::new();
    let image = registry.manifest("a", "v1", json!({})).await;
    let subject = image.header("docker-content-digest").to_string();
    assert_eq!(image.header("oci-subject"), "");
    for (tag, kind) in [("s", "signature/x"), ("b", "sbom/x")] {
        let more = json!({ "artifactType": kind, "subject": { "mediaType": MANIFEST, "digest": subject, "size": 1 } });
        let stored = registry.manifest("a", tag, more).await;
        assert_eq!((stored.status, stored.header("oci-subject")), (201, subject.as_str()));
    }
    let all = registry.get(&format!("/v2/a/referrers/{subject}")).await;
    assert_eq!(all.header("content-type"), "application/vnd.oci.image.index.v1+json");
    assert_eq!(all.json()["manifests"].as_array().map(Vec::len), Some(2));
    let some = registry
        .get(&format!("/v2/a/referrers/{subject}?artifactType=sbom/x"))
        .await;
    assert_eq!(some.header("oci-filters-applied"), "artifactType");
    let found = some.json()["manifests"].clone();
    assert_eq!(found.as_array().map(Vec::len), Some(1));
    assert_eq!(found[0]["artifactType"], "sbom/x");
    let none = registry.get(&format!("/v2/a/referrers/{}", digest_of(b"x"))).await;
    assert_eq!((none.status, none.json()["manifests"].clone()), (200, json!([])));
    assert_eq!(
        registry.get("/v2/a/referrers/x").await.error(),
        (400, "DIGEST_INVALID".to_string())
    );
}

#[tokio::test]
async fn unsupported_and_invalid_requests_return_errors() {
    let registry = Registry::new();
    let digest = digest_of(b"x");
    for (method, path, expected) in [
        ("PUT", "/v2/".to_string(), (405, "UNSUPPORTED")),
        ("POST", "/v2/a/manifests/v1".to_string(), (405, "UNSUPPORTED")),
        ("PUT", format!("/v2/a/blobs/{digest}"), (405, "UNSUPPORTED")),
        ("GET", "/v2/a/blobs/uploads/".to_string(), (405, "UNSUPPORTED")),
        ("GET", "/v2/nothing".to_string(), (405, "UNSUPPORTED")),
        ("GET", "/v2/UPPER/tags/list".to_string(), (400, "NAME_INVALID")),
        ("GET", "/v2/a/blobs/sha256:short".to_string(), (400, "DIGEST_INVALID")),
    ] {
        let response = registry.request(method, &path, &[], Body::empty()).await;
        assert_eq!(
            response.error(),
            (expected.0, expected.1.to_string()),
            "{method} {path}"
        );
    }
}
