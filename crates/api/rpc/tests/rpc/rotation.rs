//! Rotation of certificates and CAs while connections are open.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use gantry_env::{Env, Seeded, System};
use gantry_model::object::Role;
use gantry_model::{ApiError, DurationMs};
use gantry_pki::{CertificateAuthority, Validity};
use gantry_proto::api::EnrollReply;
use gantry_rpc::{Credentials, renewal};
use tokio_util::sync::CancellationToken;

use crate::support::*;

#[tokio::test]
async fn live_connections_outlast_a_replacement_and_new_ones_use_the_new_identity() {
    let old = ca();
    let new = ca();
    let server = server(&old).await;
    let agent = credentials(&old, Role::Agent);
    let mut live = client(&server.address, &agent);
    assert_eq!(whoami(&mut live).await.as_deref(), Ok(ID));

    server
        .credentials
        .replace(identity(&new, Role::Server))
        .expect("replaced");
    assert_eq!(
        whoami(&mut live).await.as_deref(),
        Ok(ID),
        "the open connection keeps working"
    );
    let error = whoami(&mut client(&server.address, &agent))
        .await
        .expect_err("the old CA");
    assert!(error.reason.contains("not from the expected cluster"), "{error}");

    agent.replace(identity(&new, Role::Agent)).expect("replaced");
    assert_eq!(whoami(&mut client(&server.address, &agent)).await.as_deref(), Ok(ID));
}

#[tokio::test]
async fn an_unusable_identity_leaves_the_old_one_in_use() {
    let authority = ca();
    let server = server(&authority).await;
    let agent = credentials(&authority, Role::Agent);
    let mut broken = identity(&authority, Role::Agent);
    broken.key_pem = identity(&authority, Role::Agent).key_pem;
    assert!(agent.replace(broken).is_err(), "the key does not match the certificate");
    assert_eq!(whoami(&mut client(&server.address, &agent)).await.as_deref(), Ok(ID));
}

fn signed(ca: &CertificateAuthority, csr: &[u8]) -> EnrollReply {
    let validity = Validity::starting(System.now(), DurationMs::secs(3600));
    EnrollReply {
        certificate_pem: ca.sign(csr, &subject(Role::Agent), validity, &System).expect("signed"),
        ca_pem: ca.certificate_pem().to_string(),
        ..EnrollReply::default()
    }
}

/// Uses virtual time, so the sleeps until the due time and after a failure take no real time.
#[tokio::test(start_paused = true)]
async fn renewal_happens_when_due_survives_a_failure_and_is_saved() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let authority = Arc::new(ca());
    let credentials = credentials(&authority, Role::Agent);
    let before = credentials.identity();
    let env = Seeded::new(1, System.now());
    let calls = Arc::new(AtomicUsize::new(0));
    let stop = CancellationToken::new();
    let renew = {
        let authority = authority.clone();
        let calls = calls.clone();
        move |csr: Vec<u8>| {
            let authority = authority.clone();
            let call = calls.fetch_add(1, Ordering::SeqCst);
            async move {
                match call {
                    0 => Err(ApiError::unavailable("server", "unreachable")),
                    _ => Ok(signed(&authority, &csr)),
                }
            }
        }
    };
    let renewing = renewal::run(credentials.clone(), dir.path(), renew, &env, stop.clone());
    let observing = async {
        // Keep the clock that the loop reads synchronized with virtual time.
        let step = Duration::from_secs(30);
        while credentials.identity() == before {
            tokio::time::sleep(step).await;
            env.advance(DurationMs::secs(step.as_secs()));
        }
        stop.cancel();
    };
    tokio::join!(renewing, observing);
    assert_eq!(calls.load(Ordering::SeqCst), 2, "one failure, one success");
    let saved = load_identity(dir.path());
    assert_eq!(saved.key_pem.trim_end(), credentials.identity().key_pem.trim_end());
    let peer = before.peer().expect("a peer");
    let lifetime = peer.not_after.since(peer.not_before).0;
    assert!(
        env.now().0 >= peer.not_before.0 + lifetime / 2,
        "renewed before half of the lifetime"
    );
    assert!(Credentials::new(saved).is_ok());
}

#[tokio::test]
async fn certificate_for_another_key_is_rejected() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let authority = ca();
    let credentials = credentials(&authority, Role::Agent);
    let before = credentials.identity();
    let foreign = gantry_pki::KeyRequest::generate().expect("a request").csr_der;
    let outcome = renewal::renew_once(&credentials, dir.path(), &|_csr| async {
        Ok(signed(&authority, &foreign))
    })
    .await;
    assert!(outcome.is_err());
    assert_eq!(credentials.identity(), before);
    assert!(!gantry_pki::Identity::exists(dir.path()));
}

#[tokio::test]
async fn during_a_ca_rotation_any_two_members_connect_and_afterwards_only_renewed_ones() {
    let old = ca();
    let rotation = old.start_rotation("test", &System).expect("a new root");
    let new = CertificateAuthority::load(&rotation.root).expect("load CA");
    let both = format!("{}{}", old.certificate_pem(), new.certificate_pem());
    // Unaware of the rotation, trusting both roots, renewed, and after the retirement.
    let stages = |role| {
        let unaware = identity(&old, role);
        let mut renewed = identity(&new, role);
        renewed.cert_pem.push_str(&rotation.cross_signed_pem);
        renewed.ca_pem.clone_from(&both);
        let renewed = gantry_pki::Identity::parse(&renewed.to_text()).expect("a valid file");
        assert_eq!(renewed.issuer().ok(), Some(new.digest()));
        assert!(unaware.with_roots(new.certificate_pem()).is_err());
        let trusting = unaware.with_roots(&both).expect("its issuer is trusted");
        let retired = renewed
            .with_roots(new.certificate_pem())
            .expect("its issuer is trusted");
        [unaware, trusting, renewed, retired]
    };
    for (server_stage, identity) in stages(Role::Server).into_iter().enumerate() {
        let server = server_with(&old, identity).await;
        for (agent_stage, identity) in stages(Role::Agent).into_iter().enumerate() {
            let agent = Credentials::new(identity).expect("usable credentials");
            let outcome = whoami(&mut client(&server.address, &agent)).await;
            let is_accepted = !matches!((server_stage, agent_stage), (3, 0 | 1) | (0 | 1, 3));
            assert_eq!(
                outcome.is_ok(),
                is_accepted,
                "{server_stage} and {agent_stage}: {outcome:?}"
            );
        }
    }
}
