//! How images travel between nodes: once per node, along a chain, past failing sources, and as files where a node has most of them.
//!
//! The tests count the bytes on the hosts' interfaces and disks, and compare contents. Links are slow only to make transfers overlap
//! with each other or with a fault; `tests/bench/rollout` measures speed.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, FileSystem, Lab, busybox_rootfs, until};
use serde_json::{Value, json};
use tempfile::TempDir;

const MIB: u64 = 1 << 20;
const FILE_BYTES: u64 = 128 << 10;

/// The node on which images are loaded.
const HOLDER: &str = "h2";
/// The other node of a cluster of two.
const RUNNER: &str = "h3";

/// Prints the checksums of an image's random files, if it runs in the root directory.
const CHECKSUMS: &str = "sha256sum opt/*";

/// Runs a script on this machine, and returns its output.
fn shell(dir: &Path, script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).current_dir(dir).output();
    CommandOutput::of(&output.expect("sh runs")).ok()
}

/// Returns the SHA-256 hash of a file, in hexadecimal.
fn hash_of(file: &Path) -> String {
    shell(Path::new("/"), &format!("sha256sum '{}'", file.display()))[..64].to_string()
}

/// The files from which the versions of an image are made: one layer with BusyBox and incompressible files.
struct Project {
    dir: TempDir,
    /// The directories of the layers, lowest first. The large one is the last.
    layers: Vec<&'static str>,
}

/// An image that the cluster has loaded.
struct Image {
    reference: String,
    manifest_hash: String,
    /// The hash of the large layer's blob.
    blob_hash: String,
    blob_bytes: u64,
    /// The output of [`CHECKSUMS`].
    checksums: String,
}

impl Project {
    fn new(random_bytes: u64) -> Self {
        let project = Self {
            dir: TempDir::new().expect("temporary directory"),
            layers: vec!["root"],
        };
        let _ = busybox_rootfs(project.dir.path());
        shell(project.dir.path(), "mkdir root/opt");
        for number in 0..random_bytes / FILE_BYTES {
            project.rewrite_file(number);
        }
        project
    }

    /// Gives a file new content. Its size and its mtime in the layer stay the same, so only the content distinguishes the versions.
    fn rewrite_file(&self, number: u64) {
        let mut random = File::open("/dev/urandom").expect("open urandom").take(FILE_BYTES);
        let mut file = File::create(self.dir.path().join(format!("root/opt/{number:03}"))).expect("create file");
        io::copy(&mut random, &mut file).expect("write file");
    }

    /// Inserts a layer with the file `/patched` below the large one.
    fn add_parent(&mut self) {
        shell(self.dir.path(), "mkdir parent; echo yes >parent/patched");
        self.layers.insert(0, "parent");
    }

    /// Loads the current files on [`HOLDER`], and waits until it keeps a copy for the cluster.
    fn load(&self, cluster: &Cluster, reference: &str) -> Image {
        let image = self.write_archive(reference);
        let archive = self.dir.path().join("image.tar");
        gantry(cluster, HOLDER, &format!("image load {}", archive.display()));
        until_copies(cluster, &image, 1);
        image
    }

