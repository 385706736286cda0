//! The one-time codes of the proxy, and the sessions that they open. Both end with the process.

use std::net::SocketAddr;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use gantry_env::Env;
use subtle::ConstantTimeEq;

/// How long a code is valid: enough to set up an SSH tunnel.
pub(crate) const CODE_LIFETIME_MINUTES: u64 = 10;

/// The state of an established connection in `/proc/net/tcp`. A closed one is listed with the user ID 0.
const ESTABLISHED: &str = "01";

/// The valid codes and session secrets. Only the user of the process and the holders of valid tokens can add any.
#[derive(Default)]
pub(crate) struct Links {
    codes: Vec<Code>,
    sessions: Vec<(String, Holder)>,
}

/// Whose credentials a session uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Holder {
    /// Those of the CLI.
    Owner,
    /// A user's bearer token.
    Token(String),
}

struct Code {
    text: String,
    expires_at_ms: u64,
    /// The only local user who may redeem the code.
    uid: Option<u32>,
}

impl Links {
    /// Returns a new code, optionally for one local user.
    pub(crate) fn issue(&mut self, env: &dyn Env, uid: Option<u32>) -> String {
        let now_ms = env.now().0;
        let text = random(env);
        self.codes.retain(|code| now_ms < code.expires_at_ms);
        self.codes.push(Code {
            text: text.clone(),
            expires_at_ms: now_ms + CODE_LIFETIME_MINUTES * 60_000,
            uid,
        });
        text
    }

    /// Exchanges a code for the secret of a session. `uid` returns the local user who presents it.
    pub(crate) fn redeem(&mut self, env: &dyn Env, text: &str, uid: impl FnOnce() -> Option<u32>) -> Option<String> {
        let position = self.codes.iter().position(|code| is_equal(&code.text, text))?;
        let code = &self.codes[position];
        if env.now().0 >= code.expires_at_ms || (code.uid.is_some() && code.uid != uid()) {
            return None;
        }
        self.codes.swap_remove(position);
        let secret = random(env);
        self.sessions.push((secret.clone(), Holder::Owner));
        Some(secret)
    }

    /// Returns the secret of the one session of a verified token.
    pub(crate) fn open_session(&mut self, env: &dyn Env, token: String) -> String {
        let holder = Holder::Token(token);
        if let Some((secret, _)) = self.sessions.iter().find(|(_, other)| *other == holder) {
            return secret.clone();
        }
        let secret = random(env);
        self.sessions.push((secret.clone(), holder));
        secret
    }

    pub(crate) fn holder(&self, secret: &str) -> Option<Holder> {
        let found = self.sessions.iter().find(|(own, _)| is_equal(own, secret));
        found.map(|(_, holder)| holder.clone())
    }

    pub(crate) fn end_session(&mut self, secret: &str) {
        self.sessions.retain(|(own, _)| !is_equal(own, secret));
    }
}

fn random(env: &dyn Env) -> String {
    let mut bytes = [0_u8; 24];
    env.fill_random(&mut bytes);
    BASE64.encode(bytes)
}

fn is_equal(own: &str, presented: &str) -> bool {
    own.as_bytes().ct_eq(presented.as_bytes()).into()
}

/// The addresses of a connection to the proxy.
#[derive(Clone, Copy)]
pub(crate) struct Connection {
    pub(crate) client: SocketAddr,
    pub(crate) proxy: SocketAddr,
}

impl Connection {
    /// Returns the user who owns the client's socket, if it is on this machine. See proc_net(5).
    pub(crate) fn client_uid(self) -> Option<u32> {
        let version = if self.client.is_ipv4() { "" } else { "6" };
        let table = std::fs::read_to_string(format!("/proc/net/tcp{version}")).ok()?;
        let client = proc_address(self.client);
        let proxy = proc_address(self.proxy);
        table.lines().find_map(|line| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            match fields[..] {
                [_, local, remote, ESTABLISHED, _, _, _, uid, ..] if local == client && remote == proxy => {
                    uid.parse().ok()
                }
                _ => None,
            }
        })
    }
}

fn proc_address(address: SocketAddr) -> String {
    let octets = match address {
        SocketAddr::V4(address) => address.ip().octets().to_vec(),
        SocketAddr::V6(address) => address.ip().octets().to_vec(),
    };
    let words = octets.as_chunks::<4>().0.iter();
    let words: Vec<String> = words.map(|word| format!("{:08X}", u32::from_ne_bytes(*word))).collect();
    format!("{}:{:04X}", words.concat(), address.port())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::os::unix::fs::MetadataExt;

    use gantry_env::System;

    use super::*;

    #[test]
    fn a_code_opens_one_session_for_its_user_until_it_expires() {
        let mut links = Links::default();
        let code = links.issue(&System, Some(1000));
        assert_eq!(links.holder(&code), None);
        assert_eq!(links.redeem(&System, &code, || Some(1001)), None);
        assert_eq!(links.redeem(&System, &code, || None), None);
        let secret = links.redeem(&System, &code, || Some(1000)).unwrap();
        assert_eq!(links.redeem(&System, &code, || Some(1000)), None);
        assert_eq!(links.holder(&secret), Some(Holder::Owner));
        links.end_session(&secret);
        assert_eq!(links.holder(&secret), None);

        let code = links.issue(&System, None);
        links.codes[0].expires_at_ms -= CODE_LIFETIME_MINUTES * 60_000;
        assert_eq!(links.redeem(&System, &code, || None), None);
    }

    #[test]
    fn only_an_open_connection_has_a_user() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = listener.local_addr().unwrap();
        let socket = TcpStream::connect(proxy).unwrap();
        let client = socket.local_addr().unwrap();
        let own = std::fs::metadata("/proc/self").unwrap().uid();
        assert_eq!(Connection { client, proxy }.client_uid(), Some(own));
        drop(socket);
        assert_eq!(Connection { client, proxy }.client_uid(), None);
    }
}
