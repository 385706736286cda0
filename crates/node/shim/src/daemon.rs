//! The shim's event loop, which runs until the container has exited and all clients have been notified.

mod serve;

use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;

use gantry_sys::process::reap;
use nix::errno::Errno;
use nix::fcntl::Flock;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signalfd::SignalFd;

use crate::channel::Channel;
use crate::container::Container;
use crate::exec::kill_group;
use crate::forward::{Forwarder, RECONNECT_MS};
use crate::lease::Fence;
use crate::log::LogWriter;
use crate::output::{Attachment, Output, ReadStatus};
use crate::plan::{CgroupPlan, HookPlan, HookState};
use crate::record::{self, EXIT_FILE, ExitRecord, StateRecord};
use crate::{Failure, hooks};
use serve::Client;

/// The shim's state.
#[derive(Debug)]
pub(crate) struct Daemon {
    pub(crate) bundle: PathBuf,
    pub(crate) cgroup: CgroupPlan,
    pub(crate) container: Container,
    /// The sync channel of a container that is waiting to be started.
    pub(crate) held: Option<Channel>,
    /// The poststart hooks and their input.
    pub(crate) poststart: (Vec<HookPlan>, HookState),
    /// The poststop hooks and their input.
    pub(crate) poststop: (Vec<HookPlan>, HookState),
    pub(crate) state: StateRecord,
    pub(crate) oom_kills_before: u64,
    pub(crate) own_pid_namespace: OwnedFd,
    pub(crate) signals: SignalFd,
    pub(crate) listener: OwnedFd,
    pub(crate) log: LogWriter,
    pub(crate) outputs: Vec<Output>,
    pub(crate) attached: Vec<Attachment>,
    pub(crate) stdin: Option<OwnedFd>,
    pub(crate) terminal: Option<OwnedFd>,
    pub(crate) clients: Vec<Client>,
    pub(crate) execs_started: u64,
    pub(crate) fence: Option<Fence>,
    /// Held while the container exists, so that there is only one shim per bundle.
    pub(crate) lock: Option<Flock<File>>,
}

/// An event on one of the descriptors. The numbers are indices into the daemon's lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Event {
    ChildExited,
    Connection,
    Output(usize),
    /// The reader can accept more data or has disconnected.
    Attached(usize),
    /// The log receiver can accept more data or has disconnected.
    LogReceiver,
    Request(usize),
    ExecMessage(usize),
}

impl Daemon {
    /// Serves until the container has exited and the exit is recorded.
    pub(crate) fn serve(&mut self) -> Result<(), Failure> {
        loop {
            let events = self.select()?;
            for event in events {
                if let Some(code) = self.apply(event) {
                    return self.finish(code);
                }
            }
            self.remove_closed();
            if let Some(forwarder) = &mut self.log.forwarder {
                forwarder.flush();
            }
            if let Some(fence) = &mut self.fence {
                fence.enforce(&self.container);
            }
        }
    }

