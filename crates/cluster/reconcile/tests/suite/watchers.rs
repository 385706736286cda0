//! Drains while clients of the Kubernetes API watch the endpoints.

use gantry_model::DurationMs;
use gantry_model::phase::Desired;
use gantry_reconcile::WatchStatus;

use crate::world::World;
use crate::world::users::replicated;

#[test]
fn a_stop_waits_for_watchers_within_a_bound() {
    for (status, waited_s, expected) in [
        (WatchStatus::Unwatched, 0, (false, false)),
        (WatchStatus::Sent, 0, (false, true)),
        (WatchStatus::Pending, 14, (true, false)),
        (WatchStatus::Pending, 15, (false, true)),
        (WatchStatus::Reconnecting, 50, (true, false)),
    ] {
        let (mut world, _) = World::with_nodes(2);
        let service = world.apply_spec("web", replicated(2));
        world.rounds(20);
        world.apply_spec("web", replicated(1));
        world.reconcile_all();
        let draining = world
            .state
            .replicas_of(service)
            .find(|replica| replica.desired == Desired::Drain);
        let id = draining.expect("a replica drains").id;
        world.acks.drained.insert(id);
        world.acks.watch_status = Some(status);
        world.advance(DurationMs::secs(waited_s));
        world.reconcile_all();
        let replica = world.state.replica(id).expect("it has not exited");
        let is_draining = replica.desired == Desired::Drain;
        assert_eq!((is_draining, replica.is_watched), expected, "{status:?}");
        assert!(!is_draining || world.plan(service).wake_at.is_some());
    }
}
