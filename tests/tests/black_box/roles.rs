//! The name of a service with roles follows its primary through an update, a move, a shutdown and the loss of a node.

use std::time::Duration;

use gantry_tests::{Cluster, ClusterSpec, until, within};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 3,
    lease_s: 5,
};

/// A database in which a member is promoted by a request. `/role` answers with the slot and the claim. The client logs each answer.
const DATABASE: &str = r#"
name: roles
services:
  db:
    image: busybox:v1
    stop_grace_period: 0s
    restart: always
    environment: { SLOT: "{{.Task.Slot}}", VERSION: "NUMBER" }
    volumes: ["data:/data"]
    command:
      - sh
      - -c
      - |
        mkdir -p /tmp/cgi-bin && cd /tmp/cgi-bin
        printf '#!/bin/sh\necho\necho %s $$(cat /data/claim)\n' $$SLOT > role
        printf '#!/bin/sh\necho\necho primary $$QUERY_STRING > /data/next; mv /data/next /data/claim\n' > promote
        chmod +x *
        [ -e /data/claim ] || if [ $$SLOT = 1 ]; then echo primary 1; else echo standby; fi > /data/claim
        exec httpd -f -p 80 -h /tmp
    healthcheck: { test: [CMD, wget, -qO-, "http://127.0.0.1/cgi-bin/role"], interval: 300ms, timeout: 5s, retries: 100 }
    deploy: { replicas: 3, update_config: { monitor: 100ms } }
    x-gantry:
      stateful:
        start: parallel
        role: { exec: [cat, /data/claim], period: 200ms, timeout: 5s }
        switchover:
          - sh
          - -c
          - |
            if [ -e /data/refuse ]; then echo no candidate; exit 1; fi
            read role epoch < /data/claim
            echo standby > /data/next; mv /data/next /data/claim
            sleep 1
            wget -qO- "http://db.$$((SLOT % 3 + 1))/cgi-bin/promote?$$((epoch + 1))"
        member_lost: [sh, -c, '[ "$$GANTRY_LOST_ROLE" != primary ] || wget -qO- http://127.0.0.1/cgi-bin/promote?100']
  client:
    image: busybox:v1
    stop_grace_period: 0s
    command:
      - sh
      - -c
      - |
        (until [ -e /tmp/pool ]; do sleep 0.3; done
         nc db 80 -e sh -c 'echo open > /tmp/pool; cat > /dev/null'; echo ended > /tmp/pool) &
        while sleep 0.1; do [ ! -e /tmp/on ] || wget -qO- http://db/cgi-bin/role >> /tmp/log 2>&1; done
    deploy: { mode: global }
volumes:
  data: { x-gantry: { per_slot: true } }
"#;

struct Database {
    cluster: Cluster,
    /// The replica of `client` on the node of the third slot, which is never lost.
    client: String,
}

impl Database {
    fn start() -> Self {
        let cluster = Cluster::start(SHAPE);
        cluster.import_busybox(&["busybox:v1"]);
        let mut database = Self {
            cluster,
            client: String::new(),
        };
        let _ = database
            .cluster
            .gantry(&["apply", "-f", &database.manifest(1), "--wait"])
            .ok();
        let host = database.host(3);
        let clients = database.cluster.replicas("client").expect("the service exists");
        let client = clients.iter().find(|client| database.cluster.host_of(client) == host);
        database.client = client
            .and_then(|client| client["id"].as_str())
            .expect("it is global")
            .to_string();
        database
    }

    fn manifest(&self, version: u32) -> String {
        self.cluster
            .manifest("compose.yaml", &DATABASE.replace("NUMBER", &version.to_string()))
    }

    fn host(&self, slot: u64) -> String {
        let members = self.cluster.until_ready("db", 3);
        let member = members.iter().find(|member| member["slot"]["index"] == slot);
        self.cluster.host_of(member.expect("the slot is filled"))
    }

    fn shell(&self, replica: &str, script: &str) -> String {
        self.cluster.gantry(&["exec", replica, "--", "sh", "-c", script]).out
    }

    fn until_answer(&self, name: &str, expected: &str) {
        until(&format!("{name} answers '{expected}'"), || {
            let answer = self.shell(
                &self.client,
                &format!("timeout 2 wget -qO- http://{name}/cgi-bin/role 2>&1"),
            );
            answer.contains(expected).then_some(()).ok_or(answer)
        });
    }

    /// Waits for a state of the client's idle connection, which it opens once the file `/tmp/pool` exists.
    fn until_pooled(&self, expected: &str) {
        // The server would end it after a minute.
        within(
            Duration::from_secs(40),
            &format!("the idle connection is {expected}"),
            || {
                let state = self.shell(&self.client, "touch /tmp/pool; cat /tmp/pool");
                (state.trim() == expected).then_some(()).ok_or(state)
            },
        );
    }

    fn until_explained(&self, expected: &str) {
        until(&format!("explain has '{expected}'"), || {
            let output = self.cluster.gantry(&["explain", "roles/db"]).out;
            output.contains(expected).then_some(()).ok_or(output)
        });
    }

    /// Checks that every connection was answered by a primary, and returns the answers without repetitions.
    fn answers(&self) -> Vec<String> {
        let log = self.shell(&self.client, "uniq /tmp/log");
        assert!(log.lines().all(|line| line.contains(" primary ")), "{log}");
        log.lines().map(str::to_string).collect()
    }

