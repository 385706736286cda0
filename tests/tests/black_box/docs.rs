//! The manual matches the binary: its manifests are valid, and the commands of each guide succeed in order.
//!
//! A guide's `yaml` blocks are saved as `compose.yaml` and its `dockerfile` blocks as `Dockerfile`. Its `sh` blocks run on
//! a node. Blocks tagged `sh no-run` are skipped here; `crates/cli/binary/src/manual.rs` parses their commands.
//! Blocks tagged `yaml kubernetes` are only checked. `operations/install.rs` follows the guides that set up machines.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, binary, busybox_rootfs};

/// The node on which the commands run.
const HOST: &str = "h2";

/// Timeout for one shell block.
const BLOCK_SECONDS_MAX: &str = "120";

/// Maps the guides' node names and addresses to those of the lab, and shortens their waiting times.
const SUBSTITUTIONS: [(&str, &str); 10] = [
    ("NODE", "h3"),
    ("edge1", "h2"),
    ("edge2", "h3"),
    ("gpu1", "h4"),
    ("10.0.0.1:7600", "10.77.0.1:7600"),
    ("10.0.0.1", "10.77.0.3"),
    ("monitor: 30s", "monitor: 2s"),
    ("monitor: 10s", "monitor: 200ms"),
    ("hold: 5m", "hold: 500ms"),
    // `--wait` returns when the replicas are ready, which other nodes learn a moment later.
    (
        "curl --fail",
        "curl --fail --retry 30 --retry-delay 1 --retry-all-errors",
    ),
];

/// Programs added to BusyBox, which stands in for every image. `serve PORT...` serves HTTP until it is stopped.
const PROGRAMS: [(&str, &str); 3] = [
    (
        "bin/serve",
        "trap 'exit 0' TERM; for port; do httpd -p $port -h /www; done; sleep 3600 & wait",
    ),
    ("bin/prepare", "echo prepared"),
    ("migrate", "echo migrated"),
];

/// The default commands of the stand-in images.
const WEB: &str = r#"["serve", "80", "8080"]"#;
const IDLE: &str = r#"["serve"]"#;
const JOB: &str = r#"["true"]"#;

fn docs() -> PathBuf {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    Path::new(&package).join("../docs")
}

/// Returns the tag and the content of each fenced block of a page.
pub fn code_blocks(page: &str) -> impl Iterator<Item = (&str, &str)> {
    let blocks = page.split("```").skip(1).step_by(2);
    blocks.filter_map(|block| block.split_once('\n'))
}

/// Imports BusyBox under each reference, with the given default command.
fn import_stand_ins(cluster: &Cluster, images: &[(&str, &str)]) {
    let root = cluster.dir().join("stand-in");
    fs::create_dir_all(root.join("www")).expect("the directory can be created");
    let archive = busybox_rootfs(cluster.dir());
    let extracted = Command::new("tar")
        .arg("-xf")
        .arg(archive)
        .arg("-C")
        .arg(&root)
        .output();
    let _ = CommandOutput::of(&extracted.expect("tar runs")).ok();
    fs::write(root.join("www/index.html"), "served\n").expect("the page can be written");
    for (name, script) in PROGRAMS {
        let path = root.join(name);
        fs::write(&path, format!("#!/bin/sh\n{script}\n")).expect("the script can be written");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("the mode can be set");
    }
    let root = root.to_str().expect("a UTF-8 path");
    for &(reference, command) in images {
        // The label gives each image its own digest.
        let command = format!("CMD {command}");
        let label = format!("LABEL name={reference}");
        let import = [
            "image", "import", root, reference, "--node", HOST, "-c", &command, "-c", &label,
        ];
        let _ = cluster.gantry(&import).ok();
    }
}

/// Runs a script in `project`, confirming every prompt.
fn run_script(cluster: &Cluster, project: &Path, script: &str) -> CommandOutput {
    let dir = cluster.dir().display();
    let project = project.display();
    let context = cluster.context();
    let context = context.display();
    let script = format!(
        "export PATH='{dir}/path':$PATH HOME='{dir}' GANTRY_CONTEXT='{context}' no_proxy='*'; unset GANTRY_SERVER TAG\n\
         cd '{project}'; exec < <(yes 2>/dev/null); set -x\n{script}"
    );
    let mut command = cluster.lab.command(HOST);
    command.args([
        "timeout",
        "-k",
        "1",
        BLOCK_SECONDS_MAX,
        "bash",
        "-euo",
        "pipefail",
        "-c",
        &script,
    ]);
    CommandOutput::of(&command.stdin(Stdio::null()).output().expect("bash runs"))
}

