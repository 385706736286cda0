//! The payload of a log entry: a transaction that is encoded only once.
//!
//! An entry is written to every server's disk and sent to every follower. The same bytes are used throughout; they are
//! encoded by the proposer and decoded where the entry is applied.

use std::fmt;
use std::sync::{Arc, OnceLock};

use gantry_state::{StoredForm, Transaction};
use serde::de::{Deserializer, Visitor};
use serde::{Deserialize, Serialize, Serializer};

use crate::codec::decode;

/// A transaction together with its encoded form.
#[derive(Clone)]
pub struct Proposal {
    encoded: Arc<Encoded>,
}

struct Encoded {
    transaction: Transaction,
    bytes: Vec<u8>,
    compressed: OnceLock<Option<Box<[u8]>>>,
}

impl Proposal {
    /// Encodes a transaction.
    pub(crate) fn new(transaction: Transaction) -> std::io::Result<Self> {
        let mut bytes = Vec::new();
        transaction.append_to(&mut bytes)?;
        Ok(Self::from_parts(transaction, bytes))
    }

    /// Decodes the stored form of a transaction.
    ///
    /// # Errors
    /// Fails if the bytes are malformed, or contain a field or an operation that this binary does not know.
    pub fn decode(bytes: Vec<u8>) -> std::io::Result<Self> {
        Ok(Self::from_parts(decode(&bytes)?, bytes))
    }

    /// Returns the stored form of the transaction.
    #[must_use]
    pub fn encoded(&self) -> &[u8] {
        &self.encoded.bytes
    }

    /// Returns the result of `compress` for the stored form. It is called at most once, so all followers share the result.
    pub fn compressed(&self, compress: impl FnOnce(&[u8]) -> Option<Vec<u8>>) -> Option<&[u8]> {
        let compress = || compress(self.encoded()).map(Vec::into_boxed_slice);
        self.encoded.compressed.get_or_init(compress).as_deref()
    }

    fn from_parts(transaction: Transaction, bytes: Vec<u8>) -> Self {
        let encoded = Arc::new(Encoded {
            transaction,
            bytes,
            compressed: OnceLock::new(),
        });
        Self { encoded }
    }

    /// Returns the transaction.
    pub(crate) fn transaction(&self) -> &Transaction {
        &self.encoded.transaction
    }

    /// Returns the encoded size of the transaction.
    pub(crate) fn bytes(&self) -> usize {
        self.encoded.bytes.len()
    }
}

impl fmt::Debug for Proposal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.transaction().fmt(formatter)
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "transaction of {} operations", self.transaction().ops.len())
    }
}

impl Serialize for Proposal {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.encoded())
    }
}

impl<'de> Deserialize<'de> for Proposal {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_byte_buf(TransactionBytes)
    }
}

struct TransactionBytes;

impl<'de> Visitor<'de> for TransactionBytes {
    type Value = Proposal;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a transaction")
    }

    fn visit_bytes<E: serde::de::Error>(self, bytes: &[u8]) -> Result<Proposal, E> {
        self.visit_byte_buf(bytes.to_vec())
    }

    fn visit_byte_buf<E: serde::de::Error>(self, bytes: Vec<u8>) -> Result<Proposal, E> {
        Proposal::decode(bytes).map_err(E::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::encode;
    use gantry_model::event::EventKind;
    use gantry_model::{ObjectRef, Timestamp};
    use gantry_state::{NewEvent, Op};

    fn transaction() -> Transaction {
        let event = NewEvent::new(ObjectRef::node("alpha"), EventKind::Joined, "joined at 10.0.0.1");
        Transaction::new(Timestamp(7), vec![Op::Record(event)])
    }

    #[test]
    fn proposal_is_sent_as_its_original_bytes() {
        let proposal = Proposal::new(transaction()).expect("encode transaction");
        let sent = encode(&proposal).expect("encode proposal");
        assert!(sent.len() < proposal.bytes() + 32, "the framing overhead is small");
        let arrived: Proposal = decode(&sent).expect("decode proposal");
        assert_eq!(arrived.transaction(), &transaction());
        assert_eq!(encode(&arrived).expect("re-encode proposal"), sent);
    }

    #[test]
    fn clones_share_one_compression() {
        let proposal = Proposal::new(transaction()).expect("encode transaction");
        let clone = proposal.clone();
        assert_eq!(proposal.compressed(|_| Some(vec![1])), Some(&[1][..]));
        assert_eq!(clone.compressed(|_| Some(vec![2])), Some(&[1][..]));
    }

    #[test]
    fn truncated_bytes_are_rejected() {
        let proposal = Proposal::new(transaction()).expect("encode transaction");
        let mut sent = encode(&proposal).expect("encode proposal");
        let last = sent.len() - 1;
        sent.truncate(last);
        assert!(decode::<Proposal>(&sent).is_err());
    }
}
