//! Signature rules, with cosign 2 and 3, the built-in registry and distribution.

use std::fs;
use std::path::PathBuf;
use std::process::Stdio;

use gantry_tests::{
    Cluster, ClusterSpec, CommandOutput, DockerCli, FileSystem, Kubernetes, Process, busybox_rootfs, until,
};
use serde_json::{Value, json};

const BUILT_IN: &str = "10.77.0.1:7600";

/// Every host serves it from one directory on its loopback address, where plain HTTP is allowed.
const EXTERNAL: &str = "127.0.0.1:5000";

const SMALL: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 1,
    lease_s: 10,
};

fn cosign_path(version: u8) -> PathBuf {
    PathBuf::from(std::env::var_os("GANTRY_CACHE").unwrap_or_default()).join(format!("cosign-{version}/bin/cosign"))
}

/// A cluster with the key pair `release`.
struct Signer<'a> {
    cluster: &'a Cluster,
    dir: String,
    rootfs: PathBuf,
}

impl<'a> Signer<'a> {
    fn new(cluster: &'a Cluster) -> Option<Self> {
        if !cosign_path(2).exists() || !cosign_path(3).exists() {
            eprintln!("SKIP: cosign is not installed");
            return None;
        }
        let dir = cluster.dir().display().to_string();
        let signer = Self {
            cluster,
            dir,
            rootfs: busybox_rootfs(cluster.dir()),
        };
        let token = signer.run("registry token create --push");
        let login = format!(
            "env NO_PROXY=* skopeo login --tls-verify=false --authfile {}/config.json -u ci -p {} {BUILT_IN}",
            signer.dir,
            token.trim()
        );
        let _ = cluster.lab.exec("h1", &login.split(' ').collect::<Vec<_>>()).ok();
        signer.write("registry-ca.pem", &signer.run("registry ca"));
        signer.cosign(2, "generate-key-pair --output-key-prefix release");
        Some(signer)
    }

    fn write(&self, name: &str, content: &str) {
        let path = self.cluster.dir().join(name);
        fs::create_dir_all(path.parent().expect("it has a parent")).expect("a directory");
        fs::write(path, content).expect("a file");
    }

    /// Runs a command in which `DIR` stands for the test's directory.
    fn gantry(&self, line: &str) -> CommandOutput {
        let line = line.replace("DIR", &self.dir);
        self.cluster.gantry(&line.split(' ').collect::<Vec<_>>())
    }

    fn run(&self, line: &str) -> String {
        self.gantry(line).ok()
    }

    fn refuses(&self, line: &str, found: &str) {
        assert_refused(&self.gantry(line), found);
    }

    fn cosign(&self, version: u8, line: &str) {
        let mut command = self.cluster.lab.command("h1");
        command.args([
            "env",
            "-C",
            &self.dir,
            "COSIGN_PASSWORD=",
            "DOCKER_CONFIG=.",
            "SSL_CERT_FILE=registry-ca.pem",
        ]);
        command
            .args(["NO_PROXY=*", "timeout", "60"])
            .arg(cosign_path(version))
            .args(line.split(' '));
        let _ = CommandOutput::of(&command.stdin(Stdio::null()).output().expect("cosign runs")).ok();
    }

    fn sign(&self, version: u8, image: &str) {
        let offline = if version == 3 {
            " --use-signing-config=false"
        } else {
            ""
        };
        self.cosign(
            version,
            &format!("sign -y --key release.key --tlog-upload=false{offline} {image}"),
        );
    }

    /// Imports an image with a digest of its own.
    fn import(&self, image: &str) {
        let rootfs = self.rootfs.to_string_lossy();
        let variable = format!("ENV IMAGE={image}");
        let _ = self
            .cluster
            .gantry(&["image", "import", &rootfs, image, "--change", &variable])
            .ok();
    }

