//! Enrolment retries while a cluster is not ready, but not if the cluster will never accept the token.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::support::*;
use gantry_env::System;
use gantry_model::object::Role;
use gantry_model::{DurationMs, ErrorCode};
use gantry_pki::{CertificateAuthority, Token};
use gantry_rpc::{RetryPolicy, enroll};
use tokio::net::TcpListener;
use tokio::sync::Notify;

fn token(ca: &CertificateAuthority) -> String {
    Token::create(Role::Agent, ca.digest(), DurationMs::secs(60), &System)
        .0
        .to_string()
}

#[tokio::test]
async fn enrolment_retries_while_the_cluster_initialises() {
    static RETRIES: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let authority = ca();
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let running = server_on(listener, &authority, identity(&authority, Role::Server), 3);
    let retry = RetryPolicy {
        on_retry: |error| RETRIES.lock().expect("no panic").push(error.reason.clone()),
        ..RETRY_POLICY
    };
    let servers = ["127.0.0.1:1".to_string(), running.address.clone()];
    let enrolled = enroll(&servers, &token(&authority), "alpha", retry).await;
    assert_eq!(enrolled.expect("enrolment succeeds").cluster_name, "alpha");
    assert_eq!(
        *RETRIES.lock().expect("no panic"),
        ["is being initialised"],
        "the error is reported once"
    );
}

#[tokio::test]
async fn enrolment_retries_until_a_server_listens() {
    static RETRIES: Notify = Notify::const_new();
    let authority = ca();
    // Use an address unique to this test, so that no other test takes the port first.
    let address = "127.77.1.1:7600";
    let servers = [address.to_string()];
    let retry = RetryPolicy {
        on_retry: |_| RETRIES.notify_one(),
        ..RETRY_POLICY
    };
    let secret = token(&authority);
    let joining = tokio::spawn(async move { enroll(&servers, &secret, "alpha", retry).await });
    RETRIES.notified().await;
    let listener = TcpListener::bind(address).await.expect("port is free");
    let _running = server_on(listener, &authority, identity(&authority, Role::Server), 0);
    joining.await.expect("no panic").expect("enrolment succeeds");
}

#[tokio::test]
async fn retries_stop_at_the_deadline() {
    let retry = RetryPolicy {
        timeout: DurationMs(300),
        ..RETRY_POLICY
    };
    let servers = ["127.0.0.1:1".to_string()];
    let error = enroll(&servers, &token(&ca()), "alpha", retry).await;
    assert_eq!(error.expect_err("no listener").code, ErrorCode::Unavailable);
}

#[tokio::test]
async fn foreign_server_fails_enrolment_unless_another_may_start() {
    static RETRIES: AtomicU32 = AtomicU32::new(0);
    let ours = ca();
    let theirs = ca();
    let running = server(&theirs).await;
    let retry = RetryPolicy {
        timeout: DurationMs::secs(3),
        on_retry: |_| {
            RETRIES.fetch_add(1, Ordering::Relaxed);
        },
    };
    let only_foreign = [running.address.clone()];
    let error = enroll(&only_foreign, &token(&ours), "alpha", retry).await;
    assert_eq!(error.expect_err("another cluster").code, ErrorCode::Denied);
    assert_eq!(RETRIES.load(Ordering::Relaxed), 0, "no retries");

    let with_another = [running.address.clone(), "127.0.0.1:1".to_string()];
    let error = enroll(&with_another, &token(&ours), "alpha", retry).await;
    assert_eq!(error.expect_err("no listener").code, ErrorCode::Unavailable);
    assert!(RETRIES.load(Ordering::Relaxed) > 0, "retried for the other server");
}
