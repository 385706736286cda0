//! Compresses a body as it passes, in turns with the other work of its thread.
//!
//! **Invariant:** the encoder is flushed before the body waits for its source or for a turn, so it never holds back data.
//! **Invariant:** if the source fails, the encoding is not ended, so a client cannot take a truncated body for a complete one.

use std::error::Error;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame};
use tokio::sync::Mutex;
use tokio::task::{spawn_local, yield_now};
use tokio_util::task::AbortOnDropHandle;

use crate::encoder::Encoder;
use crate::slots::Reservation;

/// The input that is compressed in one turn: one block of Brotli, the slowest encoder.
pub(crate) const TURN_BYTES: usize = 64 << 10;
/// The least that a part counts against a turn, so that a flood of tiny parts ends it too.
const PART_BYTES_MIN: usize = 256;

type BodyError = Box<dyn Error + Send + Sync>;

/// The queue in which the responses of one namespace wait to be compressed on one worker. Clones are the same queue.
///
/// One response gets a turn each time the worker polls its sockets. However many a namespace has open, other requests thus wait for one turn.
#[derive(Clone, Default)]
pub(crate) struct Turns(Rc<Mutex<()>>);

impl Turns {
    /// Completes at the next turn. It is a task, because a body that hyper stops polling must not block the queue.
    pub(crate) fn wait(&self) -> AbortOnDropHandle<()> {
        let queue = Rc::clone(&self.0);
        AbortOnDropHandle::new(spawn_local(async move {
            let _first = queue.lock().await;
            yield_now().await;
        }))
    }

    pub(crate) fn is_in_use(&self) -> bool {
        Rc::strong_count(&self.0) > 1
    }
}

/// Why an encoder gets no more input for now.
enum Pause {
    SourcePending,
    TurnEnded,
    SourceEnded,
}

/// The compressed form of a body.
pub(crate) struct CompressedBody<B> {
    source: B,
    /// The encoder and its memory, until the source has ended.
    encoder: Option<(Encoder, Reservation)>,
    /// What is left of the source's last part.
    input: Bytes,
    trailers: Option<Frame<Bytes>>,
    turns: Turns,
    next_turn: Option<AbortOnDropHandle<()>>,
    turn_bytes_left: usize,
}

impl<B: Body<Data = Bytes, Error = BodyError> + Unpin> CompressedBody<B> {
    /// Creates a body whose first turn has begun.
    pub(crate) fn new(source: B, encoder: Encoder, memory: Reservation, turns: Turns) -> Self {
        Self {
            source,
            encoder: Some((encoder, memory)),
            input: Bytes::new(),
            trailers: None,
            turns,
            next_turn: None,
            turn_bytes_left: TURN_BYTES,
        }
    }

    /// Polls for the next frame. Yields `None` at the end.
    pub(crate) fn poll_frame(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Frame<Bytes>>, BodyError>> {
        if self.turn_bytes_left == 0 && self.encoder.is_some() {
            let turn = self.next_turn.get_or_insert_with(|| self.turns.wait());
            ready!(Pin::new(turn).poll(context))?;
            self.next_turn = None;
            self.turn_bytes_left = TURN_BYTES;
        }
        let Some((mut encoder, memory)) = self.encoder.take() else {
            return Poll::Ready(Ok(self.trailers.take()));
        };
        let bytes_left_before = self.turn_bytes_left;
        let output = match self.feed(&mut encoder, context)? {
            Pause::SourceEnded => encoder.finish()?,
            Pause::SourcePending | Pause::TurnEnded => {
                let (encoder, _) = self.encoder.insert((encoder, memory));
                if self.turn_bytes_left == bytes_left_before {
                    return Poll::Pending;
                }
                encoder.flush()?
            }
        };
        // Spare capacity would wait for the client outside the budget.
        Poll::Ready(Ok(Some(Frame::data(Bytes::from(output.into_boxed_slice())))))
    }

    pub(crate) fn is_done(&self) -> bool {
        self.encoder.is_none() && self.trailers.is_none()
    }

    /// Writes what the source has ready to the encoder, for the rest of the turn.
    fn feed(&mut self, encoder: &mut Encoder, context: &mut Context<'_>) -> Result<Pause, BodyError> {
        while self.turn_bytes_left > 0 {
            if self.input.is_empty() {
                let Poll::Ready(frame) = Pin::new(&mut self.source).poll_frame(context) else {
                    return Ok(Pause::SourcePending);
                };
                match frame.transpose()?.map(Frame::into_data) {
                    Some(Ok(data)) => self.input = data,
                    last => {
                        self.trailers = last.and_then(Result::err);
                        return Ok(Pause::SourceEnded);
                    }
                }
            }
            let part = self.input.split_to(self.input.len().min(self.turn_bytes_left));
            encoder.write(&part)?;
            self.turn_bytes_left = self.turn_bytes_left.saturating_sub(part.len().max(PART_BYTES_MIN));
        }
        Ok(Pause::TurnEnded)
    }
}
