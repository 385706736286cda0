//! `gantry build` and `gantry apply` with `build:`: options, caching across builds and nodes, and error messages.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, binary, until};

/// The node whose local agent the CLI uses by default.
const NODE: &str = "h2";
const OTHER: &str = "h3";
/// A distribution registry on the node; plain HTTP is allowed on loopback.
const REGISTRY: &str = "127.0.0.1:5000";
/// Command timeout.
const SECONDS_MAX: &str = "120";

/// A user with a working directory on [`NODE`].
struct User {
    cluster: Cluster,
}

impl User {
    /// Starts one server and `agents` agents, and imports `busybox:v1`.
    fn start(agents: usize) -> Self {
        let cluster = Cluster::start(ClusterSpec {
            servers: 1,
            agents,
            lease_s: 10,
        });
        cluster.import_busybox(&["busybox:v1"]);
        Self { cluster }
    }

    fn path(&self, path: &str) -> PathBuf {
        self.cluster.dir().join(path)
    }

    fn write(&self, path: &str, content: &str) -> String {
        let path = self.path(path);
        fs::create_dir_all(path.parent().expect("file has a parent")).expect("directory");
        fs::write(&path, content).expect("a file");
        text(&path)
    }

    /// Runs `gantry` in the user's directory with the given environment and standard input.
    fn run(&self, variables: &[(&str, &str)], input: &[u8], arguments: &[&str]) -> CommandOutput {
        let mut command = self.cluster.lab.command(NODE);
        command.args([
            "timeout",
            "--foreground",
            "-k",
            "1",
            SECONDS_MAX,
            "env",
            "-C",
            &text(self.cluster.dir()),
        ]);
        command.arg(format!("GANTRY_CONTEXT={}", self.cluster.context().display()));
        command.args(variables.iter().map(|(name, value)| format!("{name}={value}")));
        command.arg(binary()).args(arguments);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command.spawn().expect("gantry can be run");
        let mut pipe = child.stdin.take().expect("a pipe");
        // A command that reads no input may have closed the pipe.
        let _ = pipe.write_all(input);
        drop(pipe);
        CommandOutput::of(&child.wait_with_output().expect("gantry exits"))
    }

    fn gantry(&self, arguments: &[&str]) -> CommandOutput {
        self.run(&[], b"", arguments)
    }

    /// Builds and returns the progress output.
    fn build(&self, arguments: &[&str]) -> String {
        let result = self.gantry(&[&["build", "--progress", "plain"], arguments].concat());
        assert_eq!(result.code, 0, "{arguments:?}: {}{}", result.out, result.err);
        result.err
    }

    /// Runs a command in an image and returns its output.
    fn output_of(&self, image: &str, command: &[&str]) -> String {
        self.gantry(&[&["run", "--rm", image], command].concat()).ok()
    }

