//! Tests what the rules of common firewalls mean. `tests/suite/firewall.rs` tests the effect on packets.

use std::collections::BTreeMap;

use gantry_model::spec::Protocol;

use super::table::{Hook, ManagedPorts, Table};
use super::{Packet, PacketPath, Requirements, accepts, diagnosis, iptables, listing, mirror};

const CLIENT: &str = "192.0.2.1";
const BANNED: &str = "192.0.2.66";

/// The shape of ufw's rules, after `deny 8082/tcp`, `deny from BANNED`, `allow from 10.1.0.0/16 to any port 5432` and `limit 22/tcp`.
const UFW: &str = r#":INPUT DROP
:FORWARD DROP
:ufw-before-input -
:ufw-after-input -
:ufw-after-logging -
:ufw-not-local -
:ufw-skip-to-policy-input -
:ufw-track -
:ufw-user-input -
:ufw-user-forward -
:ufw-user-limit -
:ufw-user-limit-accept -
-A INPUT -j ufw-before-input
-A INPUT -j ufw-after-input
-A INPUT -j ufw-after-logging
-A INPUT -j ufw-track
-A FORWARD -j ufw-user-forward
-A FORWARD -j ufw-after-logging
-A FORWARD -j ufw-track
-A ufw-before-input -i lo -j ACCEPT
-A ufw-before-input -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A ufw-before-input -m conntrack --ctstate INVALID -j DROP
-A ufw-before-input -j ufw-not-local
-A ufw-before-input -d 224.0.0.251/32 -p tcp -m tcp --dport 5353 -j ACCEPT
-A ufw-before-input -j ufw-user-input
-A ufw-after-input -p tcp -m tcp --dport 445 -j ufw-skip-to-policy-input
-A ufw-after-logging -m limit --limit 3/min --limit-burst 10 -j LOG --log-prefix "[UFW BLOCK] "
-A ufw-not-local -m addrtype --dst-type LOCAL -j RETURN
-A ufw-not-local -j DROP
-A ufw-skip-to-policy-input -j DROP
-A ufw-user-input -p tcp -m tcp --dport 8082 -j DROP
-A ufw-user-input -s 192.0.2.66/32 -j DROP
-A ufw-user-input -s 10.1.0.0/16 -p tcp -m tcp --dport 5432 -m comment --comment "\'dapp_Postgres\'" -j ACCEPT
-A ufw-user-input -p tcp -m tcp --dport 22 -m recent --update --seconds 30 --hitcount 6 --name DEFAULT -j ufw-user-limit
-A ufw-user-input -p tcp -m tcp --dport 22 -j ufw-user-limit-accept
-A ufw-user-limit -j REJECT --reject-with icmp-port-unreachable
-A ufw-user-limit-accept -j ACCEPT"#;

fn filter_table(text: &str) -> Table {
    iptables::NFT_BACKENDS[0].parse(text, &BTreeMap::new())
}

/// Parses a table from its objects, each with its lines.
fn nftables(name: &str, objects: &[(&str, &[&str])]) -> Table {
    let mut text = format!("table {name} {{ # handle 1\n");
    for (header, lines) in objects {
        let handle = |line: &str| match header.starts_with("chain") && !line.starts_with("type ") {
            true => " # handle 7",
            false => "",
        };
        let body: Vec<String> = lines
            .iter()
            .map(|line| format!("\t\t{line}{}\n", handle(line)))
            .collect();
        text.push_str(&format!("\t{header} {{ # handle 2\n{}\t}}\n\n", body.concat()));
    }
    listing::parse(name, &(text + "}\n"))
}

fn input_chain(policy: &str, rules: &[&str]) -> Table {
    let hook = format!("type filter hook input priority filter; policy {policy};");
    let banned = [
        "type ipv4_addr",
        "elements = { 192.0.2.66 timeout 1h, 198.51.100.0/24,",
        "\t     203.0.113.1 }",
    ];
    nftables(
        "inet t",
        &[
            ("set banned", &banned),
            ("chain in", &[&[hook.as_str()][..], rules].concat()),
            ("chain no", &["reject"]),
            ("chain empty", &[]),
            ("chain wan", &["tcp dport 22 accept", "drop"]),
            ("chain filter", &["ip saddr 192.0.2.1 return", "drop"]),
        ],
    )
}

