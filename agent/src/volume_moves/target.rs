//! The target of a move: pulls the volumes from the source into a staging directory.
//!
//! **Invariant:** the source chooses neither a name outside the transfer nor anything that mounts a path of this host.

use futures::{StreamExt, TryStreamExt};
use gantry_model::spec::ContainerSpec;
use gantry_model::volume_move::{CopyState, Origin, PROGRESS_INTERVAL, Transfer};
use gantry_model::{ApiError, ByteSize, DurationMs, ErrorCode};
use gantry_proto::internal::node_agent_client::NodeAgentClient;
use gantry_proto::internal::pull_volume_request::Piece;
use gantry_proto::internal::{DescribeMoveRequest, MovedVolume, PullVolumeRequest, PullVolumeStart};
use gantry_rpc::CheckedChannel;
use gantry_rpc::status::to_error;
use gantry_volume_sync::{Control, ErrorKind, Pass, Usage};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Response, Status};

use super::store::MoveStore;
use super::stream::{CallStream, QUEUE_CAPACITY, controlled};
use super::{Moves, conflict};
use crate::drivers::volumes::metadata;

/// After a pass that sent at most this much, the users are stopped. A link of 1 Gbit/s carries it in 0.13 s.
const REMAINDER_MAX: ByteSize = ByteSize::mib(16);

/// Maximum number of passes while the users run.
const PASSES_MAX: usize = 8;

/// How long the source may be unreachable before the move fails. It covers a restart of its agent or a reboot.
pub(super) const UNREACHABLE_MAX: DurationMs = DurationMs::secs(60);

/// Delay between attempts to reach it.
const RECONNECT_DELAY: DurationMs = DurationMs(250);

/// Timeout for the source's response, which for a live pass includes a walk of the volumes.
const RESPONSE_TIMEOUT: DurationMs = DurationMs::secs(1800);

/// One pass over all volumes of a transfer.
pub(super) struct Round<'a> {
    moves: &'a Moves,
    transfer: &'a Transfer,
    pass: Pass,
    cancel: &'a CancellationToken,
    /// Whether the current attempt has received file data.
    has_progress: bool,
}

impl Moves {
    /// Copies the volumes until the remainder is small or stops shrinking.
    pub(super) async fn copy(&self, transfer: &Transfer, cancel: &CancellationToken) -> Result<(), ApiError> {
        self.check_names(transfer).await?;
        self.save(transfer, CopyState::Copying).await?;
        if self.state(transfer.id) != Some(CopyState::Copying) {
            self.report(transfer, Some(CopyState::Copying), None);
        }
        self.fetch_images(transfer, cancel).await?;
        self.copy_live(transfer, UNREACHABLE_MAX, cancel).await
    }

    /// Fetches and unpacks the images of the users, so that neither the time nor a failure of that adds to their downtime.
    pub(super) async fn fetch_images(&self, transfer: &Transfer, cancel: &CancellationToken) -> Result<(), ApiError> {
        let Some(assignment) = self.assignment(transfer.id) else {
            return Ok(());
        };
        for (digest, image) in assignment.images {
            let container = ContainerSpec {
                image,
                image_digest: Some(digest),
                ..ContainerSpec::default()
            };
            let fetched = cancel
                .run_until_cancelled(self.images.ensure(&assignment.namespace, &container))
                .await;
            let fetched = fetched.ok_or_else(|| conflict(transfer, "cancelled".to_string()))?;
            fetched.map_err(|failure| conflict(transfer, format!("failed to fetch an image: {}", failure.reason)))?;
        }
        Ok(())
    }

    /// Runs live passes. Each is resumed until it has made no progress for `retry_time`.
    pub(super) async fn copy_live(
        &self,
        transfer: &Transfer,
        retry_time: DurationMs,
        cancel: &CancellationToken,
    ) -> Result<(), ApiError> {
        let mut previous = u64::MAX;
        for _ in 0..PASSES_MAX {
            let (_, sent) = Round::new(self, transfer, Pass::Live, cancel).run(retry_time).await?;
            if sent <= REMAINDER_MAX.0 || sent >= previous {
                break;
            }
            previous = sent;
        }
        Ok(())
    }