    /// Returns the command that deploys an image as `web`.
    fn deployment(&self, image: &str) -> &'static str {
        self.deployment_with(image, &json!({}))
    }

    fn deployment_with(&self, image: &str, extension: &Value) -> &'static str {
        let web = json!({
            "x-gantry": extension,
            "image": image, "command": ["sleep", "1000"], "stop_grace_period": "0s",
            "deploy": { "update_config": { "monitor": "100ms" } },
        });
        self.write(
            "compose.yaml",
            &json!({ "name": "shop", "services": { "web": web } }).to_string(),
        );
        "apply -f DIR/compose.yaml --wait --timeout 60s"
    }

    /// Pushes a version of `app` as `app:stable`.
    fn promote(&self, registry: &str, version: u8) {
        let line = format!(
            "env NO_PROXY=* skopeo --insecure-policy copy --preserve-digests --src-tls-verify=false --dest-tls-verify=false \
             --authfile {}/config.json docker://{registry}/app:{version} docker://{registry}/app:stable",
            self.dir
        );
        let _ = self.cluster.lab.exec("h1", &line.split(' ').collect::<Vec<_>>()).ok();
    }

    fn until_prints(&self, line: &str, words: &str) {
        until(words, || {
            let output = self.gantry(line);
            if output.out.contains(words) {
                Ok(())
            } else {
                Err(format!("{output:?}"))
            }
        });
    }

    fn serve_registry(&self, host: &str) -> Process {
        let storage = format!("storage: {{ filesystem: {{ rootdirectory: {}/registry }} }}", self.dir);
        let config = format!("version: 0.1\n{storage}\nhttp: {{ addr: '{EXTERNAL}' }}\n");
        let config = self.cluster.manifest("registry.yml", &config);
        let process = self
            .cluster
            .lab
            .spawn(host, "registry.log", &["docker-registry", "serve", &config]);
        until("the registry listens", || {
            let probe = self
                .cluster
                .lab
                .exec(host, &["curl", "-sS", "--noproxy", "*", EXTERNAL]);
            if probe.code == 0 { Ok(()) } else { Err(probe.err) }
        });
        process
    }
}

fn assert_refused(output: &CommandOutput, found: &str) {
    let expected = format!("violates signature rule release: found {found}");
    assert!(
        output.code != 0 && output.err.contains(&expected),
        "{expected}: {output:?}"
    );
}

#[test]
fn only_signed_images_run_and_a_new_rule_stops_nothing() {
    let cluster = Cluster::start(SMALL);
    let Some(signer) = Signer::new(&cluster) else { return };
    for image in ["app:1", "app:2", "app:3"] {
        signer.import(image);
    }
    signer.sign(2, &format!("{BUILT_IN}/app:2"));
    signer.sign(3, &format!("{BUILT_IN}/app:3"));
    assert_eq!(signer.run("image ls -o name").lines().count(), 3);
    assert_eq!(signer.run("image ls -o name --all").lines().count(), 5);
    let keyless = signer.gantry("image policy set release --certificate-identity ci@example.com");
    assert!(
        keyless.err.contains("keyless signatures are not supported"),
        "{keyless:?}"
    );

    signer.run(signer.deployment(&format!("{BUILT_IN}/app:1")));
    let set = signer.gantry("image policy set release --key DIR/release.pub --image app");
    assert!(
        set.code == 0 && set.err.contains("service shop/web: image app:1"),
        "{set:?}"
    );
    signer.run("service restart web --wait");
    signer.run(signer.deployment(&format!("{BUILT_IN}/app:2")));
    signer.run("image policy check");
    signer.refuses("service rollback web", "no signature");

    signer.run("run --rm app:3 true");
    signer.run("image tag app:1 copy:1");
    signer.refuses(signer.deployment(&format!("{BUILT_IN}/copy:1")), "no signature");
    signer.refuses("plan -f DIR/compose.yaml", "no signature");
    let id = signer.run("image ls --quiet app:1");
    signer.refuses(&format!("run --rm {} true", id.trim()), "no signature");

    project_files_need_an_exemption(&signer);

    signer.run("image policy set release --key DIR/release.pub --warn");
    signer.run("service rollback web");
    assert!(signer.run("events").contains("violates signature rule release"));
}

/// Runs a program from the project with the signed image `app:3`.
fn project_files_need_an_exemption(signer: &Signer<'_>) {
    const APPLY: &str = "apply -f DIR/own.yaml --wait --timeout 60s";
    const FOUND: &str = "files outside a signed image";
    let service = json!({
        "image": "app:3", "entrypoint": ["sh", "/own/program"], "volumes": ["./bin:/own:ro"], "stop_grace_period": "0s",
        "deploy": { "update_config": { "monitor": "100ms" } },
    });
    signer.write(
        "own.yaml",
        &json!({ "name": "own", "services": { "tool": service } }).to_string(),
    );
    signer.write("bin/program", "sleep 1000");
    signer.run("image policy set release --key DIR/release.pub");
    signer.refuses(APPLY, FOUND);
    signer.run("image policy set release --key DIR/release.pub --exempt gantry.local/project/files");
    signer.run(APPLY);

    let set = signer.gantry("image policy set release --key DIR/release.pub");
    assert!(set.err.contains("service own/tool: bind mount ./bin"), "{set:?}");
    assert!(
        set.err.contains("no longer exempts gantry.local/project/files"),
        "{set:?}"
    );
    signer.run("plan -f DIR/own.yaml");
    signer.run("service restart -n own tool --wait");
    signer.write("bin/program", "sleep 2000");
    signer.refuses("plan -f DIR/own.yaml", FOUND);
    signer.refuses(APPLY, FOUND);
}

