//! Authentication with tokens and passwords, and protection against credential leaks.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use gantry_model::ErrorCode;
use gantry_model::build::RegistryAuth;
use gantry_registry_client::{Keychain, Platforms, PullRequest, Reuse};

use crate::fake::{FakeRegistry, RecordedRequest, Response};
use crate::image::Image;
use crate::{anonymous, client, plain, reference, store};

/// `user:secret`
const BASIC: &str = "Basic dXNlcjpzZWNyZXQ=";

fn user(registry: &FakeRegistry) -> Keychain {
    let auth = RegistryAuth::Basic {
        user: "user".into(),
        password: "secret".into(),
    };
    Keychain::of(&registry.name(), auth)
}

/// Makes the registry require tokens from `service`, which issues `token-1`, `token-2`, … with the given lifetime.
fn require_tokens(registry: &FakeRegistry, service: &FakeRegistry, lifetime_seconds: u64) -> Arc<AtomicUsize> {
    let count = Arc::new(AtomicUsize::new(0));
    let given = count.clone();
    let valid = count.clone();
    service.set_handler(move |request| {
        if !request.target.starts_with("/token") {
            return None;
        }
        let is_known = match request.method.as_str() {
            "GET" => request.header("authorization") == Some(BASIC),
            _ => request.header("content-type") == Some("application/x-www-form-urlencoded"),
        };
        if !is_known {
            return Some(Response::new(401).body(r#"{"details":"incorrect username or password"}"#));
        }
        let number = given.fetch_add(1, Ordering::SeqCst) + 1;
        Some(Response::new(200).body(format!(
            r#"{{"token":"token-{number}","expires_in":{lifetime_seconds}}}"#
        )))
    });
    let realm = service.url("/token");
    let challenge = move |request: &RecordedRequest| {
        let wanted = format!("Bearer token-{}", valid.load(Ordering::SeqCst));
        if request.header("authorization") == Some(&wanted) && valid.load(Ordering::SeqCst) > 0 {
            return None;
        }
        let value = format!(r#"Bearer realm="{realm}",service="fake",scope="repository:app:pull""#);
        Some(Response::new(401).header("WWW-Authenticate", value))
    };
    registry.set_handler(challenge);
    count
}

#[tokio::test(flavor = "multi_thread")]
async fn token_is_cached_until_it_expires() {
    let registry = FakeRegistry::start().await;
    let service = FakeRegistry::start().await;
    registry.add_image("app", "v1", &Image::new(1, &[10, 20, 30]));
    let tokens = require_tokens(&registry, &service, 300);
    let (_dir, store) = store();
    let name = reference(&registry, "app:v1");
    let keychain = user(&registry);
    let request = PullRequest {
        reference: &name,
        platforms: Platforms::Host,
        keychain: &keychain,
        unpack: false,
        reuse: Reuse::Any,
    };
    let client = client(plain(&[&registry, &service]));
    client.pull(&store, request, &|_| {}).await.expect("token is accepted");
    assert_eq!(tokens.load(Ordering::SeqCst), 1);
    let query = &service.requests()[0].target;
    assert!(
        query.contains("service=fake") && query.contains("scope=repository%3Aapp%3Apull"),
        "{query}"
    );
    let unauthenticated = registry
        .requests()
        .iter()
        .filter(|seen| seen.header("authorization").is_none())
        .count();
    assert_eq!(unauthenticated, 1, "the challenge is cached");
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_are_not_shared_between_callers() {
    let registry = FakeRegistry::start().await;
    let service = FakeRegistry::start().await;
    registry.add_image("app", "v1", &Image::new(1, &[10]));
    require_tokens(&registry, &service, 300);
    let client = client(plain(&[&registry, &service]));
    let name = reference(&registry, "app:v1");
    client
        .fetch_manifest(&name, &user(&registry))
        .await
        .expect("correct password");
    let error = client
        .fetch_manifest(&name, &anonymous())
        .await
        .expect_err("no password")
        .to_api_error();
    assert_eq!(error.code, ErrorCode::Denied);
    let text = error.to_string();
    assert!(
        text.contains("incorrect username or password") && text.contains("gantry login"),
        "{text}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_token_is_refreshed() {
    let registry = FakeRegistry::start().await;
    let service = FakeRegistry::start().await;
    registry.add_image("app", "v1", &Image::new(1, &[10]));
    let tokens = require_tokens(&registry, &service, 300);
    let client = client(plain(&[&registry, &service]));
    let name = reference(&registry, "app:v1");
    let keychain = user(&registry);
    client.fetch_manifest(&name, &keychain).await.expect("a token");
    // Revoke the token: from now on the registry accepts only the next one.
    tokens.fetch_add(1, Ordering::SeqCst);
    client.fetch_manifest(&name, &keychain).await.expect("a new token");
    assert_eq!(service.requests().len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_identity_token_is_exchanged_by_post() {
    let registry = FakeRegistry::start().await;
    let service = FakeRegistry::start().await;
    registry.add_image("app", "v1", &Image::new(1, &[10]));
    require_tokens(&registry, &service, 300);
    let client = client(plain(&[&registry, &service]));
    let keychain = Keychain::of(&registry.name(), RegistryAuth::Identity("refresh me".into()));
    client
        .fetch_manifest(&reference(&registry, "app:v1"), &keychain)
        .await
        .expect("a token");
    assert_eq!(service.requests()[0].method, "POST");
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_are_not_forwarded_on_redirect() {
    let registry = FakeRegistry::start().await;
    let storage = FakeRegistry::start().await;
    let image = Image::new(2, &[5_000]);
    registry.add_image("app", "v1", &image);
    storage.add_image("app", "v1", &image);
    let target = storage.clone();
    registry.set_handler(move |seen| {
        if seen.header("authorization") != Some(BASIC) {
            return Some(Response::new(401).header("WWW-Authenticate", r#"Basic realm="x""#));
        }
        let is_blob = seen.target.contains("/blobs/");
        is_blob.then(|| Response::new(307).header("Location", target.url(&seen.target)))
    });
    let (_dir, store) = store();
    let name = reference(&registry, "app:v1");
    let keychain = user(&registry);
    let request = PullRequest {
        reference: &name,
        platforms: Platforms::Host,
        keychain: &keychain,
        unpack: false,
        reuse: Reuse::Any,
    };
    let client = client(plain(&[&registry, &storage]));
    client
        .pull(&store, request, &|_| {})
        .await
        .expect("redirect is followed");
    assert!(!storage.requests().is_empty());
    for seen in storage.requests() {
        assert_eq!(seen.header("authorization"), None, "{}", seen.line());
    }
    // A redirect target that requests a password does not get one.
    storage.set_handler(|_| Some(Response::new(401).header("WWW-Authenticate", r#"Basic realm="give""#)));
    let (_dir, fresh) = crate::store();
    let request = PullRequest {
        reference: &name,
        platforms: Platforms::Host,
        keychain: &keychain,
        unpack: false,
        reuse: Reuse::Any,
    };
    let error = client
        .pull(&fresh, request, &|_| {})
        .await
        .expect_err("rejected")
        .to_api_error();
    assert_eq!(error.code, ErrorCode::Denied);
    assert!(
        storage
            .requests()
            .iter()
            .all(|seen| seen.header("authorization").is_none())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_password_is_reported_without_retries() {
    let registry = FakeRegistry::start().await;
    registry.set_handler(|_| {
        let body = r#"{"errors":[{"code":"UNAUTHORIZED","message":"authentication required"}]}"#;
        Some(
            Response::new(401)
                .header("WWW-Authenticate", r#"Basic realm="x""#)
                .body(body),
        )
    });
    let client = client(plain(&[&registry]));
    let error = client
        .check_login(&registry.name(), &user(&registry))
        .await
        .expect_err("wrong")
        .to_api_error();
    assert_eq!(error.code, ErrorCode::Denied);
    assert!(error.to_string().contains("authentication required"), "{error}");
    assert_eq!(
        registry.requests().len(),
        2,
        "one request without credentials, one with"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn bearer_token_is_sent_unchanged() {
    let registry = FakeRegistry::start().await;
    registry.set_handler(|request| {
        let is_known = request.header("authorization") == Some("Bearer given");
        (!is_known).then(|| Response::new(401))
    });
    let client = client(plain(&[&registry]));
    let keychain = Keychain::of(&registry.name(), RegistryAuth::Bearer("given".into()));
    client
        .check_login(&registry.name(), &keychain)
        .await
        .expect("token is accepted");
    assert_eq!(registry.requests().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_search_sends_the_term_and_reads_the_repositories() {
    let registry = FakeRegistry::start().await;
    let body = r#"{"results":[{"name":"shop/web","description":null,"star_count":3}]}"#;
    registry.set_handler(move |_| Some(Response::new(200).body(body)));
    let client = client(plain(&[&registry]));
    let found = client
        .search(&registry.name(), "web", 5, &user(&registry))
        .await
        .unwrap();
    assert_eq!((found[0].name.as_str(), found[0].star_count), ("shop/web", 3));
    assert_eq!(
        registry.requests_matching("/v1/search")[0].target,
        "/v1/search?q=web&n=5"
    );
}
