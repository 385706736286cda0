//! Decides whether two list items are the same entry, whichever syntax each is written in.

use std::fmt::Write as _;
use std::path::Path;

use super::tree::{Node, Value};
use crate::files::resolve;

/// What identifies a list item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Identity {
    /// The whole value.
    Value,
    /// The text before the separator.
    Prefix(char),
    /// The mount target of a volume or device.
    MountTarget,
    /// The path of a config or secret, which is relative to the given directory.
    DataTarget(&'static str),
    /// Address, published port, target and protocol.
    Port,
    /// The path of an env file.
    EnvFile,
    /// A host name and address.
    Host,
}

impl Identity {
    /// Returns the item's identity. A malformed item, which its reader reports later, is identified by its value.
    pub fn of(self, item: &Node) -> String {
        let field = |key: &str| item.get(key).and_then(Node::text);
        let path = |target: &str, dir: &str| resolve(target, Path::new(dir)).display().to_string();
        let identity = match (self, item.text()) {
            (Self::Value, _) | (Self::Prefix(_) | Self::Host, None) => None,
            (Self::Prefix(separator), Some(short)) => short.split(separator).next().map(str::to_string),
            (Self::MountTarget, Some(short)) => Some(path(short.split(':').nth(1).unwrap_or(short), "/")),
            (Self::MountTarget, None) => field("target").map(|target| path(target, "/")),
            (Self::DataTarget(dir), short) => {
                let target = field("target").filter(|target| !target.is_empty());
                short.or(target).or(field("source")).map(|target| path(target, dir))
            }
            (Self::Port, Some(short)) => {
                let (ports, protocol) = short.split_once('/').unwrap_or((short, ""));
                let mut parts = ports.rsplitn(3, ':');
                Some(port([parts.next(), parts.next(), parts.next(), Some(protocol)]))
            }
            (Self::Port, None) => {
                field("target").map(|_| port(["target", "published", "host_ip", "protocol"].map(field)))
            }
            (Self::EnvFile, short) => short.or(field("path")).map(str::to_string),
            (Self::Host, Some(short)) => short.split_once(['=', ':']).map(|(host, ip)| format!("{host}={ip}")),
        };
        identity.unwrap_or_else(|| {
            let mut text = String::new();
            write_value(item, &mut text);
            text
        })
    }

    /// Returns whether items with this identity can still differ in what they mount.
    pub fn is_mount(self) -> bool {
        matches!(self, Self::MountTarget | Self::DataTarget(_) | Self::Prefix(':'))
    }
}

fn port([target, published, address, protocol]: [Option<&str>; 4]) -> String {
    let or = |part: Option<&str>, default: &str| part.filter(|part| !part.is_empty()).unwrap_or(default).to_lowercase();
    let address = address.map(|address| address.trim_matches(['[', ']']));
    let parts = [
        or(address, "0.0.0.0"),
        or(published, ""),
        or(target, ""),
        or(protocol, "tcp"),
    ];
    parts.join(" ")
}

/// Writes a value unambiguously, without its positions and the order of its keys.
fn write_value(node: &Node, out: &mut String) {
    match &node.value {
        Value::Null => out.push('~'),
        Value::Scalar(scalar) => _ = write!(out, "{:?}", scalar.text),
        Value::List(items) => {
            out.push('[');
            items.iter().for_each(|item| write_value(item, out));
            out.push(']');
        }
        Value::Map(entries) => {
            let mut entries: Vec<_> = entries.iter().collect();
            entries.sort_by_key(|entry| &entry.key);
            out.push('{');
            for entry in entries {
                _ = write!(out, "{:?}", entry.key);
                write_value(&entry.value, out);
            }
            out.push('}');
        }
    }
}
