//! Authentication, authorization, and the errors that rejected callers receive.

use crate::support::*;
use gantry_env::{Env, System};
use gantry_model::object::Role;
use gantry_model::{DurationMs, ErrorCode, NodeId};
use gantry_pki::{CertificateAuthority, Token};
use gantry_proto::api::{EnrollRequest, RenewRequest};
use gantry_rpc::{
    Channels, Credentials, Idempotency, REQUEST_BYTES_MAX, Remote, ServerPool, WithLimits, enroll, enroll_channel,
    status,
};
use tonic::Code;

fn token(ca: &CertificateAuthority, role: Role) -> String {
    Token::create(role, ca.digest(), DurationMs::secs(60), &System)
        .0
        .to_string()
}

#[tokio::test]
async fn member_with_the_required_role_is_identified() {
    let authority = ca();
    let server = server(&authority).await;
    let mut client = client(&server.address, &credentials(&authority, Role::Agent));
    assert_eq!(whoami(&mut client).await.as_deref(), Ok(ID));
}

#[tokio::test]
async fn wrong_role_is_denied_with_the_required_role() {
    let authority = ca();
    let server = server(&authority).await;
    let mut client = client(&server.address, &credentials(&authority, Role::Admin));
    let status = client
        .renew(RenewRequest::default())
        .await
        .expect_err("admins do not renew here");
    assert_eq!(status.code(), Code::PermissionDenied);
    let error = status::to_error(&status, "server");
    assert!(error.reason.contains("role agent"), "{error}");
    assert_eq!(error.object, format!("admin {ID}"));
}

#[tokio::test]
async fn without_a_certificate_only_enrolment_is_open() {
    let authority = ca();
    let server = server(&authority).await;
    let channel = enroll_channel(&server.address, authority.digest()).expect("a channel");
    let mut client = gantry_proto::api::enrollment_client::EnrollmentClient::new(channel).with_limits();
    let status = client
        .renew(RenewRequest::default())
        .await
        .expect_err("an anonymous caller is not an agent");
    assert_eq!(status.code(), Code::Unauthenticated);
    let error = status::to_error(&status, "server");
    assert_eq!(error.code, ErrorCode::Denied);
    assert!(error.hint.contains("gantry cluster join"), "{error}");
}

#[tokio::test]
async fn certificate_from_another_cluster_fails_the_handshake() {
    let ours = ca();
    let theirs = ca();
    let server = server(&ours).await;
    let foreign = credentials(&theirs, Role::Agent);
    let error = whoami(&mut client(&server.address, &foreign))
        .await
        .expect_err("another cluster");
    assert_eq!(error.code, ErrorCode::Unavailable);
    assert!(error.reason.contains("not from the expected cluster"), "{error}");
    // A client that trusts our CA but presents a certificate from another is also rejected.
    let mut mixed = identity(&theirs, Role::Agent);
    mixed.ca_pem = ours.certificate_pem().to_string();
    let mixed = Credentials::new(mixed).expect("usable credentials");
    let error = whoami(&mut client(&server.address, &mixed))
        .await
        .expect_err("a foreign certificate");
    assert_eq!(error.code, ErrorCode::Denied, "{error}");
    assert!(error.reason.contains("rejected this client's certificate"), "{error}");
}

#[tokio::test]
async fn an_expired_certificate_fails_the_handshake_on_either_side() {
    let authority = ca();
    let running = server(&authority).await;
    let late = Credentials::new(expired(&authority, Role::Agent)).expect("usable credentials");
    let error = whoami(&mut client(&running.address, &late))
        .await
        .expect_err("expired client");
    assert_eq!(error.code, ErrorCode::Denied, "{error}");
    let late = server_with(&authority, expired(&authority, Role::Server)).await;
    let agent = credentials(&authority, Role::Agent);
    let error = whoami(&mut client(&late.address, &agent))
        .await
        .expect_err("expired server");
    assert!(error.reason.contains("has expired"), "{error}");
}

#[tokio::test]
async fn an_agent_cannot_pose_as_a_server_nor_as_another_agent() {
    let authority = ca();
    let posing = server_with(&authority, identity(&authority, Role::Agent)).await;
    let agent = credentials(&authority, Role::Agent);
    let error = whoami(&mut client(&posing.address, &agent))
        .await
        .expect_err("not a server");
    assert!(error.reason.contains("not the expected member"), "{error}");
    let channels = Channels::new(agent);
    let own: NodeId = ID.parse().expect("an id");
    channels
        .probe(&posing.address, Remote::Agent(own))
        .await
        .expect("the certificate matches the agent");
    assert!(channels.probe(&posing.address, Remote::Agent(NodeId(7))).await.is_err());
}

