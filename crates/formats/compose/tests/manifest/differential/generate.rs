//! Generates projects from the grammar.

use super::grammar::Grammar;
use super::project::Project;

/// The documents that are merged, in order.
const LAYERS: [&str; 3] = ["compose.yaml", "compose.yaml#2", "compose.override.yaml"];

/// Adds the variables and entries that the grammar refers to by name.
fn with_fixtures(grammar: &mut Grammar) -> Project {
    let mut project = grammar.take();
    for (name, value) in [("WORD", "word"), ("EMPTY", ""), ("TWO", "2"), ("YES", "true")] {
        project.set(name, value);
    }
    project.write(".env", "FROM_DOTENV=dot\nWORD=hidden\nCOMPOSE_PROFILES=active\n");
    project.add(
        LAYERS[0],
        "services",
        "common: {image: common, healthcheck: {test: ok}}",
    );
    project.add(LAYERS[0], "networks", "shared:");
    project.add(LAYERS[0], "volumes", "store:");
    project.add(LAYERS[0], "secrets", "token: {environment: WORD}");
    project
}

/// Adds a service with the given lines and a form of each key. A service that `overrides` another may have merge tags.
fn add_service(grammar: &mut Grammar, manifest: &str, head: &str, keys: &[&str], overrides: bool) {
    let mut service = head.to_string();
    for key in keys {
        let value = match grammar.below(if overrides { 12 } else { 1 }) {
            1 => format!("!override <service.{key}>"),
            2 if *key != "image" => grammar.pick(&["!reset null", "!reset []", "!reset {}"]).to_string(),
            3 if manifest != LAYERS[2] && ["environment", "labels"].contains(key) => {
                "{A: !reset null, a: !reset null}".to_string()
            }
            // Compose cannot merge `all` with a list, or adds to it.
            _ if overrides && *key == "gpus" => "!override <service.gpus>".to_string(),
            _ => format!("<service.{key}>"),
        };
        // Compose reads a tagged null as a string.
        let entry = grammar.expand(&format!("\n  {key}: {value}"));
        service += &entry
            .replace("!override null", "!reset null")
            .replace("!override ~", "!reset ~");
    }
    grammar.project.add(manifest, "services", &service);
}

/// Generates a service that has `key`, defined in one place or merged from several. Such projects can be combined.
pub fn service(grammar: &mut Grammar, key: &'static str) -> Project {
    let all = grammar.keys("service");
    let mut keys = vec![key, grammar.pick(&all)];
    keys.dedup();
    let name = grammar.expand("web<id>");
    let image = if keys.contains(&"image") { "" } else { "\n  image: app" };
    let first = format!("{name}:{image}");
    let later = format!("{name}:");
    let base = format!("base-{first}");
    match grammar.below(8) {
        0..=2 => add_service(grammar, LAYERS[0], &first, &keys, false),
        3 | 4 => {
            add_service(grammar, LAYERS[0], &first, &keys, false);
            let from = 1 + grammar.below(2);
            for layer in &LAYERS[from..] {
                add_service(grammar, layer, &later, &keys, true);
            }
        }
        5 => {
            add_service(grammar, LAYERS[0], &base, &keys, false);
            let form = grammar.pick(&["NAME", "{service: NAME}", "{service: NAME, file: compose.yaml}"]);
            let head = format!("{later}\n  extends: {}", form.replace("NAME", &format!("base-{name}")));
            add_service(grammar, LAYERS[0], &head, &keys[..1], true);
        }
        6 => {
            grammar.directory = "lib/";
            add_service(grammar, "lib/base.yaml", &base, &keys, false);
            grammar.directory = "";
            let head = format!("{later}\n  extends: {{file: lib/base.yaml, service: base-{name}}}");
            add_service(grammar, LAYERS[0], &head, &keys[..1], true);
        }
        _ => {
            grammar.directory = "part/";
            add_service(grammar, "part/compose.yaml", &first, &keys, false);
            grammar.directory = "";
            grammar.project.write("part/.env", "FROM_DOTENV=part\nUNSET=part\n");
            grammar.project.add(LAYERS[0], "include", "- part/compose.yaml");
            if grammar.one_in(2) {
                let layer = grammar.pick(&[LAYERS[0], LAYERS[2]]);
                add_service(grammar, layer, &later, &keys[..1], true);
            }
        }
    }
    with_fixtures(grammar)
}

/// Generates a service with an empty, invalid or unsupported value.
pub fn doubtful(grammar: &mut Grammar) -> Project {
    let entry = grammar.expand("<doubtful>");
    let (key, value) = entry.split_once(": ").expect("a key and its value");
    let other = if key == "image" { "build: ." } else { "image: app" };
    let mut project = with_fixtures(grammar);
    let mut absent = project.clone();
    project.add(LAYERS[0], "services", &format!("web:\n  {other}\n  {entry}"));
    absent.add(LAYERS[0], "services", &format!("web:\n  {other}"));
    project.without_blank = grammar.is_form("blank", value).then(|| Box::new(absent));
    project
}

/// Generates manifests and env files in several places, and options and variables that select among them.
pub fn selection(grammar: &mut Grammar) -> Project {
    let mut project = Project::default();
    project.directory = Some(grammar.pick(&["shop", "shop", "My Shop.v2", "_9-a_b"]));
    let standard = [
        "compose.yaml",
        "compose.yml",
        "docker-compose.yaml",
        "docker-compose.yml",
    ];
    let overrides = standard.map(|name| name.replace(".y", ".override.y"));
    let optional = standard
        .into_iter()
        .chain(overrides.iter().map(String::as_str))
        .chain(["sub/compose.yaml"]);
    let mut manifests: Vec<_> = optional.filter(|_| grammar.one_in(3)).collect();
    manifests.extend([grammar.pick(&standard), "one.yaml", "sub/two.yaml"]);
    for manifest in manifests {
        let text = grammar.expand("<manifest>").replace("FILE", manifest);
        project.write(manifest, &text);
    }
    for (path, is_optional) in [
        (".env", true),
        ("sub/.env", true),
        ("a.env", false),
        ("b.env", false),
        ("part/.env", true),
    ] {
        if !is_optional || !grammar.one_in(3) {
            let text = grammar.expand("ORIGIN=FILE<nl><env-lines><nl><dotenv-setting><nl>");
            project.write(path, &text.replacen("FILE", path, 1));
        }
    }
    project.write("part/compose.yaml", &grammar.expand("<included>"));
    project.write("part/more.yaml", "services: {part: {user: more}}\n");
    for _ in 0..grammar.below(3) {
        let setting = grammar.expand("<setting>");
        for (name, value) in setting.split(' ').filter_map(|assignment| assignment.split_once('=')) {
            project.set(name, value);
        }
    }
    project.set("WORD", "word");
    project.set("EMPTY", "");
    let invocation = &mut project.invocation;
    for _ in 0..grammar.below(4) {
        let option = grammar.expand("<option>");
        match option.split_once(' ').expect("an option and its value") {
            ("cd", path) => invocation.working_dir = path.into(),
            ("--file", path) => invocation.files.push(path.into()),
            ("--env-file", path) => invocation.env_files.push(path.into()),
            ("--project-directory", path) => invocation.project_directory = Some(path.into()),
            ("--project-name", name) => invocation.project_name = Some(name.to_string()),
            ("--profile", name) => invocation.profiles.push(name.to_string()),
            (_, service) => invocation.services.push(service.to_string()),
        }
    }
    project
}
