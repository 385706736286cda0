//! Sign-in with a real OpenID Connect provider and real clients.

mod faults;
pub mod office;
mod refusals;

use gantry_tests::{binary, until};

use self::office::{Office, QUICK_RECHECK, SERVER};

const WHO_AM_I: &str = "gantry auth whoami -o name";
const ALICE: &str = "corp:alice@example.com";

#[test]
fn one_command_signs_in_the_cli_and_kubectl_until_the_logout() {
    let Some(office) = Office::start(1, 0, "--client-id gantry") else {
        return;
    };
    let alice = office.add_user("alice", "dev").signed_in();
    assert_eq!(alice.ok(WHO_AM_I), ALICE);
    alice.ok("kubectl create configmap settings");
    let denied = alice.run("kubectl get configmaps -n default").fails_with(1);
    assert!(denied.contains("Forbidden") && denied.contains(ALICE), "{denied}");
    let audit = office.admin(&format!("audit -n shop --user {ALICE} --outcome allowed"));
    assert!(audit.contains("configmaps"), "{audit}");

    alice.ok("cp -r .config/gantry stolen; gantry --context ./stolen auth whoami; gantry auth logout");
    assert!(alice.run(WHO_AM_I).fails_with(1).contains("gantry auth login"));
    let _ = alice.run("gantry --context ./stolen auth whoami").fails_with(1);
}

#[test]
fn every_client_works_across_rechecks_and_follows_the_next_sign_in() {
    let Some(office) = Office::start(1, 1, QUICK_RECHECK) else {
        return;
    };
    office.cluster.import_busybox(&["busybox:1"]);
    let alice = office.add_user("alice", "ops").signed_in();
    alice.ok("gantry docker-context --node h2; gantry kubeconfig >printed; helm create chart");
    let registry = format!("docker://{SERVER}");
    let clients: [&str; 7] = [
        "gantry node ls",
        "kubectl get nodes",
        "kubectl --kubeconfig printed get nodes",
        "helm upgrade --install web ./chart --set replicaCount=0,image.repository=busybox --set-string image.tag=1",
        "docker run --rm busybox:1 true",
        &format!("skopeo copy {registry}/busybox:1 {registry}/team/web:1"),
        &format!(
            "curl -fsS --cacert $CA -u any:$(cat .config/gantry/session-token) https://{SERVER}/v2/team/web/tags/list"
        ),
    ];
    office.set("key", "rotated");
    alice.until_reconfirmed();
    alice.ok(&clients.join("\n"));

    office.admin(&format!("sso revoke {ALICE}"));
    for client in clients {
        assert_ne!(alice.run(client).code, 0, "{client}");
    }
    let _ = alice.login("").ok();
    alice.ok(&clients.join("\n"));
}

#[test]
fn a_device_code_signs_in_only_where_it_is_allowed_and_keeps_the_context_of_kubectl() {
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(secret.path(), "secret\n").unwrap();
    let options = format!(
        "--client-id confidential --client-secret-file {}",
        secret.path().display()
    );
    let Some(office) = Office::start(1, 0, &options) else {
        return;
    };
    let alice = office.add_user("alice", "dev");
    let attempt = format!("timeout 20 gantry auth login {}", alice.invitation());
    let refusal = alice.run(&attempt).fails_with(1);
    assert!(
        refusal.contains("--no-browser") && refusal.contains("--device-flow"),
        "{refusal}"
    );
    office.cluster.process("server", "h1").kill();
    let binary = binary();
    let server = [&binary, "server", "--advertise", SERVER, "--device-flow"];
    let _ = office.cluster.lab.spawn("h1", "allowing.log", &server);
    until("the server is back", || {
        let output = office.cluster.gantry(&["sso", "ls"]);
        if output.code == 0 { Ok(()) } else { Err(output.err) }
    });

    alice.ok("kubectl config set-context other; kubectl config use-context other");
    let login = alice.start_login(&alice.invitation());
    assert_eq!(alice.approve(&login.link), "", "a device code has no redirect");
    assert!(login.finish().ok().contains(ALICE));
    assert_eq!(alice.ok("kubectl config current-context"), "other");
    alice.ok("kubectl --context gantry-10-77-0-1-7600 get pods");

    let _ = alice.login("").ok();
    assert_eq!(
        office.admin("sso sessions").matches(ALICE).count(),
        1,
        "the first session has ended"
    );
}
