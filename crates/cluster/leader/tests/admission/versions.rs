//! Features that are newer than the cluster version.

use gantry_leader::admission::{self, policy};
use gantry_model::spec::{Probe, ProbeAction, ServiceSpec};
use gantry_model::version::ClusterVersion;
use gantry_model::{ApiError, Timestamp};
use gantry_state::{Op, Transaction};

use crate::{Cluster, application, spec};

fn admit(version: ClusterVersion, spec: ServiceSpec) -> Result<(), ApiError> {
    let mut cluster = Cluster::new();
    let mut record = cluster.state.cluster().expect("a cluster").clone();
    record.config.version = version;
    cluster.commit(&Transaction::new(Timestamp(1), vec![Op::put(record)]));
    let mut decision = admission::apply(&cluster.state, &cluster.env, &application(&[("web", spec)]), false)?;
    policy::check_write(&cluster.state, &mut decision.transaction, true)
}

#[test]
fn a_probe_is_admitted_only_from_its_version() {
    let mut probed = spec();
    probed.template.first_mut().probes.readiness = Some(Probe::with_defaults(ProbeAction::Tcp { port: 80 }));
    assert_eq!(admit(ClusterVersion::BASE, spec()), Ok(()));
    assert_eq!(admit(ClusterVersion(2), probed.clone()), Ok(()));
    let problem = admit(ClusterVersion::BASE, probed).expect_err("version 1 has no probes");
    assert_eq!(problem.object, "service shop/web");
    assert_eq!(
        problem.reason,
        "a probe requires cluster version 2, but the cluster is at version 1"
    );
    assert!(problem.hint.contains("--cluster-version 2"), "{problem}");
}