    /// Makes the copies equal to the sealed volumes, and durable.
    pub(super) async fn finalize(&self, transfer: &Transfer, cancel: &CancellationToken) -> Result<(), ApiError> {
        let (volumes, _) = Round::new(self, transfer, Pass::Final, cancel)
            .run(UNREACHABLE_MAX)
            .await?;
        // A container may have been creating a volume while the names were reserved.
        self.check_names(transfer).await?;
        let stage = move |store: &MoveStore, transfer: &Transfer| {
            for volume in &volumes {
                metadata::write(&store.staged(transfer, &volume.name), volume)?;
            }
            store.stage(transfer)
        };
        self.on_disk(transfer, "complete the copy", stage).await
    }

    /// Checks what can be checked before the users stop for an adoption, and records it.
    pub(super) async fn prepare_adoption(
        &self,
        transfer: &Transfer,
        cancel: &CancellationToken,
    ) -> Result<(), ApiError> {
        self.on_disk(transfer, "find the copy", MoveStore::check_adopted)
            .await?;
        self.check_movable(transfer).await?;
        self.save(transfer, CopyState::Copying).await?;
        self.fetch_images(transfer, cancel).await
    }

    /// Reserves the names of the volumes and of their copies for an adoption.
    pub(super) async fn reserve_adopted(
        &self,
        transfer: &Transfer,
        cancel: &CancellationToken,
    ) -> Result<(), ApiError> {
        self.exclude_users(transfer, cancel).await?;
        self.on_disk(transfer, "find the copy", MoveStore::check_adopted)
            .await?;
        self.save(transfer, CopyState::Staged).await
    }

    /// Reserves the names for a standby copy or a restored backup, which is already complete and durable.
    pub(super) async fn reserve(&self, transfer: &Transfer, cancel: &CancellationToken) -> Result<(), ApiError> {
        if self
            .on_disk(transfer, "read the copy", MoveStore::taken_at)
            .await?
            .is_none()
        {
            return Err(conflict(transfer, "the target has no complete copy".to_string()));
        }
        if transfer.is_in_place() {
            self.exclude_users(transfer, cancel).await?;
            self.keep_csi_files(transfer, cancel).await?;
        } else {
            self.shared.volume_gate.set_reserved(transfer, true);
            self.check_names(transfer).await?;
        }
        self.save(transfer, CopyState::Staged).await
    }

    /// Fails if the rest of the volumes would put this node under disk pressure. Records their size.
    pub(super) async fn check_space(
        &self,
        transfer: &Transfer,
        volumes: Vec<Usage>,
        cancel: &CancellationToken,
    ) -> Result<(), ApiError> {
        // The figures are the source's or a repository's, and must leave room for the overhead.
        let sum = |part: fn(&Usage) -> u64| volumes.iter().map(part).fold(0, u64::saturating_add).min(1 << 50);
        let bytes = sum(|volume| volume.bytes);
        let inodes = sum(|volume| volume.inodes);
        let dir = self.store.work(transfer);
        let measure = move |control: &Control| {
            let reserve = crate::pressure::disk_reserve_bytes(&dir);
            let free = gantry_volume_sync::available(&dir)?.saturating_sub(Usage {
                bytes: reserve,
                inodes: 0,
            });
            gantry_volume_sync::measure(&dir, control).map(|staged| (staged, free))
        };
        let measured = controlled(Control::default(), cancel, measure).await;
        let (staged, free) = measured.map_err(|error| transfer_error("copy", &error))?;
        let needed = Usage { bytes, inodes }.with_overhead().saturating_sub(staged);
        if !needed.fits_in(free) {
            let reason = match needed.bytes > free.bytes {
                true => format!(
                    "{} required, {} available",
                    ByteSize(needed.bytes),
                    ByteSize(free.bytes)
                ),
                false => format!("{} inodes required, {} available", needed.inodes, free.inodes),
            };
            return Err(conflict(
                transfer,
                format!("not enough disk space on the target: {reason}"),
            ));
        }
        // Without a notification: the next report of progress includes it.
        self.shared.dynamic_info.send_if_modified(|info| {
            if let Some(report) = info.volume_moves.get_mut(&transfer.id) {
                report.total = ByteSize(bytes);
            }
            false
        });
        Ok(())
    }

