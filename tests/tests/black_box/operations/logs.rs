//! Follows `logs.md`, with a real journald that also serves `/dev/log`.

use gantry_tests::{Cluster, ClusterSpec, until};

use crate::operations::machine::Machine;

const DRIVERS: &str = r#"
name: shop
x-service: &service
  image: busybox:v1
  command: [sh, -c, 'echo "out of $$TEAM"; echo "err of $$TEAM" >&2; exec sleep 100000']
  stop_grace_period: 0s
services:
  journal:
    <<: *service
    environment: { TEAM: red }
    logging: { driver: journald, options: { env: TEAM, cache-max-size: 1m } }
  local:
    <<: *service
    environment: { TEAM: green }
    logging: { driver: syslog, options: { tag: "shop-{{.Name}}", syslog-facility: local0 } }
  remote:
    <<: *service
    environment: { TEAM: blue }
    logging: { driver: syslog, options: { syslog-address: "tcp://127.0.0.1:5140", syslog-format: rfc5424, tag: remote } }
"#;

const EVERYWHERE: &str = "
name: shop
services:
  web:
    image: busybox:v1
    command: [sh, -c, 'echo hello; exec sleep 100000']
    stop_grace_period: 0s
    deploy: { mode: global }
";

#[test]
fn drivers_send_a_copy_of_each_line() {
    let machine = Machine::start();
    machine.write("compose.yaml", DRIVERS);
    let _ = machine.sh("gantry apply -f compose.yaml").ok();
    machine.until_output("journalctl CONTAINER_NAME=journal.1 TEAM=red PRIORITY=6", "out of red");
    machine.until_output("journalctl CONTAINER_NAME=journal.1 PRIORITY=3", "err of red");
    machine.until_output("journalctl -t shop-local.1 SYSLOG_FACILITY=16", "out of green");
    for service in ["journal", "local", "remote"] {
        machine.until_output(&format!("gantry logs {service}"), "out of");
    }
    // The receiver starts after the lines were written, and while no agent runs.
    let receive = "systemctl stop gantry-agent
        systemd-run sh -c 'sleep 1000 | busybox nc -l -p 5140 >/srv/received'";
    let _ = machine.sh(receive).ok();
    machine.until_output("grep '^<30>1 20.*Z .* remote [0-9]* remote - ' received", "out of blue");
}

#[test]
fn logs_name_unreachable_nodes_and_outlive_their_service() {
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents: 2,
        lease_s: 60,
    });
    cluster.import_busybox(&["busybox:v1"]);
    let manifest = cluster.manifest("compose.yaml", EVERYWHERE);
    let _ = cluster.gantry(&["apply", "-f", &manifest]).ok();
    let _ = cluster.until_ready("web", 2);
    let until_logs = |arguments: &[&str], lines: usize, warning: &str| {
        until("the logs are complete", || {
            let output = cluster.gantry(&[&["logs"], arguments].concat());
            match output.out.matches("hello").count() == lines && output.err.contains(warning) {
                true => Ok(()),
                false => Err(format!("{output:?}")),
            }
        });
    };
    until_logs(&["web"], 2, "");

    cluster.process("agent", "h3").kill();
    let warning = "warning: logs from node h3 are missing";
    until_logs(&["web"], 1, warning);
    let _ = cluster.gantry(&["delete", "-f", &manifest]).ok();
    until_logs(&["--removed", "shop/web"], 1, warning);
    until_logs(&["--removed", "shop/web.h2"], 1, warning);
    until_logs(&["--removed", "other/web"], 0, warning);
}