    /// Waits for events without changing any state.
    fn select(&self) -> Result<Vec<Event>, Failure> {
        let input = PollFlags::POLLIN;
        let mut watched = vec![
            (Event::ChildExited, self.signals.as_fd(), input),
            (Event::Connection, self.listener.as_fd(), input),
        ];
        let forwarder = self.log.forwarder.as_ref();
        let receiver = forwarder.and_then(Forwarder::pending);
        watched.extend(receiver.map(|socket| (Event::LogReceiver, socket, PollFlags::POLLOUT)));
        for (index, output) in self.outputs.iter().enumerate() {
            let is_blocked =
                |attachment: &Attachment| attachment.stream() == output.stream() && attachment.has_pending();
            if !self.attached.iter().any(is_blocked) && !forwarder.is_some_and(Forwarder::is_blocked) {
                watched.push((Event::Output(index), output.fd(), input));
            }
        }
        for (index, attachment) in self.attached.iter().enumerate() {
            // Even without flags, poll reports when the reader has disconnected.
            let flags = if attachment.has_pending() {
                PollFlags::POLLOUT
            } else {
                PollFlags::empty()
            };
            watched.push((Event::Attached(index), attachment.fd(), flags));
        }
        for (index, client) in self.clients.iter().enumerate() {
            watched.extend(
                client
                    .socket
                    .as_ref()
                    .map(|socket| (Event::Request(index), socket.as_fd(), input)),
            );
            let channel = client.exec.as_ref().and_then(|exec| exec.channel.as_ref());
            watched.extend(channel.map(|channel| (Event::ExecMessage(index), channel.fd(), input)));
        }
        let mut polled: Vec<PollFd<'_>> = watched.iter().map(|(_, fd, flags)| PollFd::new(*fd, *flags)).collect();
        let mut timeout = self.fence.as_ref().map_or(PollTimeout::NONE, Fence::timeout);
        let reconnect = PollTimeout::from(RECONNECT_MS);
        if forwarder.is_some_and(Forwarder::awaits_connection) && (timeout.is_none() || timeout > reconnect) {
            timeout = reconnect;
        }
        match poll(&mut polled, timeout) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(errno) => return Err(Failure::new("wait for", "events", errno)),
        }
        let is_ready = polled.iter().map(|fd| fd.any().unwrap_or(false));
        Ok(watched
            .iter()
            .zip(is_ready)
            .filter_map(|((event, ..), is_ready)| is_ready.then_some(*event))
            .collect())
    }

    /// Handles one event. Returns the exit code if the container has exited. Indices stay valid until [`Self::remove_closed`].
    fn apply(&mut self, event: Event) -> Option<i32> {
        match event {
            Event::ChildExited => return self.reap_children(),
            Event::Connection => self.accept(),
            Event::Output(index) => {
                if self.outputs[index].forward(&mut self.log, &mut self.attached) == ReadStatus::Eof {
                    self.outputs[index].finish(&mut self.log);
                    self.outputs[index].is_closed = true;
                }
            }
            Event::Attached(index) => {
                let attachment = &mut self.attached[index];
                if attachment.has_pending() {
                    attachment.flush();
                } else {
                    attachment.is_closed = true;
                }
            }
            // The forwarder is flushed after every round of events.
            Event::LogReceiver => {}
            Event::Request(index) => serve::handle_request(self, index),
            Event::ExecMessage(index) => serve::handle_exec_message(&mut self.clients[index]),
        }
        None
    }

    fn reap_children(&mut self) -> Option<i32> {
        let _ = self.signals.read_signal();
        let mut exit_code = None;
        while let Ok(Some((pid, code))) = reap() {
            if pid == self.container.pid {
                exit_code = Some(code);
            } else if let Some(client) = self.clients.iter_mut().find(|client| client.runs(pid)) {
                serve::handle_exec_exit(client, code);
            }
        }
        exit_code
    }

    fn accept(&mut self) {
        self.clients
            .extend(gantry_sys::socket::accept(&self.listener).ok().map(Client::new));
    }

    /// Drops closed outputs, attachments and clients.
    fn remove_closed(&mut self) {
        self.outputs.retain(|output| !output.is_closed);
        self.attached.retain(|attachment| !attachment.is_closed);
        self.clients
            .retain(|client| client.socket.is_some() || client.exec.is_some());
    }

    /// Drains the output and records the exit. No writers remain, because all processes of a PID namespace are gone
    /// once its init can be reaped. If the container shares a PID namespace, its other processes are killed here to the
    /// same effect.
    fn finish(&mut self, code: i32) -> Result<(), Failure> {
        if !self.container.has_own_pids {
            kill_group(&self.cgroup.tracking_dir)?;
        }
        for output in &mut self.outputs {
            while output.forward(&mut self.log, &mut self.attached) == ReadStatus::More {}
            output.finish(&mut self.log);
        }
        let oom_killed = oom_kills(&self.cgroup) > self.oom_kills_before;
        let exit = ExitRecord::new(code, oom_killed, record::wall_clock_ms());
        // Release the mounts first, because a notified client may delete the files or restart the container on them.
        self.container.mounts = None;
        // The socket file is not removed, because the bundle's next shim may already have replaced it.
        record::write_durably(&self.bundle, EXIT_FILE, &exit)?;
        // Run the hooks before closing the connections, which notifies waiting clients and allows them to remove the
        // bundle.
        let (hooks, hook_state) = &self.poststop;
        hooks::run_and_log(hooks, hook_state);
        self.lock = None;
        self.clients.clear();
        self.drain();
        if let Some(forwarder) = &mut self.log.forwarder {
            // Attached readers must not wait for the log receiver.
            self.attached.clear();
            forwarder.drain();
        }
        Ok(())
    }

    /// Sends the remaining output to attached readers, however slowly they read, until they disconnect.
    fn drain(&mut self) {
        loop {
            self.attached.retain(Attachment::has_pending);
            let writable = |attachment| PollFd::new(Attachment::fd(attachment), PollFlags::POLLOUT);
            let mut polled: Vec<PollFd<'_>> = self.attached.iter().map(writable).collect();
            if polled.is_empty() || poll(&mut polled, PollTimeout::NONE).is_err_and(|errno| errno != Errno::EINTR) {
                return;
            }
            drop(polled);
            self.attached.iter_mut().for_each(Attachment::flush);
        }
    }
}

/// Returns the number of OOM kills in the container's cgroup, or 0 if it cannot be read.
pub(crate) fn oom_kills(cgroup: &CgroupPlan) -> u64 {
    let text = std::fs::read_to_string(&cgroup.oom_file).unwrap_or_default();
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(cgroup.oom_key.as_str())?.strip_prefix(' '));
    value.and_then(|number| number.trim().parse().ok()).unwrap_or(0)
}
