//! `gantry image` on the nodes of a running cluster, with the distribution registry and skopeo: tags, archives,
//! transfers, pruning, and corrupt or invalid input.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use gantry_env::{WriteOptions, read_checksummed, write_checksummed};
use gantry_tests::{Cluster, ClusterSpec, CommandOutput, Lab, binary, until};
use serde_json::{Value, json};

/// The node whose local agent the CLI uses by default.
const NODE: &str = "h2";
const OTHER: &str = "h3";
/// A distribution registry on the first host.
const REGISTRY: &str = "10.77.0.1:5000";
/// A web server that is not a registry.
const PAGES: &str = "10.77.0.1:5001";

/// Starts one server and `agents` agents.
fn start(agents: usize) -> Cluster {
    Cluster::start(ClusterSpec {
        servers: 1,
        agents,
        lease_s: 10,
    })
}

/// Starts a cluster with `busybox:v1`, and builds `app:v1` from it on [`NODE`].
fn start_with_app(agents: usize) -> Cluster {
    let cluster = start(agents);
    cluster.import_busybox(&["busybox:v1"]);
    let dir = path(&cluster, "context");
    fs::create_dir_all(&dir).expect("directory");
    let dockerfile = "FROM busybox:v1\nRUN echo made > /made\nENV COLOUR=blue\nLABEL kind=test\n";
    fs::write(dir.join("Dockerfile"), dockerfile).expect("a file");
    let _ = on_node(&cluster, &["build", "-q", "-t", "app:v1", &text(&dir)]);
    cluster
}

fn gantry(cluster: &Cluster, host: &str, arguments: &[&str]) -> CommandOutput {
    let login = format!("DOCKER_CONFIG={}", path(cluster, "login").display());
    let context = format!("GANTRY_CONTEXT={}", cluster.context().display());
    let binary = binary();
    let program = ["timeout", "60", "env", &login, &context, &binary];
    cluster.lab.exec(host, &[&program, arguments].concat())
}

fn on_node(cluster: &Cluster, arguments: &[&str]) -> String {
    gantry(cluster, NODE, arguments).ok()
}

fn assert_fails(cluster: &Cluster, arguments: &[&str], words: &[&str]) {
    let output = gantry(cluster, NODE, arguments).fails_with(1);
    for word in words {
        assert!(output.contains(word), "{arguments:?} should print {word:?}: {output}");
    }
    assert!(output.contains("help: "), "{arguments:?} has no hint: {output}");
}

