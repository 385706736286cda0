//! The HTTP client for registries, downloads and S3. In an agent, a worker process speaks TLS and HTTP.
//!
//! The dialer opens each connection, and hands the socket to a worker of its own. The client sends that worker requests, and receives a
//! status, headers and chunks, as the frames of [`protocol`]. Outside an agent, a task takes the place of the process.
//!
//! **Invariant:** a worker is sent only what its server may see, and the TLS client key for that server.

#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod protocol;
mod tls;
pub(crate) mod worker;

use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use gantry_worker::Worker;
use gantry_worker::frame::{self, CHUNK_BYTES};
use hyper::body::{Body, Bytes};
use hyper::header::{HOST, HeaderValue};
use hyper::{Request, Response};
use tokio::io::AsyncWrite;
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::{AbortHandle, JoinSet};

use self::protocol::{
    ACCEPTED, CONNECTED, DATA, FAILED, LAST_DATA, NOT_TLS, PLAIN, REQUEST, RESPONSE, RESPONSE_WITHOUT_BODY, TLS, read,
    write,
};
pub use self::tls::{InsecureVerifier, TlsSettings};
use crate::{ConnectError, Dialer, Scheme, Target};

/// How long an unused connection is kept. The requests of a transfer follow each other closely, and each connection holds a process.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum idle connections of this process. A server chooses the hosts that it redirects to, and could otherwise keep a worker for each.
const IDLE_MAX: usize = 16;

/// One permit for each idle connection, of whichever client.
static IDLE_PERMITS: Semaphore = Semaphore::const_new(IDLE_MAX);

/// A failed request.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// Nothing was sent.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The connection or its worker failed later.
    #[error(transparent)]
    Lost(#[from] io::Error),
}

/// An HTTP/1.1 client that follows no redirects. Clones share idle connections, which are not checked again.
#[derive(Debug, Clone)]
pub struct Fetcher {
    dialer: Dialer,
    tls: Arc<TlsSettings>,
    timeout: Duration,
    idle: Arc<Pool>,
}

impl Fetcher {
    /// Creates a client. `timeout` is for name resolution, TCP and TLS; the caller limits the time of everything else.
    #[must_use]
    pub fn new(dialer: Dialer, tls: TlsSettings, timeout: Duration) -> Self {
        Self {
            dialer,
            tls: Arc::new(tls),
            timeout,
            idle: Arc::default(),
        }
    }

    /// Sends a request with an absolute URL and a body of known size, and returns when the head of the response has arrived.
    ///
    /// # Errors
    /// Fails if there is no response, or the body cannot be read.
    pub async fn send<B>(&self, mut request: Request<B>) -> Result<Response<FetchBody>, FetchError>
    where
        B: Body<Data = Bytes, Error = io::Error> + Unpin,
    {
        let target = Target::of(request.uri())?;
        let head = self.encode_head(&mut request, &target)?;
        let mut connection = self.offer(&target, &head).await?;
        let (response, has_body, is_reusable) = exchange(&mut connection.channel, request.into_body()).await?;
        let mut body = FetchBody {
            connection: Some(connection),
            pool: is_reusable.then(|| Arc::downgrade(&self.idle)),
        };
        if !has_body {
            body.finish();
        }
        Ok(response.map(|()| body))
    }

    fn encode_head<B: Body>(&self, request: &mut Request<B>, target: &Target) -> Result<Vec<u8>, FetchError> {
        let proxies = self.dialer.proxies();
        proxies.authorize(request);
        let default_port = if target.scheme == Scheme::Https { ":443" } else { ":80" };
        let authority = target.authority();
        let host = HeaderValue::from_str(authority.strip_suffix(default_port).unwrap_or(&authority));
        let host = host.map_err(|_| ConnectError::InvalidUrl)?;
        request.headers_mut().insert(HOST, host);
        let uri = request.uri();
        let path = match target.scheme == Scheme::Http && proxies.proxy_for_target(target).is_some() {
            true => uri.to_string(),
            false => uri.path_and_query().map_or("/".to_string(), ToString::to_string),
        };
        let length = request.body().size_hint().exact();
        let length = length.ok_or_else(|| io::Error::other("the size of the request is not known"))?;
        Ok(protocol::encode_request(request, &path, length))
    }

    /// Returns a connection whose worker has accepted the request.
    async fn offer(&self, target: &Target, head: &[u8]) -> Result<Connection, FetchError> {
        while let Some(mut connection) = self.idle.take(target) {
            // Otherwise the server has closed the connection in the meantime, and has not seen the request.
            if connection.offer(head).await.is_ok() {
                return Ok(connection);
            }
        }
        let connected = tokio::time::timeout(self.timeout, self.connect(target)).await;
        let mut connection = connected.map_err(|_| ConnectError::Timeout(self.timeout.as_secs()))??;
        connection.offer(head).await?;
        Ok(connection)
    }