/// Follows a guide on a new cluster that has the given images.
fn follow(guide: &str, agents: usize, images: &[(&str, &str)]) {
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents,
        lease_s: 10,
    });
    import_stand_ins(&cluster, images);
    let project = cluster.dir().join("project");
    let path = cluster.dir().join("path");
    for directory in [&project, &path] {
        fs::create_dir(directory).expect("the directory can be created");
    }
    symlink(binary(), path.join("gantry")).expect("the link can be created");

    let mut page = fs::read_to_string(docs().join(guide)).expect("the page is readable");
    for (documented, actual) in SUBSTITUTIONS {
        page = page.replace(documented, actual);
    }
    for (tag, code) in code_blocks(&page) {
        let save = |name: &str| fs::write(project.join(name), code).expect("the file can be written");
        match tag {
            "yaml" => save("compose.yaml"),
            "dockerfile" => save("Dockerfile"),
            "sh" => {
                let output = run_script(&cluster, &project, code);
                assert_eq!(output.code, 0, "{guide}:\n{code}\n{}\n{}", output.out, output.err);
            }
            "sh no-run" | "yaml kubernetes" | "yaml fragment" | "json" | "" => {}
            _ => panic!("{guide}: unknown block tag '{tag}'"),
        }
    }
}

#[test]
fn manifests_are_valid() {
    let project = tempfile::TempDir::new().expect("temporary directory");
    let manifest = project.path().join("compose.yaml");
    let mut pending = vec![docs()];
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            let entries = fs::read_dir(&path).expect("the directory is readable");
            pending.extend(entries.map(|entry| entry.expect("the entry is readable").path()));
            continue;
        }
        if path.extension().is_none_or(|extension| extension != "md") {
            continue;
        }
        let page = fs::read_to_string(&path).expect("the page is readable");
        for (_, code) in code_blocks(&page).filter(|(tag, _)| ["yaml", "yaml kubernetes"].contains(tag)) {
            fs::write(&manifest, code).expect("the manifest can be written");
            let output = Command::new(binary())
                .args(["check", "--strict", "-f"])
                .arg(&manifest)
                .output();
            let output = CommandOutput::of(&output.expect("gantry runs"));
            assert_eq!(output.code, 0, "{}:\n{code}\n{}", path.display(), output.err);
        }
    }
}

#[test]
fn deploy_guide_runs() {
    let images = [
        ("shop/web:v1", WEB),
        ("shop/api:v1", WEB),
        ("redis:7", IDLE),
        ("shop/exporter:v1", IDLE),
        ("shop/db:v1", IDLE),
        ("shop/scheduler:v1", IDLE),
        ("shop/reindex:v1", JOB),
        ("shop/backup:v1", JOB),
    ];
    follow("reference/workloads.md", 1, &images);
}

#[test]
fn compose_guide_runs() {
    follow(
        "reference/compose-commands.md",
        1,
        &[("shop/web:v1", WEB), ("shop/db:v1", IDLE)],
    );
}

#[test]
fn rollouts_guide_runs() {
    let images = ["shop:2", "shop/web:v1", "shop/web:v2", "shop/web:v3"];
    follow("reference/rollouts.md", 1, &images.map(|image| (image, WEB)));
}

#[test]
fn placement_guide_runs() {
    let images = ["shop/web:v1", "shop/db:v1", "shop/model:v1"];
    follow("reference/placement.md", 3, &images.map(|image| (image, IDLE)));
}

#[test]
fn networking_guide_runs() {
    let images = ["nginx:alpine", "busybox", "shop/web:v1", "shop/db:v1"];
    follow("reference/networking.md", 2, &images.map(|image| (image, WEB)));
}

#[test]
fn error_pages_guide_runs() {
    follow("reference/ingress/pages.md", 1, &[("web:v1", WEB)]);
}

#[test]
fn ingress_guide_runs() {
    follow("reference/ingress/README.md", 2, &[("web:v1", WEB), ("api:v1", WEB)]);
}

#[test]
fn volumes_guide_runs() {
    follow("reference/volumes.md", 2, &[("shop/db:v1", IDLE)]);
}

#[test]
fn configs_guide_runs() {
    follow("reference/configs.md", 1, &[("shop/web:v1", IDLE)]);
}

#[test]
fn swarm_guide_runs() {
    follow("reference/swarm.md", 1, &[("shop/web:v1", WEB)]);
}

#[test]
fn images_guide_runs() {
    follow("reference/images.md", 2, &[("busybox", IDLE)]);
}

#[test]
fn containers_guide_runs() {
    follow(
        "reference/containers.md",
        1,
        &[("busybox", IDLE), ("nginx:alpine", WEB), ("redis:7", IDLE)],
    );
}

#[test]
fn isolated_namespaces_guide_runs() {
    follow("reference/isolated-namespaces.md", 1, &[("nginx:alpine", WEB)]);
}

#[test]
fn users_guide_runs() {
    follow("reference/users.md", 1, &[("nginx:alpine", WEB)]);
}
