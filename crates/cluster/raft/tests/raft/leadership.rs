//! Failover, leadership transfer, and the guarantee of `is_leader`.

use std::time::Duration;

use gantry_env::{Env, System};
use gantry_model::ServerId;
use gantry_raft::Replicated;
use gantry_state::{Outcome, Precondition, PreconditionFailure};

use crate::harness::{Cluster, eventually, put, put_all};

#[tokio::test(flavor = "multi_thread")]
async fn new_leader_is_elected_after_the_leader_is_lost() {
    let cluster = Cluster::new(3, |_| ()).await;
    let old = cluster.leader().await;
    put_all(&cluster.server(old), 1..=20).await;
    let lost_at = System.monotonic();
    cluster.net.partition(&[old], &cluster.others(old));
    let new = cluster.leader_among(&cluster.others(old)).await;
    let took = System.monotonic().0 - lost_at.0;
    println!("another leader after {took} ms");
    let state = cluster.server(new).state();
    assert!((1..=20).all(|number| state.tag(&crate::harness::tag(number)).is_some()));
    put_all(&cluster.server(new), 21..=30).await;
    cluster.net.heal();
    cluster.converged().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn partitioned_leader_steps_down_before_another_is_elected() {
    let cluster = Cluster::new(3, |_| ()).await;
    let old = cluster.leader().await;
    let others = cluster.others(old);
    let mut leadership_rx = cluster.server(old).leadership();
    cluster.net.partition(&[old], &others);
    let deposed = async {
        leadership_rx
            .wait_for(|leadership| !leadership.is_leader)
            .await
            .map(|seen| seen.clone())
    };
    let leads = |id| cluster.server(id).leadership().borrow().is_leader;
    let seen = tokio::time::timeout(Duration::from_secs(20), deposed)
        .await
        .expect("the leader steps down")
        .unwrap();
    assert!(!others.iter().any(|other| leads(*other)), "two leaders at once");
    assert_eq!(seen.leader, None);
    cluster.leader_among(&others).await;
    cluster.net.heal();
    cluster.converged().await;
    cluster.stop_all().await;
}

/// The connection may have closed for an unrelated reason, such as its maximum age.
#[tokio::test(flavor = "multi_thread")]
async fn leader_keeps_leading_after_one_connection_closes() {
    let cluster = Cluster::new(3, |_| ()).await;
    let leader = cluster.leader().await;
    let other = cluster.server(cluster.others(leader)[0]);
    let term = other.leadership().borrow().term;
    other.on_leader_disconnect().await;
    cluster.net.partition(&[leader], &[cluster.others(leader)[0]]);
    other.on_leader_disconnect().await;
    put_all(&cluster.server(leader), 1..=20).await;
    cluster.net.heal();
    assert_eq!(cluster.converged().await.tags().count(), 20);
    let now = cluster.server(leader).leadership().borrow().clone();
    assert_eq!((now.is_leader, now.term), (true, term));
    cluster.stop_all().await;
}

/// Retries the transfer, since on a busy machine the successor may briefly appear unreachable.
async fn transfer(server: &Replicated, to: Option<ServerId>) {
    let attempt = || async { server.transfer_leader(to).await.ok() };
    eventually("a successor", attempt).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_transfers_to_the_target_while_writes_continue() {
    let cluster = Cluster::new(3, |_| ()).await;
    let old = cluster.leader().await;
    let successor = cluster.others(old)[1];
    let follower = cluster.server(cluster.others(old)[0]);
    let writer = tokio::spawn({
        let follower = follower.clone();
        async move { put_all(&follower, 1..=300).await }
    });
    let term = |id| cluster.server(id).leadership().borrow().term;
    // Send the request to a follower.
    let before = term(old);
    transfer(&follower, Some(successor)).await;
    assert_eq!(cluster.leader_after(before).await, successor);
    let before = term(successor);
    transfer(&follower, None).await;
    assert_ne!(cluster.leader_after(before).await, successor);
    writer.await.unwrap();
    assert_eq!(cluster.converged().await.tags().count(), 300);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn write_of_a_deposed_leader_is_rejected_by_its_term() {
    let cluster = Cluster::new(3, |_| ()).await;
    let old = cluster.leader().await;
    let term = cluster.server(old).leadership().borrow().term;
    transfer(&cluster.server(old), None).await;
    let new = cluster.leader_after(term).await;
    let now = cluster.server(new).leadership().borrow().term;
    let late = put(1).requiring(Precondition::Term(term));
    let outcome = cluster.server(old).propose(late).await.unwrap();
    assert_eq!(
        outcome,
        Outcome::Rejected(PreconditionFailure::Term {
            expected: term,
            actual: now
        })
    );
    let timely = put(1).requiring(Precondition::Term(now));
    assert!(matches!(
        cluster.server(old).propose(timely).await.unwrap(),
        Outcome::Committed { .. }
    ));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_leader_transfers_leadership_immediately() {
    let cluster = Cluster::new(3, |_| ()).await;
    let old = cluster.leader().await;
    let others = cluster.others(old);
    let mut term = cluster.server(others[0]).leadership();
    let before = term.borrow_and_update().term;
    let stopped_at = System.monotonic();
    let (new, ()) = tokio::join!(
        eventually("successor", || async {
            others
                .iter()
                .copied()
                .find(|id| cluster.server(*id).leadership().borrow().is_leader)
        }),
        async { cluster.server(old).shutdown().await }
    );
    let took = System.monotonic().0 - stopped_at.0;
    println!("another server leads after {took} ms");
    assert!(cluster.server(new).leadership().borrow().term > before);
}