    async fn connect(&self, target: &Target) -> Result<Connection, ConnectError> {
        let tcp = self.dialer.connect(target).await?;
        let mut connection = Connection::start(target, tcp).await.map_err(ConnectError::Tcp)?;
        let (tag, settings) = match target.scheme {
            Scheme::Https => (TLS, self.tls.encode(&target.host)),
            Scheme::Http | Scheme::Other => (PLAIN, Vec::new()),
        };
        let channel = &mut connection.channel;
        write(channel, tag, &settings).await.map_err(ConnectError::Tcp)?;
        match read(channel).await.map_err(ConnectError::Tcp)? {
            (CONNECTED, _) => Ok(connection),
            (NOT_TLS, _) => Err(ConnectError::PlainHttp),
            (FAILED, reason) => Err(ConnectError::Tls(frame::text(&reason))),
            _ => Err(ConnectError::Tcp(frame::invalid())),
        }
    }
}

/// Sends a body while it waits for the response. Returns the head, whether a body follows it, and whether the whole request was sent.
async fn exchange<B>(channel: &mut UnixStream, body: B) -> io::Result<(Response<()>, bool, bool)>
where
    B: Body<Data = Bytes, Error = io::Error> + Unpin,
{
    let (mut reader, mut writer) = channel.split();
    let mut reply = pin!(read(&mut reader));
    let (reply, is_sent) = tokio::select! {
        biased;
        is_sent = upload(&mut writer, body) => {
            let is_sent = is_sent?;
            (reply.await?, is_sent)
        }
        // A server may reject a request before it has read the body.
        early = &mut reply => (early?, false),
    };
    match reply {
        (tag @ (RESPONSE | RESPONSE_WITHOUT_BODY), head) => {
            Ok((protocol::decode_response(&head)?, tag == RESPONSE, is_sent))
        }
        other => Err(protocol::unexpected(other)),
    }
}

