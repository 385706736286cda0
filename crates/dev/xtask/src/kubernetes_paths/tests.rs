//! Plants typos in small sources, and checks them against the real schema.

use super::*;

const CODE: &str = "crates/kubernetes/translate/src/a.rs";
const RULES: &str = "crates/kubernetes/objects/src/validate/a.txt";

fn findings(files: &[(&str, &str)]) -> Vec<String> {
    let table = include_str!("../../../../kubernetes/objects/src/schema/table.txt");
    let mut sources = Vec::new();
    for (path, text) in files.iter().chain(&[(TABLE, table)]) {
        sources.push(Source {
            path: path.to_string(),
            text: text.to_string(),
        });
    }
    check(&sources)
}

fn in_function(code: &str) -> Vec<String> {
    findings(&[(CODE, &format!("fn restore(object: &Value, path: &str) {{\n{code}\n}}"))])
}

#[test]
fn a_typo_is_reported_with_its_line_and_the_nearest_path() {
    for (code, right, wrong, nearest) in [
        (
            r#"source.text("@")"#,
            "imagePullPolicy",
            "imagePulPolicy",
            "imagePullPolicy",
        ),
        (r#"pod.set("spec.@", node)"#, "nodeName", "nodename", "spec.nodeName"),
        (r#"pod.at("metadata").has("@")"#, "name", "names", "metadata.name"),
        (r#"pod["status"]["@"]"#, "phase", "phaes", "status.phase"),
        (
            r#"claim.has("resources.requests.@")"#,
            "storage",
            "storag",
            "resources.requests.storage",
        ),
        (
            r#"json!({"spec": {"ports": [{"@": 80}]}})"#,
            "port",
            "ports",
            "spec.ports[].port",
        ),
        (
            r#"const PATH: &str = "spec.@"; job.has(PATH)"#,
            "suspend",
            "suspended",
            "spec.suspend",
        ),
        (r#"rule.items("@")"#, "backendRefs", "backendsRefs", "backendRefs"),
        (r#"restore(pod, "@")"#, "status", "staus", "status"),
        (
            r#"for list in ["@", "initContainers"] {}"#,
            "containers",
            "contaners",
            "containers",
        ),
        (
            r#"warn("use spec.@ instead")"#,
            "ingressClassName",
            "ingressClasName",
            "spec.ingressClassName",
        ),
    ] {
        assert_eq!(in_function(&code.replace('@', right)), [""; 0]);
        let found = in_function(&code.replace('@', wrong));
        assert_eq!(found.len(), 1, "{code}: {found:?}");
        assert!(found[0].starts_with(&format!("{CODE}:2: ")), "{found:?}");
        assert!(
            found[0].contains(wrong) && found[0].contains(&format!("`{nearest}`")),
            "{found:?}"
        );
    }
}

#[test]
fn real_fields_that_are_used_wrongly_are_reported() {
    for (code, message) in [
        (r#"pod.text("metadata.nodeName")"#, "is not a field"),
        (r#"pod.text("spec.containers.image")"#, "is not a field"),
        (
            r#"set.text("spec.replicas")"#,
            "is read as String, but its type is int32",
        ),
        (r#"pod.strings("spec.containers")"#, "is read as StringList"),
        (r#"pod["spec.nodeName"]"#, "is used as one key"),
    ] {
        let found = in_function(code);
        assert!(found.len() == 1 && found[0].contains(message), "{code}: {found:?}");
    }
}

#[test]
fn other_strings_are_accepted() {
    for code in [
        r#"pod.at("metadata.labels")["anything"]"#,
        r#"data["ca.crt"]"#,
        r#"query.text("fieldManager")"#,
        r#"for verb in ["get", "list", "patch"] {}"#,
        r#"// pod.text("nodename")"#,
        r#"let quote = '"'; let group = "events.k8s.io";"#,
        "}\nmod tests {\npod.text(\"nodename\")",
    ] {
        assert_eq!(in_function(code), [""; 0], "{code}");
    }
}

#[test]
fn files_elsewhere_are_checked_if_they_import_the_accessors() {
    let code = "fn name() { pod.text(\"nodename\") }";
    assert_eq!(findings(&[("agent/src/a.rs", code)]).len(), 0);
    let importing = format!("use gantry_kube_objects::{{Json, Status}};\n{code}");
    assert_eq!(findings(&[("agent/src/a.rs", &importing)]).len(), 1);
}

#[test]
fn the_paths_and_sections_of_rule_tables_are_checked() {
    let table = "[Pod]\nspec.containers[]|initContainers[] Probed\n[Probed]\nports unique:name\nlivenessProbe Timed\n";
    let code = "fn check() { match name { \"Timed\" if a == \"Other\" => {} \"Service\" | \"Job\" => {} } }";
    let check_with = |right: &str, wrong: &str| {
        let code_path = RULES.replace(".txt", ".rs");
        findings(&[
            (RULES, &table.replace(right, wrong)),
            (&code_path, &code.replace(right, wrong)),
        ])
    };
    assert_eq!(check_with("", ""), [""; 0]);
    for (right, wrong, message) in [
        ("initContainers", "initContainer", "a.txt:2: `spec.initContainer[]`"),
        ("unique:name", "unique:nme", "a.txt:4: `nme`"),
        ("[Pod]", "[Pods]", "a.txt:1: the section `Pods` is not a kind"),
        ("[Probed]", "[Probe]", "a.txt:2: the section `Probed` is not defined"),
        ("Job", "Jbo", "a.rs:1: the section `Jbo` is not a kind"),
    ] {
        let found = check_with(right, wrong);
        assert!(found.iter().any(|finding| finding.contains(message)), "{found:?}");
    }
}
