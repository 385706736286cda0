//! Builds realistic Dockerfiles with both Gantry and Docker Engine. The files and configuration must match, and each
//! engine must run the other's image.
//!
//! Both images are inspected only through Docker, so that Gantry does not verify its own output.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Read;
use std::path::Path;
use std::process::Stdio;

use gantry_tests::{Cluster, ClusterSpec, Debian, Docker, busybox_rootfs};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 1,
    lease_s: 30,
};

/// The node that builds.
const NODE: &str = "h2";

struct Case {
    /// The Dockerfile, with `base` as the base image.
    dockerfile: &'static str,
    files: &'static [(&'static str, &'static str)],
    /// Command to run in both images.
    command: &'static [&'static str],
    /// Expected output.
    expected_output: &'static str,
}

#[test]
fn common_instructions_match_docker() {
    assert_matches_on_busybox(&Case {
        dockerfile: "FROM base\n\
            ARG VERSION=1.0\n\
            ENV APP_HOME=/srv/app VERSION=$VERSION PATH=/srv/app/bin:/bin\n\
            LABEL org.example.version=\"$VERSION\" org.example.text=\"two words\"\n\
            RUN echo app:x:100: >> /etc/group && echo app:x:101:100::$APP_HOME:/bin/sh >> /etc/passwd\n\
            WORKDIR $APP_HOME\n\
            COPY --chown=app:app . .\n\
            COPY config/*.conf /etc/app/\n\
            ADD files.tar /unpacked/\n\
            RUN chmod +x bin/run && ln -s bin/run start && mkdir -p data/a/b && touch data/a/b/c && rm -rf config\n\
            RUN rm /etc/motd && mkdir /etc/new && mv /etc/issue /etc/new/ && chmod 4711 /etc/new/issue\n\
            VOLUME /srv/app/data\n\
            EXPOSE 8080 53/udp\n\
            USER app\n\
            STOPSIGNAL SIGINT\n\
            HEALTHCHECK --interval=10s --timeout=2s --retries=5 CMD bin/run --check\n\
            ENTRYPOINT [\"run\"]\n\
            CMD [\"--serve\", \"8080\"]\n",
        files: &[
            ("bin/run", "#!/bin/sh\necho run \"$@\" as $(id -un)\n"),
            ("config/a.conf", "a"),
            ("config/b.conf", "b"),
            ("README", "read"),
        ],
        command: &[],
        expected_output: "run --serve 8080 as app\n",
    });
}

#[test]
fn run_mounts_and_shells_match_docker() {
    assert_matches_on_busybox(&Case {
        // Create the directories first: this Docker's BuildKit leaves the mount points it creates in the layer.
        dockerfile: "FROM base\n\
            RUN mkdir -p /context /scratch /root/cache\n\
            RUN --mount=type=bind,target=/context --mount=type=tmpfs,target=/scratch --mount=type=cache,target=/root/cache \\\n\
            \x20   mkdir /etc/app && cp /context/file /etc/app/copied && echo x > /scratch/x && echo x > /root/cache/x\n\
            SHELL [\"/bin/sh\", \"-ec\"]\n\
            RUN test -e /etc/app/copied; test ! -e /scratch/x; test ! -e /context/file\n\
            CMD cat /etc/app/copied\n",
        files: &[("file", "in the context\n")],
        command: &[],
        expected_output: "in the context\n",
    });
}

#[test]
fn stages_and_scratch_match_docker() {
    assert_matches_on_busybox(&Case {
        dockerfile: "FROM base AS tools\n\
            RUN mkdir -p /out/bin /out/etc && cp -a /bin/busybox /out/bin/ && ln /out/bin/busybox /out/bin/same \\\n\
            \x20   && ln -s ../bin/busybox /out/etc/link && chmod 2750 /out/etc\n\
            FROM scratch\n\
            COPY --from=tools /out/ /\n\
            COPY --chmod=0600 file /etc/deep/er/\n\
            ENV EMPTY=\n\
            ONBUILD COPY . /app\n\
            ENTRYPOINT [\"/bin/busybox\"]\n",
        files: &[("file", "x")],
        command: &["echo", "scratch"],
        expected_output: "scratch\n",
    });
}

#[test]
#[ignore = "long: installs packages with both builders"]
fn apt_packages_match_docker() {
    assert_matches_on_debian(&Case {
        dockerfile: "FROM base\n\
            RUN apt-get update && apt-get install -y --no-install-recommends curl jq && rm -rf /var/lib/apt/lists/*\n\
            SHELL [\"/bin/bash\", \"-eo\", \"pipefail\", \"-c\"]\n\
            RUN echo '{\"a\":1}' | jq .a > /answer\n\
            CMD cat /answer\n",
        files: &[],
        command: &[],
        expected_output: "1\n",
    });
}