/// Returns false if the worker has stopped reading, in which case its reply has the reason.
async fn upload<B>(writer: &mut (impl AsyncWrite + Unpin), mut body: B) -> io::Result<bool>
where
    B: Body<Data = Bytes, Error = io::Error> + Unpin,
{
    while !body.is_end_stream() {
        let next = std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await;
        let Some(next) = next else { break };
        let data = next?.into_data().unwrap_or_default();
        for chunk in data.chunks(CHUNK_BYTES) {
            if write(writer, DATA, chunk).await.is_err() {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// The body of a response. Dropping it before its end closes the connection.
#[derive(Debug)]
pub struct FetchBody {
    /// `None` after the end.
    connection: Option<Connection>,
    /// `None` if the connection cannot be used again.
    pool: Option<Weak<Pool>>,
}

impl FetchBody {
    /// Returns the next chunk, which is not empty, or `None` at the end. Drop the body after an error or a cancelled call.
    ///
    /// # Errors
    /// Fails if the connection or its worker does.
    pub async fn chunk(&mut self) -> io::Result<Option<Bytes>> {
        let Some(connection) = &mut self.connection else {
            return Ok(None);
        };
        match read(&mut connection.channel).await? {
            (DATA, chunk) if !chunk.is_empty() => Ok(Some(chunk.into())),
            (LAST_DATA, chunk) => {
                self.finish();
                Ok((!chunk.is_empty()).then(|| chunk.into()))
            }
            other => Err(protocol::unexpected(other)),
        }
    }

    fn finish(&mut self) {
        let pool = self.pool.as_ref().and_then(Weak::upgrade);
        if let (Some(connection), Some(pool)) = (self.connection.take(), pool) {
            pool.put(connection);
        }
    }
}

/// The socket to the worker of one TCP connection. Dropping it stops the worker.
#[derive(Debug)]
struct Connection {
    target: Target,
    channel: UnixStream,
    _process: Option<Worker>,
    _task: JoinSet<io::Result<()>>,
}

impl Connection {
    async fn start(target: &Target, tcp: TcpStream) -> io::Result<Self> {
        let mut task = JoinSet::new();
        let (process, channel) = if gantry_worker::is_enabled() {
            let tcp = tcp.into_std()?;
            let started = tokio::task::spawn_blocking(move || Worker::start(worker::JOB, Some(tcp.into())));
            let (process, channel) = started.await??;
            channel.set_nonblocking(true)?;
            (Some(process), UnixStream::from_std(channel)?)
        } else {
            let (ours, theirs) = UnixStream::pair()?;
            task.spawn(worker::serve(theirs, tcp));
            (None, ours)
        };
        Ok(Self {
            target: target.clone(),
            channel,
            _process: process,
            _task: task,
        })
    }

    async fn offer(&mut self, head: &[u8]) -> io::Result<()> {
        // If the worker has exited, its last frame has the reason.
        drop(write(&mut self.channel, REQUEST, head).await);
        match read(&mut self.channel).await? {
            (ACCEPTED, _) => Ok(()),
            other => Err(protocol::unexpected(other)),
        }
    }
}

/// A connection that waits for the next request.
#[derive(Debug)]
struct Idle {
    connection: Connection,
    /// Removes it from its pool.
    timer: AbortHandle,
    _permit: SemaphorePermit<'static>,
}

#[derive(Debug, Default)]
struct Pool(Mutex<Vec<Idle>>);

impl Pool {
    fn take(&self, target: &Target) -> Option<Connection> {
        let mut pool = self.lock();
        let index = pool.iter().rposition(|idle| idle.connection.target == *target)?;
        let idle = pool.remove(index);
        idle.timer.abort();
        Some(idle.connection)
    }

    /// Keeps the connection, or closes it if the process has enough idle ones.
    fn put(self: Arc<Self>, connection: Connection) {
        let Ok(permit) = IDLE_PERMITS.try_acquire() else { return };
        let timer = tokio::spawn(Self::expire(Arc::downgrade(&self)));
        self.lock().push(Idle {
            connection,
            timer: timer.abort_handle(),
            _permit: permit,
        });
    }

    async fn expire(pool: Weak<Self>) {
        tokio::time::sleep(IDLE_TIMEOUT).await;
        if let Some(pool) = pool.upgrade() {
            pool.lock().retain(|idle| idle.timer.id() != tokio::task::id());
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Idle>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    fn connection_over(channel: UnixStream) -> Connection {
        Connection {
            target: Target::new(Scheme::Http, "registry.invalid", 80),
            channel,
            _process: None,
            _task: JoinSet::new(),
        }
    }

    #[tokio::test]
    async fn all_clients_share_one_limit_on_idle_connections() {
        let pools = Vec::from_iter((0..2 * IDLE_MAX).map(|_| Arc::new(Pool::default())));
        for pool in &pools {
            let (channel, _) = UnixStream::pair().expect("two sockets");
            pool.clone().put(connection_over(channel));
        }
        assert_eq!(pools.iter().map(|pool| pool.lock().len()).sum::<usize>(), IDLE_MAX);
        drop(pools);
        assert_eq!(IDLE_PERMITS.available_permits(), IDLE_MAX);
    }

    /// Reads the response of a worker that sends these bytes.
    async fn response_of(sent: &[u8]) -> io::Result<Vec<u8>> {
        let (mut channel, mut theirs) = UnixStream::pair()?;
        theirs.write_all(sent).await?;
        drop(theirs);
        exchange(&mut channel, worker::Upload::new(0).1).await?;
        let mut body = FetchBody {
            connection: Some(connection_over(channel)),
            pool: None,
        };
        let mut content = Vec::new();
        while let Some(chunk) = body.chunk().await? {
            content.extend(chunk);
        }
        Ok(content)
    }

    #[tokio::test]
    async fn a_worker_that_breaks_the_protocol_causes_an_error() {
        let head = |fields: &[&str]| frame::encode(RESPONSE, &frame::join(fields));
        let valid = head(&["200", "etag", "1"]);
        let last = frame::encode(LAST_DATA, b"b");
        let whole = [valid.clone(), frame::encode(DATA, b"a"), last.clone()].concat();
        assert_eq!(response_of(&whole).await.expect("a valid response"), b"ab");

        let mut invalid = Vec::from_iter((0..whole.len()).map(|length| whole[..length].to_vec()));
        for start in [
            head(&[]),
            head(&["20"]),
            head(&["200", "etag"]),
            head(&["200", "e tag", "1"]),
            head(&["200", "etag", "1\r\n"]),
            [valid.clone(), valid.clone()].concat(),
            [valid.clone(), frame::encode(DATA, b"")].concat(),
            [valid, vec![DATA, 0xff, 0xff, 0xff, 0xff]].concat(),
        ] {
            invalid.push([start, last.clone()].concat());
        }
        for sent in invalid {
            let error = response_of(&sent).await.expect_err("an invalid response");
            assert!(gantry_worker::is_failure(&error), "{sent:?}: {error}");
        }
    }
}