    /// Writes an OCI layout to `image.tar`.
    fn write_archive(&self, reference: &str) -> Image {
        let dir = self.dir.path();
        shell(dir, "rm -rf blobs; mkdir -p blobs/sha256");
        let (diff_ids, layers): (Vec<String>, Vec<Value>) = self.layers.iter().map(|name| self.add_layer(name)).unzip();
        let architecture = if cfg!(target_arch = "aarch64") {
            "arm64"
        } else {
            "amd64"
        };
        let config = json!({ "architecture": architecture, "os": "linux", "config": { "Env": ["PATH=/bin"] },
            "rootfs": { "type": "layers", "diff_ids": diff_ids } });
        let manifest = json!({ "schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": self.add_document(&config, "config.v1+json"), "layers": layers });
        let mut listed = self.add_document(&manifest, "manifest.v1+json");
        listed["annotations"] = json!({ "org.opencontainers.image.ref.name": reference });
        let index = json!({ "schemaVersion": 2, "manifests": [listed] });
        fs::write(dir.join("index.json"), index.to_string()).expect("write index");
        fs::write(dir.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#).expect("write version");
        shell(dir, "tar -cf image.tar oci-layout index.json blobs");
        let large = layers.last().expect("the image has a layer");
        Image {
            reference: reference.to_string(),
            manifest_hash: hash_in(&listed).to_string(),
            blob_hash: hash_in(large).to_string(),
            blob_bytes: large["size"].as_u64().expect("a size"),
            checksums: shell(&dir.join("root"), CHECKSUMS),
        }
    }

    /// Packs a directory reproducibly, and returns the layer's diff ID and descriptor.
    fn add_layer(&self, name: &str) -> (String, Value) {
        let script = format!("tar --sort=name --mtime=@1700000000 -C {name} -cf layer .; gzip -1n <layer >staged");
        shell(self.dir.path(), &script);
        let diff_id = format!("sha256:{}", hash_of(&self.dir.path().join("layer")));
        (diff_id, self.add_staged("layer.v1.tar+gzip"))
    }

    fn add_document(&self, document: &Value, kind: &str) -> Value {
        fs::write(self.dir.path().join("staged"), document.to_string()).expect("write document");
        self.add_staged(kind)
    }

    /// Moves the file `staged` to the blobs, and returns its descriptor.
    fn add_staged(&self, kind: &str) -> Value {
        let staged = self.dir.path().join("staged");
        let hash = hash_of(&staged);
        let size = fs::metadata(&staged).expect("the file exists").len();
        fs::rename(&staged, self.dir.path().join("blobs/sha256").join(&hash)).expect("move blob");
        let media_type = format!("application/vnd.oci.image.{kind}");
        json!({ "mediaType": media_type, "digest": format!("sha256:{hash}"), "size": size })
    }
}

/// Returns the `digest` of a JSON object without its algorithm.
fn hash_in(object: &Value) -> &str {
    object["digest"]
        .as_str()
        .expect("a digest")
        .trim_start_matches("sha256:")
}

/// Counts the bytes on a host's interface from its creation on.
struct Traffic<'a> {
    lab: &'a Lab,
    host: &'a str,
    received_before: u64,
    sent_before: u64,
}

impl<'a> Traffic<'a> {
    fn of(cluster: &'a Cluster, host: &'a str) -> Self {
        Self {
            lab: &cluster.lab,
            host,
            received_before: interface_counter(&cluster.lab, host, "rx_bytes"),
            sent_before: interface_counter(&cluster.lab, host, "tx_bytes"),
        }
    }

    fn received(&self) -> u64 {
        interface_counter(self.lab, self.host, "rx_bytes") - self.received_before
    }

    fn sent(&self) -> u64 {
        interface_counter(self.lab, self.host, "tx_bytes") - self.sent_before
    }

    fn until_received(&self, bytes: u64) {
        until(&format!("{} has received {bytes} bytes", self.host), || {
            let received = self.received();
            (received >= bytes).then_some(()).ok_or_else(|| received.to_string())
        });
    }

    /// Asserts that the host has received one copy. The allowance is for headers, heartbeats and a part that is requested again.
    #[track_caller]
    fn assert_received_once(&self, image: &Image) {
        let received = self.received();
        let size = image.blob_bytes;
        assert!(
            (size * 9 / 10..size * 13 / 10).contains(&received),
            "{} received {received} bytes for {}, which has {size}",
            self.host,
            image.reference
        );
    }
}

fn interface_counter(lab: &Lab, host: &str, name: &str) -> u64 {
    let path = format!("/sys/class/net/eth0/statistics/{name}");
    lab.exec(host, &["cat", &path]).ok().trim().parse().expect("a number")
}

