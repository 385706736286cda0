//! Decodes messages within a bounded time and memory.
//!
//! Because of name compression, that cost grows faster than a message's size. All clients of a node share the server, and a client
//! with its own servers writes both the queries and the responses.

use hickory_proto::op::Message;

/// Size of the DNS message header (RFC 1035, 4.1.1). It ends with the number of entries in each of the four sections.
pub(super) const HEADER_BYTES: usize = 12;
/// Maximum size of a response whose records are decoded. A larger one is passed on as it is.
pub(super) const DECODED_BYTES_MAX: usize = 2048;
/// Maximum entries of a query: its question, and an SOA, OPT and TSIG record.
const QUERY_ENTRIES_MAX: usize = 4;

/// Decodes a query. Returns `None` if it is malformed or has too many entries.
pub(super) fn query(packet: &[u8]) -> Option<Message> {
    let counts = packet.get(4..HEADER_BYTES)?.chunks(2);
    let entries: usize = counts
        .map(|count| usize::from(u16::from_be_bytes([count[0], count[1]])))
        .sum();
    if entries > QUERY_ENTRIES_MAX {
        return None;
    }
    Message::from_vec(packet).ok()
}

/// Decodes a response. Above [`DECODED_BYTES_MAX`], the result has only the header and the question, and is marked as truncated.
pub(super) fn response(packet: &[u8]) -> Option<Message> {
    if packet.len() <= DECODED_BYTES_MAX {
        return Message::from_vec(packet).ok();
    }
    let mut start = packet[..DECODED_BYTES_MAX].to_vec();
    start[6..HEADER_BYTES].fill(0);
    let mut message = query(&start)?;
    message.metadata.truncation = true;
    Some(message)
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::Query as Question;
    use hickory_proto::rr::rdata::A;
    use hickory_proto::rr::{Name, RData, Record, RecordType};

    use super::*;

    fn packet(records: usize) -> Vec<u8> {
        let name = Name::from_ascii("example.org.").unwrap();
        let mut message = Message::query();
        message.add_query(Question::query(name.clone(), RecordType::A));
        message.add_answers(vec![
            Record::from_rdata(name, 5, RData::A(A::new(192, 0, 2, 1)));
            records
        ]);
        message.to_vec().unwrap()
    }

    #[test]
    fn the_records_of_a_large_message_are_not_decoded() {
        assert!(query(&packet(3)).is_some() && query(&packet(4)).is_none());
        let small = response(&packet(50)).unwrap();
        assert_eq!(small.answers.len(), 50);
        let large = response(&packet(200)).unwrap();
        assert!(large.answers.is_empty() && large.metadata.truncation);
        assert_eq!(large.queries, small.queries);
    }
}
