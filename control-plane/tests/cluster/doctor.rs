//! The findings of `gantry doctor`, as a server reports them.

use gantry_proto::api::diagnostics_client::DiagnosticsClient;
use gantry_proto::api::{DoctorStatus, GetFindingsRequest};

use crate::servers::Cluster;

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_server_is_found_and_the_result_is_reused() {
    let mut cluster = Cluster::start(3).await;
    cluster.servers[2].stop().await;
    let mut client = DiagnosticsClient::new(cluster.admin().channel());
    let first = client
        .get_findings(GetFindingsRequest::default())
        .await
        .unwrap()
        .into_inner();
    let servers = first.checks.iter().find(|check| check.name == "servers").unwrap();
    assert_eq!(
        (servers.status(), servers.summary.as_str()),
        (DoctorStatus::Error, "responding: 2 of 3")
    );
    assert_eq!(first.status(), DoctorStatus::Error);
    let second = client
        .get_findings(GetFindingsRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(second.checked_at_ms, first.checked_at_ms);
}