/// Limits the rate at which a host sends.
fn limit_link(cluster: &Cluster, host: &str, kbit: u32) {
    let script = format!("tc qdisc replace dev eth0 root tbf rate {kbit}kbit burst 128kb latency 100ms");
    let _ = cluster.lab.exec(host, &["sh", "-c", &script]).ok();
}

fn restore_link(cluster: &Cluster, host: &str) {
    let _ = cluster.lab.exec(host, &["sh", "-c", "tc qdisc del dev eth0 root"]).ok();
}

/// Starts a cluster that keeps one copy of each image. Its lease outlasts every fault of these tests.
fn start(lab: Lab, agents: usize) -> Cluster {
    let shape = ClusterSpec {
        servers: 1,
        agents,
        lease_s: 60,
    };
    Cluster::start_with(lab, shape, &["--image-copies", "1"])
}

fn gantry(cluster: &Cluster, host: &str, line: &str) -> String {
    cluster.gantry_on(host, &line.split(' ').collect::<Vec<_>>()).ok()
}

fn keep_two_copies(cluster: &Cluster) {
    gantry(cluster, "h1", "cluster update --image-copies 2");
}

/// Waits until at least `count` nodes keep an image for the cluster.
fn until_copies(cluster: &Cluster, image: &Image, count: usize) {
    until(&format!("{} has {count} copies", image.reference), || {
        let images = cluster.json(&["image", "ls"])?;
        let mut listed = images.as_array().into_iter().flatten();
        let record = listed.find(|record| hash_in(record) == image.manifest_hash);
        let copies = record
            .and_then(|record| record["pinned_on"].as_array())
            .map_or(0, Vec::len);
        (copies >= count).then_some(()).ok_or_else(|| images.to_string())
    });
}

fn store_dir(cluster: &Cluster, host: &str) -> PathBuf {
    cluster.lab.dir(host).join("data/agent/images")
}

fn blob_path(cluster: &Cluster, host: &str, image: &Image) -> PathBuf {
    store_dir(cluster, host).join("blobs/sha256").join(&image.blob_hash)
}

/// Returns the disk space of the image store of [`RUNNER`], in which hard links count once.
fn stored_bytes(cluster: &Cluster) -> u64 {
    // du fails if a file disappears meanwhile, but still prints the total.
    let script = format!("du -sB1 {} | cut -f1", store_dir(cluster, RUNNER).display());
    shell(cluster.dir(), &script).trim().parse().expect("a number")
}

/// Applies a service in a namespace of the same name. `scale` is an entry of `deploy`, and `hosts` a condition on the host name.
fn apply(cluster: &Cluster, service: &str, image: &Image, scale: &str, hosts: &str) {
    let reference = &image.reference;
    let text = format!(
        "name: {service}
services:
  {service}:
    image: {reference}
    pull_policy: never
    command: [sleep, '1000']
    stop_grace_period: 0s
    deploy: {{ {scale}, update_config: {{ monitor: 0s }}, placement: {{ constraints: ['node.hostname {hosts}'] }} }}
"
    );
    let manifest = cluster.manifest("compose.yaml", &text);
    gantry(cluster, "h1", &format!("apply -f {manifest}"));
}

/// Waits until a service has settled, and asserts that all its replicas read the files of an image.
fn assert_runs(cluster: &Cluster, service: &str, image: &Image, replicas: usize) {
    cluster.until_settled(service, replicas);
    for replica in cluster.until_ready(service, replicas) {
        let id = replica["id"].as_str().expect("a replica has an ID");
        let checksums = cluster.gantry(&["exec", id, "sh", "-c", CHECKSUMS]).ok();
        assert_eq!(checksums, image.checksums, "{}", image.reference);
    }
}

