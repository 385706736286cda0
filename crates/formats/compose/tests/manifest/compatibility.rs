//! Unusual input that Docker Compose accepts: it either equals a usual spelling, or loads with a warning.

use gantry_compose::{MemoryFiles, Options, Severity, Source};
use gantry_model::spec::Application;

use super::common::{line, load_texts, options};

/// Loads service `a` with `fields`. Returns the application and its warnings, which must all have a position.
fn load(fields: &str) -> (Application, Vec<String>) {
    let text = format!(
        "services:\n  a: {{image: i, {fields}}}\n  b: {{image: i}}\nvolumes: {{v: , data: }}\nnetworks: {{n: }}\n"
    );
    let loaded = load_texts(&[&text]);
    let lines: Vec<String> = loaded.diagnostics.iter().map(line).collect();
    let mut diagnostics = loaded.diagnostics.iter();
    assert!(
        diagnostics.all(|found| found.severity == Severity::Warning && found.span.is_some()),
        "{fields}: {lines:?}"
    );
    (loaded.application.expect("there are no errors"), lines)
}

#[test]
fn problems_that_only_prevent_deployment_are_warnings_if_lenient() {
    const DECLARED: &str = "networks: {n: }\nvolumes: {nfs: {driver: x}, old: {external: true, name: ''}}\n\
        secrets: {unset: {environment: U}, lost: {file: a}}";
    let load = |fields: &str, lenient: bool| {
        let source = Source {
            name: "compose.yaml".to_string(),
            text: format!("services:\n  a: {{build: ., {fields}}}\n  b: {{image: i}}\n{DECLARED}\n"),
        };
        let options = Options { lenient, ..options() };
        gantry_compose::load(&[source], &options, &MemoryFiles::default())
    };
    for fields in [
        "image: 'i:'",
        "image: 'a b'",
        "secrets: [unset]",
        "secrets: [lost]",
        "volumes: ['nfs:/a']",
        "volumes: ['old:/a']",
        "volumes: [relative]",
        "volumes: [{type: image, source: '', target: /a}]",
        "tmpfs: ['/a:odd=1']",
        "ipc: 'container:'",
        "security_opt: ['seccomp:lost.json']",
        "security_opt: [x]",
        "userns_mode: keep-id",
        "volumes_from: ['b:rx']",
        "volumes: [{type: npipe, source: a, target: /a}]",
        "runtime: runsc",
        "dns: [ns.example], extra_hosts: ['a:']",
        "gpus: [{driver: amd}]",
        "logging: {options: {max-size: ''}}",
        "restart: sometimes",
        "deploy: {placement: {constraints: [a]}}",
        "network_mode: 'service:b', ports: [80]",
        "networks: {n: {ipv4_address: '.0.5'}}",
        "hostname: .a, working_dir: a, memswap_limit: 1g",
        "ports: ['80:80', '80:81']",
    ] {
        assert!(load(fields, false).application.is_none(), "{fields}");
        let loaded = load(fields, true);
        let lines: Vec<String> = loaded.diagnostics.iter().map(line).collect();
        assert!(
            loaded.application.is_some() && !loaded.is_deployable,
            "{fields}: {lines:?}"
        );
        let mut found = loaded.diagnostics.iter();
        assert!(
            found.any(|diagnostic| diagnostic.span.is_some() && diagnostic.message.starts_with("cannot be deployed: ")),
            "{fields}: {lines:?}"
        );
    }
    for fields in [
        "logging: {a: b}",
        "dns: [[a]]",
        "secrets: [other]",
        "secrets: [unset], scale: 4000000000",
    ] {
        assert!(load(fields, true).application.is_none(), "{fields}");
    }
    assert!(load("tty: true", true).is_deployable);
    let application = load("volumes: ['old:/a']", true).application.expect("it loads");
    assert_eq!(Vec::from_iter(application.external_volumes()), ["shop_old"]);
}

