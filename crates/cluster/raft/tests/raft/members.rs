//! Membership changes while the cluster serves writes.

use gantry_raft::{ChangeError, Voting};

use crate::harness::{Cluster, eventually, id, put_all};

#[tokio::test(flavor = "multi_thread")]
async fn one_server_grows_to_three_and_the_first_leaves_under_load() {
    let mut cluster = Cluster::new(1, |_| ()).await;
    let first = cluster.server(id(1));
    let writer = tokio::spawn({
        let first = first.clone();
        async move { put_all(&first, 1..=400).await }
    });
    for number in [2, 3] {
        cluster.start(id(number)).await;
        // Call an existing member, since the new server does not know any peers yet.
        first.add_server(id(number), format!("server-{number}")).await.unwrap();
        first.promote_learner(id(number)).await.unwrap();
        first.promote_learner(id(number)).await.unwrap();
    }
    writer.await.unwrap();
    let third = cluster.server(id(3));
    eventually("promotion on the newest server", || async {
        (third.members().voters().count() == 3).then_some(())
    })
    .await;
    // Remove the leader through another server; the leader transfers leadership first.
    third.remove(id(1)).await.unwrap();
    cluster.stop(id(1)).await;
    let leader = cluster.leader().await;
    assert_ne!(leader, id(1));
    put_all(&third, 401..=420).await;
    assert_eq!(cluster.converged().await.tags().count(), 420);
    assert!(third.members().get(id(1)).is_none());
    third.remove(id(1)).await.unwrap();
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn demoted_server_replicates_as_a_learner() {
    let cluster = Cluster::new(3, |_| ()).await;
    let leader = cluster.leader().await;
    let follower = cluster.server(cluster.others(leader)[0]);
    follower.demote(leader).await.unwrap();
    assert_ne!(cluster.leader().await, leader);
    put_all(&follower, 1..=10).await;
    cluster.converged().await;
    let member = |server: &gantry_raft::Replicated| server.members().get(leader).map(|member| member.voting);
    assert_eq!(member(&follower), Some(Voting::Learner));
    assert_eq!(
        follower.transfer_leader(Some(leader)).await,
        Err(ChangeError::NotVoter(leader))
    );
    follower.promote_learner(leader).await.unwrap();
    eventually("promotion", || async {
        (member(&follower) == Some(Voting::Voter)).then_some(())
    })
    .await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_changes_are_rejected_with_the_reason() {
    let cluster = Cluster::new(1, |_| ()).await;
    let only = cluster.server(id(1));
    assert_eq!(only.remove(id(1)).await, Err(ChangeError::LastVoter(id(1))));
    assert_eq!(only.demote(id(1)).await, Err(ChangeError::LastVoter(id(1))));
    assert_eq!(only.promote_learner(id(9)).await, Err(ChangeError::NotFound(id(9))));
    assert_eq!(only.transfer_leader(None).await, Err(ChangeError::NoSuccessor));
    assert_eq!(
        only.transfer_leader(Some(id(9))).await,
        Err(ChangeError::NotFound(id(9)))
    );
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_learner_is_not_promoted() {
    let cluster = Cluster::new(1, |options| options.change_deadline_ms = 1500).await;
    let only = cluster.server(id(1));
    put_all(&only, 1..=1100).await;
    only.add_server(id(7), "nowhere").await.unwrap();
    assert!(matches!(
        only.promote_learner(id(7)).await,
        Err(ChangeError::Lagging { .. } | ChangeError::NoLeader { .. })
    ));
    assert_eq!(only.members().get(id(7)).unwrap().voting, Voting::Learner);
    put_all(&only, 1101..=1110).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_tracks_reachability() {
    let cluster = Cluster::new(3, |_| ()).await;
    let leader = cluster.leader().await;
    let partitioned = cluster.others(leader)[0];
    put_all(&cluster.server(leader), 1..=5).await;
    cluster.net.partition(&[partitioned], &cluster.others(partitioned));
    put_all(&cluster.server(leader), 6..=10).await;
    eventually("unreachable status", || async {
        let members = cluster.server(leader).members();
        let gone = members.get(partitioned)?;
        (gone.reachable == Some(false) && gone.matched < Some(members.last_index)).then_some(())
    })
    .await;
    cluster.net.heal();
    eventually("reachable status", || async {
        let members = cluster.server(leader).members();
        let back = members.get(partitioned)?;
        (back.reachable == Some(true) && back.matched == Some(members.last_index)).then_some(())
    })
    .await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_moved_is_reached_at_its_new_address() {
    let cluster = Cluster::new(3, |_| ()).await;
    cluster.server(id(1)).add_server(id(3), "elsewhere").await.unwrap();
    put_all(&cluster.server(id(2)), 1..=5).await;
    cluster.converged().await;
    for server in cluster.servers() {
        assert_eq!(server.members().get(id(3)).unwrap().address, "elsewhere");
    }
    cluster.stop_all().await;
}
