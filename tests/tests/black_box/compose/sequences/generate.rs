//! The project that the sequences act on, its edits, and the generator of commands.
//!
//! The generator avoids the differences that `docs/reference/compose-commands.md` lists, each at a comment.

use std::collections::BTreeMap;

use gantry_tests::Random;
use serde_json::{Value, json};

/// The paths at which services mount named volumes.
pub const MOUNT_POINTS: [&str; 2] = ["/mnt/a", "/mnt/b"];

/// One version of the Compose file.
#[derive(Debug, Clone, Default)]
pub struct File {
    pub lacks_proxy: bool,
    /// Whether the volume of `db` is `pgdata` instead of `data`.
    pub is_renamed: bool,
    /// The value of a variable of each service.
    pub versions: BTreeMap<&'static str, usize>,
}

impl File {
    /// `proxy` depends on `web`, and `web` on `db` and `cache`. `debug` has a profile.
    pub fn text(&self, project: &str) -> String {
        let data = if self.is_renamed { "pgdata" } else { "data" };
        let mounted = format!("{data}:/mnt/a");
        let mut services = json!({
            "db": { "volumes": [mounted, "/anonymous"] },
            "cache": { "volumes": ["cache:/mnt/a"] },
            "web": { "volumes": ["uploads:/mnt/a", "shared:/mnt/b", "/anonymous"], "depends_on": ["db", "cache"] },
            "debug": { "volumes": ["traces:/mnt/a", "gold:/mnt/b"], "depends_on": ["cache"], "profiles": ["debug"] },
        });
        let mut volumes = json!({
            data: {}, "uploads": {}, "shared": {}, "traces": {}, "unused": {},
            "cache": { "name": format!("{project}-custom") },
            "gold": { "name": format!("{project}_gold"), "external": true },
        });
        if !self.lacks_proxy {
            services["proxy"] = json!({ "volumes": ["keys:/mnt/a", "shared:/mnt/b"], "depends_on": ["web"] });
            volumes["keys"] = json!({});
        }
        for (name, service) in services.as_object_mut().into_iter().flatten() {
            service["image"] = json!("busybox:v1");
            service["command"] = json!(["sleep", "9999"]);
            service["environment"] = json!({ "VERSION": self.versions.get(name.as_str()).unwrap_or(&0).to_string() });
            service["network_mode"] = json!("none");
            service["stop_grace_period"] = json!("0s");
        }
        Value::to_string(&json!({ "name": project, "services": services, "volumes": volumes }))
    }
}

/// A command, and the file at that time.
#[derive(Debug, Clone)]
pub struct Step {
    pub file: File,
    /// The arguments of `compose`. A first word `-p` selects the project by its name instead of by the file.
    pub line: String,
}

struct Generator {
    random: Random,
    file: File,
    /// Whether the container of `db` may differ from the file.
    is_db_stale: bool,
    /// Whether a container may have been created without its `depends_on`.
    has_skipped_dependencies: bool,
}

/// Returns the sequence of a seed.
pub fn sequence(seed: u64, length: usize) -> Vec<Step> {
    let mut generator = Generator {
        random: Random(seed),
        file: File::default(),
        is_db_stale: false,
        has_skipped_dependencies: false,
    };
    let mut step = |index: usize| {
        if index > 0 && generator.one_in(3) {
            generator.edit(index);
        }
        let words = match generator.random.below(10) {
            _ if index == 0 => generator.up(),
            0..=2 => generator.up(),
            3..=5 => generator.down(),
            6 => generator.ending("stop", &[], true),
            7 => generator.ending("rm -f", &["-s", "-v"], true),
            _ => generator.run(),
        };
        Step {
            file: generator.file.clone(),
            line: words.join(" "),
        }
    };
    (0..length).map(&mut step).collect()
}

impl Generator {
    fn one_in(&mut self, count: usize) -> bool {
        self.random.below(count) == 0
    }

    fn edit(&mut self, version: usize) {
        match self.random.pick(&["remove", "remove", "rename", "db", "cache", "web"]) {
            "remove" => self.file.lacks_proxy ^= true,
            "rename" => {
                self.file.is_renamed ^= true;
                self.is_db_stale = true;
            }
            service => {
                self.file.versions.insert(service, version);
                self.is_db_stale |= service == "db";
            }
        }
    }

    /// Returns up to two services, which the file need not have.
    fn services(&mut self) -> Vec<&'static str> {
        let count = self.random.pick(&[0, 0, 1, 1, 2]);
        self.random.shuffled(&["db", "cache", "web", "proxy", "debug"])[..count].to_vec()
    }

    fn options(&mut self, options: &[&'static str], one_in: usize) -> Vec<&'static str> {
        options.iter().copied().filter(|_| self.one_in(one_in)).collect()
    }

    fn up(&mut self) -> Vec<&'static str> {
        let services = self.services();
        let mut words = self.options(&["--profile debug"], 6);
        words.push("up -d");
        words.extend(self.options(&["--remove-orphans"], 3));
        let recreation = ["--force-recreate", "--always-recreate-deps", "--no-recreate", "-V"];
        if self.one_in(2) {
            words.push(self.random.pick(&recreation));
        }
        if services.is_empty() {
            let recreates = !words.contains(&"--no-recreate");
            // A slot keeps its anonymous volumes, of which `cache` has none.
            words.extend(self.one_in(5).then_some("--scale cache=2"));
            self.is_db_stale &= !recreates;
        } else if self.one_in(4) {
            words.push("--no-deps");
            self.has_skipped_dependencies = true;
        }
        [words, services].concat()
    }

    fn down(&mut self) -> Vec<&'static str> {
        // Compose reads the dependencies of a project without a file from its containers, as they were at their creation.
        self.ending("down", &["-v", "--remove-orphans"], !self.has_skipped_dependencies)
    }

    fn ending(&mut self, command: &'static str, options: &[&'static str], may_omit_file: bool) -> Vec<&'static str> {
        let services = self.services();
        let selection = match self.random.below(6) {
            0 if may_omit_file || services.is_empty() => vec!["-p"],
            1 => vec!["--profile debug"],
            _ => Vec::new(),
        };
        [selection, vec![command], self.options(options, 2), services].concat()
    }

    fn run(&mut self) -> Vec<&'static str> {
        let (mode, command) = self
            .random
            .pick(&[("-d", "sleep 9999"), ("-T", "true"), ("-T --rm", "true")]);
        let mut words = vec!["run", mode];
        words.extend(self.options(&["--remove-orphans"], 4));
        // When `run` recreates a dependency, Compose gives it new anonymous volumes.
        if self.is_db_stale || self.one_in(3) {
            words.push("--no-deps");
        }
        let service = self.random.pick(&["db", "cache", "web", "debug"]);
        [words, vec![service, command]].concat()
    }
}