#[test]
fn other_spellings_mean_the_same() {
    for (unusual, usual) in [
        (
            "user: '', hostname: '', platform: '', working_dir: '', restart: '', network_mode: '', runtime: ''",
            "",
        ),
        (
            "dns: '', dns_search: [''], tmpfs: '', cap_add: [''], environment: [''], pid: '', mac_address: ''",
            "",
        ),
        (
            "mem_limit: -1, shm_size: 0, cpu_period: 0, blkio_config: {weight: 0}, runtime: runc",
            "",
        ),
        ("!!merge <<: {tty: true}", "tty: true"),
        ("mem_limit: 1.5e9", "mem_limit: 1500000000"),
        ("user: '1000:'", "user: '1000'"),
        ("platform: AMD64", "platform: linux/amd64"),
        ("stop_grace_period: 1d2h", "stop_grace_period: 26h"),
        ("cpus: 0.33333, pids_limit: 5.0", "cpus: 0.333, pids_limit: 5"),
        ("command: sh -c 'a';", "command: [sh, -c, a]"),
        ("ports: [':8080:80', '0:81', '82/']", "ports: ['8080:80', 81, 82]"),
        (
            "ports: ['0.0.0.0:80:80', '[::]:80:80', '80:80/tcp']",
            "ports: ['80:80']",
        ),
        (
            "ports: [{target: 53, published: 0, protocol: UDP, mode: ''}]",
            "ports: [53/udp]",
        ),
        ("volumes: ['data:/a/../b/:ro,rw']", "volumes: ['data:/b']"),
        ("volumes: [{type: volume, source: '', target: /b}]", "volumes: [/b]"),
        (
            "volumes: [{type: bind, source: /a, target: /b, bind: {}}]",
            "volumes: ['/a:/b']",
        ),
        ("devices: [{source: vendor.com/x=y}]", "devices: [vendor.com/x=y]"),
        (
            "extra_hosts: ['h=10.0.0.1,10.0.0.2']",
            "extra_hosts: {h: [10.0.0.1, 10.0.0.2]}",
        ),
        ("healthcheck: {test: [], retries: 2}", "healthcheck: {retries: 2}"),
        ("network_mode: host, networks: []", "network_mode: host"),
        ("network_mode: shop_n", "networks: [n]"),
        (
            "deploy: {restart_policy: {condition: always}}",
            "deploy: {restart_policy: {condition: any}}",
        ),
    ] {
        assert_eq!(load(unusual), (load(usual).0, Vec::new()), "{unusual}");
    }
}