    fn assert_fails(&self, arguments: &[&str], words: &[&str]) {
        let output = self.gantry(arguments).fails_with(1);
        for word in words {
            assert!(output.contains(word), "{arguments:?} should print {word:?}:\n{output}");
        }
    }
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Returns the steps that were executed rather than cached.
fn executed_steps(shown: &str) -> Vec<&str> {
    let number = |line: &str| line.split(' ').next().unwrap_or_default().to_string();
    let cached: Vec<String> = shown
        .lines()
        .filter(|line| line.ends_with(" CACHED"))
        .map(number)
        .collect();
    let steps = shown
        .lines()
        .filter(|line| line.starts_with('#') && line.contains("] "));
    steps
        .filter(|line| !cached.contains(&number(line)))
        .filter_map(|line| line.split_once("] "))
        .map(|(_, step)| step)
        .filter(|step| step.starts_with("RUN") || step.starts_with("COPY"))
        .collect()
}

#[test]
fn build_options_take_effect() {
    let user = &User::start(1);
    user.write("app/file", "content");
    user.write("secret", "hush");
    user.write(
        "other/My.Dockerfile",
        "FROM busybox:v1 AS early\nARG COLOUR=none\nARG FROM_SHELL=none\nLABEL colour=$COLOUR\n\
         RUN --mount=type=secret,id=file,required=true --mount=type=secret,id=variable,env=TOKEN \
         echo \"$COLOUR $FROM_SHELL $(cat /run/secrets/file) $TOKEN $(wc -c < /etc/resolv.conf | tr -d ' ')\" > /output && \
         grep -q 10.1.2.3.*db /etc/hosts && test $(ulimit -n) = 99 && ls /sys/class/net | tr -d '\\n' > /links\n\
         FROM busybox:v1\nRUN exit 1\n",
    );
    let arguments = [
        "build",
        "--progress",
        "plain",
        "-f",
        "other/My.Dockerfile",
        "--target",
        "early",
        "--build-arg",
        "COLOUR=blue",
        "--build-arg",
        "FROM_SHELL",
        "--secret",
        "id=file,src=secret",
        "--secret",
        "id=variable,env=HIDDEN",
        "--add-host",
        "db:10.1.2.3",
        "--ulimit",
        "nofile=99",
        "--network",
        "none",
        "--label",
        "team=a",
        "--iidfile",
        "id",
        "-t",
        "options:v1",
        "-t",
        "options:v2",
        "app",
    ];
    let result = user.run(&[("FROM_SHELL", "shell"), ("HIDDEN", "token")], b"", &arguments);
    assert_eq!(result.code, 0, "{}", result.err);
    assert!(
        !result.err.contains("hush"),
        "the output leaks a secret: {}",
        result.err
    );
    let output = user.output_of("options:v2", &["cat", "/output", "/links"]);
    assert!(
        output.starts_with("blue shell hush token ") && output.ends_with("lo"),
        "{output}"
    );
    let inspected = user.gantry(&["image", "inspect", "options:v1", "-o", "json"]).ok();
    let id = fs::read_to_string(user.path("id")).expect("the id is written");
    for word in ["\"team\": \"a\"", "\"colour\": \"blue\"", &id] {
        assert!(inspected.contains(word), "{word}: {inspected}");
    }
}

const COPY_ONLY: &str = "FROM scratch\nARG TARGETARCH\nLABEL arch=$TARGETARCH\nCOPY . /\n";

/// A multi-platform build produces an index. It can copy files for a foreign platform, but not run commands.
#[test]
fn files_are_copied_for_a_foreign_platform() {
    let user = &User::start(1);
    user.write("two/Dockerfile", COPY_ONLY);
    let shown = user.build(&["--platform", "linux/amd64,linux/arm64", "-t", "two:v1", "two"]);
    assert!(shown.contains("[linux/arm64 "), "{shown}");
}

#[test]
fn quiet_build_prints_only_the_digest() {
    let user = &User::start(1);
    user.write("two/Dockerfile", COPY_ONLY);
    let quiet = user.gantry(&["build", "-q", "-t", "quiet:v1", "two"]);
    assert!(quiet.out.starts_with("sha256:") && quiet.err.is_empty(), "{quiet:?}");
}

/// Creates `layout`, an OCI layout directory as written by skopeo, with no registry or name.
fn write_layout(user: &User) {
    user.write("tool/Dockerfile", "FROM busybox:v1\nRUN printf tool > /made\n");
    let _ = user.build(&["-t", "tool:v1", "--export", "type=oci,dest=tool.tar", "tool"]);
    fs::create_dir_all(user.path("layout")).expect("directory");
    let unpacked = user.cluster.lab.exec(
        "h1",
        &[
            "tar",
            "-xf",
            &text(&user.path("tool.tar")),
            "-C",
            &text(&user.path("layout")),
        ],
    );
    let _ = unpacked.ok();
}

/// Creates the build context `src`, and returns the options for the additional contexts that it needs.
fn write_contexts(user: &User) -> [&'static str; 4] {
    user.write(
        "src/Dockerfile",
        "FROM busybox:v1\nCOPY word /word\nCOPY --from=lib word /lib\nCOPY --from=tool /made /tool\n",
    );
    user.write("src/word", "main ");
    user.write("src/ignored/big", "x");
    user.write("src/.dockerignore", "ignored\n");
    user.write("lib/word", "lib ");
    write_layout(user);
    [
        "--build-context",
        "lib=lib",
        "--build-context",
        "tool=oci-layout://layout:v1",
    ]
}

#[test]
fn additional_contexts_come_from_directories_and_oci_layouts() {
    let user = &User::start(1);
    let extra_contexts = write_contexts(user);
    let _ = user.build(&[&extra_contexts[..], &["-t", "contexts:v1", "src"]].concat());
    assert_eq!(
        user.output_of("contexts:v1", &["cat", "/word", "/lib", "/tool"]),
        "main lib tool"
    );
}

#[test]
fn context_is_read_from_stdin() {
    let user = &User::start(1);
    let extra_contexts = write_contexts(user);
    let archive = user
        .cluster
        .lab
        .command("h1")
        .args(["tar", "-cz", "-C", &text(&user.path("src")), "."])
        .output();
    let archive = archive.expect("tar can be run").stdout;
    let build = ["build", "-q", "-t", "piped:v1"];
    let piped = user.run(&[], &archive, &[&build[..], &extra_contexts, &["-"]].concat());
    assert_eq!(piped.code, 0, "{}", piped.err);
    assert_eq!(user.output_of("piped:v1", &["cat", "/word"]), "main ");
}

#[test]
fn dockerfile_is_read_from_stdin() {
    let user = &User::start(1);
    user.write("src/word", "main ");
    let build = ["build", "-q", "-t", "piped:v1"];
    let dockerfile = b"FROM busybox:v1\nCOPY word /again\n";
    assert_eq!(
        user.run(&[], dockerfile, &[&build[..], &["-f", "-", "src"]].concat())
            .code,
        0
    );
    assert_eq!(user.output_of("piped:v1", &["cat", "/again"]), "main ");
}

#[test]
fn result_is_exported_to_a_directory_or_stdout() {
    let user = &User::start(1);
    user.write("out/Dockerfile", "FROM busybox:v1 AS made\nRUN mkdir /r && echo made > /r/file && ln -s file /r/link\nFROM scratch\nCOPY --from=made /r /\n");
    // Docker's syntax.
    let _ = user.build(&["-o", "type=local,dest=result", "out"]);
    assert_eq!(
        fs::read_to_string(user.path("result/link")).expect("the file exists"),
        "made\n"
    );
    let tar = user.gantry(&["build", "-q", "--output", "type=tar,dest=-", "out"]);
    assert!(tar.code == 0 && tar.out.contains("made\n"), "{}", tar.err);
    assert!(tar.out.ends_with('\0'), "unexpected data after the archive");
}

fn start_registry(user: &User) {
    let config = user.write(
        "registry.yml",
        &format!(
            "version: 0.1\nlog: {{ level: error, accesslog: {{ disabled: true }} }}\nstorage: {{ filesystem: {{ rootdirectory: {} }} }}\nhttp: {{ addr: '{REGISTRY}' }}\n",
            text(&user.path("registry"))
        ),
    );
    let lab = &user.cluster.lab;
    let _ = lab.spawn(NODE, "registry.log", &["docker-registry", "serve", &config]);
    until("the registry responds", || {
        let result = lab.exec(NODE, &["curl", "-sf", &format!("http://{REGISTRY}/v2/")]);
        if result.code == 0 { Ok(()) } else { Err(result.err) }
    });
}

/// Starts the registry with a base image that only it has. Creates the build context `made`, which uses that image,
/// and returns the image's name.
fn push_base(user: &User) -> String {
    start_registry(user);
    let base = format!("{REGISTRY}/base:v1");
    user.write(
        "base/Dockerfile",
        "FROM busybox:v1\nRUN head -c 3000000 /dev/urandom > /noise\n",
    );
    let _ = user.build(&["--push", "-t", &base, "base"]);
    let _ = user.gantry(&["image", "rm", &base]).ok();
    let _ = user
        .gantry(&["image", "prune", "--build-cache", "--all", "--force"])
        .ok();
    let _ = user.gantry(&["image", "prune", "--force"]).ok();
    user.write("made/Dockerfile", &format!("FROM {base}\nRUN wc -c < /noise > /size\n"));
    base
}

#[test]
fn base_image_and_cache_come_from_a_registry() {
    let user = &User::start(1);
    let base = push_base(user);
    let image = format!("{REGISTRY}/made:v1");
    let cache = format!("type=registry,ref={REGISTRY}/cache:v1");
    let shown = user.build(&["--push", "--cache-to", &cache, "-t", &image, "made"]);
    assert!(shown.contains(&format!("FROM {base}")), "{shown}");
    assert_eq!(user.output_of(&image, &["cat", "/size"]), "3000000\n");
    let _ = user
        .gantry(&["image", "prune", "--build-cache", "--all", "--force"])
        .ok();
    let shown = user.build(&["--pull", "--cache-from", &cache, "made"]);
    assert_eq!(executed_steps(&shown), [""; 0], "{shown}");
}

#[test]
fn build_of_a_namespace_changes_no_name_of_its_base_image() {
    let user = &User::start(1);
    let base = push_base(user);
    let build = ["--pull", "-t", "gantry.local/team/made:v1", "made"];
    let _ = user.build(&build);
    let listed = user.gantry(&["image", "ls"]).ok();
    assert!(!listed.contains(&format!("{REGISTRY}/base")), "{listed}");

    let _ = user.gantry(&["image", "tag", "busybox:v1", &base]).ok();
    let _ = user.build(&build);
    assert_eq!(
        user.output_of("gantry.local/team/made:v1", &["cat", "/size"]),
        "3000000\n"
    );
    assert!(!user.output_of(&base, &["ls", "/"]).contains("noise"));
}

#[test]
fn base_image_missing_from_the_registry_is_reported() {
    let user = &User::start(1);
    start_registry(user);
    user.write("made/Dockerfile", &format!("FROM {REGISTRY}/nothing:v1\n"));
    user.assert_fails(&["build", "made"], &["nothing", "404"]);
}

#[test]
fn provenance_is_pushed() {
    let user = &User::start(1);
    let base = push_base(user);
    let image = format!("{REGISTRY}/proven:v1");
    let options = ["--push", "--provenance", "mode=max", "--metadata-file", "metadata"];
    let _ = user.build(&[&options[..], &["-t", &image, "made"]].concat());
    let metadata = fs::read_to_string(user.path("metadata")).expect("it is written");
    let metadata: serde_json::Value = serde_json::from_str(&metadata).expect("JSON");
    let get = |path: &str| {
        let accept = "Accept: application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json";
        let address = format!("http://{REGISTRY}/v2/proven/{path}");
        let result = user.cluster.lab.exec(NODE, &["curl", "-sfL", "-H", accept, &address]);
        serde_json::from_str::<serde_json::Value>(&result.ok()).expect("JSON")
    };
    let digest = |value: &serde_json::Value| value["digest"].as_str().expect("a digest").to_string();
    let pushed = metadata["containerimage.digest"].as_str().expect("a digest");
    let index = get(&format!("manifests/{pushed}"));
    let output = &index["manifests"][1];
    assert_eq!(
        output["annotations"]["vnd.docker.reference.type"], "attestation-manifest",
        "{index}"
    );
    let attestation = get(&format!("manifests/{}", digest(output)));
    let statement = get(&format!("blobs/{}", digest(&attestation["layers"][0]))).to_string();
    let material = format!("pkg:docker/{}", base.replace(":v1", "@v1"));
    assert!(statement.contains(&material), "{material}: {statement}");
    let _ = user.gantry(&["image", "rm", &image]).ok();
    assert_eq!(
        user.output_of(&image, &["cat", "/size"]),
        "3000000\n",
        "the image is pulled again"
    );
}

fn steps_dockerfile(word: &str) -> String {
    format!("FROM busybox:v1\nRUN echo {word} > /base\nCOPY --link late /late\nRUN cat /late > /copy\n")
}

/// Creates the build context `steps` and returns the arguments that build it.
fn write_steps(user: &User) -> [&'static str; 3] {
    user.write("steps/Dockerfile", &steps_dockerfile("one"));
    user.write("steps/late", "1");
    ["-t", "steps:v1", "steps"]
}

#[test]
fn cached_steps_are_reused() {
    let user = &User::start(1);
    let build = write_steps(user);
    assert_eq!(executed_steps(&user.build(&build)).len(), 3);
    assert_eq!(executed_steps(&user.build(&build)), [""; 0]);
    assert_eq!(
        executed_steps(&user.build(&[&["--no-cache"], &build[..]].concat())).len(),
        3
    );
    user.write("steps/late", "2");
    assert_eq!(
        executed_steps(&user.build(&build)),
        ["COPY --link late /late", "RUN cat /late > /copy"]
    );
    user.write("steps/Dockerfile", &steps_dockerfile("two"));
    let shown = user.build(&build);
    assert_eq!(
        executed_steps(&shown),
        ["RUN echo two > /base", "RUN cat /late > /copy"],
        "{shown}"
    );
}

#[test]
fn another_node_imports_the_cache_from_a_directory() {
    let user = &User::start(2);
    let build = write_steps(user);
    let _ = user.build(&build);
    let _ = user.build(&[&["--cache-to", "type=local,dest=cache,mode=max"], &build[..]].concat());
    let elsewhere = ["--node", OTHER, "--cache-from", "type=local,src=cache"];
    let shown = user.build(&[&elsewhere[..], &build].concat());
    assert_eq!(executed_steps(&shown), [""; 0], "{shown}");
}

#[test]
fn missing_cache_directory_is_a_warning() {
    let user = &User::start(1);
    write_steps(user);
    let shown = user.build(&["--cache-from", "type=local,src=nothing", "steps"]);
    assert!(shown.contains("failed to import cache from nothing"), "{shown}");
}

#[test]
fn cache_export_does_not_overwrite_an_image_layout() {
    let user = &User::start(1);
    write_steps(user);
    write_layout(user);
    user.assert_fails(
        &["build", "--cache-to", "type=local,dest=layout", "steps"],
        &["layout", "not a build cache", "--cache-to"],
    );
}

#[test]
fn dockerfile_errors_name_the_line_and_the_cause() {
    let user = &User::start(1);
    let check = |dockerfile: &str, words: &[&str]| {
        user.write("wrong/Dockerfile", dockerfile);
        user.assert_fails(&["build", "wrong"], words);
    };
    check("FROM busybox:v1\nRUNN true\n", &["Dockerfile:2", "RUNN", "RUN"]);
    check(
        "FROM busybox:v1\nCOPY --from=nowhere /a /b\n",
        &["Dockerfile:2", "nowhere"],
    );
    check(
        "FROM busybox:v1\nCOPY missing /b\n",
        &["Dockerfile:2", "missing", "not found"],
    );
    check(
        "FROM busybox:v1\nRUN echo before && exit 7\n",
        &["Dockerfile:2", "before", "exit code: 7"],
    );
    check(
        "FROM busybox:v1 AS one\nFROM no-such-image:v7\n",
        &["Dockerfile:2", "no-such-image:v7"],
    );
}

#[test]
fn unknown_target_or_context_is_reported() {
    let user = &User::start(1);
    user.write("wrong/Dockerfile", "FROM busybox:v1 AS one\nFROM no-such-image:v7\n");
    user.assert_fails(&["build", "--target", "three", "wrong"], &["three", "one"]);
    user.assert_fails(&["build", "nowhere"], &["nowhere"]);
}

#[test]
fn check_reports_the_same_rules_as_docker() {
    let user = &User::start(1);
    // Rule names match those of `docker build --check`.
    user.write(
        "wrong/Dockerfile",
        "from busybox:v1 AS One\nWORKDIR relative\nCMD sleep 1\nCMD sleep 2\n",
    );
    let found = user.gantry(&["build", "--check", "wrong"]);
    for rule in [
        "ConsistentInstructionCasing",
        "WorkdirRelativePath",
        "JSONArgsRecommended",
        "MultipleInstructionsDisallowed",
        "StageNameCasing",
    ] {
        assert!(found.out.contains(rule), "{rule}: {}", found.out);
    }
    assert_eq!(found.code, 1, "{found:?}");
}

#[test]
fn apply_builds_images() {
    let user = &User::start(2);
    user.write("shop/base/Dockerfile", "FROM busybox:v1\nRUN echo base > /www/base\n");
    user.write(
        "shop/web/Web.Dockerfile",
        "FROM parent AS early\nARG WORD\nRUN echo $WORD > /www/word\nFROM early\nRUN exit 1\n",
    );
    let manifest = user.write(
        "shop/compose.yaml",
        "name: shop\nservices:\n  \
           base: {build: {context: base, cache_to: ['type=local,dest=cache']}, command: sleep 10000, stop_grace_period: 0s}\n  \
           web:\n    \
             build: {context: web, dockerfile: Web.Dockerfile, target: early, args: {WORD: built}, \
                     additional_contexts: {parent: 'service:base'}, labels: {made: here}, tags: ['shop/web:also']}\n    \
             command: sleep 10000\n    stop_grace_period: 0s\n    deploy: {replicas: 2, placement: {max_replicas_per_node: 1}}\n",
    );
    let planned = user.gantry(&["plan", "-f", &manifest]).ok();
    assert!(planned.contains("build shop-web"), "{planned}");
    let _ = user.gantry(&["apply", "-f", &manifest, "--wait"]).ok();
    for replica in user.cluster.until_ready("web", 2) {
        let name = format!("web.{}", replica["slot"]["index"]);
        let output = user.gantry(&["exec", "-n", "shop", &name, "cat", "/www/base", "/www/word"]);
        assert_eq!(output.out, "base\nbuilt\n", "{output:?}");
    }
    assert_eq!(user.output_of("shop/web:also", &["cat", "/www/word"]), "built\n");
    assert!(
        user.path("shop/cache/index.json").exists(),
        "paths are relative to the manifest"
    );
    // Images that the cluster already has are not rebuilt.
    let again = user.gantry(&["plan", "-f", &manifest]).ok();
    assert!(!again.contains("build shop"), "{again}");
    let _ = user.gantry(&["delete", "-f", &manifest, "--wait"]).ok();
}

#[test]
fn a_build_on_a_node_that_the_server_chooses_sets_the_cluster_tag() {
    let user = &User::start(2);
    user.write("remote/Dockerfile", "FROM busybox:v1\nCOPY Dockerfile /\n");
    let context = text(&user.path("remote"));
    // The first host runs no agent.
    let build = || user.cluster.gantry(&["build", "-q", "-t", "remote:v1", &context]).ok();
    let first = build();
    for _ in 0..2 {
        assert_eq!(build(), first, "every build uses the same cache");
    }
    let images = user.cluster.gantry(&["image", "ls"]).ok();
    assert!(images.contains("remote:v1"), "{images}");
}

#[test]
fn a_deployment_reports_all_mistakes_first_and_hides_a_build_that_succeeds() {
    let user = &User::start(1);
    let services = "
name: shop
services:
  web: {build: ., command: sleep 10000, stop_grace_period: 0s, secrets: [key, token]}
  worker: {build: worker, command: sleep 10000, stop_grace_period: 0s}
secrets: {key: {external: true}, token: {external: true}}
";
    let manifest = user.write("app/compose.yaml", services);
    let compose = |arguments: &[&str]| user.gantry(&[&["compose", "-f", &manifest], arguments].concat());
    user.write("app/Dockerfile", "FROM busybox:v1\nRUN seq 1000 1100\n");
    user.write("app/worker/Dockerfile", "FROM busybox:v1\nRNU true\n");
    let refused = compose(&["up", "--wait"]).fails_with(1);
    for mistake in ["RNU", "secret shop/key", "secret shop/token"] {
        assert!(refused.contains(mistake), "{refused}");
    }
    assert!(!refused.contains("building"), "{refused}");

    for secret in ["key", "token"] {
        let _ = user.gantry(&["secret", "create", "-n", "shop", secret, &manifest]).ok();
    }
    user.write("app/worker/Dockerfile", "FROM busybox:v1\nRUN expr 6000 + 66; false\n");
    let failed = compose(&["up", "--wait"]).fails_with(1);
    assert!(failed.contains("6066") && !failed.contains("1042"), "{failed}");

    user.write("app/worker/Dockerfile", "FROM busybox:v1\n");
    let deployed = compose(&["up", "--wait"]);
    let last = deployed.err.lines().last().unwrap_or_default();
    assert!(
        last.starts_with("took ") && !deployed.err.contains("DONE"),
        "{deployed:?}"
    );
    let detailed = compose(&["--progress", "plain", "up", "--build", "-d"]);
    assert!(detailed.err.contains("CACHED"), "{detailed:?}");

    let explained = user.gantry(&["explain", "shop"]).ok();
    assert!(
        explained.starts_with("project shop: ") && explained.contains("  - worker: 1 of 1 ready"),
        "{explained}"
    );
}

#[test]
fn a_project_keeps_its_build_when_another_moves_their_tag() {
    let user = &User::start(1);
    user.write("app/Dockerfile", "FROM busybox:v1\nCOPY version /\n");
    let services = "services:\n  web: {build: ., image: acme/app, command: sleep 10000, stop_grace_period: 0s}\n";
    let manifest = user.write("app/compose.yaml", services);
    let compose = |project: &str, arguments: &[&str]| {
        let output = user.gantry(&[&["compose", "-f", &manifest, "-p", project], arguments].concat());
        assert_eq!(output.code, 0, "{output:?}");
        output.err
    };
    let version_of = |service: &str| user.gantry(&["exec", "-n", "prod", service, "cat", "/version"]).ok();
    user.write("app/version", "released");
    compose("prod", &["up", "--wait"]);
    user.write("app/version", "untested");
    compose("stage", &["build"]);

    let migration = "  worker: {image: acme/app, command: sleep 10000, stop_grace_period: 0s}\n";
    user.write("app/compose.yaml", &format!("{services}{migration}"));
    let printed = compose("prod", &["up", "--wait"]);
    assert!(printed.contains("project stage has moved that tag"), "{printed}");
    assert_eq!([version_of("web"), version_of("worker")], ["released", "released"]);

    let printed = compose("new", &["up", "--dry-run"]);
    assert!(
        printed.contains("gets the build of acme/app from project stage"),
        "{printed}"
    );

    compose("prod", &["up", "--wait", "--no-build"]);
    assert_eq!(version_of("web"), "untested");
    user.write("app/version", "next");
    compose("prod", &["build"]);
    compose("prod", &["up", "--wait"]);
    assert_eq!(version_of("web"), "next");

    // A user who moves the tag to another project's image promotes it.
    user.write("app/version", "promoted");
    let candidate = user.write("app/candidate.yaml", &services.replace("acme/app", "acme/app:rc"));
    let _ = user.gantry(&["compose", "-f", &candidate, "-p", "stage", "build"]).ok();
    let _ = user.gantry(&["image", "tag", "acme/app:rc", "acme/app"]).ok();
    compose("prod", &["up", "--wait"]);
    assert_eq!(version_of("web"), "promoted");
}
