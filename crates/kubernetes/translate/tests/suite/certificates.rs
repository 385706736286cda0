//! CertificateSigningRequests.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use gantry_auth::{GROUP_AUTHENTICATED, Principal};
use gantry_env::Seeded;
use gantry_kube_objects::Json;
use gantry_model::DurationMs;
use gantry_model::object::Role;
use gantry_pki::{CertificateAuthority, Peer, certificate_der};
use serde_json::json;

use crate::cluster::{Cluster, assert_refused, condition};

const REQUEST: &str = "CertificateSigningRequest/web";
const APPROVAL: &str = "status: {conditions: [{type: Approved, status: 'True'}]}";

fn pem(label: &str) -> String {
    STANDARD.encode(format!("-----BEGIN {label}-----\nAAAA\n-----END {label}-----\n"))
}

fn with_request(signer: &str) -> Cluster {
    let mut cluster = Cluster::new();
    let request = pem("CERTIFICATE REQUEST");
    let spec = json!({"request": request, "signerName": signer, "usages": ["server auth"], "username": "someone"});
    cluster.apply(REQUEST, &json!({"spec": spec}).to_string());
    cluster
}

#[test]
fn a_request_is_approved_and_signed_only_with_the_permissions_for_its_signer() {
    let mut cluster = with_request("example.com/web");
    assert_eq!(cluster.get(REQUEST).text("spec.username"), cluster.principal.name);
    let rule =
        "{apiGroups: [certificates.k8s.io], resources: [signers], resourceNames: ['example.com/*'], verbs: [approve]}";
    cluster.apply("ClusterRole/approver", &format!("rules: [{rule}]"));
    let binding = "{roleRef: {kind: ClusterRole, name: approver}, subjects: [{kind: User, name: alice}]}";
    cluster.apply("ClusterRoleBinding/alice", binding);
    for subresource in ["", "status"] {
        assert_eq!(cluster.try_patch(REQUEST, subresource, APPROVAL), Ok(()));
        assert_eq!(condition(&cluster.get(REQUEST), "Approved"), "");
    }
    let user = |name: &str| Principal {
        name: name.to_string(),
        groups: vec![GROUP_AUTHENTICATED.to_string()],
    };
    let certificate = json!({"status": {"certificate": pem("CERTIFICATE")}}).to_string();
    cluster.principal = user("bob");
    assert_refused(
        cluster.try_patch(REQUEST, "approval", APPROVAL),
        403,
        "not permitted to approve",
    );
    cluster.principal = user("alice");
    assert_eq!(cluster.try_patch(REQUEST, "approval", APPROVAL), Ok(()));
    assert_refused(
        cluster.try_patch(REQUEST, "status", &certificate),
        403,
        "not permitted to sign",
    );
    let revoked = cluster.try_patch(REQUEST, "approval", "status: {conditions: null}");
    assert_refused(revoked, 422, "may not remove");

    cluster.principal = Principal::admin("test");
    assert_eq!(cluster.try_patch(REQUEST, "status", &certificate), Ok(()));
    assert!(cluster.get(REQUEST).has("status.certificate"));
    cluster.skip(3700);
    assert_eq!(cluster.find(REQUEST), None);
}

#[test]
fn an_approved_request_for_a_signer_of_the_kubelet_fails_with_a_reason() {
    let mut cluster = with_request("kubernetes.io/kubelet-serving");
    assert_eq!(cluster.try_patch(REQUEST, "approval", APPROVAL), Ok(()));
    assert_eq!(condition(&cluster.get(REQUEST), "Failed"), "True SignerNotImplemented");
}

#[test]
fn the_client_signer_creates_a_user_with_a_revocable_identity_if_the_approver_could() {
    let mut cluster = Cluster::new();
    let mut record = cluster.state().cluster().unwrap().clone();
    let env = Seeded::new(1, cluster.now());
    record.root = CertificateAuthority::generate("test", &env).unwrap().to_root();
    cluster.store([record.into()]);
    let request = |usage: &str| {
        // An RSA key with the subject `/CN=carol/O=developers`.
        let request = STANDARD.encode(include_str!("carol.csr"));
        let signer = "kubernetes.io/kube-apiserver-client";
        json!({"spec": {"request": request, "signerName": signer, "usages": [usage], "expirationSeconds": 600}})
            .to_string()
    };
    let server = "CertificateSigningRequest/server";
    cluster.apply(server, &request("server auth"));
    assert_eq!(cluster.try_patch(server, "approval", APPROVAL), Ok(()));
    assert_eq!(
        condition(&cluster.get(server), "Failed"),
        "True SignerValidationFailure"
    );

    cluster.apply(REQUEST, &request("client auth"));
    cluster.apply(
        "ClusterRole/approver",
        "rules: [{apiGroups: [certificates.k8s.io], resources: ['*'], verbs: ['*']}]",
    );
    let binding = "{roleRef: {kind: ClusterRole, name: approver}, subjects: [{kind: User, name: alice}]}";
    cluster.apply("ClusterRoleBinding/alice", binding);
    let alice = Principal {
        name: "alice".to_string(),
        groups: vec![GROUP_AUTHENTICATED.to_string()],
    };
    let admin = std::mem::replace(&mut cluster.principal, alice);
    assert_refused(
        cluster.try_patch(REQUEST, "approval", APPROVAL),
        403,
        "cannot create users",
    );
    cluster.principal = admin;
    assert_eq!(cluster.try_patch(REQUEST, "approval", APPROVAL), Ok(()));

    let pem = String::from_utf8(
        STANDARD
            .decode(cluster.get(REQUEST).text("status.certificate"))
            .unwrap(),
    )
    .unwrap();
    let peer = Peer::from_der(&certificate_der(&pem).unwrap()).unwrap();
    assert_eq!(peer.role, Role::User);
    assert_eq!(
        peer.not_after.0 / 1000,
        cluster.now().after(DurationMs::secs(600)).0 / 1000
    );
    let identity = cluster.state().identity(&peer.id).unwrap();
    let user = identity.user.as_ref().unwrap();
    assert!(identity.is_final);
    assert_eq!(user.name.as_str(), "carol");
    assert_eq!(cluster.state().user(user).unwrap().groups[0].as_str(), "developers");
}
