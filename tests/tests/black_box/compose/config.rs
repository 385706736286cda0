//! `gantry compose config`, which needs no cluster. The model itself is compared with Docker Compose in `gantry-compose`.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use gantry_tests::binary;
use serde_json::{Value, json};

const MANIFEST: &str = r#"
name: shop
services:
  app:
    image: app:${TAG:-1}
    command: run --home $$HOME
    environment: [MODE=0440, SWITCH=on, COUNT=1_000, "LINES=a\nb", PASSWORD]
    ports: ["${PORT:-8080}:80"]
    volumes: [./static:/static:ro]
    depends_on: [db]
  db: {image: db, volumes: [data:/data], networks: [back]}
  tool: {build: ., profiles: [debug]}
volumes: {data: {}, unused: {}}
networks: {back: {}}
"#;

/// Runs `gantry compose` without a context. Returns standard output, or standard error if it fails.
fn compose(dir: &Path, arguments: &str) -> Result<String, String> {
    let mut command = Command::new(binary());
    command.arg("compose").args(arguments.split(' ')).current_dir(dir);
    let output = command
        .env_clear()
        .env("PASSWORD", "a$b")
        .output()
        .expect("gantry runs");
    match output.status.success() {
        true => Ok(String::from_utf8(output.stdout).expect("UTF-8")),
        false => Err(String::from_utf8(output.stderr).expect("UTF-8")),
    }
}

#[test]
fn config_prints_the_project_and_loads_its_own_output() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("compose.yaml"), MANIFEST).unwrap();
    let run = |arguments: &str| compose(dir.path(), arguments).unwrap();
    for (arguments, expected) in [
        ("config -q", ""),
        ("config --services", "db\napp\n"),
        ("config --images", "db\napp:1\n"),
        ("config --images tool", "shop-tool\n"),
        ("config --volumes", "data\n"),
        ("config --networks", "back\ndefault\n"),
        ("config --networks db", "back\n"),
        ("config --profiles", "debug\n"),
    ] {
        assert_eq!(run(arguments), expected, "{arguments}");
    }
    assert!(run("config --environment").starts_with("COMPOSE_PROJECT_NAME=shop\nPASSWORD=a$b\n"));
    let json = |arguments: &str| serde_json::from_str::<Value>(&run(arguments)).unwrap();
    let variables = json("config --variables --format json");
    assert_eq!(
        variables.as_object().unwrap().keys().collect::<Vec<_>>(),
        ["PORT", "TAG"]
    );
    assert_eq!(variables["PORT"]["DefaultValue"], "8080");
    let raw = json("config --no-interpolate --format=json");
    assert_eq!(raw["services"]["app"]["ports"], json!(["${PORT:-8080}:80"]));

    let model = json("config --format json");
    let app = &model["services"]["app"];
    assert_eq!(app["command"], json!(["run", "--home", "$$HOME"]));
    assert_eq!(app["environment"]["PASSWORD"], "a$$b");
    assert_eq!(app["ports"][0]["published"], "8080");
    for options in ["--format yaml", "--format json", "--no-interpolate"] {
        assert_eq!(run(&format!("config {options} -o saved.yaml")), "");
        assert_eq!(json("-f saved.yaml config --format json"), model, "{options}");
    }
    let saved = std::fs::metadata(dir.path().join("saved.yaml")).unwrap();
    assert_eq!(saved.permissions().mode() & 0o777, 0o600);

    for (arguments, expected) in [
        ("config missing", "no such service"),
        ("config --hash app", "gantry plan"),
    ] {
        let error = compose(dir.path(), arguments).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}
