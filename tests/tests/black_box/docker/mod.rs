//! The Docker Engine API, with Docker's own clients.

mod access;
mod resources;
mod transcripts;
