//! The Docker Engine API, with Docker's own clients.

mod resources;
mod access;
mod transcripts;
