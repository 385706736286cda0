//! The servers, codes, tokens and users that are refused.

use gantry_tests::until;
use serde_json::{Value, json};

use super::office::{Office, QUICK_RECHECK, SERVER, User};
use super::{ALICE, WHO_AM_I};

#[test]
fn a_sign_in_needs_the_right_ca_a_role_and_a_context_without_an_identity() {
    let Some(office) = Office::start(1, 0, "--client-id gantry") else {
        return;
    };
    let alice = office.add_user("alice", "sales");
    let refusal = |arguments: &str| alice.run(&format!("gantry auth login {arguments}")).fails_with(1);
    assert!(refusal(SERVER).contains("--ca-digest"));
    let foreign = refusal(&format!("{SERVER} --ca-digest {}", "0".repeat(52)));
    assert!(foreign.contains("certificate"), "{foreign}");
    let occupied = refusal(&format!("{SERVER} --context {}", office.cluster.context().display()));
    assert!(occupied.contains("already contains an identity"), "{occupied}");
    let unbound = alice.login(&alice.invitation()).fails_with(1);
    assert!(unbound.contains("sales"), "{unbound}");
    alice.ok("test ! -e .config/gantry");
}

#[test]
fn a_forged_redirect_neither_completes_nor_ends_a_sign_in() {
    let Some(office) = Office::start(1, 0, "--client-id gantry") else {
        return;
    };
    let alice = office.add_user("alice", "dev");
    let mallory = office.add_user("mallory", "dev");
    let login = alice.start_login(&format!("--no-browser {}", alice.invitation()));
    let status = "curl -s -o /dev/null -w '%{http_code}'";
    assert_eq!(
        alice.ok(&format!("{status} 'http://localhost:8000/?code=a&state=b'")),
        "400"
    );
    let forged = mallory.approve(&login.link);
    assert_eq!(mallory.ok(&format!("setpriv --reuid 4242 {status} '{forged}'")), "403");
    assert_eq!(alice.ok(&format!("{status} '{}'", alice.approve(&login.link))), "200");
    assert!(login.finish().ok().contains(ALICE));
}

/// Calls a route of the console's sign-in as a page of the given site.
fn post(user: &User<'_>, site: &str, step: &str, body: &Value) -> Value {
    let curl =
        format!("curl -sS --cacert $CA -H 'sec-fetch-site: {site}' -d '{body}' https://{SERVER}/ui/sign-in/{step}");
    serde_json::from_str(&user.ok(&curl)).expect("the response is JSON")
}

#[test]
fn a_code_works_once_and_only_for_the_flow_that_has_requested_it() {
    let Some(office) = Office::start(1, 0, "--client-id gantry") else {
        return;
    };
    let alice = office.add_user("alice", "dev");
    let mut body = json!({"provider": "corp", "redirectUri": format!("https://{SERVER}/ui/sign-in/callback")});
    let flow = post(&alice, "same-origin", "start", &body);
    let other_flow = post(&alice, "same-origin", "start", &body);
    let callback = alice.approve(flow["url"].as_str().unwrap());
    body["query"] = callback.split_once('?').unwrap().1.into();
    let mut finish = |site: &str, flow: &Value| {
        body["secret"] = flow["secret"].clone();
        post(&alice, site, "finish", &body).to_string()
    };
    for (site, flow, expected) in [
        ("same-site", &flow, "origin"),
        ("same-origin", &other_flow, "state"),
        ("same-origin", &flow, "\"key\""),
        ("same-origin", &flow, "invalid_grant"),
    ] {
        let reply = finish(site, flow);
        assert!(reply.contains(expected), "{expected}: {reply}");
    }
    until_server_logs(&office, "invalid_grant");
}

fn until_server_logs(office: &Office, reason: &str) {
    until(&format!("the server logs '{reason}'"), || {
        let log = std::fs::read_to_string(office.cluster.lab.dir("h1").join("server.log")).expect("a log");
        if log.contains(reason) { Ok(()) } else { Err(log) }
    });
}

#[test]
fn kubectl_sends_id_tokens_until_they_expire_lose_their_key_or_are_revoked() {
    let Some(office) = Office::start(1, 0, "--client-id gantry") else {
        return;
    };
    let alice = office.add_user("alice", "dev");
    let get = |token: &str| {
        format!("kubectl -s https://{SERVER} --certificate-authority $CA --token {token} -n shop get pods")
    };
    let refused = |token: &str| format!("{} 2>&1 | grep 'must be logged in'", get(token));
    alice.ok(&refused(&alice.id_token("gantry")));
    until_server_logs(&office, "email");

    office.set("claims-in-id-token", "");
    office.set("key", "second");
    let old = alice.id_token("gantry");
    alice.until(&get(&old));
    alice.ok(&refused(&alice.id_token("other")));
    // The header is {"alg":"none"}.
    alice.ok(&refused(&format!(
        "eyJhbGciOiJub25lIn0.{}.",
        old.split('.').nth(1).unwrap()
    )));

    office.set("key", "third");
    let current = alice.id_token("gantry");
    alice.until(&get(&current));
    alice.until(&refused(&old));
    office.set("id-token-seconds", "1");
    alice.until(&refused(&alice.id_token("gantry")));

    alice.ok(&get(&current));
    office.admin(&format!("sso revoke {ALICE}"));
    alice.ok(&refused(&current));
}

#[test]
fn streams_end_for_a_user_who_is_disabled_loses_a_group_or_is_revoked() {
    let Some(office) = Office::start(1, 0, QUICK_RECHECK) else {
        return;
    };
    let users = ["alice", "bob", "carol", "dave"].map(|name| office.add_user(name, "dev").signed_in());
    let [alice, bob, carol, dave] = &users;
    dave.ok("kubectl create configmap before");
    for user in &users {
        user.ok("(kubectl get configmaps --watch || true; touch ended) >seen 2>&1 &");
        user.until("grep before seen");
    }
    dave.until_reconfirmed();
    for user in &users {
        user.ok("test ! -e ended");
    }
    office.unset("users/alice");
    office.set("users/bob", "sales");
    office.admin("sso revoke corp:carol@example.com");
    let _ = carol.run(WHO_AM_I).fails_with(1);
    for user in [alice, bob, carol] {
        user.until("test -e ended");
        let _ = user.run("kubectl get configmaps").fails_with(1);
    }
    dave.ok("kubectl create configmap after");
    dave.until("grep after seen");
}