    pub(super) async fn check_names(&self, transfer: &Transfer) -> Result<(), ApiError> {
        let existing = self.on_disk(transfer, "list the volumes", MoveStore::existing).await?;
        existing.first().map_or(Ok(()), |name| {
            let reason =
                format!("the target already has a volume {name}: `gantry volume adopt {name}` lists the copies");
            Err(conflict(transfer, reason))
        })
    }
}

impl<'a> Round<'a> {
    pub(super) fn new(moves: &'a Moves, transfer: &'a Transfer, pass: Pass, cancel: &'a CancellationToken) -> Self {
        Self {
            moves,
            transfer,
            pass,
            cancel,
            has_progress: false,
        }
    }

    /// Resumes the pass after interruptions. Returns the volumes, and the bytes of file data that the last attempt received.
    async fn run(mut self, retry_time: DurationMs) -> Result<(Vec<MovedVolume>, u64), ApiError> {
        let mut failing_since = None;
        loop {
            let error = match self.attempt().await {
                Ok(outcome) => return Ok(outcome),
                Err(error) => error,
            };
            let now = self.moves.shared.clock.now();
            if std::mem::take(&mut self.has_progress) {
                failing_since = None;
            }
            let is_transient = matches!(
                error.code,
                ErrorCode::Unavailable | ErrorCode::Timeout | ErrorCode::Internal
            );
            let is_overdue = now.since(*failing_since.get_or_insert(now)) > retry_time;
            if !is_transient || is_overdue || self.cancel.is_cancelled() {
                return Err(error);
            }
            tracing::debug!(%error, "resuming a volume transfer");
            tokio::time::sleep(RECONNECT_DELAY.to_std()).await;
        }
    }

    pub(super) async fn attempt(&mut self) -> Result<(Vec<MovedVolume>, u64), ApiError> {
        let request = DescribeMoveRequest {
            move_id: self.transfer.id.0,
            is_final: self.is_final(),
        };
        let volumes = self.call(self.client()?.describe_move(request)).await?.volumes;
        let names = self.names_on_target(&volumes)?;
        if self.transfer.origin == Origin::Standby {
            self.moves.check_offer(self.transfer, &volumes).await?;
        }
        let prepare = move |store: &MoveStore, transfer: &Transfer| store.prepare(transfer, &names);
        self.moves.on_disk(self.transfer, "create the copy", prepare).await?;
        if !self.is_final() {
            let sizes = volumes
                .iter()
                .map(|&MovedVolume { bytes, inodes, .. }| Usage { bytes, inodes });
            self.moves
                .check_space(self.transfer, sizes.collect(), self.cancel)
                .await?;
        }
        let mut scanned = 0_u64;
        let mut sent = 0_u64;
        for volume in &volumes {
            let control = Control::default();
            let pulled = tokio::select! {
                pulled = self.pull(&volume.name, &control) => pulled,
                never = self.report_progress(scanned, &control) => match never {},
            };
            let progress = control.progress();
            self.has_progress |= progress.transferred_bytes > 0;
            pulled?;
            scanned = scanned.saturating_add(progress.scanned_bytes);
            sent = sent.saturating_add(progress.transferred_bytes);
        }
        Ok((volumes, sent))
    }

    /// Returns the names that the offered volumes get. Fails if they are not those of the transfer.
    fn names_on_target(&self, offered: &[MovedVolume]) -> Result<Vec<String>, ApiError> {
        let read = self.transfer.to_read();
        let names = offered.iter().map(|volume| volume.name.as_str());
        let is_foreign = |name: &&str| !read.includes(name) || name.contains('/') || name.starts_with('.');
        if let Some(name) = names.clone().find(is_foreign) {
            let reason = format!("the source offers the volume {name:?}, which is not part of the move");
            return Err(conflict(self.transfer, reason));
        }
        if let Some(cloned) = self.transfer.clone_of.as_ref().filter(|_| offered.is_empty()) {
            return Err(conflict(self.transfer, format!("{cloned} has no data on its node")));
        }
        Ok(names
            .map(|name| self.transfer.name_on_target(name).to_string())
            .collect())
    }