#[test]
fn builds_need_a_named_builder_and_signed_base_images() {
    let cluster = Cluster::start(SMALL);
    let Some(signer) = Signer::new(&cluster) else { return };
    signer.import("base:signed");
    signer.import("base:unsigned");
    signer.sign(3, &format!("{BUILT_IN}/base:signed"));
    signer.run("image policy set release --key DIR/release.pub");
    let build = "build -t built:1 DIR/context";
    for dockerfile in [
        "FROM base:unsigned",
        "FROM base:signed\nCOPY --from=base:unsigned /bin /other",
        "FROM base:signed\nRUN --mount=from=base:unsigned,target=/other true",
    ] {
        signer.write("context/Dockerfile", dockerfile);
        signer.refuses(build, "no signature");
    }
    signer.write("context/Dockerfile", "FROM base:signed\nRUN touch /built");
    signer.run(build);
    signer.refuses("run --rm built:1 true", "no signature");
    signer.run("image policy set release --key DIR/release.pub --builder h2");
    signer.run(build);
    signer.run(signer.deployment("built:1"));

    signer.cosign(3, "generate-key-pair --output-key-prefix next");
    signer.run("image policy set release --key DIR/next.pub --builder h2");
    signer.refuses("run --rm base:signed true", "a signature by another key");
    signer.refuses(
        "run --rm built:1 true",
        "no signature, and a build from the untrusted image",
    );
}

#[test]
fn every_image_of_a_pod_is_checked() {
    let Some(kubernetes) = Kubernetes::start(1) else { return };
    let Some(signer) = Signer::new(&kubernetes) else { return };
    signer.import("app:signed");
    signer.import("app:unsigned");
    signer.sign(2, &format!("{BUILT_IN}/app:signed"));
    signer.run("image policy set release --key DIR/release.pub");
    let pod = |init: &str, volume: &str| {
        let spec = json!({
            "initContainers": [{ "name": "init", "image": init, "command": ["true"] }],
            "containers": [{
                "name": "main", "image": "app:signed", "command": ["sleep", "1000"],
                "volumeMounts": [{ "name": "files", "mountPath": "/files" }],
            }],
            "volumes": [{ "name": "files", "image": { "reference": volume } }],
        });
        json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "web" }, "spec": spec }).to_string()
    };
    assert_refused(&kubernetes.apply(&pod("app:unsigned", "app:signed")), "no signature");
    assert_refused(&kubernetes.apply(&pod("app:signed", "app:unsigned")), "no signature");
    let _ = kubernetes.apply(&pod("app:signed", "app:signed")).ok();
    kubernetes.until_get("the pod runs", &["pod", "web"], |pod| {
        pod["status"]["phase"] == "Running"
    });
    for line in [
        "debug web --profile=baseline --image=app:unsigned -- true",
        "set image pod/web main=app:unsigned",
        "create cronjob nightly --image=app:unsigned --schedule=@daily",
    ] {
        assert_refused(
            &kubernetes.kubectl(&line.split(' ').collect::<Vec<_>>()),
            "no signature",
        );
    }
}

#[test]
fn verified_images_outlast_a_registry_outage_a_failover_and_a_power_cut() {
    let hosts = ["h1", "h2", "h3", "h4"];
    let cluster = Cluster::start_on_disks(ClusterSpec { servers: 3, ..SMALL }, FileSystem::Ext4);
    let Some(signer) = Signer::new(&cluster) else { return };
    signer.run(&format!("cluster update --allow-address {EXTERNAL}"));
    let registries = hosts.map(|host| signer.serve_registry(host));
    let image = |name: &str| format!("{EXTERNAL}/{name}");
    for name in ["app:1", "app:2", "app:3", "exempt:1"].map(image) {
        signer.import(&name);
        signer.run(&format!("image push --plain-http --uncompressed {name}"));
        signer.run(&format!("image rm {name}"));
    }
    signer.sign(2, &image("app:2"));
    signer.sign(3, &image("app:3"));
    signer.run(&format!(
        "image policy set release --key DIR/release.pub --exempt {EXTERNAL}/exempt"
    ));
    signer.refuses(signer.deployment(&image("app:1")), "no signature");
    assert_eq!(signer.run("image ls --quiet"), "", "a refused image is not downloaded");
    signer.run(signer.deployment(&image("exempt:1")));
    signer.import(&image("exempt:2"));
    signer.refuses(
        signer.deployment(&image("exempt:2")),
        "no signature, and no such digest",
    );
    signer.run(signer.deployment(&image("app:2")));
    signer.run("node update h4 --label-add gantry.images.trusted=true");
    signer.run(signer.deployment(&image("app:3")));

    registries.into_iter().for_each(Process::kill);
    cluster.process("server", &cluster.leader()).kill();
    let until_runs = |line: &str| {
        until(line, || {
            let output = signer.gantry(line);
            if output.code == 0 { Ok(()) } else { Err(output.err) }
        });
    };
    until_runs("image policy check");
    signer.run("service rollback web --wait");

    cluster.lab.cut_power(&hosts);
    for host in hosts {
        cluster.power_on(host);
    }
    until_runs("exec web true");
    signer.run(signer.deployment(&image("app:3")));
    signer.import(&image("app:4"));
    signer.refuses(
        signer.deployment(&image("app:4")),
        "no signature; the search is incomplete",
    );
}

