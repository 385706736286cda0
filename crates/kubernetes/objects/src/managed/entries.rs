//! The list `metadata.managedFields`.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::set::FieldSet;
use crate::Json;
use crate::json::{format_time, parse_time};

pub(super) const PATH: &str = "metadata.managedFields";

/// Maximum number of entries with the operation `Update`, as in kube-apiserver.
const UPDATERS_MAX: usize = 10;

/// The number of fields that an entry can have.
const ENTRY_FIELDS: usize = 7;

/// What identifies an entry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Owner {
    pub name: String,
    /// The API version of an `Update`; `None` for `Apply`, whose identity does not depend on the version.
    pub updated_version: Option<String>,
    pub subresource: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Entry {
    pub api_version: String,
    /// The time of the last change in seconds since the Unix epoch.
    pub time_s: Option<u64>,
    pub fields: FieldSet,
}

pub(super) type Entries = BTreeMap<Owner, Entry>;

/// Returns the entries of an object; `None` if one is malformed.
pub(super) fn read(object: &Value) -> Option<Entries> {
    object.items(PATH).iter().map(read_entry).collect()
}

fn read_entry(entry: &Value) -> Option<(Owner, Entry)> {
    let api_version = entry.text("apiVersion");
    if api_version.is_empty() || entry.text("fieldsType") != "FieldsV1" {
        return None;
    }
    let owner = Owner {
        name: entry.text("manager").into(),
        updated_version: match entry.text("operation") {
            "Apply" => None,
            "Update" => Some(api_version.into()),
            _ => return None,
        },
        subresource: entry.text("subresource").into(),
    };
    let entry = Entry {
        api_version: api_version.into(),
        time_s: parse_time(entry.text("time")).map(|time_ms| time_ms / 1000),
        fields: match entry.at("fieldsV1") {
            Value::Null => FieldSet::default(),
            fields => FieldSet::decode(fields)?,
        },
    };
    Some((owner, entry))
}

/// Stores the entries that own something: `Apply` before `Update`, then by time and name.
pub(super) fn write(entries: &Entries, object: &mut Value) {
    let mut sorted: Vec<_> = entries.iter().filter(|(_, entry)| !entry.fields.is_empty()).collect();
    sorted.sort_by_key(|(owner, entry)| (owner.updated_version.is_some(), entry.time_s));
    let encode = |(owner, entry): (&Owner, &Entry)| {
        let mut encoded = Value::Object(Map::with_capacity(ENTRY_FIELDS));
        encoded.set_or_omit("manager", owner.name.as_str());
        encoded.set(
            "operation",
            if owner.updated_version.is_some() {
                "Update"
            } else {
                "Apply"
            },
        );
        encoded.set("apiVersion", entry.api_version.as_str());
        encoded.set_or_omit("time", entry.time_s.map(|time_s| format_time(time_s * 1000)));
        encoded.set("fieldsType", "FieldsV1");
        encoded.set("fieldsV1", entry.fields.encode());
        encoded.set_or_omit("subresource", owner.subresource.as_str());
        encoded
    };
    object.set_or_omit(PATH, sorted.into_iter().map(encode).collect::<Value>());
}

/// Merges the oldest `Update` entries of each API version into one named `ancient-changes` while there are too many.
pub(super) fn limit_updaters(entries: &mut Entries) {
    entries.retain(|_, entry| !entry.fields.is_empty());
    let mut updaters: Vec<Owner> = entries
        .keys()
        .filter(|owner| owner.updated_version.is_some())
        .cloned()
        .collect();
    updaters.sort_by_key(|owner| entries[owner].time_s);
    let mut oldest: BTreeMap<&Option<String>, &Owner> = BTreeMap::new();
    let mut excess = updaters.len().saturating_sub(UPDATERS_MAX);
    for owner in &updaters {
        let first = *oldest.entry(&owner.updated_version).or_insert(owner);
        if excess == 0 || first == owner {
            continue;
        }
        let ancient = Owner {
            name: "ancient-changes".into(),
            updated_version: owner.updated_version.clone(),
            subresource: String::new(),
        };
        let newer = entries.remove(owner).unwrap_or_default();
        let mut fields = entries
            .remove(&ancient)
            .or_else(|| entries.remove(first))
            .unwrap_or_default()
            .fields;
        fields.add(&newer.fields);
        entries.insert(ancient, Entry { fields, ..newer });
        excess -= 1;
    }
}
