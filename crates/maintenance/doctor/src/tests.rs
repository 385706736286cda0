//! Each check finds its problem in a cluster that is otherwise healthy.

use gantry_model::{ApiError, Timestamp};
use gantry_proto::api::degraded_path::Transport;
use gantry_proto::api::path_probe::{Outcome, Path};
use gantry_proto::api::{
    ClusterStatusReply, DataPathReport, DegradedPath, DiagnoseReply, EntryPoint, FailedConnection, FileSystemSpace,
    FirewallRule, MemberProbe, MemberReport, PathProbe, RepairReport, ServerStatus, StateComparison, TaskReport,
    VolumeDiagnosis, VolumeProtection,
};

use super::findings::{Status, render};
use super::survey::{ServerView, Survey};

const DAY_MS: u64 = 24 * 3600 * 1000;
const NOW_MS: u64 = 1000 * DAY_MS;

fn report() -> MemberReport {
    MemberReport {
        finished_at_ms: NOW_MS,
        release: "1.0.0".to_string(),
        not_before_ms: NOW_MS - 70 * DAY_MS,
        not_after_ms: NOW_MS + 20 * DAY_MS,
        ca_not_after_ms: NOW_MS + 1000 * DAY_MS,
        file_systems: vec![FileSystemSpace {
            available_bytes: 50 << 30,
            total_bytes: 1000 << 30,
            ..FileSystemSpace::default()
        }],
        has_session: true,
        data_path: Some(DataPathReport {
            uptime_ms: DAY_MS,
            ..DataPathReport::default()
        }),
        ..MemberReport::default()
    }
}

fn probe(id: &str, name: &str) -> MemberProbe {
    MemberProbe {
        id: id.to_string(),
        name: name.to_string(),
        address: format!("{id}:7600"),
        report: Some(report()),
        ..MemberProbe::default()
    }
}

/// Three servers, of which the client knows `a`, and two nodes.
fn healthy() -> Survey {
    let server = |id: &str| ServerStatus {
        id: id.to_string(),
        address: format!("{id}:7600"),
        voter: true,
        reachable: true,
        ..ServerStatus::default()
    };
    let reply = DiagnoseReply {
        server: "a".to_string(),
        report: Some(report()),
        status: Some(ClusterStatusReply {
            leader: "a".to_string(),
            servers: ["a", "b", "c"].map(server).to_vec(),
            ..ClusterStatusReply::default()
        }),
        servers: vec![probe("b", ""), probe("c", "")],
        nodes: vec![probe("1", "alpha"), probe("2", "beta")],
        last_backup_at_ms: Some(NOW_MS - DAY_MS),
        state_comparison: Some(StateComparison {
            index: 120,
            agreeing: ["a", "b", "c"].map(String::from).to_vec(),
            differing: Vec::new(),
            has_majority: true,
        }),
        ..DiagnoseReply::default()
    };
    Survey {
        views: vec![ServerView {
            address: "a:7600".to_string(),
            reply,
            clock_skew_ms: 0,
        }],
        now: Timestamp(NOW_MS),
        ..Survey::default()
    }
}

fn alpha(reply: &mut DiagnoseReply) -> &mut MemberReport {
    reply.nodes[0].report.as_mut().expect("a report")
}

fn silence(probe: &mut MemberProbe) {
    probe.report = None;
    probe.error = "connection refused".to_string();
}

fn cut_path(reply: &mut DiagnoseReply, transport: Transport) {
    alpha(reply).degraded_paths.push(DegradedPath {
        node: "2".to_string(),
        transport: transport.into(),
        tunnel_down: true,
        ..DegradedPath::default()
    });
}

/// Returns the checks that find a problem after a change.
fn after(change: impl FnOnce(&mut DiagnoseReply)) -> String {
    let mut survey = healthy();
    change(&mut survey.views[0].reply);
    let failed = super::check(&survey)
        .into_iter()
        .filter(|check| check.status > Status::Unknown);
    let failed: Vec<String> = failed
        .map(|check| format!("{} {}", check.name, check.status.as_str()))
        .collect();
    failed.join(", ")
}

#[test]
fn a_route_that_overlaps_a_pool_is_a_warning() {
    let overlap = gantry_proto::api::PoolOverlap {
        route: "10.130.0.0/24".to_string(),
        pool: "10.128.0.0/10".to_string(),
        ..Default::default()
    };
    assert_eq!(after(|reply| alpha(reply).pool_overlaps.push(overlap)), "pools warning");
}

