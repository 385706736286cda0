//! A compact encoding of assignments, which stores repeated elements as protobuf rows next to the JSON. Replicas of one
//! revision share one copy of their spec, and an endpoint takes about 27 bytes instead of 95.
//!
//! **Invariant:** [`items`] returns the encoded assignments in their original order.

use std::io::Read;
use std::net::Ipv4Addr;
use std::sync::Arc;

use gantry_model::assignment::{Assignment, Endpoint, ReplicaAssignment, ServiceAssignment};
use gantry_model::object::Slot;
use gantry_model::phase::Desired;
use gantry_model::spec::ServiceSpec;
use gantry_model::{ApiError, ErrorCode, Name, NodeId, ReplicaId, ServiceId};
use prost::Message as _;
use serde::{Deserialize, Serialize};

use crate::api::Document;
use crate::internal::replica_row::{self, DesiredState};
use crate::internal::{ReplicaRow, ReplicaRows};
use crate::{decode, encode, kind};

/// Maximum size of the decompressed JSON of packed assignments.
const UNPACKED_BYTES_MAX: u64 = 64 << 20;

/// The fields that all replicas of a revision share.
#[derive(Serialize, Deserialize)]
struct RevisionHeader {
    service: ServiceId,
    namespace: Name,
    service_name: Name,
    revision: u32,
    spec: Arc<ServiceSpec>,
}

/// The fields that every row has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Row {
    /// Replica id.
    pub id: ReplicaId,
    /// The replica's address.
    pub address: Ipv4Addr,
    /// The replica's slot.
    pub slot: Slot,
}

impl Row {
    fn to_message(self) -> ReplicaRow {
        ReplicaRow {
            id: self.id.0,
            address: self.address.to_bits(),
            slot: Some(match self.slot {
                Slot::Index(index) => replica_row::Slot::Index(index),
                Slot::Node(node) => replica_row::Slot::BoundNode(node.0),
            }),
            ..ReplicaRow::default()
        }
    }

    fn from_message(message: &ReplicaRow) -> Option<Self> {
        Some(Self {
            id: ReplicaId(message.id),
            address: message.address.into(),
            slot: match *message.slot.as_ref()? {
                replica_row::Slot::Index(index) => Slot::Index(index),
                replica_row::Slot::BoundNode(node) => Slot::Node(NodeId(node)),
            },
        })
    }
}

/// Returns a document without rows for the revision of the given replica; see [`replicas`].
#[must_use]
pub fn revision(of: &ReplicaAssignment) -> Document {
    let ReplicaAssignment {
        service,
        namespace,
        service_name,
        revision,
        spec,
        ..
    } = of.clone();
    encode(
        kind::REPLICA_ROWS,
        &RevisionHeader {
            service,
            namespace,
            service_name,
            revision,
            spec,
        },
    )
}

/// Adds the replicas as rows to the document of their [`revision()`].
#[must_use]
pub fn replicas<'a>(revision: Document, replicas: impl Iterator<Item = &'a ReplicaAssignment>) -> Document {
    let row = |replica: &ReplicaAssignment| {
        let (id, address, slot) = (replica.id, replica.address, replica.slot);
        let desired = match replica.desired {
            Desired::Run => DesiredState::Run,
            Desired::Drain => DesiredState::Drain,
            Desired::Stop => DesiredState::Stop,
            Desired::Remove => DesiredState::Remove,
        };
        ReplicaRow {
            desired: desired.into(),
            ..Row { id, address, slot }.to_message()
        }
    };
    with_rows(revision, replicas.map(row).collect())
}

/// Encodes a service. If any endpoint has fields that a row cannot hold, all endpoints stay in the JSON.
#[must_use]
pub fn service(item: &ServiceAssignment) -> Document {
    let mut rows = Vec::with_capacity(item.endpoints.len());
    for &Endpoint {
        replica: id,
        node,
        address,
        slot,
        ref earlier_ports,
    } in &item.endpoints
    {
        if earlier_ports.is_some() {
            return encode(kind::SERVICE_ROWS, item);
        }
        rows.push(ReplicaRow {
            node: node.0,
            ..Row { id, address, slot }.to_message()
        });
    }
    let rest = ServiceAssignment {
        endpoints: Vec::new(),
        ..item.clone()
    };
    with_rows(encode(kind::SERVICE_ROWS, &rest), rows)
}

fn with_rows(document: Document, rows: Vec<ReplicaRow>) -> Document {
    Document {
        rows: ReplicaRows { rows }.encode_to_vec().into(),
        ..document
    }
}

/// Packs assignments that are sent unchanged to many nodes. The JSON holds their count, and the rows hold their
/// Zstandard-compressed JSON.
///
/// # Panics
/// If the compressor runs out of memory.
#[must_use]
pub fn packed(items: &[&Assignment]) -> Document {
    let json = encode(kind::PACKED_ITEMS, &items).json;
    let rows = zstd::bulk::compress(&json, 1).expect("compression accepts any input");
    Document {
        rows: rows.into(),
        ..encode(kind::PACKED_ITEMS, &items.len())
    }
}

fn unpack(document: &Document) -> Result<Vec<Assignment>, ApiError> {
    let mut json = Vec::new();
    zstd::Decoder::with_buffer(document.rows.as_ref())
        .and_then(|decoder| decoder.take(UNPACKED_BYTES_MAX).read_to_end(&mut json))
        .map_err(|error| ApiError::new(ErrorCode::Invalid, "packed assignments", error.to_string()))?;
    decode(
        &Document {
            json: json.into(),
            ..document.clone()
        },
        kind::PACKED_ITEMS,
    )
}