    fn until_logged(&self, expected: &[&str]) {
        until("the client has reached the new primary", || {
            let answers = self.answers();
            (answers == expected).then_some(()).ok_or(format!("{answers:?}"))
        });
    }
}

#[test]
fn planned_changes_hand_over_and_no_connection_fails() {
    let database = Database::start();
    let cluster = &database.cluster;
    database.until_answer("db", "1 primary 1");
    database.until_answer("standby.db", "standby");
    database.until_answer("db.2", "2 standby");
    let run = [
        "compose",
        "-f",
        &database.manifest(1),
        "run",
        "--rm",
        "db",
        "wget",
        "-qO-",
        "http://db/cgi-bin/role",
    ];
    assert!(cluster.gantry(&run).ok().contains("1 primary 1"));
    let table = cluster.gantry(&["service", "ps", "roles/db"]).ok();
    assert_eq!(
        (table.matches("primary").count(), table.matches("standby").count()),
        (1, 2),
        "{table}"
    );

    let _ = database.shell(&database.client, "touch /tmp/on");
    let _ = database.shell("db.1", "touch /data/refuse");
    let _ = cluster.gantry(&["apply", "-f", &database.manifest(2)]).ok();
    database.until_explained("db.1 keeps running: its switchover failed: exit status 1: no candidate");
    database.until_answer("db", "1 primary 1");
    let _ = database.shell("db.1", "rm /data/refuse");
    let _ = cluster.gantry(&["apply", "-f", &database.manifest(2), "--wait"]).ok();
    database.until_logged(&["1 primary 1", "2 primary 2"]);

    // The volume of the primary moves with it.
    let _ = cluster.gantry(&["node", "drain", &database.host(2), "--wait"]).ok();
    database.until_logged(&["1 primary 1", "2 primary 2", "3 primary 3"]);

    let _ = cluster
        .gantry(&["compose", "-f", &database.manifest(2), "up", "--wait"])
        .ok();
    let _ = database.shell("db.3", "echo none > /data/claim");
    database.until_explained("no primary");
    let up = cluster.gantry(&[
        "compose",
        "-f",
        &database.manifest(2),
        "up",
        "--wait",
        "--wait-timeout",
        "2",
    ]);
    assert_ne!(up.code, 0, "{up:?}");

    let _ = cluster
        .gantry(&["compose", "-f", &database.manifest(2), "stop", "db"])
        .ok();
    database.until_answer("db", "refused");
}

#[test]
fn a_shutdown_hands_over_and_a_survivor_is_notified_of_a_lost_node() {
    let database = Database::start();
    let cluster = &database.cluster;
    let first = database.host(1);
    let second = database.host(2);
    let third = database.host(3);
    cluster.process("agent", &first).kill();
    cluster.start_agent_for_shutdown(&first);
    until("the new agent runs the member", || {
        let output = database.shell("db.1", "echo running");
        output.contains("running").then_some(()).ok_or(output)
    });
    database.until_answer("db", "1 primary 1");
    let _ = database.shell(&database.client, "touch /tmp/on");
    database.until_logged(&["1 primary 1"]);
    let agent = cluster.process("agent", &first);
    agent.signal("TERM");
    database.until_logged(&["1 primary 1", "2 primary 2"]);
    until("the agent has exited", || {
        (!agent.is_alive()).then_some(()).ok_or("it runs".to_string())
    });

    database.until_pooled("open");
    cluster.lab.disconnect(&second);
    database.until_answer("db", "3 primary 100");
    database.until_pooled("ended");
    // The old primary has kept its claim, which loses against the higher epoch.
    cluster.lab.reconnect(&second);
    database.until_explained("db.2 claims to be the primary in an earlier epoch");
    database.until_answer("db", "3 primary 100");
    // It also loses against a member that is broken, and whose agent has forgotten that epoch.
    let _ = database.shell("db.3", "echo damaged > /data/damaged");
    cluster.process("agent", &third).kill();
    let _ = cluster
        .lab
        .exec(
            &third,
            &[
                "sh",
                "-c",
                "cd $(dirname $(find /var/lib/gantry -name damaged)) && mv damaged claim",
            ],
        )
        .ok();
    cluster.start_agent(&third);
    database.until_explained("db.3 has no role: its role probe printed \"damaged\"");
    database.until_explained("no primary: db.2 claims that role in epoch 2, but db.3 has reported epoch 100");
}

#[test]
fn a_survivor_is_notified_of_a_primary_that_crashes_on_a_node_that_stays_up() {
    let database = Database::start();
    let cluster = &database.cluster;
    database.until_answer("db", "1 primary 1");
    // Its claim ends before its container does, and it claims no role after its restart, like a database that recovers from a crash.
    let _ = database.shell("db.1", "echo recovering > /data/claim");
    database.until_explained("no primary");
    let members = cluster.until_ready("db", 3);
    let primary = members.iter().find(|member| member["slot"]["index"] == 1);
    let pid = primary.expect("the slot is filled")["observed"]["pid"].to_string();
    let _ = cluster.lab.exec(&database.host(1), &["kill", "-KILL", &pid]).ok();
    database.until_answer("db", "primary 100");
    let events = cluster.gantry(&["events"]).ok();
    assert!(events.contains("db.1, a primary, is lost; notifying"), "{events}");
    assert!(events.contains("claims the role of primary, in epoch 100"), "{events}");
}