#[test]
fn a_task_is_reported_if_it_panics_keeps_failing_or_hangs() {
    let with_task = |change: fn(&mut TaskReport)| {
        let mut task = TaskReport::default();
        change(&mut task);
        after(|reply| reply.report.as_mut().expect("a report").tasks.push(task))
    };
    assert_eq!(with_task(|task| task.last_panic_age_ms = Some(0)), "tasks error");
    assert_eq!(with_task(|task| task.last_panic_age_ms = Some(60_000)), "tasks warning");
    assert_eq!(with_task(|task| task.last_panic_age_ms = Some(DAY_MS)), "");
    assert_eq!(with_task(|task| task.failing_for_ms = 59_000), "");
    assert_eq!(with_task(|task| task.failing_for_ms = 60_000), "tasks warning");
    assert_eq!(with_task(|task| task.running_for_ms = 100_000), "");
    assert_eq!(with_task(|task| task.running_for_ms = DAY_MS), "tasks warning");
}

#[test]
fn problems_of_one_member_are_found() {
    assert_eq!(after(|_| {}), "");
    assert_eq!(after(|reply| alpha(reply).has_session = false), "nodes error");
    assert_eq!(
        after(|reply| alpha(reply).release = "0.9.0".to_string()),
        "versions warning"
    );
    assert_eq!(
        after(|reply| alpha(reply).not_after_ms = NOW_MS + DAY_MS),
        "certificates error"
    );
    assert_eq!(
        after(|reply| alpha(reply).not_before_ms = NOW_MS + DAY_MS),
        "certificates error"
    );
    assert_eq!(after(|reply| reply.nodes[0].clock_skew_ms = -2000), "clocks warning");
    assert_eq!(after(|reply| reply.servers[0].clock_skew_ms = 90_000), "clocks error");
    assert_eq!(after(|reply| reply.stored_time_lead_ms = 90_000), "clocks error");
    assert_eq!(
        after(|reply| alpha(reply).file_systems[0].available_bytes = 2 << 30),
        "disks warning"
    );
    assert_eq!(
        after(|reply| alpha(reply).file_systems[0].total_inodes = 1000),
        "disks error"
    );
    assert_eq!(
        after(|reply| alpha(reply).firewall_problems.push("open it".to_string())),
        "firewall warning"
    );
    assert_eq!(
        after(|reply| reply.last_backup_at_ms = Some(NOW_MS - 3 * DAY_MS)),
        "backup warning"
    );
    assert_eq!(
        after(|reply| silence(&mut reply.servers[0])),
        "quorum warning, servers error"
    );
}

#[test]
fn nothing_is_ok_that_a_silent_member_could_have_contradicted() {
    let passed = |survey: &Survey| {
        let checks = super::check(survey).into_iter();
        let passed = checks.filter(|check| check.status == Status::Ok);
        passed.map(|check| check.name).collect::<Vec<_>>()
    };
    let mut survey = healthy();
    assert_eq!(passed(&survey).len(), super::check(&survey).len());
    silence(&mut survey.views[0].reply.nodes[1]);
    assert_eq!(passed(&survey), ["quorum", "servers", "backup", "volumes", "state"]);
}

#[test]
fn a_disk_that_cannot_be_written_is_an_error() {
    let found = after(|reply| alpha(reply).write_error = "Read-only file system".to_string());
    assert_eq!(found, "disks error");
}

#[test]
fn unencrypted_traffic_is_a_warning_unless_the_admin_chose_it() {
    for (paths, lacks_module, expected) in [(1, true, "encryption warning"), (1, false, ""), (0, true, "")] {
        let found = after(|reply| {
            alpha(reply).unencrypted_paths = paths;
            alpha(reply).lacks_kernel_wireguard = lacks_module;
        });
        assert_eq!(found, expected);
    }
}

#[test]
fn paths_to_a_member_that_is_down_are_not_blamed() {
    assert_eq!(after(|reply| cut_path(reply, Transport::Direct)), "ports warning");
    assert_eq!(after(|reply| cut_path(reply, Transport::Wireguard)), "ports error");
    let found = after(|reply| {
        cut_path(reply, Transport::Wireguard);
        alpha(reply).failed_connections.push(FailedConnection {
            node: "2".to_string(),
            ..FailedConnection::default()
        });
        silence(&mut reply.nodes[1]);
    });
    assert_eq!(found, "nodes error");
}

