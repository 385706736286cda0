//! YAML, merge and variable rules. Each manifest must load like a plain one that Docker Compose treats the same,
//! except where a warning names the difference.

use gantry_compose::{LoadResult, MemoryFiles, Source, load};

use super::common;

const SERVICE: &str = "services:\n  a:\n    image: i\n";

fn loaded(text: &str, files: &[(&str, &str)]) -> LoadResult {
    let files = files
        .iter()
        .map(|(name, text)| (format!("{}/{name}", common::BASE_DIR).into(), text.as_bytes().to_vec()));
    let source = Source {
        name: "compose.yaml".to_string(),
        text: text.to_string(),
    };
    let mut result = load(&[source], &common::options(), &MemoryFiles(files.collect()));
    // The manifests that are compared differ in where their values come from.
    for application in result.application.as_mut_slice() {
        for spec in application.services.values_mut() {
            spec.confidential = Vec::new().into();
        }
    }
    result
}

/// Checks that two manifests yield the same application, and that only the first has the warning.
#[track_caller]
fn check(text: &str, files: &[(&str, &str)], plain: &str, warning: Option<&str>) {
    let found = loaded(text, files);
    let expected = loaded(plain, files);
    assert!(expected.application.is_some(), "{plain}: {:?}", expected.diagnostics);
    let is_expected = |message: &&str| expected.diagnostics.iter().any(|other| other.message == *message);
    let messages = found.diagnostics.iter().map(|found| found.message.as_str());
    let messages: Vec<&str> = messages.filter(|message| !is_expected(message)).collect();
    let fits = match warning {
        Some(warning) => matches!(messages[..], [message] if message.contains(warning)),
        None => messages.is_empty(),
    };
    assert!(fits, "{text}: {messages:?}");
    assert_eq!(found.application, expected.application, "{text}");
    assert_eq!(found.images, expected.images, "{text}");
}

fn service(fields: &str) -> String {
    let others = "  b: {image: i, healthcheck: {test: t}}\n  c: {image: i}\n";
    format!("services:\n{others}  a:\n    image: i\n    {fields}\n")
}

fn overridden(base: &str, over: &str) -> String {
    format!("{}---\nservices: {{a: {{{over}}}}}\n", service(base))
}

#[test]
fn yaml_is_read_as_by_go_yaml() {
    for (fields, plain) in [
        ("command: [\n      a\n    ]", "command: [a]"),
        ("command: [a,\nb\n]", "command: [a, b]"),
        ("command: [\n\ta,\n\tb\n    ]", "command: [a, b]"),
        ("command: [tar, -, -]", "command: [tar, '-', '-']"),
        ("command: [a,#c\n b]#c", "command: [a, b]"),
        (
            "command: [http://a?b=c, a:b, :a]",
            "command: ['http://a?b=c', 'a:b', ':a']",
        ),
        ("command: \"a\nb\"#c", "command: a b"),
        ("command: 'a\n    b\n    '", "command: a b"),
        ("user: \"a\\'b\\\\'\"", "user: a'b\\'"),
        ("command:\n    >\n      a", "command: a"),
        ("user: &k A\n    labels:\n      *k: b", "user: A\n    labels: [A=b]"),
        ("ports:\n    - {target: 1,\n\tpublished: 2,\n\t}", "ports: ['2:1']"),
        ("build: ~/src", "build: /home/ann/src"),
        ("command: |#c\n      a", "command: a"),
        ("command: &a.b a\n    user: *a.b", "command: a\n    user: a"),
        ("user:\ta\t# c\n# d\n\t# e", "user: a"),
        ("environment: {\n    A: b,\n    C:\n    }", "environment: [A=b, C]"),
        ("environment: {A:1, B:, \"C\":1}", "environment: ['A:1', B, C=1]"),
        (
            "environment: {A: True, B: yes, C: 22:22, D: 1.5}",
            "environment: [A=true, B=yes, 'C=22:22', D=1.5]",
        ),
        (
            "environment: {A: !!binary aGk=, B: !!str 010, C: !override 010}",
            "environment: [A=hi, B=010, C=010]",
        ),
        (
            "environment: {A: '${U:-010}', B: !!null '', C: !!str }",
            "environment: [A=010, B, C=]",
        ),
        (
            "deploy: {replicas: 0x10}\n    mem_limit: 1e9",
            "deploy: {replicas: 16}\n    mem_limit: 1000000000",
        ),
        ("cap_add: [!reset NET_ADMIN, NET_RAW]", "cap_add: [NET_RAW]"),
    ] {
        check(&service(fields), &[], &service(plain), None);
    }
    for text in [
        format!("\u{feff}{SERVICE}"),
        format!("%YAML 1.1\n---\n{SERVICE}...\n"),
        format!("{SERVICE}---\n# empty\n"),
        SERVICE.replace('\n', "\r\n"),
        SERVICE.replace('\n', "\r"),
        format!("name: Shop!\n{SERVICE}---\nname: ''"),
        "x-a: &a i\n---\nservices: {a: {image: *a}}".to_string(),
    ] {
        check(&text, &[], SERVICE, None);
    }
    let unterminated = format!("{SERVICE}    user: |\n      a");
    check(&unterminated, &[], &format!("{SERVICE}    user: a"), None);
}