fn positions(table: &Table, hook: Hook) -> Vec<(&str, usize)> {
    let denies = table.default_denies(hook).into_iter();
    denies.map(|(chain, deny)| (chain, deny.position)).collect()
}

/// Returns the explanation for a blocked TCP packet, or an empty string.
fn blocked(table: &Table, path: PacketPath, source: &str, port: u16) -> String {
    let packet = Packet {
        path,
        source: source.parse().unwrap(),
        destination: "192.0.2.200".parse().unwrap(),
        port: Some((Protocol::Tcp, port)),
        input_link: Some("eth0".to_string()),
        output_link: None,
    };
    let rule = diagnosis::blocking_rule(std::slice::from_ref(table), &packet);
    rule.map(|rule| rule.to_string()).unwrap_or_default()
}

#[track_caller]
fn assert_published(table: &Table, cases: &[(&str, u16, &str)]) {
    for (source, port, expected) in cases {
        let found = blocked(table, PacketPath::Published, source, *port);
        assert!(
            found.contains(expected) && found.is_empty() == expected.is_empty(),
            "{source} to {port}: {found}"
        );
    }
}

fn requirements() -> Requirements {
    Requirements {
        ingress_ports: [80, 5432].into(),
        ..Requirements::of_pool("10.128.0.0/10".parse().unwrap())
    }
}

#[test]
fn default_denies_are_found() {
    for (policy, rules, expected) in [
        ("accept", &["tcp dport 23 drop", "jump empty"][..], None),
        ("drop", &["tcp dport 23 drop"], Some(("in", 1))),
        (
            "drop",
            &["tcp dport 23 drop", "counter", "reject with icmpx admin-prohibited"],
            Some(("in", 1)),
        ),
        (
            "accept",
            &["counter log prefix \"no way\" level info drop"],
            Some(("in", 0)),
        ),
        (
            "accept",
            &["log prefix \"drop\"", "limit rate over 5/second reject"],
            None,
        ),
        ("accept", &["iif \"lo\" accept", "jump no"], Some(("in", 1))),
        (
            "accept",
            &["meta l4proto tcp reject with tcp reset", "ct state new drop"],
            Some(("in", 0)),
        ),
        (
            "drop",
            &["meta l4proto udp drop", "ip saddr @banned drop"],
            Some(("in", 2)),
        ),
        ("drop", &["log", "ether saddr 02:00:00:00:00:01 drop"], Some(("in", 2))),
        ("accept", &["accept", "drop"], None),
        ("drop", &["goto empty"], Some(("empty", 0))),
        (
            "accept",
            &["iifname vmap { \"eth0\" : jump wan, \"lo\" : accept }"],
            Some(("wan", 1)),
        ),
        ("accept", &["iifname \"eth0\" drop"], None),
        ("accept", &["ip saddr 192.0.2.0/24 jump wan"], None),
        ("accept", &["jump filter"], None),
    ] {
        let table = input_chain(policy, rules);
        assert_eq!(positions(&table, Hook::Input), Vec::from_iter(expected), "{rules:?}");
    }
}

#[test]
fn nftables_denies_apply_to_published_ports() {
    let rules = [
        "ct state vmap { invalid : drop, established : accept }",
        "tcp flags != syn / fin,syn,rst,ack drop",
        "ip saddr @banned counter drop comment \"a # handle 3\"",
        "tcp dport { 8082, 9000-9100 } reject with tcp reset",
        "ip saddr != 192.0.2.1 tcp dport > 60000 drop",
        "meta mark 0x00000001 drop",
        "ip saddr 10.1.0.0/16 tcp dport 5432 ct state established,new limit rate 5/second burst 3 packets accept",
    ];
    assert_published(
        &input_chain("drop", &rules),
        &[
            (CLIENT, 8080, ""),
            (BANNED, 8080, "`ip saddr @banned counter drop"),
            ("203.0.113.1", 8080, "@banned"),
            (CLIENT, 9050, "in chain inet t in denies port 9050/tcp"),
            (CLIENT, 60001, ""),
            ("192.0.2.2", 60000, ""),
            ("192.0.2.2", 60001, "> 60000"),
            ("2001:db8::1", 60001, ""),
            ("10.1.0.1", 5432, ""),
            (
                CLIENT,
                5432,
                "`nft insert rule inet t in ip saddr 192.0.2.1 tcp dport { 5432 } accept`",
            ),
        ],
    );
}