#[test]
fn a_missing_tunnel_is_unknown_while_either_agent_is_starting() {
    for node in [0, 1] {
        let mut survey = healthy();
        let reply = &mut survey.views[0].reply;
        cut_path(reply, Transport::Vxlan);
        data_path(reply, node).uptime_ms = 0;
        assert_eq!(super::network::ports(&survey).status, Status::Unknown);
    }
}

fn data_path(reply: &mut DiagnoseReply, node: usize) -> &mut DataPathReport {
    let report = reply.nodes[node].report.as_mut().expect("a report");
    report.data_path.as_mut().expect("the node has sent probes")
}

/// Returns a probe whose target, if it has one, is port 80 of node `beta`.
fn path_probe(path: Path, outcome: Outcome) -> PathProbe {
    PathProbe {
        path: path.into(),
        outcome: outcome.into(),
        node: "2".to_string(),
        port: "80/tcp".to_string(),
        ..PathProbe::default()
    }
}

fn deny_rule() -> Option<FirewallRule> {
    Some(FirewallRule {
        rule: "-j DROP".to_string(),
        remedy: "remove it".to_string(),
    })
}

/// Returns the findings about the data path, as `OBJECT: REASON`, after `alpha` has sent the probes and after a change.
fn data_path_findings(probes: &[(Path, Outcome)], change: fn(&mut DiagnoseReply)) -> Vec<String> {
    let mut survey = healthy();
    let reply = &mut survey.views[0].reply;
    data_path(reply, 0).probes = probes
        .iter()
        .map(|(path, outcome)| path_probe(*path, *outcome))
        .collect();
    data_path(reply, 1).entry_points.push(EntryPoint {
        port: "80/tcp".to_string(),
        ..EntryPoint::default()
    });
    change(reply);
    let findings = super::data_path::data_path(&survey).findings.into_iter();
    findings
        .map(|finding| format!("{}: {}", finding.object, finding.reason))
        .collect()
}

#[test]
fn a_failed_probe_is_reported_once_for_the_node_at_fault() {
    let expect = |path: Path, change: fn(&mut DiagnoseReply), start: &str, end: &str| {
        let findings = data_path_findings(&[(path, Outcome::Failed)], change);
        let is_expected = findings.len() == 1 && findings[0].starts_with(start) && findings[0].ends_with(end);
        assert!(is_expected, "{findings:?}");
    };
    for path in [
        Path::Dns,
        Path::VirtualIp,
        Path::LocalReplica,
        Path::RemoteReplica,
        Path::Outbound,
    ] {
        expect(path, |_| {}, "node alpha: its replicas cannot", "port 80/tcp)");
        expect(
            path,
            |reply| data_path(reply, 0).probes[0].rule = deny_rule(),
            "node alpha",
            "-j DROP",
        );
    }
    expect(
        Path::RemoteReplica,
        |reply| data_path(reply, 1).inbound_rule = deny_rule(),
        "node beta",
        "-j DROP",
    );
    expect(
        Path::RemoteReplica,
        |reply| {
            data_path(reply, 1)
                .probes
                .push(path_probe(Path::LocalReplica, Outcome::Failed))
        },
        "node beta: its replicas cannot reach each other",
        ")",
    );
    expect(
        Path::EntryPoint,
        |_| {},
        "node beta: port 80/tcp of the ingress",
        "reached",
    );
    expect(
        Path::EntryPoint,
        |reply| data_path(reply, 1).entry_points[0].rule = deny_rule(),
        "node beta",
        "-j DROP",
    );
    let unprobed = data_path_findings(&[], |reply| data_path(reply, 1).entry_points[0].rule = deny_rule());
    assert_eq!(unprobed.len(), 1);
}