#[test]
fn unquoted_numbers_lose_their_spelling_with_a_warning() {
    for (written, value) in [
        ("0777", "511"),
        ("08", "8"),
        ("0b11", "3"),
        ("1_000", "1000"),
        ("+1", "1"),
        ("1.10", "1.1"),
        (".5", "0.5"),
        ("1e3", "1000"),
        ("1000000.0", "1e+06"),
        ("0.00001", "1e-05"),
        ("12345678901234567890123", "1.2345678901234568e+22"),
    ] {
        let [text, plain] = [format!("labels: {{a: {written}}}"), format!("labels: [a={value}]")];
        check(&service(&text), &[], &service(&plain), Some("its spelling is lost"));
    }
}

#[test]
fn each_key_has_its_merge_rule() {
    for (base, over, plain) in [
        ("environment: [A=1, B=2]", "environment: {A: }", "environment: [A, B=2]"),
        ("labels: {a: 1, b: 2}", "labels: [a]", "labels: {a: '', b: 2}"),
        ("labels: {b.c: 1, d: 1}", "labels: {b.c: !reset }", "labels: {d: 1}"),
        ("command: a\n    user: u", "command: , user: ", "user: u"),
        ("ports: [80]", "ports: !override [81]", "ports: [81]"),
        (
            "ports: ['80:80', 90, '0.0.0.0:70:70']",
            "ports: [{target: 80, published: 80}, 90/tcp, '70:70']",
            "ports: ['80:80', 90, '70:70']",
        ),
        (
            "ports: ['81-82:81-82']",
            "ports: ['82:82']",
            "ports: ['81:81', '82:82']",
        ),
        (
            "volumes: [/a:/x, /a:/y/]",
            "volumes: [/b:/x/, {type: tmpfs, target: /y}]",
            "volumes: [/b:/x, {type: tmpfs, target: /y}]",
        ),
        ("tmpfs: /a:size=1m", "tmpfs: [/a:size=2m]", "tmpfs: /a:size=2m"),
        (
            "extra_hosts: ['a:1.1.1.1']",
            "extra_hosts: {a: [1.1.1.1, 2.2.2.2]}",
            "extra_hosts: [a=1.1.1.1, a=2.2.2.2]",
        ),
        (
            "extra_hosts: {a: 1.1.1.1}",
            "extra_hosts: {a: !override 2.2.2.2}",
            "extra_hosts: [a=2.2.2.2]",
        ),
        (
            "ulimits: {nofile: {soft: 1, hard: 3}}",
            "ulimits: {nofile: {soft: 2}}",
            "ulimits: {nofile: {soft: 2, hard: 3}}",
        ),
        (
            "logging: {driver: journald}",
            "logging: {options: {tag: t}}",
            "logging: {driver: journald, options: {tag: t}}",
        ),
        (
            "logging: {driver: journald, options: {tag: t}}",
            "logging: {driver: local}",
            "logging: {driver: local}",
        ),
        (
            "post_start: [{command: a}]",
            "post_start: [{command: a}, {command: b}]",
            "post_start: [{command: a}, {command: b}]",
        ),
        (
            "build: {context: a, target: t}",
            "build: b",
            "build: {context: b, target: t}",
        ),
        ("depends_on: [b, c]", "depends_on: {b: !reset }", "depends_on: [c]"),
    ] {
        check(&overridden(base, over), &[], &service(plain), None);
    }
}