#[tokio::test]
async fn enrolment_succeeds_with_a_token_and_rejects_another_ca() {
    let authority = ca();
    let running = server(&authority).await;
    let servers = ["127.0.0.1:1".to_string(), running.address.clone()];
    let enrolled = enroll(&servers, &token(&authority, Role::Agent), "alpha", RETRY_POLICY)
        .await
        .expect("joined");
    assert_eq!(
        (enrolled.identity.role, enrolled.identity.id.as_str()),
        (Role::Agent, ID)
    );
    assert_eq!(enrolled.cluster_name, "alpha");
    let joined = Credentials::new(enrolled.identity).expect("usable credentials");
    assert_eq!(whoami(&mut client(&running.address, &joined)).await.as_deref(), Ok(ID));

    let other = crate::support::ca();
    let error = enroll(&servers[1..], &token(&other, Role::Agent), "alpha", RETRY_POLICY)
        .await
        .expect_err("another CA");
    assert!(error.reason.contains("not from the expected cluster"), "{error}");
    let error = enroll(&servers, "GNTRY-1-agent-x", "alpha", RETRY_POLICY)
        .await
        .expect_err("a typo");
    assert!(error.reason.contains("not copied completely"), "{error}");
}

/// An impostor relays the real CA certificate, which is public, but its own certificate is signed by another CA.
#[tokio::test]
async fn presenting_the_pinned_ca_certificate_is_not_enough() {
    let ours = ca();
    let theirs = ca();
    let mut impostor = identity(&theirs, Role::Server);
    impostor.ca_pem = ours.certificate_pem().to_string();
    let running = server_with(&theirs, impostor).await;
    let error = enroll(
        std::slice::from_ref(&running.address),
        &token(&ours, Role::Agent),
        "alpha",
        RETRY_POLICY,
    )
    .await;
    assert!(
        error
            .expect_err("an impostor")
            .reason
            .contains("not from the expected cluster")
    );
}

#[tokio::test]
async fn oversized_message_error_has_both_sizes() {
    let authority = ca();
    let server = server(&authority).await;
    let mut client = client(&server.address, &credentials(&authority, Role::Agent));
    for size in [REQUEST_BYTES_MAX, 100 << 20] {
        let request = EnrollRequest {
            name: "x".repeat(size),
            ..EnrollRequest::default()
        };
        let status = client.enroll(request).await.expect_err("too large");
        let error = status::to_error(&status, "server");
        assert_eq!(error.code, ErrorCode::Exhausted, "{error}");
        assert!(error.reason.contains("larger than the limit of 16 KiB"), "{error}");
    }
}

#[tokio::test]
async fn pool_fails_over_and_reports_when_all_servers_are_down() {
    let authority = ca();
    let running = server(&authority).await;
    let agent = credentials(&authority, Role::Agent);
    let renew = |channel| async move {
        let mut client = gantry_proto::api::enrollment_client::EnrollmentClient::new(channel).with_limits();
        client.renew(RenewRequest::default()).await
    };
    let pool = ServerPool::new(vec!["127.0.0.1:1".to_string(), running.address.clone()], agent.clone());
    assert_eq!(
        pool.call(Idempotency::NonIdempotent, renew)
            .await
            .map(|reply| reply.id)
            .as_deref(),
        Ok(ID)
    );
    pool.connect_any().await.expect("one server is up");

    let pool = ServerPool::new(vec!["127.0.0.1:1".to_string()], agent);
    let before = System.monotonic();
    let error = pool
        .call(Idempotency::Idempotent, renew)
        .await
        .expect_err("no server is up");
    assert_eq!(
        (error.code, error.object.as_str()),
        (ErrorCode::Unavailable, "server 127.0.0.1:1")
    );
    assert_eq!(error.reason, "connection refused");
    assert!(!error.hint.is_empty() && System.monotonic().0 - before.0 < 5_000);
    assert_eq!(
        pool.connect_any().await.expect_err("no server is up").reason,
        "connection refused"
    );
}