#[test]
#[ignore = "long: installs packages with both builders"]
fn python_application_matches_docker() {
    assert_matches_on_debian(&Case {
        dockerfile: "FROM base\n\
            ENV PYTHONUNBUFFERED=1\n\
            RUN apt-get update \\\n    && apt-get install -y --no-install-recommends python3 python3-flask \\\n    && rm -rf /var/lib/apt/lists/*\n\
            RUN useradd --create-home --uid 1000 app\n\
            WORKDIR /app\n\
            COPY requirements.txt ./\n\
            COPY --chown=app app ./app\n\
            USER app\n\
            EXPOSE 5000\n\
            CMD [\"python3\", \"-m\", \"app\"]\n",
        files: &[
            ("requirements.txt", "flask\n"),
            (
                "app/__main__.py",
                "import flask\napp = flask.Flask(__name__)\n@app.get('/')\ndef hello():\n    return 'hello'\nprint(app.test_client().get('/').text)\n",
            ),
        ],
        command: &[],
        expected_output: "hello\n",
    });
}

#[test]
#[ignore = "long: installs packages with both builders"]
fn multi_stage_node_application_matches_docker() {
    assert_matches_on_debian(&Case {
        dockerfile: "FROM base AS node\n\
            RUN apt-get update && apt-get install -y --no-install-recommends nodejs && rm -rf /var/lib/apt/lists/*\n\
            FROM node AS build\n\
            WORKDIR /src\n\
            COPY package.json index.js ./\n\
            RUN mkdir dist && node -e \"require('fs').writeFileSync('dist/bundle.js', require('fs').readFileSync('index.js'))\"\n\
            FROM node\n\
            ENV NODE_ENV=production\n\
            COPY --from=build /src/dist /app\n\
            COPY --from=build --chown=1000:1000 /src/package.json /app/\n\
            WORKDIR /app\n\
            USER 1000\n\
            ENTRYPOINT [\"node\"]\n\
            CMD [\"bundle.js\"]\n",
        files: &[
            ("package.json", "{\"name\":\"x\"}\n"),
            ("index.js", "console.log(process.env.NODE_ENV)\n"),
        ],
        command: &[],
        expected_output: "production\n",
    });
}

/// Files that contain timestamps or inode numbers with any builder. Only their contents may differ.
const VOLATILE: &[&str] = &[
    "var/log/",
    "var/cache/apt/",
    "var/cache/ldconfig/",
    "var/lib/apt/extended_states",
    "etc/shadow",
];

/// Builds a case on a BusyBox-only base image.
fn assert_matches_on_busybox(case: &Case) {
    let cluster = Cluster::start(SHAPE);
    assert_matches(&cluster, &busybox_rootfs(cluster.dir()), case);
}

/// Builds a case on a debootstrapped Debian, with its packages available.
fn assert_matches_on_debian(case: &Case) {
    let Some(debian) = Debian::get() else {
        return;
    };
    let cluster = Cluster::start(SHAPE);
    debian.serve(&cluster.lab);
    assert_matches(&cluster, &debian.root(), case);
}

fn assert_matches(cluster: &Cluster, root: &Path, case: &Case) {
    let Some(docker) = Docker::start(&cluster.lab, "h1", None) else {
        return;
    };
    let test = Test {
        cluster,
        docker: &docker,
    };
    let root = root.to_string_lossy();
    let _ = docker.run(&["import", &root, "base"]).ok();
    let _ = test.on_node(&["image", "import", &root, "base"]);
    let mismatches = test.differences(case);
    assert!(
        mismatches.is_empty(),
        "{} differences:\n{}",
        mismatches.len(),
        mismatches.join("\n")
    );
}

struct Test<'a> {
    cluster: &'a Cluster,
    docker: &'a Docker<'a>,
}