/// Decodes the assignments in the documents, with or without rows.
///
/// # Errors
/// [`ErrorCode::Invalid`] if a document has an unexpected kind or is malformed.
pub fn items(documents: &[Document]) -> Result<Vec<Assignment>, ApiError> {
    let mut items = Vec::with_capacity(documents.len());
    for document in documents {
        match document.kind.as_str() {
            kind::REPLICA_ROWS => {
                let header: RevisionHeader = decode(document, kind::REPLICA_ROWS)?;
                items.extend(
                    replica_rows(document)?
                        .into_iter()
                        .map(|(row, desired)| header.item(row, desired)),
                );
            }
            kind::SERVICE_ROWS => {
                let mut service: ServiceAssignment = decode(document, kind::SERVICE_ROWS)?;
                service.endpoints.extend(read(document, endpoint)?);
                items.push(Assignment::Service(Arc::new(service)));
            }
            kind::PACKED_ITEMS => items.extend(unpack(document)?),
            _ => items.push(decode(document, kind::ITEM)?),
        }
    }
    Ok(items)
}

/// Decodes the rows of a document created by [`replicas`].
///
/// # Errors
/// [`ErrorCode::Invalid`] if the rows are malformed.
pub fn replica_rows(document: &Document) -> Result<Vec<(Row, Desired)>, ApiError> {
    read(document, |row, message| {
        let desired = match DesiredState::try_from(message.desired).ok()? {
            DesiredState::Run => Desired::Run,
            DesiredState::Drain => Desired::Drain,
            DesiredState::Stop => Desired::Stop,
            DesiredState::Remove => Desired::Remove,
        };
        Some((row, desired))
    })
}

impl RevisionHeader {
    fn item(&self, Row { id, address, slot }: Row, desired: Desired) -> Assignment {
        Assignment::Replica(ReplicaAssignment {
            id,
            service: self.service,
            namespace: self.namespace.clone(),
            service_name: self.service_name.clone(),
            slot,
            revision: self.revision,
            address,
            desired,
            spec: self.spec.clone(),
        })
    }
}

fn endpoint(row: Row, message: &ReplicaRow) -> Option<Endpoint> {
    Some(Endpoint {
        replica: row.id,
        node: NodeId(message.node),
        address: row.address,
        slot: row.slot,
        earlier_ports: None,
    })
}

fn read<T>(document: &Document, finish: impl Fn(Row, &ReplicaRow) -> Option<T>) -> Result<Vec<T>, ApiError> {
    let invalid = |reason: String| {
        ApiError::new(
            ErrorCode::Invalid,
            format!("document of kind {}", document.kind),
            reason,
        )
    };
    let decoded = ReplicaRows::decode(&document.rows[..]).map_err(|error| invalid(error.to_string()))?;
    let convert = |(index, message): (usize, &ReplicaRow)| {
        let row = Row::from_message(message).and_then(|row| finish(row, message));
        row.ok_or_else(|| invalid(format!("row {} is malformed", index + 1)))
    };
    decoded.rows.iter().enumerate().map(convert).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// Size of an endpoint's row if its slot is an index below 128. A node slot takes 7 bytes more.
    const ENDPOINT_BYTES: usize = 27;

    fn web(earlier_ports: &Value) -> ServiceAssignment {
        let endpoints = json!([
            { "replica": 1, "node": 2, "address": "10.1.2.3", "slot": { "index": 4 } },
            { "replica": u64::MAX, "node": 6, "address": "10.1.3.7", "slot": { "node": 8 }, "earlier_ports": earlier_ports },
        ]);
        let item =
            json!({ "id": 9, "namespace": "shop", "name": "web", "endpoint_mode": "vip", "endpoints": endpoints });
        from_value(item).expect("valid assignment")
    }

    #[test]
    fn service_round_trips() {
        let moved = json!([{ "published": 80, "protocol": "tcp", "target": 81, "mode": "ingress" }]);
        for (item, bytes) in [(web(&Value::Null), 2 * ENDPOINT_BYTES + 7), (web(&moved), 0)] {
            let document = service(&item);
            assert_eq!(document.rows.len(), bytes);
            assert_eq!(
                items(&[document]).expect("items"),
                [Assignment::Service(Arc::new(item))]
            );
        }
    }

    #[test]
    fn truncated_row_is_rejected() {
        let mut document = service(&web(&Value::Null));
        for length in (ENDPOINT_BYTES + 1..document.rows.len()).rev() {
            document.rows.truncate(length);
            let problem = items(std::slice::from_ref(&document)).expect_err("truncated row");
            assert!(problem.to_string().contains("failed to decode"), "{problem}");
        }
    }

    #[test]
    fn row_without_slot_or_with_unknown_state_is_rejected() {
        let unknown_state = ReplicaRow {
            slot: Some(replica_row::Slot::Index(1)),
            desired: 4,
            ..ReplicaRow::default()
        };
        for row in [ReplicaRow::default(), unknown_state] {
            let problem = replica_rows(&with_rows(Document::default(), vec![row])).expect_err("invalid row");
            assert!(problem.to_string().contains("row 1 is malformed"), "{problem}");
        }
    }
}
