//! SSH agent forwarding for `RUN --mount=type=ssh`: connects the container to the user's agent.

use std::collections::HashMap;
use std::path::PathBuf;

use gantry_proto::api::build_input::Input;
use gantry_proto::api::{BuildInput, SshData};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;

/// Queue capacity per connection. An agent replies to each request before reading the next.
const MESSAGES_MAX: usize = 16;

/// Maximum agent protocol message size in OpenSSH.
const MESSAGE_BYTES: usize = 256 * 1024;

/// Returns the id part of `ID` or `ID=SOCKET`.
pub fn id_of(option: &str) -> &str {
    option.split_once('=').map_or(option, |(id, _)| id)
}

/// The user's SSH agents and the open connections to them.
pub struct SshForwarder {
    sockets: HashMap<String, PathBuf>,
    connections: HashMap<u32, mpsc::Sender<bytes::Bytes>>,
    inputs: mpsc::Sender<BuildInput>,
}

impl SshForwarder {
    /// Creates the forwarder from `--ssh` options. An option without a path uses `SSH_AUTH_SOCK`.
    pub fn new(option: &[String], inputs: mpsc::Sender<BuildInput>) -> Self {
        let default_socket = std::env::var_os("SSH_AUTH_SOCK").map(PathBuf::from);
        let socket = |option: &String| {
            let path = option
                .split_once('=')
                .map(|(_, path)| PathBuf::from(path))
                .or_else(|| default_socket.clone());
            Some((id_of(option).to_string(), path?))
        };
        Self {
            sockets: option.iter().filter_map(socket).collect(),
            connections: HashMap::new(),
            inputs,
        }
    }

    /// Returns whether the data opens a connection.
    pub fn would_connect(&self, data: &SshData) -> bool {
        !data.closed && !data.id.is_empty() && !self.connections.contains_key(&data.connection)
    }

    /// Handles data from a container connection.
    pub async fn apply(&mut self, data: SshData) {
        if data.closed {
            self.connections.remove(&data.connection);
            return;
        }
        if self.would_connect(&data) {
            let connected = match self.sockets.get(&data.id) {
                Some(path) => UnixStream::connect(path).await.ok(),
                None => None,
            };
            let Some(stream) = connected else {
                close(&self.inputs, data.connection).await;
                return;
            };
            let (read, write) = stream.into_split();
            let (sender, receiver) = mpsc::channel(MESSAGES_MAX);
            self.connections.insert(data.connection, sender);
            tokio::spawn(forward_responses(read, data.connection, self.inputs.clone()));
            tokio::spawn(forward_requests(write, receiver));
        }
        if let Some(connection) = self.connections.get(&data.connection).filter(|_| !data.data.is_empty()) {
            // If the agent has disconnected, the close message is already being sent.
            let _ = connection.send(data.data).await;
        }
    }
}

async fn close(inputs: &mpsc::Sender<BuildInput>, connection: u32) {
    let data = SshData {
        connection,
        closed: true,
        ..SshData::default()
    };
    let _ = inputs
        .send(BuildInput {
            input: Some(Input::Ssh(data)),
        })
        .await;
}

async fn forward_requests(mut agent: OwnedWriteHalf, mut messages: mpsc::Receiver<bytes::Bytes>) {
    while let Some(message) = messages.recv().await {
        if agent.write_all(&message).await.is_err() {
            return;
        }
    }
}

async fn forward_responses(mut agent: OwnedReadHalf, connection: u32, inputs: mpsc::Sender<BuildInput>) {
    let mut buffer = vec![0; MESSAGE_BYTES];
    while let Ok(count @ 1..) = agent.read(&mut buffer).await {
        let data = SshData {
            connection,
            data: buffer[..count].to_vec().into(),
            ..SshData::default()
        };
        if inputs
            .send(BuildInput {
                input: Some(Input::Ssh(data)),
            })
            .await
            .is_err()
        {
            return;
        }
    }
    close(&inputs, connection).await;
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixListener;

    use super::*;

    fn data(id: &str, bytes: &'static [u8]) -> SshData {
        SshData {
            connection: 3,
            id: id.to_string(),
            data: bytes.into(),
            closed: false,
        }
    }

    async fn next(inputs: &mut mpsc::Receiver<BuildInput>) -> SshData {
        match inputs.recv().await.and_then(|input| input.input) {
            Some(Input::Ssh(data)) => data,
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn requests_and_responses_are_forwarded() {
        let temp = tempfile::tempdir().expect("temporary directory");
        let path = temp.path().join("agent");
        let listener = UnixListener::bind(&path).expect("bound");
        let (sender, mut inputs) = mpsc::channel(4);
        let mut agents = SshForwarder::new(&[format!("deploy={}", path.display())], sender);
        agents.apply(data("deploy", b"list")).await;
        let (mut agent, _) = listener.accept().await.expect("connected");
        let mut request = [0; 4];
        agent.read_exact(&mut request).await.expect("request arrives");
        assert_eq!(&request, b"list");
        agent.write_all(b"keys").await.expect("response is written");
        assert_eq!(&next(&mut inputs).await.data[..], b"keys");
        drop(agent);
        assert!(next(&mut inputs).await.closed);
    }

    #[tokio::test]
    async fn unknown_agent_closes_the_connection() {
        let (sender, mut inputs) = mpsc::channel(4);
        let mut agents = SshForwarder::new(&[], sender);
        agents.apply(data("other", b"list")).await;
        assert!(next(&mut inputs).await.closed);
        assert_eq!(id_of("deploy=/x"), "deploy");
    }
}