#[test]
fn probes_that_prove_nothing_raise_no_alarm() {
    let expect_none = |probes: &[(Path, Outcome)], change: fn(&mut DiagnoseReply)| {
        assert_eq!(data_path_findings(probes, change), [""; 0], "{probes:?}");
    };
    let to_beta = [
        (Path::RemoteReplica, Outcome::Failed),
        (Path::EntryPoint, Outcome::Failed),
    ];
    expect_none(&to_beta, |reply| silence(&mut reply.nodes[1]));
    expect_none(&to_beta, |reply| data_path(reply, 1).uptime_ms = 0);
    expect_none(&to_beta[..1], |reply| data_path(reply, 0).uptime_ms = 0);
    expect_none(&to_beta, |reply| {
        cut_path(reply, Transport::Wireguard);
        data_path(reply, 1).entry_points[0].service = "shop/web".to_string();
    });
    expect_none(&to_beta[1..], |reply| data_path(reply, 1).entry_points.clear());
    expect_none(
        &[
            (Path::Outbound, Outcome::Unspecified),
            (Path::EntryPoint, Outcome::Unspecified),
        ],
        |_| {},
    );
    expect_none(
        &[(Path::Outbound, Outcome::Failed), (Path::Outbound, Outcome::Passed)],
        |_| {},
    );
    expect_none(&[(Path::EntryPoint, Outcome::Passed)], |reply| {
        data_path(reply, 1).entry_points[0].rule = deny_rule()
    });
}

#[test]
fn a_node_that_accepts_no_connections_is_a_warning() {
    let found = after(|reply| {
        alpha(reply).failed_connections.push(FailedConnection {
            node: "2".to_string(),
            ..FailedConnection::default()
        });
    });
    assert_eq!(found, "ports warning");
}

#[test]
fn a_blocked_port_for_pods_is_an_error() {
    let found = after(|reply| {
        let address = gantry_model::system_ports::pod_address(&reply.servers[0].address).expect("an address");
        alpha(reply).failed_connections.push(FailedConnection {
            address,
            ..FailedConnection::default()
        });
    });
    assert_eq!(found, "ports error");
}

#[test]
fn a_lost_quorum_is_not_blamed_on_the_nodes() {
    let found = after(|reply| {
        reply.status.as_mut().expect("a status").leader.clear();
        reply.servers.iter_mut().for_each(silence);
        alpha(reply).has_session = false;
    });
    assert_eq!(found, "quorum error, servers error");
}

#[test]
fn nothing_is_ok_without_a_server() {
    let refused = ApiError::unavailable("server a:7600", "connection refused");
    let survey = Survey {
        failures: vec![("a:7600".to_string(), refused)],
        ..Survey::default()
    };
    let checks = super::check(&survey);
    assert!(checks.iter().all(|check| check.status != Status::Ok), "{checks:?}");
    assert!(render(&checks).contains("- server a:7600: connection refused\n           remedy: "));
}

#[test]
fn a_sample_of_the_nodes_is_named_as_such() {
    let survey = Survey {
        sampled_from: Some(5000),
        ..healthy()
    };
    assert!(render(&super::check(&survey)).contains("responding: 2 of 2, a sample of the 5000 nodes"));
}

#[test]
fn the_wire_form_keeps_errors_and_counts_the_findings_that_it_omits() {
    let mut check = super::Check::new("nodes", None);
    (0..30).for_each(|_| check.add(Status::Warning, "node alpha", "is slow", "wait"));
    check.add(Status::Error, "node beta", "is down", "start it");
    let sent = gantry_proto::api::DoctorCheck::from(check);
    assert_eq!((sent.findings.len(), sent.findings_omitted), (20, 11));
    assert_eq!(sent.findings[0].object, "node beta");
}

#[test]
fn a_volume_needs_its_backups_and_a_recent_standby_copy() {
    let with = |change: fn(&mut VolumeProtection)| {
        let mut protection = VolumeProtection {
            has_backup_policy: true,
            has_standby_policy: true,
            standby_node: "beta".to_string(),
            standby_taken_at_ms: Some(NOW_MS - 150_000),
            standby_every_ms: 30_000,
            ..VolumeProtection::default()
        };
        change(&mut protection);
        after(|reply| {
            reply.volumes.push(VolumeDiagnosis {
                protection: Some(protection),
                ..VolumeDiagnosis::default()
            });
        })
    };
    assert_eq!(with(|_| {}), "");
    assert_eq!(
        with(|volume| volume.backup_failed_at_ms = Some(NOW_MS)),
        "volumes warning"
    );
    assert_eq!(with(|volume| volume.backup_obstacle = 1), "volumes warning");
    assert_eq!(with(|volume| volume.has_check_failed = true), "volumes warning");
    assert_eq!(with(|volume| volume.is_backup_overdue = true), "volumes warning");
    assert_eq!(with(|volume| volume.standby_taken_at_ms = None), "volumes warning");
    assert_eq!(with(|volume| volume.standby_every_ms = 29_000), "volumes warning");
}