#[test]
fn ufw_denies_apply_to_published_ports_but_its_default_does_not() {
    let table = filter_table(UFW);
    assert_eq!(positions(&table, Hook::Input), [("INPUT", 2)]);
    assert_eq!(positions(&table, Hook::Forward), [("FORWARD", 1)]);
    assert_published(
        &table,
        &[
            (CLIENT, 8080, ""),
            (CLIENT, 445, ""),
            (CLIENT, 5353, ""),
            (CLIENT, 22, ""),
            (
                CLIENT,
                8082,
                "`-p tcp -m tcp --dport 8082 -j DROP` in chain iptables ufw-user-input",
            ),
            (BANNED, 8080, "-s 192.0.2.66/32"),
            ("10.1.0.1", 5432, ""),
            (CLIENT, 5432, "`ufw allow from 192.0.2.1 to any port 5432 proto tcp`"),
        ],
    );
    assert!(blocked(&table, PacketPath::Input, CLIENT, 7601).contains("no rule accepts port 7601/tcp"));
}

#[test]
fn the_ingress_is_not_opened_on_a_port_that_the_administrator_restricts() {
    let tables = [filter_table(UFW)];
    let edits = accepts::edits(&tables[0], &requirements(), &ManagedPorts::of(&tables), "gantry");
    let input = edits.iter().find(|edit| edit.chain == "INPUT").unwrap();
    let ports: Vec<_> = input.added.iter().filter_map(|(accept, _)| accept.port).collect();
    assert_eq!(ports, [80, 53, 53]);
}

#[test]
fn added_rules_move_behind_an_appended_deny() {
    let added = |end: &str, option: &str| {
        format!(
            "-A FORWARD {option} 10.128.0.0/10 -m comment --comment \"gantry: ip {end} 10.128.0.0/10 (gantry)\" -j ACCEPT\n"
        )
    };
    let settled = format!(":FORWARD DROP\n{}{}", added("saddr", "-s"), added("daddr", "-d"));
    for (text, owner, expected) in [
        (settled.clone(), "gantry", (0, 0, None)),
        (settled.replace("DROP", "ACCEPT"), "gantry", (0, 0, None)),
        (settled.clone(), "gantry_local", (0, 2, None)),
        (
            format!("{settled}-A FORWARD -s {BANNED} -j DROP"),
            "gantry",
            (2, 2, None),
        ),
        (
            format!("{settled}-A FORWARD -s {BANNED} -j DROP\n-A FORWARD -j REJECT"),
            "gantry",
            (2, 2, Some(1)),
        ),
    ] {
        let table = filter_table(&text);
        let edits = accepts::edits(&table, &requirements(), &ManagedPorts::default(), owner);
        let summary = edits.first().map(|edit| {
            let index = edit.before.map(|(index, _)| index);
            (edit.removed.len(), edit.added.len(), index)
        });
        assert_eq!(summary.unwrap_or_default(), expected, "{text}");
    }
}

#[test]
fn dockers_chains_are_left_alone_and_its_bridges_are_protected() {
    let tables = [filter_table(
        ":FORWARD DROP\n:DOCKER -\n:DOCKER-USER -\n-A FORWARD -j DOCKER-USER\n-A FORWARD -o docker0 -j DOCKER\n\
         -A FORWARD -i docker0 ! -o docker0 -j ACCEPT\n-A DOCKER-USER -i eth1 -j ACCEPT\n-A DOCKER-USER -j DROP",
    )];
    assert_eq!(positions(&tables[0], Hook::Forward), [("FORWARD", 3)]);
    assert!(blocked(&tables[0], PacketPath::Forward, CLIENT, 80).contains("`-j DROP` in chain iptables DOCKER-USER"));
    let commands = mirror::render(&tables, &ManagedPorts::default(), &requirements(), "t");
    assert!(commands.contains("oifname \"docker0\" drop"), "{commands}");
}