#[test]
fn what_cannot_be_carried_out_produces_one_warning() {
    for (given, effective, warning) in [
        ("cgroup_parent: x", "", "'cgroup_parent' has no effect"),
        ("external_links: [x]", "", "'external_links' has no effect"),
        ("mac_address: x", "", "'mac_address' has no effect"),
        ("runtime: nvidia", "", "request GPUs"),
        ("security_opt: ['label:type:x']", "", "SELinux"),
        ("pull_policy: build", "", "no 'build' section"),
        ("storage_opt: {x: y}", "", "the option is unknown"),
        ("ports: [80/sctp]", "", "not published"),
        ("expose: ['80:80']", "", "not a TCP or UDP port"),
        ("environment: [=x]", "", "no name before '='"),
        (
            "networks: {n: {aliases: ['*.x']}}",
            "networks: [n]",
            "the alias has no effect",
        ),
        (
            "deploy: {rollback_config: {failure_action: rollback}}",
            "deploy: {rollback_config: {}}",
            "so it pauses",
        ),
        ("user: ':5'", "user: '0:5'", "runs as root"),
        (
            "network_mode: host, ports: [80]",
            "network_mode: host",
            "'ports' has no effect",
        ),
        (
            "networks: {n: {ipv4_address: 10.0.0.2}}",
            "networks: [n]",
            "not in a usable subnet",
        ),
        (
            "networks: {n: {ipv6_address: 'fd00::2'}}",
            "networks: [n]",
            "has no IPv6",
        ),
        (
            "volumes: ['data:/x:U']",
            "volumes: ['data:/x']",
            "option 'U' has no effect",
        ),
        (
            "volumes: ['v:/x']",
            "volumes: [{type: volume, source: v, target: /x}]",
            "Windows drive",
        ),
        (
            "command: get /?a&b",
            "command: [get, '/?a&b']",
            "Docker Compose drops them",
        ),
        (r#"command: "a \\\n b""#, "command: [a, b]", "joins two lines"),
        (
            "healthcheck: {test: [CMD-SHELL, a, b]}",
            "healthcheck: {test: [CMD, /bin/sh, -c, a, b]}",
            "runs only 'a'",
        ),
        (
            "deploy: {mode: global, replicas: 2}",
            "deploy: {mode: global}",
            "one replica per node",
        ),
        (
            "cpus: 1, deploy: {resources: {reservations: {cpus: 2}}}",
            "cpus: 1, deploy: {resources: {reservations: {cpus: 1}}}",
            "lowered to the limit",
        ),
    ] {
        let (application, warnings) = load(given);
        assert_eq!(application, load(effective).0, "{given}");
        assert!(
            matches!(&warnings[..], [only] if only.contains(warning)),
            "{given}: {warnings:?}"
        );
    }
}

#[test]
fn network_mode_may_name_an_external_network() {
    let (application, _) = load("network_mode: proxy");
    assert_eq!(application.services["a"].networks["proxy"].network, "proxy");
    assert!(application.networks["proxy"].external);
}

#[test]
fn services_that_share_a_network_may_form_chains_and_depend_on_others() {
    let loaded = load_texts(&["\
services:
  vpn: {image: i}
  a: {image: i, network_mode: 'service:vpn', depends_on: [db, proxy]}
  b: {image: i, network_mode: 'service:a', depends_on: [a]}
  db: {image: i}
  proxy: {image: i, depends_on: [vpn]}
  client: {image: i, depends_on: [b]}
"]);
    let application = loaded.application.expect("valid");
    let awaited = |name: &str| Vec::from_iter(application.services[name].depends_on.keys().map(|name| name.as_str()));
    assert_eq!(application.services["vpn"].template.containers.len(), 3);
    assert_eq!(
        [awaited("vpn"), awaited("proxy"), awaited("client")],
        [["db"], ["vpn"], ["vpn"]]
    );
    assert!(line(&loaded.diagnostics[1]).contains("'vpn' and 'proxy' would wait for each other"));
}

#[test]
fn physical_network_gets_no_virtual_ips() {
    let loaded = load_texts(&["\
services: {a: {image: i, networks: {lan: {ipv4_address: 192.168.1.2}}}}
networks: {lan: {driver: macvlan, ipam: {config: [{subnet: 192.168.1.0/24}]}}}
"]);
    let lines: Vec<String> = loaded.diagnostics.iter().map(line).collect();
    assert_eq!(lines.len(), 3, "{lines:?}");
    assert!(lines[0].ends_with("driver 'macvlan' is not supported"), "{lines:?}");
    for alternative in ["--floating-address", "network_mode: host", "publish its ports"] {
        assert!(lines[1].contains(alternative), "{lines:?}");
    }
    let application = loaded.application.expect("valid");
    assert_eq!(application.services["a"].networks["lan"].ipv4_address, None);
}

#[test]
fn provider_is_not_deployed_or_awaited() {
    let loaded = load_texts(&["services: {a: {image: i, depends_on: [db]}, db: {provider: {type: cloud}}}"]);
    assert_eq!(loaded.diagnostics.len(), 1);
    let application = loaded.application.expect("valid");
    assert_eq!(application.services.len(), 1);
    assert!(application.services["a"].depends_on.is_empty());
}

#[test]
fn only_a_mounted_volume_needs_a_supported_driver() {
    let has_errors = |mounts: &str| {
        let text = format!("services: {{a: {{image: i, volumes: [{mounts}]}}}}\nvolumes: {{data: {{driver: cloud}}}}");
        load_texts(&[&text]).has_errors()
    };
    assert!(!has_errors("") && has_errors("'data:/data'"));
}

#[test]
fn names_may_start_with_punctuation() {
    let loaded = load_texts(&["\
services: {_a: {image: i, secrets: [.env]}, b: {image: i, depends_on: [_a]}}
secrets: {.env: {environment: API_TOKEN}}
"]);
    let application = loaded.application.expect("valid");
    assert!(application.services["b"].depends_on.contains_key("x_a"));
    let secret = &application.services["x_a"].template.first().spec.secrets[0];
    assert_eq!(secret.target, "/run/secrets/.env");
    assert!(load_texts(&["services: {a: {image: i}}\nvolumes: {_v: , x_v: }"]).has_errors());
}
