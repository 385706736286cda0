//! FlowSchemas and PriorityLevelConfigurations.

use crate::cluster::{Cluster, assert_refused, condition};

#[test]
fn a_flow_schema_is_stored_with_a_warning_and_follows_its_level() {
    const SCHEMA: &str = "FlowSchema/operator";
    const LEVEL: &str = "PriorityLevelConfiguration/low";
    let mut cluster = Cluster::new();
    cluster.apply(SCHEMA, "spec: {priorityLevelConfiguration: {name: low}}");
    cluster.assert_warned("a share of the server");
    assert_eq!(cluster.get(SCHEMA)["spec"]["matchingPrecedence"], 1000);
    assert_eq!(condition(&cluster.get(SCHEMA), "Dangling"), "True NotFound");

    assert_refused(
        cluster.try_apply(LEVEL, "spec: {type: Limited}"),
        422,
        "spec.limited: Required",
    );
    cluster.apply(
        LEVEL,
        "spec: {type: Limited, limited: {limitResponse: {type: Queue, queuing: {}}}}",
    );
    assert_eq!(condition(&cluster.get(SCHEMA), "Dangling"), "False Found");
    cluster.delete(LEVEL);
    assert_eq!(condition(&cluster.get(SCHEMA), "Dangling"), "True NotFound");
}