#[test]
fn the_target_of_a_firewalld_zone_is_a_default_unless_it_bans_a_source() {
    let base: &[&str] = &[
        "type filter hook input priority filter + 10; policy accept;",
        "ct status dnat accept",
        "jump filter_INPUT_POLICIES",
        "reject with icmpx admin-prohibited",
    ];
    let version_1 = nftables(
        "inet firewalld",
        &[
            ("chain filter_INPUT", base),
            (
                "chain filter_INPUT_POLICIES",
                &[
                    "ip saddr 192.0.2.66 goto filter_IN_drop",
                    "iifname \"eth0\" goto filter_IN_public",
                ],
            ),
            ("chain filter_IN_public", &["tcp dport 8082 reject", "reject"]),
            ("chain filter_IN_drop", &["drop"]),
        ],
    );
    let policies = [
        "ip saddr 192.0.2.66 jump filter_IN_drop",
        "ip saddr 192.0.2.66 drop",
        "iifname \"eth0\" jump filter_IN_public",
        "iifname \"eth0\" reject with icmpx admin-prohibited",
    ];
    let version_2 = nftables(
        "inet firewalld",
        &[
            ("chain filter_INPUT", base),
            ("chain filter_INPUT_POLICIES", &policies),
            ("chain filter_IN_public", &["tcp dport 8082 reject"]),
            ("chain filter_IN_drop", &[]),
        ],
    );
    let dispatch = [
        "ip saddr 192.0.2.66 jump filter_IN_drop_to_HOST",
        "iifname \"eth0\" jump filter_IN_public",
    ];
    let after_version_2_5 = nftables(
        "inet firewalld",
        &[
            ("chain filter_INPUT", base),
            ("chain filter_INPUT_POLICIES", &dispatch),
            ("chain filter_IN_public", &["tcp dport 8082 reject", "reject"]),
            ("chain filter_IN_drop_to_HOST", &["drop"]),
        ],
    );
    for table in [version_1, version_2, after_version_2_5] {
        assert_eq!(
            positions(&table, Hook::Input),
            [("filter_INPUT", 2), ("filter_IN_public", 1)]
        );
        let cases = [
            (CLIENT, 8080, ""),
            (CLIENT, 8082, "8082 reject"),
            (BANNED, 8080, "ip saddr 192.0.2.66"),
        ];
        assert_published(&table, &cases);
    }
}

#[test]
fn closed_tunnel_ports_are_reported_only_if_no_rule_can_accept_them() {
    for (rule, expected) in [
        ("udp dport 7602 accept", "UDP 7603, 7604,"),
        ("udp dport { 53, 7600-7604 } accept", ""),
        ("tcp dport 7602 accept", "UDP 7602, 7603, 7604,"),
        ("udp dport 7602 accept comment \"gantry: ours\"", "UDP 7603, 7604,"),
        ("iif \"lo\" accept", "UDP 7602, 7603, 7604,"),
        ("iifname \"eth1\" accept", ""),
        ("ip saddr 192.0.2.0/24 accept", ""),
        ("ip saddr 198.51.100.0/24 accept", "UDP 7602, 7603, 7604,"),
    ] {
        let hint = tunnel_hint(&input_chain("drop", &[rule]));
        assert!(
            hint.contains(expected) && hint.is_empty() == expected.is_empty(),
            "{rule}: {hint}"
        );
    }
}

fn tunnel_hint(table: &Table) -> String {
    diagnosis::closed_tunnel_ports(table, CLIENT.parse().unwrap(), &[7602, 7603, 7604]).concat()
}

#[test]
fn an_explicit_deny_of_tunnel_ports_is_named() {
    let deny = "udp dport 7603-7604 drop";
    let hint = tunnel_hint(&input_chain("accept", &[deny, "udp dport 7600-7604 accept"]));
    assert!(
        hint.starts_with("rule `udp dport 7603-7604 drop` in chain inet t in denies UDP 7603, 7604,"),
        "{hint}"
    );
    for accept in ["iifname \"eth1\" accept", "ip saddr 192.0.2.0/24 accept"] {
        assert_eq!(tunnel_hint(&input_chain("accept", &[accept, deny])), "", "{accept}");
    }
}

#[test]
fn concatenations_apply_to_published_ports() {
    let rules = [
        "ip saddr . tcp dport { 192.0.2.66 . 8082, 192.0.2.67 . 8082, 10.0.0.0/8 . 90-99 } drop",
        "ip saddr . meta l4proto . th dport vmap { 192.0.2.1 . tcp . 70 : drop, 192.0.2.1 . udp . 71 : drop }",
    ];
    let tables = [input_chain("accept", &rules)];
    assert_published(
        &tables[0],
        &[
            (BANNED, 8082, "ip saddr . tcp dport"),
            (BANNED, 95, ""),
            ("10.0.0.1", 95, "ip saddr . tcp dport"),
            (CLIENT, 8082, ""),
            (CLIENT, 70, "vmap"),
            (CLIENT, 71, ""),
        ],
    );
    let commands = mirror::render(&tables, &ManagedPorts::default(), &requirements(), "t");
    let copy = "meta l4proto tcp ip saddr { 192.0.2.66, 192.0.2.67 } ct original proto-dst 8082 drop";
    assert!(commands.contains(copy), "{commands}");
}