#[test]
fn accidents_of_compose_are_not_copied() {
    let healthy = "depends_on: {b: {condition: service_healthy}, c: {condition: service_started}}";
    for (text, plain, warning) in [
        (
            service("labels: {a: 2001-01-01}"),
            "labels: [a=2001-01-01]",
            "unquoted date",
        ),
        (service("user: ${TAG:-{{a}}}"), "user: '1.2'", "matching brace"),
        (
            service("<<: {user: a}\n    user: !reset"),
            "",
            "keeps the value from '<<'",
        ),
        (
            overridden("environment: [A=1, B=2]", "environment: {A: !reset }"),
            "environment: [B=2]",
            "set in a list",
        ),
        (
            overridden(healthy, "depends_on: [b, c]"),
            healthy,
            "keeps its earlier settings",
        ),
    ] {
        check(&text, &[], &service(plain), Some(warning));
    }
    let files = [("b.yaml", "services: {b: {image: i}}")];
    check(
        &format!("include: [b.yaml]\n{SERVICE}  b: !reset"),
        &files,
        SERVICE,
        Some("ignores this tag"),
    );
}

#[test]
fn extends_is_resolved_within_each_document() {
    for (text, plain) in [
        (
            "services: {a: {image: i, user: one}, b: {extends: a}}\n---\nservices: {a: {user: two}}",
            "services: {a: {image: i, user: two}, b: {image: i, user: one}}",
        ),
        (
            "services: {a: {image: i}, p: {image: i, profiles: [off]}, b: {extends: p}}",
            "services: {a: {image: i}, p: {image: i, profiles: [off]}, b: {image: i, profiles: [off]}}",
        ),
        (
            "services: {c: {image: i, user: u, dns: 1.1.1.1}}\n---\n\
             services: {b: {image: i, user: !reset , dns: !override [2.2.2.2]}, c: {extends: b}}",
            "services: {b: {image: i, dns: 2.2.2.2}, c: {image: i, user: u, dns: [1.1.1.1, 2.2.2.2]}}",
        ),
    ] {
        check(text, &[], plain, None);
    }
    let files = [("d/x.yaml", "services: {s: {build: {target: t}, volumes: [./a:/a]}}")];
    let plain = "services: {a: {build: {context: ., target: t}, volumes: [./d/a:/a]}}";
    check(
        "services: {a: {extends: {file: d/x.yaml, service: s}}}",
        &files,
        plain,
        None,
    );
}

#[test]
fn a_project_overrides_what_it_includes() {
    let files = [
        (
            "d/x.yaml",
            "services: {a: {image: x, user: x, dns: [1.1.1.1], environment: [A], secrets: [s]}}\nsecrets: {s: {environment: A}}",
        ),
        ("d/.env", "A=inner"),
        ("y.yaml", "services: {a: {image: y, working_dir: /y}}"),
    ];
    let text = "include: [d/x.yaml, y.yaml]\nservices: {a: {user: !reset , dns: !override [2.2.2.2]}}";
    let plain = "services: {a: {image: x, working_dir: /y, dns: 2.2.2.2, environment: [A=inner], secrets: [s]}}\n\
                 secrets: {s: {content: inner}}";
    check(text, &files, plain, None);
}

#[test]
fn env_files_refer_to_earlier_files_and_to_the_service() {
    let files = [
        ("a.env", "A=1\nR=$E$TAG\nN=file\nUNSET\n"),
        ("b.env", "A=${A}2\nB=$A\nE=x\nF=$E\nR\n"),
        ("a.labels", "a=1\nb=${TAG:-none}"),
        ("b.labels", "c=$a"),
    ];
    let text = "env_file: [a.env, b.env]\n    environment: {E: e, N: }\n    label_file: [a.labels, b.labels]";
    let plain = "environment: [A=12, B=12, E=e, F=e, N, R=e1.2]\n    labels: [a=1, b=none, c=1]";
    check(&service(text), &files, &service(plain), None);
}

#[test]
fn repairs_of_the_syntax_are_limited() {
    let text = format!("x-a: [{}]\n{SERVICE}", "-,".repeat(9000));
    assert!(loaded(&text, &[]).has_errors());
}
