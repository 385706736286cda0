//! Sign-in at a provider: what is refused, and when access ends.

mod provider;

use std::fmt::Debug;
use std::time::Duration;

use gantry_pki::KeyRequest;
use gantry_proto::api::sign_in_client::SignInClient;
use gantry_proto::api::{self, FinishSignInReply, FinishSignInRequest, SetProviderRequest, TokenType};
use gantry_rpc::status::to_error;
use jsonwebtoken::{EncodingKey, Header};
use serde_json::{Value, json};
use tonic::Status;

use crate::client::{Client, strings};
use crate::servers::{Cluster, DEADLINE};
use crate::users::{assert_aborted, watch_services};
use provider::{CLIENT, FakeProvider, encode};

const ANN: &str = "corp:ann@example.com";
const REDIRECT: &str = "http://localhost:8000";

/// A `recheck` that no test reaches, and one that tests wait for.
const NEVER_MS: u64 = 3_600_000;
const SOON_MS: u64 = 4000;

/// A cluster with the provider `corp`, whose group `dev` may do everything.
struct Fixture {
    cluster: Cluster,
    provider: FakeProvider,
}

impl Fixture {
    async fn start(servers: usize, recheck_ms: u64) -> Self {
        let fixture = Self {
            cluster: Cluster::start(servers).await,
            provider: FakeProvider::start().await,
        };
        let admin = fixture.cluster.admin();
        let settings = SetProviderRequest {
            recheck_ms: Some(recheck_ms),
            ..fixture.settings()
        };
        SignInClient::new(admin.channel())
            .set_provider(settings)
            .await
            .expect("a valid provider");
        let binding = api::BindRoleRequest {
            role: "cluster-admin".to_string(),
            groups: strings(&["corp:dev"]),
            ..Default::default()
        };
        admin.access().bind_role(binding).await.expect("bound");
        fixture
    }

    fn settings(&self) -> SetProviderRequest {
        SetProviderRequest {
            name: "corp".to_string(),
            issuer: self.provider.lock().url.clone(),
            client_id: CLIENT.to_string(),
            ..Default::default()
        }
    }

    /// Starts a flow, approves it if it has a redirect, and returns the request that finishes it.
    async fn begin(&self, redirect_uri: &str) -> FinishSignInRequest {
        let request = api::StartSignInRequest {
            provider: String::new(),
            redirect_uri: redirect_uri.to_string(),
        };
        let mut api = SignInClient::new(self.cluster.anonymous().channel());
        let started = api.start_sign_in(request).await.expect("started").into_inner();
        FinishSignInRequest {
            callback_query: match redirect_uri {
                "" => String::new(),
                _ => self.provider.approve(&started.url),
            },
            provider: started.provider,
            redirect_uri: redirect_uri.to_string(),
            flow_secret: started.flow_secret,
        }
    }

    async fn finish(&self, request: &FinishSignInRequest) -> Result<FinishSignInReply, Status> {
        let mut api = SignInClient::new(self.cluster.anonymous().channel());
        Ok(api.finish_sign_in(request.clone()).await?.into_inner())
    }

    async fn sign_in(&self) -> Client {
        let reply = self.finish(&self.begin(REDIRECT).await).await;
        self.cluster.bearer(&reply.expect("signed in").token)
    }

    /// Returns clients with the token of a new session, with its certificate, and with an ID token.
    async fn credentials(&self) -> [Client; 3] {
        let session = self.sign_in().await;
        let key = KeyRequest::generate().expect("a key");
        let request = session.request(api::CertifySessionRequest {
            csr_der: key.csr_der.clone().into(),
        });
        let reply = SignInClient::new(session.channel()).certify_session(request).await;
        let reply = reply.expect("a certificate").into_inner();
        let identity = key
            .into_identity(&reply.certificate_pem, &reply.ca_pem)
            .expect("an identity");
        [session, self.cluster.client(identity), self.with_id_token(&json!({}))]
    }

    fn with_id_token(&self, changes: &Value) -> Client {
        self.cluster.bearer(&self.provider.id_token(changes))
    }
}

#[track_caller]
fn assert_refused<T: Debug>(result: Result<T, Status>, reason: &str) {
    let error = to_error(&result.expect_err(reason), "call");
    assert!(error.reason.contains(reason), "expected {reason:?}: {error:?}");
}

async fn until(condition: impl AsyncFn() -> bool) {
    let polling = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(DEADLINE, polling)
        .await
        .expect("the condition holds in time");
}

