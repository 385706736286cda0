//! Sessions take turns to tell their nodes. To tell thousands takes seconds; were all of them ready to run, each step of anything else
//! on their threads would wait as long, and agents would give up on hellos and probes that take a few steps.
//!
//! **Invariant:** first come, first served, in each of two lines that do not wait for each other.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Turns of a line before its threads see to other things.
const AT_A_TIME: usize = 2;

/// What a node is to hear of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Line {
    /// What changed elsewhere, which concerns many.
    Elsewhere,
    /// Its own replicas.
    Own,
}

/// See the module.
#[derive(Debug)]
pub struct Turns([Arc<Semaphore>; 2]);

impl Default for Turns {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Arc::new(Semaphore::new(AT_A_TIME))))
    }
}

/// A session's place in a line, if it has one. It keeps it while it hears its agent.
#[derive(Default)]
pub struct Place(Option<(Line, BoxFuture<'static, Turn>)>);

impl Place {
    /// Stands in that line, unless it does already, or waits for the sake of its own replicas.
    pub fn take(&mut self, turns: &Turns, line: Line) {
        if self.0.as_ref().is_none_or(|(own, _)| *own < line) {
            let turn = turns.0[line as usize].clone().acquire_owned();
            self.0 = Some((
                line,
                turn.map(|permit| Turn(permit.expect("a line is never closed"))).boxed(),
            ));
        }
    }

    /// Does something else. A turn that comes before that is done goes to the next, so that a node which does not read holds up nobody.
    pub async fn meanwhile<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        tokio::select! {
            biased;
            done = &mut work => return done,
            turn = self.turn() => drop(turn),
        }
        work.await
    }

    /// Waits for the turn; for ever without a place. Cancel-safe.
    pub async fn turn(&mut self) -> Turn {
        let Some((_, turn)) = &mut self.0 else {
            return std::future::pending().await;
        };
        let turn = turn.await;
        self.0 = None;
        turn
    }
}

/// The right to make a set.
pub struct Turn(OwnedSemaphorePermit);

impl Turn {
    /// Passes it on once others that are ready to run have had the thread.
    pub fn pass(self) {
        tokio::spawn(async move {
            tokio::task::yield_now().await;
            drop(self.0);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_is_kept_and_own_replicas_do_not_wait_for_the_other_line() {
        let turns = Turns::default();
        let mut places: Vec<Place> = (0..AT_A_TIME + 2).map(|_| Place::default()).collect();
        let ask = |place: &mut Place, line| {
            place.take(&turns, line);
            place.turn().now_or_never()
        };
        let mut given: Vec<Turn> = places
            .iter_mut()
            .filter_map(|place| ask(place, Line::Elsewhere))
            .collect();
        assert_eq!(given.len(), AT_A_TIME);
        let [.., first, second] = &mut places[..] else {
            panic!("two wait")
        };
        assert!(ask(first, Line::Elsewhere).is_none());
        given.pop();
        assert!(ask(second, Line::Elsewhere).is_none(), "the other one came first");
        assert!(ask(second, Line::Own).is_some());
        assert!(first.meanwhile(std::future::pending::<()>()).now_or_never().is_none());
        assert!(
            ask(second, Line::Elsewhere).is_some(),
            "one that is stuck lets its turn go"
        );
    }
}