#[test]
fn replicas_and_the_clusters_copy_share_one_transfer() {
    let cluster = &start(Lab::up(3), 2);
    let image = Project::new(4 * MIB).load(cluster, "app:v1");
    // The transfer takes 14 s, longer than the store waits for another download of the same blob from a registry.
    limit_link(cluster, HOLDER, 3000);
    let traffic = Traffic::of(cluster, RUNNER);
    keep_two_copies(cluster);
    apply(cluster, "app", &image, "replicas: 4", &format!("== {RUNNER}"));
    assert_runs(cluster, "app", &image, 4);
    until_copies(cluster, &image, 2);
    traffic.assert_received_once(&image);
}

#[test]
fn nodes_pass_on_a_blob_while_they_receive_it() {
    let cluster = &start(Lab::up(5), 4);
    let image = Project::new(8 * MIB).load(cluster, "app:v1");
    limit_link(cluster, HOLDER, 4000);
    let holder = Traffic::of(cluster, HOLDER);
    let receivers = ["h3", "h4", "h5"].map(|host| Traffic::of(cluster, host));
    apply(cluster, "app", &image, "mode: global", &format!("!= {HOLDER}"));
    for receiver in &receivers {
        receiver.until_received(MIB);
    }
    let passed_on: u64 = receivers.iter().map(Traffic::sent).sum();
    assert!(passed_on > MIB, "the receivers have sent only {passed_on} bytes");
    assert!(holder.sent() < image.blob_bytes, "a node had to wait for a whole copy");

    restore_link(cluster, HOLDER);
    assert_runs(cluster, "app", &image, 3);
    let sent = holder.sent();
    assert!(
        sent < 2 * image.blob_bytes,
        "sent {sent} bytes for {}",
        image.blob_bytes
    );
    for receiver in &receivers {
        receiver.assert_received_once(&image);
    }
}

/// Lets the third node fetch an image that two nodes hold. After `fault_at_bytes`, calls `fault` with the holder that has sent most.
fn assert_source_is_replaced(cluster: &Cluster, service: &str, fault_at_bytes: u64, fault: fn(&Cluster, &str, &Image)) {
    let image = Project::new(12 * MIB).load(cluster, &format!("{service}:v1"));
    until_copies(cluster, &image, 2);
    let is_on_h3 = blob_path(cluster, "h3", &image).exists();
    let [second_holder, receiver] = if is_on_h3 { ["h3", "h4"] } else { ["h4", "h3"] };
    let traffic = Traffic::of(cluster, receiver);
    let mut holders = [HOLDER, second_holder].map(|host| Traffic::of(cluster, host));
    for holder in &holders {
        limit_link(cluster, holder.host, 12_000);
    }
    apply(cluster, service, &image, "replicas: 1", &format!("== {receiver}"));
    traffic.until_received(fault_at_bytes);
    holders.sort_by_cached_key(Traffic::sent);
    let substitute = Traffic::of(cluster, holders[0].host);
    fault(cluster, holders[1].host, &image);
    for holder in &holders {
        restore_link(cluster, holder.host);
    }

    assert_runs(cluster, service, &image, 1);
    traffic.assert_received_once(&image);
    assert_eq!(hash_of(&blob_path(cluster, receiver, &image)), image.blob_hash);
    // Heartbeats alone are much less.
    assert!(substitute.sent() > MIB / 16, "the fault did not affect the transfer");
}

/// Overwrites a few bytes in place, further on than a source reads ahead at the start of a transfer.
fn damage_blob(cluster: &Cluster, host: &str, image: &Image) {
    let blob = File::options().write(true).open(blob_path(cluster, host, image));
    let written = blob.and_then(|blob| blob.write_all_at(b"damaged", image.blob_bytes * 7 / 8));
    written.expect("the blob can be changed");
}

fn kill_agent(cluster: &Cluster, host: &str, _image: &Image) {
    cluster.process("agent", host).kill();
}

