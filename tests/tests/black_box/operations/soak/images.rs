//! The images of the soak test. Each has three layers: Debian, a server's packages, and the application's files.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use gantry_tests::{CommandOutput, postgres_rootfs};
use serde_json::json;

/// Compresses the layer `$1.tar`, and keeps its digest in `$1.sha256`.
const COMPRESS: &str = r#"sha256sum "$1.tar" >"$1.sha256"; gzip -1f "$1.tar""#;
/// Packs the layer `top.tar` of the web service, with 256 KiB that no other version has.
const PACK_SITE: &str = "echo served >root/www/index.html
head -c 262144 /dev/urandom >root/www/bundle
tar -C root -cf top.tar etc www";

/// A directory with the layers that all versions share.
pub struct Images {
    dir: PathBuf,
}

impl Images {
    /// Packs the shared layers in `dir`. `postgres` is the installation directory of the server.
    pub fn prepare(dir: PathBuf, postgres: &Path) -> Self {
        // The top layers take their users and the start script from its directory `root`.
        let _ = postgres_rootfs(&dir, postgres);
        let images = Self { dir };
        let package = format!("postgresql-{}", postgres.file_name().expect("a version").display());
        images.shell(include_str!("layers.sh"), &[&package]);
        for layer in ["base", "nginx", "postgres"] {
            images.shell(COMPRESS, &[layer]);
        }
        images
    }

    /// Returns the path of an archive of `postgres:v1`, which replaces the previous archive.
    pub fn database(&self) -> String {
        self.shell("tar -C root -cf top.tar etc data start-postgres", &[]);
        self.archive("postgres:v1", "postgres")
    }

    /// Returns the path of an archive of `web:vVERSION`, which replaces the previous archive.
    pub fn web(&self, version: u32) -> String {
        self.shell(PACK_SITE, &[]);
        self.archive(&format!("web:v{version}"), "nginx")
    }

    /// Writes an image in the format of `docker save`.
    fn archive(&self, reference: &str, server_layer: &str) -> String {
        self.shell(COMPRESS, &["top"]);
        let layers = ["base", server_layer, "top"];
        let diff_ids = layers.map(|layer| {
            let line = fs::read_to_string(self.dir.join(format!("{layer}.sha256"))).expect("the layer is packed");
            format!("sha256:{}", line.split(' ').next().expect("a digest"))
        });
        let files = layers.map(|layer| format!("{layer}.tar.gz"));
        let architecture = self.shell("dpkg --print-architecture", &[]);
        let config = json!({
            "architecture": architecture.trim(),
            "os": "linux",
            "config": { "Env": ["PATH=/usr/sbin:/usr/bin"] },
            "rootfs": { "type": "layers", "diff_ids": diff_ids },
        });
        let manifest = json!([{ "Config": "config.json", "RepoTags": [reference], "Layers": files }]);
        for (name, document) in [("config.json", config), ("manifest.json", manifest)] {
            fs::write(self.dir.join(name), document.to_string()).expect("the document can be written");
        }
        let members = files.each_ref().map(String::as_str);
        self.shell(r#"tar -cf image.tar manifest.json config.json "$@""#, &members);
        self.dir.join("image.tar").to_string_lossy().into_owned()
    }

    fn shell(&self, script: &str, arguments: &[&str]) -> String {
        let mut command = Command::new("sh");
        command
            .args(["-ec", script, "sh"])
            .args(arguments)
            .current_dir(&self.dir);
        CommandOutput::of(&command.output().expect("the shell can be run")).ok()
    }
}