impl Test<'_> {
    fn on_node(&self, arguments: &[&str]) -> String {
        self.cluster.gantry_on(NODE, arguments).ok()
    }

    /// Builds a case with both engines and returns the differences.
    fn differences(&self, case: &Case) -> Vec<String> {
        let dir = self.context(case);
        let _ = self.on_node(&["build", "--progress", "plain", "-t", "ours", &dir]);
        let _ = self.docker.run(&["build", "--network=host", "-t", "theirs", &dir]).ok();
        self.exchange();
        let mut mismatches = Vec::new();
        let ours = self.files("ours");
        let theirs = self.files("theirs");
        let paths: BTreeSet<&String> = ours.keys().chain(theirs.keys()).collect();
        for path in paths {
            let ours = ours.get(path);
            let theirs = theirs.get(path);
            if ours != theirs {
                mismatches.push(format!("{path}: {ours:?} with Gantry, {theirs:?} with Docker"));
            }
        }
        let ours = self.config("ours");
        let theirs = self.config("theirs");
        if ours != theirs {
            mismatches.push(format!("configuration: {ours:#} with Gantry, {theirs:#} with Docker"));
        }
        let crossed = [
            (
                "Docker runs Gantry's image",
                self.docker
                    .run(&[&["run", "--rm", "--network=none", "ours"], case.command].concat()),
            ),
            (
                "Gantry runs Docker's image",
                self.cluster
                    .gantry_on(NODE, &[&["run", "--rm", "theirs"], case.command].concat()),
            ),
        ];
        for (what, output) in crossed {
            if output.out != case.expected_output {
                mismatches.push(format!("{what}: {output:?}"));
            }
        }
        mismatches
    }

    fn context(&self, case: &Case) -> String {
        let dir = self.cluster.dir().join("build-context");
        for (path, content) in case.files.iter().chain(&[("Dockerfile", case.dockerfile)]) {
            let path = dir.join(path);
            fs::create_dir_all(path.parent().expect("file has a parent")).expect("directory");
            fs::write(path, content).expect("a file");
        }
        let mut archive = tar::Builder::new(fs::File::create(dir.join("files.tar")).expect("a file"));
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o640);
        header.set_uid(1);
        header.set_gid(2);
        header.set_mtime(1_000_000_000);
        header.set_size(1);
        let added = archive.append_data(&mut header, "from/archive", &b"a"[..]);
        added.and_then(|()| archive.finish()).expect("an archive");
        dir.to_string_lossy().into_owned()
    }

    /// Loads each engine's image into the other.
    fn exchange(&self) {
        let archive = self.cluster.dir().join("exchanged.tar");
        let archive = archive.to_string_lossy();
        let _ = self.on_node(&["image", "save", "--to", &archive, "ours"]);
        let _ = self.docker.run(&["load", "-i", &archive]).ok();
        let _ = self.docker.run(&["save", "-o", &archive, "theirs"]).ok();
        let _ = self.on_node(&["image", "load", &archive]);
    }

    /// Describes every file in an image, as exported from a Docker container.
    fn files(&self, image: &str) -> BTreeMap<String, String> {
        let container = self.docker.run(&["create", image, "x"]).ok();
        let container = container.trim();
        let mut export = self.docker.command(&["export", container]);
        let mut export = export.stdout(Stdio::piped()).spawn().expect("docker can be run");
        let files = describe_members(export.stdout.take().expect("a pipe"));
        assert!(export.wait().expect("docker exits").success());
        let _ = self.docker.run(&["rm", container]).ok();
        files
    }

    fn config(&self, image: &str) -> Value {
        let text = self.docker.run(&["image", "inspect", image]).ok();
        let inspected: Value = serde_json::from_str(&text).expect("docker prints JSON");
        let mut config = inspected[0]["Config"].clone();
        let fields = config.as_object_mut().expect("the configuration is an object");
        // Windows-only and deprecated.
        fields.remove("ArgsEscaped");
        // An absent list and an empty one mean the same.
        fields.retain(|_, value| {
            let is_empty =
                value.as_array().is_some_and(Vec::is_empty) || value.as_object().is_some_and(|map| map.is_empty());
            !value.is_null() && !is_empty && *value != "" && *value != false
        });
        config
    }
}

/// Returns the type, mode, owner, link target, xattrs and content hash of every member. Timestamps are ignored.
fn describe_members(archive: impl Read) -> BTreeMap<String, String> {
    let mut files = BTreeMap::new();
    for member in tar::Archive::new(archive).entries().expect("a tar") {
        let mut member = member.expect("a member");
        let path = member.path().expect("a path").display().to_string();
        let attributes: Vec<String> = member
            .pax_extensions()
            .ok()
            .flatten()
            .into_iter()
            .flatten()
            .flatten()
            .filter(|field| field.key_bytes().starts_with(b"SCHILY.xattr."))
            .map(|field| format!("{} {:?}", field.key().unwrap_or_default(), field.value_bytes()))
            .collect();
        let target = member
            .link_name()
            .expect("a target")
            .map(|target| target.display().to_string());
        let header = member.header();
        let about = format!(
            "{:?} {:o} {}:{} {:?}:{:?} {}",
            header.entry_type(),
            header.mode().expect("a mode") & 0o7777,
            header.uid().expect("an owner"),
            header.gid().expect("a group"),
            header.device_major().ok().flatten(),
            header.device_minor().ok().flatten(),
            target.unwrap_or_default(),
        );
        let mut hasher = Sha256::new();
        let mut buffer = vec![0; 1 << 16];
        loop {
            match member.read(&mut buffer).expect("its content") {
                0 => break,
                count => hasher.update(&buffer[..count]),
            }
        }
        let content = if VOLATILE.iter().any(|part| path.starts_with(part)) {
            String::new()
        } else {
            format!("{:x}", base16ct::HexDisplay(&hasher.finalize()))
        };
        files.insert(path, format!("{about} {attributes:?} {content}"));
    }
    files
}