#[test]
fn a_damaged_or_killed_source_is_replaced_without_starting_again() {
    let cluster = &start(Lab::up(4), 3);
    keep_two_copies(cluster);
    assert_source_is_replaced(cluster, "damaged", MIB / 2, damage_blob);
    assert_source_is_replaced(cluster, "killed", 5 * MIB, kill_agent);
}

#[test]
fn a_slow_source_of_a_delta_is_replaced() {
    let cluster = &start(Lab::up(4), 3);
    let project = Project::new(8 * MIB);
    keep_two_copies(cluster);
    let first = project.load(cluster, "app:v1");
    (0..24).for_each(|number| project.rewrite_file(number));
    let second = project.load(cluster, "app:v2");
    until_copies(cluster, &first, 2);
    until_copies(cluster, &second, 2);
    let is_on_h3 = blob_path(cluster, "h3", &second).exists();
    let [second_holder, receiver] = if is_on_h3 { ["h3", "h4"] } else { ["h4", "h3"] };
    apply(cluster, "app", &first, "replicas: 1", &format!("== {receiver}"));
    assert_runs(cluster, "app", &first, 1);

    let traffic = Traffic::of(cluster, receiver);
    let mut holders = [HOLDER, second_holder].map(|host| Traffic::of(cluster, host));
    for holder in &holders {
        limit_link(cluster, holder.host, 300);
    }
    apply(cluster, "app", &second, "replicas: 1", &format!("== {receiver}"));
    traffic.until_received(MIB / 5);
    holders.sort_by_cached_key(Traffic::sent);
    restore_link(cluster, holders[0].host);
    assert_runs(cluster, "app", &second, 1);
    assert!(holders[0].sent() > MIB, "the fast holder sent {}", holders[0].sent());
    assert!(!blob_path(cluster, receiver, &second).exists());
}

/// Runs the project's files on [`RUNNER`], and asserts that it receives all of them.
fn deploy_whole(cluster: &Cluster, project: &Project, service: &str, reference: &str) -> Image {
    let image = project.load(cluster, reference);
    let traffic = Traffic::of(cluster, RUNNER);
    apply(cluster, service, &image, "replicas: 1", &format!("== {RUNNER}"));
    assert_runs(cluster, service, &image, 1);
    traffic.assert_received_once(&image);
    image
}

/// Updates `app` to the project's files, and asserts that [`RUNNER`] receives and stores little, and no blob.
fn update(cluster: &Cluster, project: &Project, reference: &str) -> Image {
    let image = project.load(cluster, reference);
    let traffic = Traffic::of(cluster, RUNNER);
    let stored_before = stored_bytes(cluster);
    apply(cluster, "app", &image, "replicas: 1", &format!("== {RUNNER}"));
    assert_runs(cluster, "app", &image, 1);
    let received = traffic.received();
    let stored = stored_bytes(cluster).saturating_sub(stored_before);
    let size = image.blob_bytes;
    assert!(received < size / 8, "{reference}: received {received} of {size} bytes");
    assert!(stored < size / 5, "{reference}: stored {stored} of {size} bytes");
    assert!(
        !blob_path(cluster, RUNNER, &image).exists(),
        "{reference}: stored the blob"
    );
    image
}

/// Returns the hash of what the cluster's registry serves at a path in the repository `app`.
fn hash_in_registry(cluster: &Cluster, token: &str, path: &str) -> String {
    let script =
        format!("curl -sSfk -m 60 --noproxy '*' -u x:{token} https://10.77.0.1:7600/v2/app/{path} | sha256sum");
    cluster.lab.exec("h1", &["sh", "-c", &script]).ok()[..64].to_string()
}

