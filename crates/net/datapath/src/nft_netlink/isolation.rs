//! Encodes the rules of the chains that isolate replicas, so that the first replica on a network starts without a run of `nft`.
//!
//! A rule such as `ip daddr & 255.255.255.0 == @subnets goto forbid` is a list of conditions and a verdict. The conditions are
//! `ct status dnat`, and comparisons of an IPv4 address with a set or a network. One rule translates the source through a map.
//!
//! **Invariant:** a rule with any other word is not encoded.

use std::net::Ipv4Addr;

use gantry_model::net::Ipv4Net;

use super::{Attributes, FIRST_REGISTER, Family, GOTO, NETWORK_HEADER};

// linux/netfilter/nf_tables.h and nf_conntrack_common.h.
const VERDICT_REGISTER: u32 = 0;
const RETURN: i32 = -5;
const SOURCE_NAT: u32 = 0;
const NOT_EQUAL: u32 = 1;
const LOOKUP_INVERTED: u32 = 1;
const CONNTRACK_STATUS: u32 = 2;
const CONNTRACK_DESTINATION: u32 = 20;
const ORIGINAL_DIRECTION: u8 = 0;
const STATUS_DNAT: u32 = 1 << 5;
// Offsets in the IPv4 header (RFC 791).
const SOURCE_OFFSET: u32 = 12;
const DESTINATION_OFFSET: u32 = 16;

/// Returns the expressions of a rule, or `None` if it requires `nft`.
pub(super) fn encode(rule: &str) -> Option<Attributes> {
    let words: Vec<&str> = rule.split(' ').collect();
    let mut rest = words.as_slice();
    let mut expressions = Attributes::default();
    loop {
        (expressions, rest) = match rest {
            ["return"] => return Some(expressions.verdict(RETURN, None)),
            ["goto", chain] => return Some(expressions.verdict(GOTO, Some(chain))),
            ["snat", "to", "ip", "saddr", "map", map] => return expressions.address("saddr")?.translate_source(map),
            ["ct", "status", "dnat", rest @ ..] => (expressions.require_translated(), rest),
            ["ct", "original", "ip", "daddr", "!=", value, rest @ ..] => {
                (expressions.original_destination().require_outside(value)?, rest)
            }
            ["ip", field, "&", mask, "==", set, rest @ ..] => {
                let mask: Ipv4Addr = mask.parse().ok()?;
                (expressions.address(field)?.mask(mask.octets()).lookup(set, 0)?, rest)
            }
            ["ip", field, set, rest @ ..] => (expressions.address(field)?.lookup(set, 0)?, rest),
            _ => return None,
        };
    }
}

/// Each of these appends expressions, which pass their value in the first register.
impl Attributes {
    fn address(self, field: &str) -> Option<Self> {
        let offset = match field {
            "saddr" => SOURCE_OFFSET,
            "daddr" => DESTINATION_OFFSET,
            _ => return None,
        };
        Some(self.payload(FIRST_REGISTER, (NETWORK_HEADER, offset, 4)))
    }

    fn original_destination(self) -> Self {
        let load = Self::default()
            .number(1, FIRST_REGISTER)
            .number(2, CONNTRACK_DESTINATION);
        self.expression("ct", &load.bytes(3, &[ORIGINAL_DIRECTION]))
    }

    fn require_translated(self) -> Self {
        let load = Self::default().number(1, FIRST_REGISTER).number(2, CONNTRACK_STATUS);
        let status = self.expression("ct", &load);
        status.mask(STATUS_DNAT.to_ne_bytes()).differs_from([0; 4])
    }

    /// `value` is a set or a network.
    fn require_outside(self, value: &str) -> Option<Self> {
        if value.starts_with('@') {
            return self.lookup(value, LOOKUP_INVERTED);
        }
        let network: Ipv4Net = value.parse().ok()?;
        // `nft` would list the mask of a single address, which it does not use itself.
        let is_range = (1..32).contains(&network.prefix());
        is_range.then(|| {
            self.mask(network.netmask().octets())
                .differs_from(network.base().octets())
        })
    }

    fn mask(self, mask: [u8; 4]) -> Self {
        let registers = Self::default().number(1, FIRST_REGISTER).number(2, FIRST_REGISTER);
        let operands = registers.number(3, 4).value(4, mask).value(5, [0; 4]);
        self.expression("bitwise", &operands)
    }

    fn differs_from(self, value: [u8; 4]) -> Self {
        let comparison = Self::default().number(1, FIRST_REGISTER).number(2, NOT_EQUAL);
        self.expression("cmp", &comparison.value(3, value))
    }

    fn lookup(self, set: &str, flags: u32) -> Option<Self> {
        let lookup = Self::default().text(1, set.strip_prefix('@')?);
        Some(self.expression("lookup", &lookup.number(2, FIRST_REGISTER).number(5, flags)))
    }

    fn translate_source(self, map: &str) -> Option<Self> {
        let lookup = Self::default().text(1, map.strip_prefix('@')?);
        let lookup = lookup.number(2, FIRST_REGISTER).number(3, FIRST_REGISTER);
        let nat = Self::default().number(1, SOURCE_NAT).number(2, Family::Ipv4 as u32);
        Some(
            self.expression("lookup", &lookup)
                .expression("nat", &nat.number(3, FIRST_REGISTER)),
        )
    }

    fn verdict(self, code: i32, chain: Option<&str>) -> Self {
        let mut verdict = Self::default().bytes(1, &code.to_be_bytes());
        if let Some(chain) = chain {
            verdict = verdict.text(2, chain);
        }
        let data = Self::default().nest(2, &verdict);
        self.expression("immediate", &Self::default().number(1, VERDICT_REGISTER).nest(2, &data))
    }

    fn value(self, kind: u16, value: [u8; 4]) -> Self {
        self.nest(kind, &Self::default().bytes(1, &value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_words_are_left_to_nft() {
        assert!(encode("ip saddr @a ip daddr @b return").is_some());
        for rule in [
            "",
            "ip saddr @a",
            "ip saddr @a accept",
            "ip saddr @a return counter",
            "ip saddr != @a return",
            "ip saddr 10.0.0.1 return",
            "ip protocol @a return",
            "ip saddr @a tcp dport 80 return",
            "ip daddr & 255.0.0.0 != @a return",
            "ct original ip daddr != 0.0.0.0 return",
            "ct original ip daddr != 10.0.0.1/32 return",
            "ct original ip daddr != { 10.0.0.0/16, 10.2.0.0/16 } return",
        ] {
            assert!(encode(rule).is_none(), "{rule}");
        }
    }
}