async fn until_refused(client: &Client, reason: &str) {
    until(async || matches!(client.who_am_i().await, Err(status) if to_error(&status, "call").reason.contains(reason)))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_provider_is_refused_with_the_reason() {
    let fixture = Fixture::start(1, NEVER_MS).await;
    let mut api = SignInClient::new(fixture.cluster.admin().channel());
    let url = fixture.settings().issuer;
    for (name, issuer, client_id, reason) in [
        ("system", url.clone(), CLIENT, "reserved"),
        ("admin", url.clone(), CLIENT, "reserved"),
        ("corp", url.clone(), CLIENT, "already exists"),
        ("other", url.clone(), "unknown", "invalid_client"),
        ("other", format!("{url}/"), CLIENT, "calls itself"),
        ("other", format!("{url}/realm"), CLIENT, "404"),
        ("other", "http://id.invalid".to_string(), CLIENT, "expected https"),
    ] {
        let request = SetProviderRequest {
            name: name.to_string(),
            issuer,
            client_id: client_id.to_string(),
            ..Default::default()
        };
        assert_refused(api.set_provider(request).await, reason);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_code_works_once_and_only_in_its_own_flow() {
    let fixture = Fixture::start(1, NEVER_MS).await;
    let request = fixture.begin(REDIRECT).await;
    let mut misdirected = request.clone();
    misdirected.callback_query.push_str("&iss=https://other.invalid");
    assert_refused(fixture.finish(&misdirected).await, "issuer of the code");
    let mut stolen = request.clone();
    stolen.flow_secret.push('x');
    assert_refused(fixture.finish(&stolen).await, "state");
    let reply = fixture.finish(&request).await.unwrap();
    assert_eq!(reply.user, ANN);
    assert_eq!(reply.groups, ["corp:dev", "corp:system:masters"]);
    assert_refused(fixture.finish(&request).await, "invalid_grant");

    let injected = fixture.begin(REDIRECT).await;
    fixture
        .provider
        .lock()
        .authorized
        .as_mut()
        .unwrap()
        .insert("nonce".into(), "other".into());
    assert_refused(fixture.finish(&injected).await, "nonce");
    fixture.provider.lock().groups = vec!["guests"];
    assert_refused(fixture.finish(&fixture.begin(REDIRECT).await).await, "has no role");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_device_signs_in_after_approval_and_the_audit_log_names_the_user() {
    let fixture = Fixture::start(1, NEVER_MS).await;
    let request = fixture.begin("").await;
    assert_eq!(fixture.finish(&request).await.unwrap().token, "");
    fixture.provider.lock().is_device_approved = true;
    let ann = fixture.cluster.bearer(&fixture.finish(&request).await.unwrap().token);
    assert_eq!(ann.who_am_i().await.unwrap().user, ANN);
    SignInClient::new(ann.channel())
        .sign_out(ann.request(api::Empty {}))
        .await
        .unwrap();
    assert_refused(ann.who_am_i().await, "revoked");

    let query = api::ListAuditRecordsRequest {
        user: ANN.to_string(),
        ..Default::default()
    };
    let log = fixture
        .cluster
        .admin()
        .access()
        .list_audit_records(query)
        .await
        .unwrap();
    let verbs: Vec<String> = log.into_inner().records.into_iter().map(|record| record.verb).collect();
    assert_eq!(verbs, ["create", "delete"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_id_token_with_a_wrong_claim_is_refused_with_the_reason() {
    const FAR_AHEAD: u64 = 1 << 40;
    let fixture = Fixture::start(1, NEVER_MS).await;
    let valid = fixture.with_id_token(&json!({"aud": ["other", CLIENT], "groups": "dev"}));
    assert_eq!(valid.who_am_i().await.unwrap().user, ANN);
    for (changes, reason) in [
        (json!({"exp": 1}), "has expired"),
        (json!({"exp": null}), "\"exp\" is missing"),
        (json!({"exp": FAR_AHEAD}), "exceeds the limit"),
        (json!({"nbf": FAR_AHEAD}), "not valid yet"),
        (json!({"aud": "other"}), "audience is"),
        (
            json!({"iss": format!("{}/", fixture.settings().issuer)}),
            "no provider has the issuer",
        ),
        (json!({"email": null}), "\"email\" is missing"),
        (json!({"email_verified": "true"}), "not verified"),
        (json!({"groups": ["system:masters"]}), "has no role"),
    ] {
        assert_refused(fixture.with_id_token(&changes).who_am_i().await, reason);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_id_token_needs_a_signature_by_a_current_public_key() {
    let fixture = Fixture::start(1, NEVER_MS).await;
    let genuine = fixture.provider.id_token(&json!({}));
    let old = fixture.cluster.bearer(&genuine);
    old.who_am_i().await.unwrap();
    let claims: Value = jsonwebtoken::dangerous::insecure_decode_claims(&genuine).unwrap();
    let published_secret = EncodingKey::from_secret(CLIENT.as_bytes()).unwrap();
    let symmetric = jsonwebtoken::encode(&Header::default(), &claims, &published_secret).unwrap();
    let unsigned = format!("{}.{}.", encode(r#"{"alg":"none"}"#), encode(claims.to_string()));
    for forged in [symmetric, unsigned] {
        assert_refused(fixture.cluster.bearer(&forged).who_am_i().await, "algorithm");
    }
    fixture.provider.rotate_key();
    fixture.with_id_token(&json!({})).who_am_i().await.unwrap();
    assert_refused(old.who_am_i().await, "none of the issuer's current keys");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_credential_outlives_a_revocation() {
    let fixture = Fixture::start(1, NEVER_MS).await;
    let clients = fixture.credentials().await;
    let mut watches = Vec::new();
    for client in &clients {
        watches.push(watch_services(client).await);
        assert_refused(client.create_token(ANN, TokenType::Bearer, 0).await, "outlive");
        let url = "/api/v1/namespaces/default/serviceaccounts/default/token";
        let refusal = client.post(url, &json!({"spec": {}})).await.expect(403);
        assert!(refusal.to_string().contains("outlive"), "{refusal}");
        for (method, reason) in [
            ("Cluster/CreateToken", "outlive"),
            ("Cluster/CreateRegistryToken", "outlive"),
            ("Enrollment/Renew", "certificate"),
        ] {
            assert_refused::<()>(Err(client.call(&format!("/gantry.api.v1.{method}"), &[]).await), reason);
        }
    }
    let request = api::RevokeSessionsRequest {
        target: ANN.to_string(),
    };
    SignInClient::new(fixture.cluster.admin().channel())
        .revoke_sessions(request)
        .await
        .unwrap();
    for watch in watches {
        assert_aborted(watch).await;
    }
    for (client, reason) in clients.iter().zip(["revoked", "has ended", "revoked"]) {
        assert_refused(client.who_am_i().await, reason);
    }

    let mut admin = SignInClient::new(fixture.cluster.admin().channel());
    let name = fixture.settings().name;
    admin
        .remove_provider(api::RemoveProviderRequest { name })
        .await
        .unwrap();
    admin.set_provider(fixture.settings()).await.unwrap();
    assert_refused(clients[2].who_am_i().await, "was revoked for");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_group_ends_streams_and_a_disabled_user_loses_the_session() {
    let fixture = Fixture::start(1, SOON_MS).await;
    let ann = fixture.sign_in().await;
    let watch = watch_services(&ann).await;
    fixture.provider.lock().groups.clear();
    assert_aborted(watch).await;
    until(async || {
        ann.who_am_i()
            .await
            .is_ok_and(|me| me.groups == ["system:authenticated"])
    })
    .await;
    fixture.provider.lock().is_disabled = true;
    until_refused(&ann, "revoked").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_suspends_a_session_and_loses_no_rotated_token() {
    let fixture = Fixture::start(1, SOON_MS).await;
    let ann = fixture.sign_in().await;
    let watch = watch_services(&ann).await;
    fixture.provider.lock().failing_path = Some("/me");
    assert_aborted(watch).await;
    until_refused(&ann, "503").await;
    fixture.cluster.admin().who_am_i().await.unwrap();
    fixture.provider.lock().failing_path = None;
    until(async || ann.who_am_i().await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_leader_continues_to_confirm_a_session() {
    let mut fixture = Fixture::start(3, SOON_MS).await;
    let ann = fixture.sign_in().await;
    // No answer is in flight when the leader stops.
    fixture.provider.lock().failing_path = Some("/token");
    until_refused(&ann, "503").await;
    let leader = fixture.cluster.leader().await;
    fixture.cluster.servers[leader].stop().await;
    let before = fixture.provider.lock().issued;
    fixture.provider.lock().failing_path = None;
    until(async || fixture.provider.lock().issued >= before + 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deposed_leader_stores_the_refresh_token_that_it_was_waiting_for() {
    // The next leader leaves a quarter of this time for the answer.
    let fixture = Fixture::start(3, 6 * SOON_MS).await;
    let ann = fixture.sign_in().await;
    let gate = fixture.provider.lock().response_gate.clone();
    let delay = gate.lock().await;
    until(async || fixture.provider.lock().issued == 2).await;
    let status = fixture.cluster.status().await.expect("there is a leader");
    let follower = status
        .servers
        .iter()
        .find(|server| !server.leader)
        .expect("three servers");
    let transfer = api::ChangeServerRequest {
        action: api::change_server_request::Action::TransferLeader.into(),
        server: follower.id.clone(),
        ..Default::default()
    };
    let admin = fixture.cluster.admin();
    let transferred = admin.cluster().change_server(admin.request(transfer)).await;
    transferred.expect("the follower leads");
    drop(delay);
    until(async || {
        let provider = fixture.provider.lock();
        assert!(!provider.is_disabled, "a refresh token was used twice");
        provider.issued > 2
    })
    .await;
    until(async || ann.who_am_i().await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flood_stops_neither_an_id_token_nor_a_sign_out() {
    let fixture = Fixture::start(1, NEVER_MS).await;
    let ann = fixture.sign_in().await;
    let anonymous = SignInClient::new(fixture.cluster.anonymous().channel());
    let flood = async || {
        let mut api = anonymous.clone();
        let request = api::StartSignInRequest {
            provider: String::new(),
            redirect_uri: REDIRECT.to_string(),
        };
        while api.start_sign_in(request.clone()).await.is_ok() {}
    };
    fixture.provider.rotate_key();
    flood().await;
    fixture.with_id_token(&json!({})).who_am_i().await.unwrap();
    flood().await;
    let mut api = SignInClient::new(ann.channel());
    api.sign_out(ann.request(api::Empty {})).await.unwrap();
    assert_refused(ann.who_am_i().await, "revoked");
}