#[test]
fn ipsets_with_exceptions_and_ports_apply_to_published_ports() {
    let sets = [
        (
            "nets",
            "create nets hash:net family inet\nadd nets 192.0.2.64/26\nadd nets 192.0.2.96/28 nomatch\nadd nets 192.0.2.100",
        ),
        (
            "pairs",
            "create pairs hash:ip,port family inet\nadd pairs 192.0.2.1,tcp:8082\nadd pairs 192.0.2.1,udp:80",
        ),
        (
            "blocks",
            "create blocks hash:ip family inet netmask 24\nadd blocks 10.0.0.0",
        ),
        ("ports", "create ports bitmap:port range 0-1024\nadd ports 23"),
    ];
    let table = iptables::NFT_BACKENDS[0].parse(
        ":INPUT ACCEPT\n-A INPUT -m set --match-set nets src -j DROP\n-A INPUT -m set --match-set pairs src,dst -j DROP\n\
         -A INPUT -m set --match-set blocks src -j DROP\n-A INPUT -m set --match-set ports dst -j DROP",
        &BTreeMap::from(sets.map(|(name, saved)| (name.to_string(), saved.to_string()))),
    );
    assert_published(
        &table,
        &[
            (BANNED, 80, "nets"),
            ("192.0.2.97", 80, ""),
            ("192.0.2.100", 80, "nets"),
            (CLIENT, 8082, "pairs"),
            (CLIENT, 80, ""),
            ("192.0.2.2", 8082, ""),
            ("10.0.0.9", 80, "blocks"),
            (CLIENT, 23, "ports"),
        ],
    );
}

#[test]
fn a_deny_that_cannot_be_applied_to_a_published_port_is_named() {
    let ports = [(Protocol::Tcp, 8082)].into();
    for (rule, is_reported) in [
        ("meta mark 0x00000001 drop", true),
        ("meta mark 0x00000001 jump no", true),
        ("meta mark vmap { 0x00000001 : drop }", true),
        ("ip saddr . tcp dport != { 192.0.2.1 . 8082 } drop", true),
        ("tcp dport 8082 limit rate over 5/second drop", true),
        ("tcp dport 22 limit rate over 5/second drop", false),
        ("icmp type echo-request limit rate over 5/second drop", false),
        ("meta mark 0x00000001 accept", false),
        ("tcp dport 8082 drop", false),
    ] {
        let hints = diagnosis::unapplied_denies(&input_chain("accept", &[rule]), &ports);
        let is_named = hints.iter().any(|hint| hint.contains(rule));
        assert_eq!(is_named, is_reported, "{rule}: {hints:?}");
    }
    let ufw = filter_table(&format!("{UFW}\n-A ufw-before-input -m rt --rt-type 0 -j DROP"));
    assert!(diagnosis::unapplied_denies(&ufw, &ports).is_empty());
}

#[test]
fn a_deny_before_translation_is_named() {
    let packet = Packet {
        path: PacketPath::Published,
        source: CLIENT.parse().unwrap(),
        destination: "192.0.2.200".parse().unwrap(),
        port: Some((Protocol::Tcp, 8082)),
        input_link: None,
        output_link: None,
    };
    for (priority, is_named) in [("raw", true), ("-200", true), ("filter + 10", false)] {
        let hook = format!("type filter hook prerouting priority {priority}; policy accept;");
        let table = nftables(
            "ip raw",
            &[("chain PREROUTING", &[hook.as_str(), "tcp dport 8082 drop"])],
        );
        let rule = diagnosis::prerouting_rule(&[table], &packet);
        let expected = "rule `tcp dport 8082 drop` in chain ip raw PREROUTING";
        assert_eq!(
            rule.is_some_and(|rule| rule.rule.starts_with(expected)),
            is_named,
            "{priority}"
        );
    }
}