#[test]
fn only_disks_certificates_and_existing_backups_cause_alerts() {
    use gantry_model::notification::AlertKind;
    let alerts = |edit: fn(&mut DiagnoseReply)| {
        let mut survey = healthy();
        edit(&mut survey.views[0].reply);
        Vec::from_iter(crate::alerts(&survey).into_iter().map(|alert| alert.kind))
    };
    assert_eq!(alerts(|reply| reply.last_backup_at_ms = None), []);
    assert_eq!(
        alerts(|reply| reply.last_backup_at_ms = Some(NOW_MS - 3 * DAY_MS)),
        [AlertKind::BackupOverdue]
    );
    assert_eq!(
        alerts(|reply| alpha(reply).file_systems[0].available_bytes = 0),
        [AlertKind::DiskFull]
    );
    assert_eq!(
        alerts(|reply| alpha(reply).not_after_ms = NOW_MS + DAY_MS),
        [AlertKind::CertificateExpiring]
    );
    let weekly_and_failing = |reply: &mut DiagnoseReply| {
        reply.last_backup_at_ms = Some(NOW_MS - 8 * DAY_MS);
        reply.report.as_mut().unwrap().backup_schedule = Some(gantry_proto::api::BackupScheduleReport {
            interval_ms: 7 * DAY_MS,
            failure: "no space left on device".to_string(),
        });
    };
    assert_eq!(alerts(weekly_and_failing), [AlertKind::BackupFailed]);
}

#[test]
fn the_state_is_ok_only_if_servers_were_compared_and_none_was_repaired() {
    let compared = |agreeing: &[&str], differing: &[&str]| {
        let mut survey = healthy();
        survey.views[0].reply.state_comparison = Some(StateComparison {
            agreeing: agreeing.iter().map(ToString::to_string).collect(),
            differing: differing.iter().map(ToString::to_string).collect(),
            ..StateComparison::default()
        });
        super::state::state(&survey).expect("there are several servers").status
    };
    assert_eq!(compared(&["a", "b", "c"], &[]), Status::Ok);
    assert_eq!(compared(&["a", "b"], &[]), Status::Unknown);
    assert_eq!(compared(&["a"], &[]), Status::Unknown);
    assert_eq!(compared(&["a"], &["b"]), Status::Error);

    let mut busy = healthy();
    busy.views
        .iter_mut()
        .for_each(|view| view.reply.state_comparison = None);
    let check = super::state::state(&busy).expect("there are several servers");
    assert!(check.summary.contains("no checksums in time"), "{}", check.summary);

    let mut survey = healthy();
    let report = survey.views[0].reply.servers[0].report.as_mut().expect("a report");
    report.repairs = [false, true]
        .map(|is_divergence| RepairReport {
            is_divergence,
            ..RepairReport::default()
        })
        .to_vec();
    let kinds: Vec<_> = super::alerts(&survey).into_iter().map(|alert| alert.kind).collect();
    use gantry_model::notification::AlertKind::{ServerDamaged, StateDiverged};
    assert_eq!(kinds, [ServerDamaged, StateDiverged]);
}

#[test]
fn a_failed_ipv6_probe_is_reported_only_if_both_nodes_use_ipv6() {
    let over_ipv6 = |path, outcome| PathProbe {
        address: "fd67::1".to_string(),
        ..path_probe(path, outcome)
    };
    for target_uses_ipv6 in [false, true] {
        let mut survey = healthy();
        let reply = &mut survey.views[0].reply;
        let local = over_ipv6(Path::LocalReplica, Outcome::Passed);
        data_path(reply, 1)
            .probes
            .extend(target_uses_ipv6.then(|| local.clone()));
        data_path(reply, 0).probes = vec![
            local,
            path_probe(Path::RemoteReplica, Outcome::Passed),
            over_ipv6(Path::RemoteReplica, Outcome::Failed),
        ];
        let check = super::data_path::data_path(&survey);
        assert_eq!(check.findings.len(), usize::from(target_uses_ipv6));
    }
}
