//! The main loop of a helper. One thread receives from the agent, and the calling thread runs the jobs.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};

use gantry_model::ApiError;
use gantry_sys::capability::keep_across_setuid;
use gantry_worker::frame;
use nix::unistd::{Gid, Uid, setfsgid, setfsuid};

use crate::job::{AgentLink, Handler, Session};
use crate::message::{
    self, ANSWER, CALL, CANCEL, DONE, FAILED, Message, NOT_CONFINED, START_WORKER, decode, encode, failed,
};
use crate::setup::Setup;

/// Runs this process, which an agent has started and which has one thread, as a helper until the agent closes its socket.
///
/// # Errors
/// Fails if `confine` does, which also fails the agent's first call, or if the socket fails.
pub fn run(handlers: &[Handler], confine: impl FnOnce(&Setup) -> io::Result<()>) -> io::Result<()> {
    let channel = gantry_worker::channel()?;
    let setup: Setup = decode(&message::receive(&channel, usize::MAX)?.payload)?;
    if let Err(error) = gantry_worker::join_cgroup().and_then(|()| confine(&setup)) {
        message::send(&channel, NOT_CONFINED, error.to_string().as_bytes(), &[])?;
        return Err(error);
    }
    let (agent, calls) = connect(channel)?;
    let link = Arc::clone(&agent);
    // A helper lacks the privileges with which a worker confines itself.
    gantry_worker::delegate(Box::new(move |job, channel, connection| {
        let sockets: Vec<BorrowedFd<'_>> = [Some(&channel), connection.as_ref()]
            .into_iter()
            .flatten()
            .map(AsFd::as_fd)
            .collect();
        link.send(START_WORKER, job.as_bytes(), &sockets)
    }));
    serve(handlers, agent, &calls)
}

/// Takes the place of a helper in a process that uses none.
pub(crate) fn run_in_thread(setup: &Setup, handler: Handler, channel: UnixStream) -> io::Result<()> {
    /// The receiving thread has the socket too, so only this reports a panic to the agent.
    struct CloseOnDrop(Arc<AgentLink>);

    impl Drop for CloseOnDrop {
        fn drop(&mut self) {
            drop(self.0.channel.shutdown(std::net::Shutdown::Both));
        }
    }

    let (agent, calls) = connect(channel)?;
    let _close = CloseOnDrop(Arc::clone(&agent));
    // A thread has its own file system IDs, which an ID-mapped root requires.
    if (setup.file_uid, setup.file_gid) != (0, 0) {
        keep_across_setuid()?;
        setfsgid(Gid::from_raw(setup.file_gid));
        setfsuid(Uid::from_raw(setup.file_uid));
    }
    serve(&[handler], agent, &calls)
}

/// Starts the receiving thread, and also returns the calls that it receives.
fn connect(channel: UnixStream) -> io::Result<(Arc<AgentLink>, Receiver<Message>)> {
    let (call_sender, calls) = sync_channel(1);
    let (answer_sender, answers) = sync_channel(1);
    let agent = Arc::new(AgentLink {
        channel,
        sending: Mutex::default(),
        answers: Mutex::new(answers),
        is_cancelled: AtomicBool::new(false),
    });
    let receiver = Arc::clone(&agent);
    std::thread::Builder::new().spawn(move || receive(&receiver, &call_sender, &answer_sender))?;
    Ok((agent, calls))
}

fn receive(agent: &AgentLink, calls: &SyncSender<Message>, answers: &SyncSender<Vec<u8>>) {
    while let Ok(message) = message::receive(&agent.channel, usize::MAX) {
        match message.tag {
            CALL => {
                agent.is_cancelled.store(false, Ordering::SeqCst);
                drop(calls.send(message));
            }
            ANSWER => drop(answers.send(message.payload)),
            CANCEL => agent.is_cancelled.store(true, Ordering::SeqCst),
            _ => return,
        }
    }
}

fn serve(handlers: &[Handler], agent: Arc<AgentLink>, calls: &Receiver<Message>) -> io::Result<()> {
    let mut session = Session {
        agent,
        grants: VecDeque::new(),
        state: None,
    };
    for call in calls {
        session.grants = call.descriptors.into();
        let outcome = perform(handlers, &call.payload, &mut session);
        session.grants.clear();
        match outcome {
            Ok(output) => session.agent.send(DONE, &output, &[])?,
            Err(error) => session.agent.send(FAILED, &encode(&error)?, &[])?,
        }
    }
    Ok(())
}

fn perform(handlers: &[Handler], call: &[u8], session: &mut Session) -> Result<Vec<u8>, ApiError> {
    let &[name, job] = &frame::split(call).map_err(failed)?[..] else {
        return Err(failed("has received an invalid call"));
    };
    let handler = handlers.iter().find(|handler| handler.name.as_bytes() == name);
    let handler = handler.ok_or_else(|| failed(format!("does not know the job '{}'", frame::text(name))))?;
    (handler.run)(job, session)
}
