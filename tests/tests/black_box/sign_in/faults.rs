//! Sessions during failures of the provider and of servers.

use gantry_tests::{FileSystem, Lab};

use super::WHO_AM_I;
use super::office::{Office, QUICK_RECHECK};

#[test]
fn an_outage_of_the_provider_suspends_sessions_but_no_admin_or_node() {
    let Some(office) = Office::start(1, 1, QUICK_RECHECK) else {
        return;
    };
    let alice = office.add_user("alice", "dev").signed_in();
    office.set("down", "");
    alice.until(&format!("! {WHO_AM_I}"));
    office.cluster.process("server", "h1").kill();
    office.cluster.start_server("h1");
    office.cluster.until_servers(1);
    office.cluster.import_busybox(&["busybox:1"]);
    office.admin("run --rm --node h2 busybox:1 true");
    let _ = alice.run(WHO_AM_I).fails_with(1);
    office.unset("down");
    alice.until(WHO_AM_I);
}

#[test]
fn a_session_and_an_unfinished_sign_in_survive_a_failover() {
    // The provider rotates refresh tokens, so a leader that dies during a recheck loses that session. The first one comes later.
    let Some(office) = Office::start(3, 0, "--client-id gantry --recheck 50s") else {
        return;
    };
    let bob = office.add_user("bob", "dev").signed_in();
    let login = bob.start_login("--no-browser --port 8001");
    let leader = office.cluster.leader();
    let alice = office.add_user("alice", "dev").signed_in();
    office.cluster.process("server", &leader).kill();
    alice.until("gantry secret ls");
    bob.ok(&format!("curl -fsS '{}'", bob.approve(&login.link)));
    let _ = login.finish().ok();
    office.unset("users/alice");
    alice.until(&format!("! {WHO_AM_I}"));
    assert!(office.logged("account not found") > 0, "the new leader has asked");
    bob.ok("kubectl get pods");
}

#[test]
fn sessions_and_revocations_survive_a_power_cut() {
    let lab = Lab::up_with_disks(2, FileSystem::Ext4);
    let Some(office) = Office::start_on(lab, 1, 0, "--client-id gantry") else {
        return;
    };
    let alice = office.add_user("alice", "dev").signed_in();
    let bob = office.add_user("bob", "dev").signed_in();
    office.admin("sso revoke corp:bob@example.com");
    office.cluster.lab.cut_power(&["h1"]);
    let unfinished = alice.run("gantry auth logout").fails_with(1);
    assert!(unfinished.contains("may still be open"), "{unfinished}");
    office.cluster.power_on("h1");
    alice.until("kubectl get secrets");
    let _ = bob.run(WHO_AM_I).fails_with(1);
}

#[test]
fn a_restore_keeps_the_provider_and_brings_back_no_revoked_session() {
    let Some(office) = Office::start(1, 0, "--client-id gantry") else {
        return;
    };
    let alice = office.add_user("alice", "dev").signed_in();
    let backup = office.cluster.back_up();
    office.admin("sso revoke corp:alice@example.com");
    office.cluster.restore(&backup);
    let _ = alice.run(WHO_AM_I).fails_with(1);
    let _ = alice.login("").ok();
    alice.ok("kubectl get pods");
}
