//! The search for signatures and the handling of a node's messages without a server, for `tests/fuzz`.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::FutureExt;
use gantry_leader::{MetricSample, register};
use gantry_model::{ApiError, Digest, ImageReference, NodeId, Timestamp};
use gantry_proto::internal::agent_message::Message;
use gantry_state::{State, Transaction};

use crate::session::hello::parse_node_info;
use crate::session::report;
use crate::signatures::search::{Document, Search, Source};

/// Returns the document with a tag or digest, or the list of referrers for `referrers`.
pub type ReadDocument<'a> = &'a (dyn Fn(&str) -> Vec<u8> + Sync);

struct Repository<'a>(ReadDocument<'a>);

#[tonic::async_trait]
impl Source for Repository<'_> {
    async fn read(&self, document: &Document) -> Result<Bytes, ApiError> {
        let name = match document {
            Document::Tag(tag) => tag.clone(),
            Document::Manifest(digest) | Document::Blob(digest) => digest.to_string(),
            Document::Referrers(_) => "referrers".to_string(),
        };
        Ok(self.0(&name).into())
    }
}

/// Returns those of `keys` that have signed an image in a repository.
#[must_use]
pub fn signers(
    read: ReadDocument<'_>,
    reference: &ImageReference,
    image: Digest,
    keys: BTreeSet<String>,
) -> BTreeSet<String> {
    let mut search = Search {
        keys,
        ..Search::default()
    };
    let finished = search.run(&Repository(read), reference, image).now_or_never();
    finished.expect("this repository never waits");
    search.signers
}

/// What a session passes on for a message of its node.
#[derive(Debug)]
pub struct ReportEffects {
    /// What is to be stored.
    pub transaction: Transaction,
    /// What the controller records.
    pub samples: Vec<MetricSample>,
}

/// Converts a message as the node's session does, without its rate limits.
///
/// # Errors
/// Fails if a hello is refused.
pub fn report_effects(
    state: &State,
    node: NodeId,
    now: Timestamp,
    message: Message,
) -> Result<ReportEffects, ApiError> {
    let mut transaction = Transaction::new(now, Vec::new());
    let mut samples = Vec::new();
    match message {
        Message::Hello(hello) => transaction = register(state, now, &parse_node_info(node, hello)?)?,
        Message::Statuses(statuses) => transaction.ops = report::statuses(state, node, &statuses),
        Message::Inventory(inventory) => transaction.ops = report::inventory(state, node, None, &inventory),
        Message::MetricsReport(measured) => samples = report::measured(state, node, &measured),
        Message::Heartbeat(_) | Message::Applied(_) => {}
    }
    Ok(ReportEffects { transaction, samples })
}
