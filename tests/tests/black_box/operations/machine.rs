//! One host with a real systemd and journald, whose server and agent run the packaged units and share `/srv/gantry`.

use std::fs;
use std::path::{Path, PathBuf};

use gantry_tests::{CommandOutput, Lab, binary, busybox_rootfs, until};
use serde_json::Value;

const HOST: &str = "h1";

pub struct Machine {
    pub lab: Lab,
}

impl Machine {
    /// Starts a cluster that has the image `busybox:v1`.
    pub fn start() -> Self {
        let machine = Self { lab: Lab::up(1) };
        machine.lab.boot(HOST);
        // An upgrade renames another file over this one, and never writes to it.
        let binary = binary();
        let installed = machine.srv("gantry");
        let linked = fs::hard_link(&binary, &installed);
        linked
            .or_else(|_| fs::copy(&binary, &installed).map(drop))
            .expect("the binary can be copied");
        let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
        for unit in [
            "gantry-agent.service",
            "gantry-server.service",
            "gantry-upgrade.socket",
            "gantry-upgrade@.service",
        ] {
            let text = fs::read_to_string(Path::new(&package).join("../deploy/systemd").join(unit));
            machine.write(unit, &text.expect("the unit is readable").replace("/usr/bin", "/srv"));
        }
        let dir = tempfile::tempdir().expect("temporary directory");
        fs::copy(busybox_rootfs(dir.path()), machine.srv("busybox.tar")).expect("the image can be copied");
        let report = machine
            .sh("gantry cluster init --advertise 10.77.0.1:7600 --lease 60s -o json")
            .ok();
        let report: Value = serde_json::from_str(&report).expect("cluster init prints JSON");
        machine.write("token", report["agent_token"].as_str().expect("a token"));
        machine.write("agent.yaml", "join: 10.77.0.1:7600\ntoken-file: /srv/token\nname: h1\n");
        let start = "mkdir -p /etc/gantry; touch /etc/gantry/server.yaml; cp agent.yaml /etc/gantry; cp *.service *.socket /etc/systemd/system
            id gantry-server || useradd --system --user-group gantry-server
            systemctl daemon-reload; systemctl start gantry-server gantry-agent";
        let _ = machine.sh(start).ok();
        machine.until_output("gantry node ls -o json", "\"ready\"");
        let _ = machine.sh("gantry image import busybox.tar busybox:v1").ok();
        machine
    }

    /// Returns the path on this machine of `/srv/NAME`.
    pub fn srv(&self, name: &str) -> PathBuf {
        self.lab.root(HOST).join("srv").join(name)
    }

    pub fn write(&self, name: &str, content: &str) {
        fs::write(self.srv(name), content).expect("the file can be written");
    }

    /// Runs a script in `/srv`.
    pub fn sh(&self, script: &str) -> CommandOutput {
        let script =
            format!("cd /srv; export PATH=/srv:$PATH GANTRY_CONTEXT=/srv/context; unset GANTRY_SERVER\n{script}");
        self.lab.exec(HOST, &["timeout", "120", "sh", "-ec", &script])
    }

    /// Waits until the output of a script contains the text.
    pub fn until_output(&self, script: &str, text: &str) {
        until(&format!("`{script}` prints {text}"), || {
            let output = self.sh(script);
            match output.out.contains(text) {
                true => Ok(()),
                false => Err(format!("{output:?}")),
            }
        });
    }
}