fn path(cluster: &Cluster, name: &str) -> PathBuf {
    cluster.dir().join(name)
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

fn parsed(text: &str) -> Value {
    serde_json::from_str(text).expect("the command prints JSON")
}

fn run_local(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output();
    CommandOutput::of(&output.expect("the program is installed")).ok()
}

/// Returns the image names that the cluster lists.
fn listed(cluster: &Cluster) -> Vec<String> {
    let images = parsed(&on_node(cluster, &["image", "ls", "-o", "json"]));
    let names = images.as_array().into_iter().flatten();
    let names = names.flat_map(|image| image["references"].as_array().cloned().unwrap_or_default());
    names.filter_map(|name| name.as_str().map(str::to_string)).collect()
}

fn digest(cluster: &Cluster, image: &str) -> String {
    let found = parsed(&on_node(cluster, &["image", "inspect", image, "-o", "json"]));
    let found = found.as_array().map_or(&found, |found| &found[0]);
    found["Descriptor"]["digest"]
        .as_str()
        .expect("it has a digest")
        .to_string()
}

fn until_on_both_nodes(cluster: &Cluster, reference: &str) {
    until("both nodes have the image", || {
        let images = parsed(&on_node(cluster, &["image", "ls", "-o", "json"]));
        let image = images.as_array().into_iter().flatten().find(|image| {
            let names = image["references"].as_array().into_iter().flatten();
            names.into_iter().any(|name| name == reference)
        });
        let holders = image.map_or(0, |image| image["nodes"].as_array().map_or(0, Vec::len));
        if holders == 2 { Ok(()) } else { Err(images.to_string()) }
    });
}

#[test]
fn tag_adds_a_name_to_an_image() {
    let cluster = &start_with_app(1);
    let _ = on_node(cluster, &["image", "tag", "app:v1", "team/app:v2"]);
    assert_eq!(digest(cluster, "app:v1"), digest(cluster, "team/app:v2"));
    let names = listed(cluster);
    for name in ["app:v1", "team/app:v2", "busybox:v1"] {
        assert!(names.iter().any(|listed| listed == name), "{names:?}");
    }
    assert_fails(
        cluster,
        &["image", "tag", "nothing:v1", "x:v1"],
        &["nothing:v1", "not found in this node's image store"],
    );
    let by_digest = format!("busybox@sha256:{}", "0".repeat(64));
    assert_fails(
        cluster,
        &["image", "tag", "app:v1", &by_digest],
        &["a reference with a digest cannot be used as a tag"],
    );
}

#[test]
fn run_and_build_follow_a_tag_that_has_moved() {
    let cluster = &start_with_app(2);
    let run = ["run", "--rm", "moving:v1", "sh", "-c", "echo ${COLOUR:-none}"];
    for (image, expected) in [("app:v1", "blue\n"), ("busybox:v1", "none\n")] {
        let _ = on_node(cluster, &["image", "tag", image, "moving:v1"]);
        assert_eq!(gantry(cluster, OTHER, &run).ok(), expected);
    }
    let _ = on_node(cluster, &["image", "tag", "app:v1", "moving:v1"]);
    let dir = path(cluster, "context");
    fs::write(dir.join("Dockerfile"), "FROM moving:v1\nRUN test -f /made\n").expect("a file");
    let _ = gantry(cluster, OTHER, &["build", "-q", "-t", "derived:v1", &text(&dir)]).ok();
}

#[test]
fn a_failed_forced_pull_points_to_the_image_of_the_cluster() {
    let cluster = &start_with_app(1);
    let image = "127.0.0.1:1/app:v1";
    let _ = on_node(cluster, &["image", "tag", "app:v1", image]);
    let output = gantry(cluster, NODE, &["run", "--rm", "--pull", "always", image, "true"]);
    assert!(
        output.code != 0 && output.err.contains("omit `--pull always`"),
        "{output:?}"
    );
}

#[test]
fn history_and_inspect_describe_an_image() {
    let cluster = &start_with_app(1);
    let _ = on_node(cluster, &["image", "tag", "app:v1", "team/app:v2"]);
    let history = on_node(cluster, &["image", "history", "--no-trunc", "app:v1"]);
    for step in ["ENV COLOUR=blue", "echo made > /made"] {
        assert!(history.contains(step), "{history}");
    }
    let inspected = parsed(&on_node(cluster, &["image", "inspect", "app:v1", "-o", "json"]));
    let inspected = inspected.as_array().map_or(&inspected, |found| &found[0]);
    assert_eq!(inspected["Config"]["Labels"]["kind"], "test", "{inspected}");
    assert_eq!(inspected["RepoTags"], json!(["app:v1", "team/app:v2"]));
}

#[test]
fn du_counts_containers_and_volumes() {
    let cluster = &start_with_app(1);
    let _ = on_node(
        cluster,
        &[
            "run",
            "-d",
            "--name",
            "writer",
            "-v",
            "kept:/data",
            "app:v1",
            "sh",
            "-c",
            "head -c 100000 /dev/zero > /data/file; head -c 50000 /dev/zero > /file; exec sleep 1000",
        ],
    );
    until("written data is counted", || {
        let usage = parsed(&on_node(cluster, &["image", "du", "-o", "json"]));
        let size = |what: &str| usage[what].as_u64().unwrap_or_default();
        let is_used = usage["images"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|image| image["in_use"] == true);
        if is_used && usage["volumes"] == 1 && size("volumes_size") >= 100_000 && size("containers_size") >= 50_000 {
            Ok(())
        } else {
            Err(usage.to_string())
        }
    });
    let _ = on_node(cluster, &["rm", "-f", "writer"]);
}

/// Saves `app:v1` as a Docker archive and as an OCI archive.
fn save(cluster: &Cluster) -> (PathBuf, PathBuf) {
    let docker = path(cluster, "docker.tar");
    let oci = path(cluster, "oci.tar");
    let _ = on_node(cluster, &["image", "save", "--to", &text(&docker), "app:v1"]);
    let _ = on_node(cluster, &["image", "save", "--oci", "--to", &text(&oci), "app:v1"]);
    (docker, oci)
}

#[test]
fn skopeo_reads_saved_archives() {
    let cluster = &start_with_app(1);
    let (docker, oci) = save(cluster);
    for location in [
        format!("docker-archive:{}", text(&docker)),
        format!("oci-archive:{}", text(&oci)),
    ] {
        let seen = parsed(&run_local("skopeo", &["inspect", &location]));
        assert_eq!(seen["Layers"].as_array().map(Vec::len), Some(2), "{location}: {seen}");
        assert_eq!(seen["Labels"]["kind"], "test", "{location}: {seen}");
    }
}

#[test]
fn export_writes_the_root_file_system() {
    let cluster = &start_with_app(1);
    let files = path(cluster, "files.tar");
    let _ = on_node(cluster, &["image", "export", "--to", &text(&files), "app:v1"]);
    assert_eq!(run_local("tar", &["-xOf", &text(&files), "made"]), "made\n");
    let members = run_local("tar", &["-tf", &text(&files)]);
    assert!(members.lines().any(|member| member == "bin/busybox"), "{members}");
}

#[test]
fn save_and_load_preserve_the_digest() {
    let cluster = &start_with_app(1);
    let (docker, oci) = save(cluster);
    let before = digest(cluster, "app:v1");
    let _ = on_node(cluster, &["image", "rm", "app:v1"]);
    assert!(!listed(cluster).contains(&"app:v1".to_string()));
    for archive in [&docker, &oci] {
        let _ = on_node(cluster, &["image", "load", "--node", NODE, &text(archive)]);
        assert_eq!(digest(cluster, "app:v1"), before);
    }
    assert_eq!(on_node(cluster, &["run", "--rm", "app:v1", "cat", "/made"]), "made\n");
}

#[test]
fn invalid_archives_are_rejected() {
    let cluster = &start_with_app(1);
    let (docker, oci) = save(cluster);
    let whole = fs::read(docker).expect("the archive is there");
    let truncated = path(cluster, "cut.tar");
    let page = path(cluster, "page.tar");
    let tampered = path(cluster, "lie.tar");
    fs::write(&truncated, &whole[..whole.len() / 2]).expect("a file");
    assert_fails(cluster, &["image", "load", &text(&truncated)], &["truncated after"]);
    fs::write(&page, "<html>moved</html>\n").expect("a file");
    assert_fails(cluster, &["image", "load", &text(&page)], &["invalid tar"]);
    assert_fails(cluster, &["image", "load", "/no/such/archive"], &["/no/such/archive"]);

    let dir = path(cluster, "lie");
    fs::create_dir_all(&dir).expect("directory");
    let _ = run_local("tar", &["-C", &text(&dir), "-xf", &text(&oci)]);
    let blob = corrupt_largest(&dir.join("blobs/sha256"));
    let _ = run_local("tar", &["-C", &text(&dir), "-cf", &text(&tampered), "."]);
    assert_fails(
        cluster,
        &["image", "load", &text(&tampered)],
        &[&blob, "digest mismatch"],
    );
    assert_intact(cluster, NODE);
}

fn assert_intact(cluster: &Cluster, host: &str) {
    let verified = gantry(cluster, host, &["image", "verify"]);
    assert_eq!(verified.code, 0, "{}{}", verified.out, verified.err);
}

/// Corrupts one byte of the largest file in a directory, and returns the file's name.
fn corrupt_largest(dir: &Path) -> String {
    let files = fs::read_dir(dir).expect("the directory exists").flatten();
    let largest = files.max_by_key(|file| file.metadata().map_or(0, |found| found.len()));
    let file = largest.expect("it has files").path();
    change_a_byte(&file);
    file.file_name()
        .expect("a file has a name")
        .to_string_lossy()
        .into_owned()
}

fn change_a_byte(file: &Path) {
    let mut bytes = fs::read(file).expect("it can be read");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(file, bytes).expect("it can be written");
}

#[test]
fn images_in_use_are_not_removed() {
    let cluster = &start_with_app(1);
    let _ = on_node(cluster, &["image", "tag", "app:v1", "team/app:v2"]);
    let _ = on_node(cluster, &["run", "-d", "--name", "user", "app:v1", "sleep", "1000"]);
    let _ = on_node(cluster, &["image", "rm", "team/app:v2"]);
    assert_fails(cluster, &["image", "rm", "app:v1"], &["container", "in use by"]);
    let pruned = on_node(cluster, &["image", "prune", "--all", "--force"]);
    assert!(!pruned.contains(&digest(cluster, "app:v1")), "{pruned}");
    let _ = on_node(cluster, &["rm", "-f", "user"]);
    assert!(listed(cluster).contains(&"app:v1".to_string()));
    assert_intact(cluster, NODE);
}

#[test]
fn removing_an_unknown_image_fails() {
    let cluster = &start(1);
    assert_fails(
        cluster,
        &["image", "rm", "nothing:v1"],
        &["nothing:v1", "not found in the cluster"],
    );
}

#[test]
fn prune_removes_only_untagged_images() {
    let cluster = &start_with_app(1);
    let dir = path(cluster, "loose");
    fs::create_dir_all(&dir).expect("directory");
    fs::write(dir.join("Dockerfile"), "FROM busybox:v1\nRUN echo loose > /loose\n").expect("a file");
    let _ = on_node(cluster, &["build", "-q", "-t", "loose:v1", &text(&dir)]);
    let loose = digest(cluster, "loose:v1");
    let _ = on_node(cluster, &["image", "rm", "loose:v1"]);
    let _ = on_node(cluster, &["image", "prune", "--build-cache", "--force"]);
    let _ = on_node(cluster, &["image", "prune", "--force"]);
    let gone = gantry(cluster, NODE, &["image", "inspect", &loose]);
    assert_eq!(gone.code, 1, "{}", gone.out);
    assert!(listed(cluster).contains(&"app:v1".to_string()));
    assert_intact(cluster, NODE);
}

#[test]
fn cluster_prune_removes_unused_images() {
    let cluster = &start_with_app(2);
    until_on_both_nodes(cluster, "busybox:v1");
    until_on_both_nodes(cluster, "app:v1");
    let _ = on_node(cluster, &["image", "prune", "--build-cache", "--force"]);
    let _ = on_node(cluster, &["run", "-d", "--name", "last", "app:v1", "sleep", "1000"]);
    let _ = on_node(cluster, &["image", "prune", "--all", "--force"]);
    assert!(
        listed(cluster).contains(&"busybox:v1".to_string()),
        "the cluster still pins it"
    );
    let _ = on_node(cluster, &["image", "prune", "--all", "--cluster", "--force"]);
    let left = listed(cluster);
    assert!(left.contains(&"app:v1".to_string()), "{left:?}");
    assert!(!left.contains(&"busybox:v1".to_string()), "{left:?}");
    let _ = on_node(cluster, &["rm", "-f", "last"]);
}

/// Returns pseudo-random, incompressible values.
fn pseudo_random(number: u32) -> u32 {
    let mixed = number.wrapping_mul(0x9e37_79b1);
    (mixed ^ (mixed >> 15)).wrapping_mul(0x85eb_ca77)
}

/// The node's image disk is smaller than the image that it must run.
#[test]
fn full_node_reports_it_and_recovers() {
    let cluster = &start(2);
    let dir = path(cluster, "context");
    fs::create_dir_all(&dir).expect("directory");
    let content: Vec<u8> = (0..40_u32 << 18).flat_map(|n| pseudo_random(n).to_le_bytes()).collect();
    fs::write(dir.join("content"), content).expect("a file");
    fs::write(dir.join("Dockerfile"), "FROM busybox:v1\nCOPY content /\n").expect("a file");
    cluster.process("agent", OTHER).kill();
    let images = "/var/lib/gantry/agent/images";
    let _ = cluster
        .lab
        .exec(OTHER, &["mount", "-t", "tmpfs", "-o", "size=24m", "room", images])
        .ok();
    cluster.start_agent(OTHER);
    // The node stays ready during the restart, so its status does not show that the agent is back.
    until("the restarted agent responds", || {
        let result = cluster.gantry(&["volume", "ls", "--node", OTHER]);
        if result.code == 0 { Ok(()) } else { Err(result.err) }
    });
    cluster.until_nodes_ready(2);
    cluster.import_busybox(&["busybox:v1"]);
    let _ = on_node(cluster, &["build", "-q", "-t", "large:v1", &text(&dir)]);
    let run = |image: &str| gantry(cluster, NODE, &["run", "--rm", "--node", OTHER, image, "true"]);
    let output = run("large:v1").fails_with(125);
    for words in ["not enough disk space", "gantry image prune"] {
        assert!(output.contains(words), "{words}: {output}");
    }
    let _ = run("busybox:v1").ok();
}

/// Starts Docker's registry on the first host, with password authentication over plain HTTP.
fn start_registry(cluster: &Cluster) -> PathBuf {
    let dir = path(cluster, "registry");
    fs::create_dir_all(&dir).expect("directory");
    let shown = dir.display();
    fs::write(dir.join("users"), run_local("htpasswd", &["-Bbn", "ada", "secret"])).expect("a file");
    let config = format!(
        "version: 0.1\nstorage: {{ filesystem: {{ rootdirectory: {shown}/data }}, delete: {{ enabled: true }} }}\n\
         http: {{ addr: '0.0.0.0:5000' }}\nauth: {{ htpasswd: {{ realm: test, path: {shown}/users }} }}\n"
    );
    let file = dir.join("config.yml");
    fs::write(&file, config).expect("a file");
    let _ = cluster
        .lab
        .spawn("h1", "registry.log", &["docker-registry", "serve", &text(&file)]);
    until_responds(cluster, REGISTRY);
    dir
}

fn until_responds(cluster: &Cluster, address: &str) {
    until(&format!("{address} responds"), || {
        let result = cluster.lab.exec(
            "h1",
            &["curl", "-s", "-o", "/dev/null", &format!("http://{address}/v2/")],
        );
        if result.code == 0 {
            Ok(())
        } else {
            Err(format!("{result:?}"))
        }
    });
}

fn login(password: &str) -> [&str; 7] {
    ["login", "--plain-http", "-u", "ada", "-p", password, REGISTRY]
}

/// Tags `app:v1` for the registry and returns the new name.
fn tag_for_registry(cluster: &Cluster) -> String {
    let name = format!("{REGISTRY}/team/app:v1");
    let _ = on_node(cluster, &["image", "tag", "app:v1", &name]);
    name
}

#[test]
fn push_requires_login_and_explicit_plain_http() {
    let cluster = &start_with_app(1);
    start_registry(cluster);
    let name = tag_for_registry(cluster);
    let push = ["image", "push", "--plain-http", &name];
    assert_fails(cluster, &push, &["401", "gantry login"]);
    assert_fails(cluster, &login("wrong"), &["401", REGISTRY]);
    let _ = on_node(cluster, &login("secret"));
    assert_fails(cluster, &["image", "push", &name], &["plain HTTP", "--plain-http"]);
    let _ = on_node(cluster, &push);
}

#[test]
fn push_compresses_layers_by_default() {
    let cluster = &start_with_app(1);
    start_registry(cluster);
    let _ = on_node(cluster, &login("secret"));
    let name = tag_for_registry(cluster);
    let location = format!("docker://{name}");
    let push = ["image", "push", "--plain-http", &name];
    let before = digest(cluster, "app:v1");
    let _ = on_node(cluster, &push);
    let skopeo = [
        "skopeo",
        "inspect",
        "--tls-verify=false",
        "--creds",
        "ada:secret",
        &location,
    ];
    let seen = |options: &[&str]| parsed(&cluster.lab.exec("h1", &[&skopeo[..], options].concat()).ok());
    let kind = &seen(&["--raw"])["layers"][0]["mediaType"];
    assert!(kind.as_str().is_some_and(|kind| kind.ends_with("+gzip")), "{kind}");
    let _ = on_node(cluster, &[&push[..], &["--uncompressed"]].concat());
    assert_eq!(seen(&[])["Digest"], before.as_str());
}

#[test]
fn compose_pushes_a_built_image_and_pulls_it_again() {
    let cluster = &start_with_app(1);
    // These commands have no `--plain-http`, which a registry on loopback does not need.
    let data = path(cluster, "registry");
    let config = path(cluster, "registry.yml");
    let storage = format!("storage: {{ filesystem: {{ rootdirectory: {} }} }}", data.display());
    fs::write(
        &config,
        format!("version: 0.1\n{storage}\nhttp: {{ addr: '127.0.0.1:5000' }}\n"),
    )
    .expect("a file");
    let _ = cluster
        .lab
        .spawn(NODE, "registry.log", &["docker-registry", "serve", &text(&config)]);
    until("the registry responds", || {
        let result = cluster.lab.exec(NODE, &["curl", "-s", "http://127.0.0.1:5000/v2/"]);
        (result.code == 0).then_some(()).ok_or(result.err)
    });
    let name = "127.0.0.1:5000/team/app:v1";
    let file = path(cluster, "context").join("compose.yaml");
    let write = |keys: &str| {
        let manifest = format!("name: shop\nservices: {{app: {{image: '{name}', {keys}}}}}\n");
        fs::write(&file, manifest).expect("a file");
    };
    let compose = |command: &str| gantry(cluster, NODE, &["compose", "-f", &text(&file), command]);
    write("build: .");
    let _ = compose("build").ok();
    let _ = compose("push").ok();
    let _ = on_node(cluster, &["image", "rm", name]);
    write("init: true");
    let _ = compose("pull").ok();
    let _ = on_node(cluster, &["image", "inspect", name]);
}

#[test]
fn pulling_an_unknown_image_fails() {
    let cluster = &start(1);
    start_registry(cluster);
    let _ = on_node(cluster, &login("secret"));
    let nothing = format!("{REGISTRY}/team/nothing:v1");
    assert_fails(
        cluster,
        &["image", "pull", "--plain-http", &nothing],
        &[&nothing[..nothing.len() - 3], "404"],
    );
}

#[test]
fn image_pulled_by_one_node_runs_on_another() {
    let cluster = &start_with_app(2);
    start_registry(cluster);
    let _ = on_node(cluster, &login("secret"));
    let name = tag_for_registry(cluster);
    let _ = on_node(cluster, &["image", "push", "--plain-http", "--uncompressed", &name]);
    let _ = on_node(cluster, &["image", "rm", &name]);
    let _ = gantry(cluster, OTHER, &["image", "pull", "--plain-http", &name]).ok();
    assert_eq!(on_node(cluster, &["run", "--rm", &name, "cat", "/made"]), "made\n");
}

#[test]
fn corrupt_blob_from_a_registry_is_not_imported() {
    let cluster = &start(1);
    let dir = start_registry(cluster);
    let _ = on_node(cluster, &login("secret"));
    let large = format!("{REGISTRY}/team/large:v1");
    let layout = foreign_layout(cluster);
    let location = format!("docker://{large}");
    let copy = [
        "skopeo",
        "--insecure-policy",
        "copy",
        "--dest-tls-verify=false",
        "--dest-creds",
        "ada:secret",
    ];
    let _ = cluster
        .lab
        .exec("h1", &[&copy[..], &[&layout, &location]].concat())
        .ok();
    let stored = run_local("find", &[&text(&dir.join("data")), "-name", "data", "-size", "+3500k"]);
    let stored = stored.lines().next().expect("the registry has the large layer");
    change_a_byte(Path::new(stored));
    assert_fails(
        cluster,
        &["image", "pull", "--plain-http", &large],
        &["digest", "sha256:"],
    );
    change_a_byte(Path::new(stored));
    let _ = on_node(cluster, &["image", "pull", "--plain-http", &large]);
    assert!(digest(cluster, &large).starts_with("sha256:"));
    assert_intact(cluster, NODE);
}

/// Creates a single-layer OCI layout of an image that no node has.
fn foreign_layout(cluster: &Cluster) -> String {
    let dir = path(cluster, "foreign");
    let blobs = dir.join("blobs/sha256");
    fs::create_dir_all(&blobs).expect("directory");
    let noise = path(cluster, "noise");
    fs::write(
        &noise,
        run_local("sh", &["-c", "head -c 3000000 /dev/urandom | base64"]),
    )
    .expect("a file");
    let layer = path(cluster, "layer.tar");
    let _ = run_local("tar", &["-C", &text(cluster.dir()), "-cf", &text(&layer), "noise"]);
    let add = |kind: &str, content: &[u8]| {
        let staged = path(cluster, "staged");
        fs::write(&staged, content).expect("a file");
        let sum = run_local("sha256sum", &[&text(&staged)]);
        let sum = sum.split(' ').next().expect("a sum").to_string();
        fs::rename(&staged, blobs.join(&sum)).expect("a blob");
        let media_type = format!("application/vnd.oci.image.{kind}");
        json!({ "mediaType": media_type, "digest": format!("sha256:{sum}"), "size": content.len() })
    };
    let layer = add("layer.v1.tar", &fs::read(&layer).expect("the layer"));
    let config = json!({ "architecture": "amd64", "os": "linux", "config": {},
        "rootfs": { "type": "layers", "diff_ids": [layer["digest"]] } });
    let config = add("config.v1+json", config.to_string().as_bytes());
    let manifest = json!({ "schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": config, "layers": [layer] });
    let manifest = add("manifest.v1+json", manifest.to_string().as_bytes());
    let index = json!({ "schemaVersion": 2, "manifests": [manifest] });
    fs::write(dir.join("index.json"), index.to_string()).expect("a file");
    fs::write(dir.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#).expect("a file");
    format!("oci:{}", text(&dir))
}

#[test]
fn non_registry_servers_are_reported() {
    let cluster = &start(1);
    let pages = path(cluster, "pages");
    let manifests = pages.join("v2/app/manifests");
    fs::create_dir_all(&manifests).expect("directory");
    for file in [pages.join("v2/index.html"), manifests.join("v1")] {
        fs::write(file, "<html><body>Log in first</body></html>\n").expect("a file");
    }
    let _ = cluster.lab.spawn(
        "h1",
        "pages.log",
        &["busybox", "httpd", "-f", "-p", "5001", "-h", &text(&pages)],
    );
    until_responds(cluster, PAGES);
    let name = format!("{PAGES}/app:v1");
    assert_fails(
        cluster,
        &["image", "pull", "--plain-http", &name],
        &[PAGES, "not a registry response"],
    );
    let unreachable_image = format!("{}:5009/app:v1", Lab::address("h1"));
    assert_fails(
        cluster,
        &["image", "pull", "--plain-http", &unreachable_image],
        &["5009", "failed to connect"],
    );
    assert_intact(cluster, NODE);
}

#[test]
fn corruption_is_detected_and_repaired() {
    let cluster = &start_with_app(2);
    // Both nodes keep tagged images, so one can repair itself from the other.
    until_on_both_nodes(cluster, "app:v1");
    let blobs = cluster.lab.dir(NODE).join("data/agent/images/blobs/sha256");
    let blob = corrupt_largest(&blobs);
    let found = gantry(cluster, NODE, &["image", "verify"]);
    assert!(
        found.code == 1 && found.out.contains(&blob),
        "{}{}",
        found.out,
        found.err
    );
    let repaired = gantry(cluster, NODE, &["image", "verify", "--repair"]);
    assert!(repaired.out.contains(&blob), "{}{}", repaired.out, repaired.err);
    assert_intact(cluster, NODE);
    assert_eq!(on_node(cluster, &["run", "--rm", "app:v1", "cat", "/made"]), "made\n");
    until("the node has the complete image again", || {
        let again = gantry(cluster, NODE, &["image", "inspect", "app:v1"]);
        if again.code == 0 { Ok(()) } else { Err(again.err) }
    });
    assert_intact(cluster, NODE);
}

#[test]
fn a_changed_byte_of_a_layer_is_found_and_repaired_under_a_running_container() {
    let cluster = &start_with_app(1);
    let _ = on_node(cluster, &["run", "-d", "--name", "box", "app:v1", "sleep", "1000"]);
    // The status of its first process includes the start time.
    let started = || {
        on_node(cluster, &["exec", "box", "cat", "/proc/1/stat"])
            .split(' ')
            .nth(21)
            .map(str::to_string)
    };
    let before = started();
    let store = cluster.lab.dir(NODE).join("data/agent/images");
    let layers = fs::read_dir(store.join("layers")).expect("the node has layers");
    let made = layers
        .flatten()
        .map(|layer| layer.path().join("made"))
        .find(|path| path.exists());
    let made = made.expect("a layer has the file");
    let open = || fs::File::options().write(true).open(&made).expect("the file opens");
    let change = |file: &fs::File| {
        let time = file
            .metadata()
            .and_then(|status| status.modified())
            .expect("it has a time");
        let changed = file.write_all_at(b"f", 0).and_then(|()| file.set_modified(time));
        changed.expect("the file is writable");
    };
    let read_in_new_container = || on_node(cluster, &["run", "--rm", "app:v1", "cat", "/made"]);

    change(&open());
    assert_eq!(on_node(cluster, &["exec", "box", "cat", "/made"]), "fade\n");
    for arguments in [&["image", "verify"][..], &["image", "verify", "--repair"]] {
        let found = gantry(cluster, NODE, arguments);
        assert!(
            found.code == 1
                && found
                    .out
                    .contains("differ from the layer's diff ID; it is part of app:v1"),
            "{found:?}"
        );
    }
    assert_intact(cluster, NODE);
    assert_eq!(on_node(cluster, &["exec", "box", "cat", "/made"]), "made\n");
    assert_eq!(read_in_new_container(), "made\n");

    // An agent that finds the records of 0.1.0 replaces the layer unasked, after which an old descriptor misses it.
    let old = open();
    change(&old);
    cluster.process("agent", NODE).kill();
    remove_seals(&store.join("records"));
    cluster.start_agent(NODE);
    until("the layer is restored", || {
        let text = fs::read_to_string(&made).expect("the layer always exists");
        if text == "made\n" { Ok(()) } else { Err(text) }
    });
    change(&old);
    until("the agent responds", || {
        let output = gantry(cluster, NODE, &["exec", "box", "cat", "/made"]);
        if output.out == "made\n" {
            Ok(())
        } else {
            Err(output.err)
        }
    });
    assert_eq!(read_in_new_container(), "made\n");
    assert_eq!(started(), before);
}

/// Removes the fields that 0.1.0 does not write from the records of layers.
fn remove_seals(records: &Path) {
    let paths = fs::read_dir(records)
        .expect("the node has records")
        .flatten()
        .map(|entry| entry.path());
    for path in paths.filter(|path| path.extension().is_some_and(|extension| extension == "json")) {
        let bytes = read_checksummed(&path).expect("an intact record");
        let mut record: serde_json::Map<String, Value> = serde_json::from_slice(&bytes).expect("a JSON object");
        record.retain(|field, _| field != "is_sealed" && field != "tree_digest");
        let text = Value::from(record).to_string();
        write_checksummed(&path, text.as_bytes(), WriteOptions::PUBLIC).expect("the record is writable");
    }
}
