//! What an agent and a helper send each other: [frames](gantry_worker::frame) of JSON, which may carry descriptors.
//!
//! The agent sends [`SETUP`], and then one [`CALL`] at a time. Until the helper replies, it may ask questions and request workers, and the
//! agent may cancel the call.

use std::io::{self, Read, Write};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;

use gantry_model::ApiError;
use gantry_sys::socket;
use gantry_worker::frame::{self, HEADER_BYTES};
use serde::Serialize;
use serde::de::DeserializeOwned;

// From the agent. A call has the job's name and the job as fields, and carries the grants. An answer is a `Result<_, ApiError>`.
pub(crate) const SETUP: u8 = 0;
pub(crate) const CALL: u8 = 1;
pub(crate) const ANSWER: u8 = 2;
pub(crate) const CANCEL: u8 = 3;

// From the helper. A request for a worker has the name of its job, and carries its sockets. A failure is an `ApiError`.
pub(crate) const QUESTION: u8 = 4;
pub(crate) const START_WORKER: u8 = 5;
pub(crate) const DONE: u8 = 6;
pub(crate) const FAILED: u8 = 7;
/// Takes the place of the first reply, and has the reason as text.
pub(crate) const NOT_CONFINED: u8 = 8;

/// The object of the errors about a helper.
pub(crate) const HELPER: &str = "the node's helper process";

pub(crate) struct Message {
    pub(crate) tag: u8,
    pub(crate) payload: Vec<u8>,
    pub(crate) descriptors: Vec<OwnedFd>,
}

pub(crate) fn send(
    mut channel: &UnixStream,
    tag: u8,
    payload: &[u8],
    descriptors: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let length = u32::try_from(payload.len()).map_err(io::Error::other)?;
    let header = [&[tag][..], &length.to_le_bytes()].concat();
    // A stream socket takes so few bytes in one piece, and delivers the descriptors with them.
    socket::send(channel, &header, descriptors)?;
    channel.write_all(payload)
}

/// Fails if the socket is closed, or the payload has more than `bytes_max`.
pub(crate) fn receive(mut channel: &UnixStream, bytes_max: usize) -> io::Result<Message> {
    let mut header = [0; HEADER_BYTES];
    let (received, descriptors) = socket::receive(channel, &mut header)?;
    channel.read_exact(&mut header[received..])?;
    let [tag, length @ ..] = header;
    let length = u32::from_le_bytes(length) as usize;
    if length > bytes_max {
        return Err(frame::invalid());
    }
    let mut payload = vec![0; length];
    channel.read_exact(&mut payload)?;
    Ok(Message {
        tag,
        payload,
        descriptors,
    })
}

/// Fails if the value has a path that is not UTF-8. Paths of a user's files are therefore sent as `OsString`s.
pub(crate) fn encode(value: &impl Serialize) -> io::Result<Vec<u8>> {
    Ok(serde_json::to_vec(value)?)
}

pub(crate) fn decode<T: DeserializeOwned>(payload: &[u8]) -> io::Result<T> {
    serde_json::from_slice(payload).map_err(|_| frame::invalid())
}

/// Converts a failure of a helper or of its socket, which is no fault of the job's input.
pub(crate) fn failed(error: impl std::fmt::Display) -> ApiError {
    ApiError::unavailable(HELPER, error.to_string())
}