#[test]
fn a_push_starts_an_update_that_waits_for_its_signature() {
    let cluster = Cluster::start(SMALL);
    let Some(signer) = Signer::new(&cluster) else { return };
    signer.import("app:1");
    signer.import("app:2");
    let stable = format!("{BUILT_IN}/app:stable");
    signer.promote(BUILT_IN, 1);
    signer.sign(2, &stable);
    signer.run("image policy set release --key DIR/release.pub");
    // The interval outlasts the test, so only the push can cause the next check.
    signer.run(signer.deployment_with(&stable, &json!({ "follow": { "interval": "1h" } })));
    signer.until_prints("explain web", ": up to date");

    signer.promote(BUILT_IN, 2);
    signer.until_prints("explain web", "violates signature rule release");
    assert!(signer.run("exec web env").contains("IMAGE=app:1"));
    signer.sign(3, &stable);
    signer.until_prints("exec web env", "IMAGE=app:2");
}

#[test]
fn the_docker_cli_runs_only_signed_images() {
    let cluster = Cluster::start(SMALL);
    let Some(signer) = Signer::new(&cluster) else { return };
    let Some(docker) = DockerCli::new(&cluster.lab, "h2", "/run/gantry/docker.sock") else {
        return;
    };
    signer.import("app:signed");
    signer.import("app:unsigned");
    signer.sign(3, &format!("{BUILT_IN}/app:signed"));
    signer.run("image policy set release --key DIR/release.pub");
    cluster.process("agent", "h2").kill();
    cluster.start_agent_with("h2", &["--docker-socket"]);
    until("the signed image runs", || {
        let output = docker.run(&["run", "--rm", "app:signed", "true"]);
        if output.code == 0 { Ok(()) } else { Err(output.err) }
    });
    for script in [
        "docker run --rm app:unsigned true",
        "docker create $(docker images --quiet app:unsigned) true",
        "docker tag app:unsigned copy:1 && docker run --rm copy:1 true",
    ] {
        assert_refused(&docker.shell(script), "no signature");
    }
}

#[test]
fn a_followed_tag_is_released_once_across_a_failover_and_a_power_cut() {
    let hosts = ["h1", "h2", "h3", "h4"];
    let cluster = Cluster::start_on_disks(ClusterSpec { servers: 3, ..SMALL }, FileSystem::Ext4);
    let Some(signer) = Signer::new(&cluster) else { return };
    signer.run(&format!("cluster update --allow-address {EXTERNAL}"));
    let registries = hosts.map(|host| signer.serve_registry(host));
    for version in 1..=3 {
        let image = format!("{EXTERNAL}/app:{version}");
        signer.import(&image);
        signer.run(&format!("image push --plain-http --uncompressed {image}"));
        signer.run(&format!("image rm {image}"));
        signer.sign(2, &image);
    }
    signer.run("image policy set release --key DIR/release.pub");
    signer.promote(EXTERNAL, 1);
    let follow = json!({ "follow": { "interval": "10s" } });
    signer.run(signer.deployment_with(&format!("{EXTERNAL}/app:stable"), &follow));

    cluster.process("server", &cluster.leader()).kill();
    signer.promote(EXTERNAL, 2);
    signer.until_prints("exec web env", "/app:2");
    signer.until_prints("explain web", ": up to date");

    registries.into_iter().for_each(Process::kill);
    cluster.lab.cut_power(&hosts);
    for host in hosts {
        cluster.power_on(host);
    }
    signer.until_prints("exec web env", "/app:2");
    let _restarted = hosts.map(|host| signer.serve_registry(host));
    signer.promote(EXTERNAL, 3);
    signer.until_prints("exec web env", "/app:3");
    let events = signer.run("events");
    assert_eq!(
        events.matches(&format!("updating to {EXTERNAL}")).count(),
        2,
        "{events}"
    );
}