    fn is_final(&self) -> bool {
        matches!(self.pass, Pass::Final)
    }

    pub(super) fn client(&self) -> Result<NodeAgentClient<CheckedChannel>, ApiError> {
        let client = self.moves.client(self.transfer.to_read().source);
        client.ok_or_else(|| ApiError::unavailable("source", "the address of the source is unknown"))
    }

    pub(super) async fn call<T>(&self, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, ApiError> {
        let call = tokio::time::timeout(RESPONSE_TIMEOUT.to_std(), call);
        let Some(Ok(response)) = self.cancel.run_until_cancelled(call).await else {
            return Err(ApiError::new(
                ErrorCode::Timeout,
                "source",
                "the source did not respond",
            ));
        };
        response.map(Response::into_inner).map_err(|status| {
            let mut error = to_error(&status, "source");
            error.reason = format!("failed to read from the source: {}", error.reason);
            error
        })
    }

    async fn pull(&self, name: &str, control: &Control) -> Result<(), ApiError> {
        let start = PullVolumeStart {
            move_id: self.transfer.id.0,
            volume: name.to_string(),
            is_final: self.is_final(),
        };
        let (outgoing, pieces) = mpsc::channel(QUEUE_CAPACITY);
        let pieces = futures::stream::iter([Piece::Start(start)]).chain(ReceiverStream::new(pieces));
        let requests = pieces.map(|piece| PullVolumeRequest { piece: Some(piece) });
        let incoming = self.call(self.client()?.pull_volume(requests)).await?;
        let incoming = incoming.map_ok(|chunk| chunk.data).boxed();
        let stream = CallStream::new(incoming, outgoing, Piece::Data, self.cancel.clone());
        let store = &self.moves.store;
        let transfer = self.transfer;
        let staging = store.staged(transfer, transfer.name_on_target(name)).join("_data");
        let index = store.index(transfer, transfer.name_on_target(name));
        let receive = move |control: &Control| gantry_volume_sync::receive(stream, &staging, &index, control);
        let report = controlled(control.clone(), self.cancel, receive).await;
        let report = report.map_err(|error| transfer_error(name, &error))?;
        if self.is_final() && !matches!(report.pass, Pass::Final) {
            return Err(conflict(
                self.transfer,
                "the source did not send a final pass".to_string(),
            ));
        }
        Ok(())
    }

    /// Reports how far the pass has come, unless a complete copy exists. `before` is the size of the volumes that it has finished.
    async fn report_progress(&self, before: u64, control: &Control) -> std::convert::Infallible {
        loop {
            tokio::time::sleep(PROGRESS_INTERVAL.to_std()).await;
            let copied = ByteSize(before.saturating_add(control.progress().scanned_bytes).min(1 << 50));
            self.moves.shared.dynamic_info.send_if_modified(|info| {
                let report = info.volume_moves.get_mut(&self.transfer.id);
                let report = report.filter(|report| report.taken_at.is_none());
                report.is_some_and(|report| std::mem::replace(&mut report.copied, copied) != copied)
            });
        }
    }
}

/// Converts an error of the file transfer. Only an interruption is worth another attempt.
pub(super) fn transfer_error(volume: &str, error: &gantry_volume_sync::Error) -> ApiError {
    let code = match error.kind() {
        ErrorKind::Interrupted | ErrorKind::Cancelled => ErrorCode::Unavailable,
        ErrorKind::NoSpace | ErrorKind::SourceChanged | ErrorKind::Failed => ErrorCode::Conflict,
    };
    ApiError::new(
        code,
        format!("volume {volume}"),
        format!("failed to copy {volume}: {error}"),
    )
}