#[test]
fn an_update_sends_and_stores_only_the_changed_files() {
    let cluster = &start(Lab::up_with_disks(3, FileSystem::Ext4), 2);
    let mut project = Project::new(4 * MIB);
    let first = deploy_whole(cluster, &project, "app", "app:v1");
    project.rewrite_file(7);
    let second = update(cluster, &project, "app:v2");

    cluster.lab.cut_power(&[RUNNER]);
    cluster.power_on(RUNNER);
    let checksums = until("the replica runs again", || {
        let output = cluster.gantry(&["exec", "app/app", "sh", "-c", CHECKSUMS]);
        (output.code == 0).then_some(output.out).ok_or(output.err)
    });
    assert_eq!(checksums, second.checksums);

    project.add_parent();
    let rebased = update(cluster, &project, "app:v3");
    assert_eq!(rebased.blob_hash, second.blob_hash);
    assert_eq!(gantry(cluster, "h1", "exec app/app cat /patched"), "yes\n");

    let token = gantry(cluster, "h1", "registry token create reader");
    let blob = format!("blobs/sha256:{}", second.blob_hash);
    assert_eq!(
        hash_in_registry(cluster, token.trim(), "manifests/v2"),
        second.manifest_hash
    );
    assert_eq!(hash_in_registry(cluster, token.trim(), &blob), second.blob_hash);

    gantry(cluster, "h1", "image rm --force app:v1 app:v2");
    until("the first version has left the node", || {
        let pruned = gantry(cluster, RUNNER, "image prune --force");
        let is_gone = !blob_path(cluster, RUNNER, &first).exists();
        is_gone.then_some(()).ok_or(pruned)
    });
    gantry(cluster, RUNNER, "image verify");
    gantry(cluster, "h1", "service restart app/app --wait");
    assert_runs(cluster, "app", &rebased, 1);

    project.rewrite_file(8);
    deploy_whole(cluster, &project, "other", "gantry.local/other/app:v1");
}

/// Asserts that another node can run an image that [`RUNNER`] has made by adding `/made` to `base`.
fn assert_derived(cluster: &Cluster, reference: &str, base: &Image) {
    let script = format!("test -e /made && {CHECKSUMS}");
    let output = cluster.gantry_on(HOLDER, &["run", "--rm", reference, "sh", "-c", &script]);
    assert_eq!(output.ok(), base.checksums, "{reference}");
}

/// Each operation gets a new version, because the one before it may have fetched the blob.
#[test]
fn a_node_that_has_only_the_files_fetches_the_blobs_when_it_needs_them() {
    let cluster = &start(Lab::up(3), 2);
    let project = Project::new(4 * MIB);
    deploy_whole(cluster, &project, "app", "app:v1");

    project.rewrite_file(2);
    let image = update(cluster, &project, "app:v2");
    // The servers prefer a trusted node for the archive.
    let trust = format!("node update {RUNNER} --label-add gantry.images.trusted=true");
    gantry(cluster, "h1", &trust);
    gantry(cluster, RUNNER, "image save --oci --to /srv/saved.tar app:v2");
    let saved = cluster.lab.srv(RUNNER, "");
    shell(&saved, "tar -xf saved.tar");
    for hash in [&image.manifest_hash, &image.blob_hash] {
        assert_eq!(&hash_of(&saved.join("blobs/sha256").join(hash)), hash);
    }

    project.rewrite_file(3);
    let image = update(cluster, &project, "app:v3");
    cluster
        .lab
        .write(RUNNER, "built/Dockerfile", "FROM app:v3\nRUN touch /made\n");
    gantry(cluster, RUNNER, "build -t built:v1 /srv/built");
    assert_derived(cluster, "built:v1", &image);

    project.rewrite_file(4);
    let image = update(cluster, &project, "app:v4");
    gantry(cluster, RUNNER, "run --name changed app:v4 touch /made");
    gantry(cluster, RUNNER, "commit changed committed:v1");
    assert_derived(cluster, "committed:v1", &image);

    project.rewrite_file(5);
    let image = update(cluster, &project, "app:v5");
    keep_two_copies(cluster);
    until_copies(cluster, &image, 2);
    assert_eq!(hash_of(&blob_path(cluster, RUNNER, &image)), image.blob_hash);
    gantry(cluster, RUNNER, "image verify");
}
