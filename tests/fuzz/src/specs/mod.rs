//! Specs through admission, the state machine, reconcile and the scheduler.
//!
//! The input is a program of four-byte instructions that edit the fields of `compose.yaml`, as a raw gRPC client could, apply it
//! and disturb the cluster. Whatever admission accepts must commit and be processed without a panic, a violated invariant (debug
//! builds check them after every entry) or more memory than libFuzzer allows.

use std::sync::LazyLock;

use gantry_model::DurationMs;
use gantry_proto::api;
use prost::Message;
use serde_json::{Value, json};

use crate::cluster::Cluster;

const INSTRUCTIONS_MAX: usize = 16;

pub(crate) static APPLICATION: LazyLock<Value> = LazyLock::new(|| {
    let loaded = crate::documents::load(include_str!("compose.yaml"));
    let rendered = gantry_compose::render(&loaded.diagnostics, &loaded.sources, false);
    let application = loaded.application.unwrap_or_else(|| panic!("{rendered}"));
    serde_json::to_value(application).expect("an application can be encoded")
});

/// Runs the program, then applies the result once more. Returns whether any apply was accepted.
pub(crate) fn apply_and_schedule(input: &[u8]) -> bool {
    let mut cluster = Cluster::new();
    let mut application = APPLICATION.clone();
    let mut accepted = false;
    for &[opcode, high, low, operand] in input.as_chunks().0.iter().take(INSTRUCTIONS_MAX) {
        let index = usize::from(u16::from_be_bytes([high, low]));
        match opcode % 16 {
            0 => accepted |= cluster.apply(&application),
            1 => cluster.advance(DurationMs(1 << (operand % 30))),
            2 => cluster.lose_node(index),
            3 => cluster.scale(index, u32::try_from(boundary(operand)).unwrap_or(u32::MAX)),
            4 => cluster.roll_back(index),
            5 => cluster.delete(),
            6 => cluster.toggle_crashes(),
            7 => remove(&mut application, index),
            8 => copy_field(&mut application, index, operand),
            _ => replace(&mut application, index, operand),
        }
    }
    cluster.apply(&application) || accepted
}

/// Applies an encoded `ApplyRequest`, and lets the cluster process it. Returns whether it was accepted.
pub(crate) fn apply_request(input: &[u8]) -> bool {
    let Some(message) = api::ApplyRequest::decode(input)
        .ok()
        .and_then(|request| request.application)
    else {
        return false;
    };
    Cluster::new().apply_message(message)
}

/// Returns a boundary value: a small number, or one at or next to a power of two.
fn boundary(operand: u8) -> u64 {
    let power = 1_u64 << (operand % 64);
    match operand / 64 {
        0 => u64::from(operand),
        1 => power,
        2 => power - 1,
        _ => u64::MAX - u64::from(operand % 64),
    }
}

/// The JSON pointer of the `index`th value below the root, modulo their number.
fn pointer(root: &Value, index: usize) -> String {
    let mut found = vec![(String::new(), root)];
    let mut next = 0;
    while let Some((path, value)) = found.get(next).cloned() {
        match value {
            Value::Object(fields) => found.extend(fields.iter().map(|(key, value)| (format!("{path}/{key}"), value))),
            Value::Array(items) => found.extend((0..).zip(items).map(|(at, value)| (format!("{path}/{at}"), value))),
            _ => {}
        }
        next += 1;
    }
    found.swap_remove(index % found.len()).0
}

fn replace(root: &mut Value, index: usize, operand: u8) {
    const WORDS: &[&str] = &[
        "",
        " ",
        "/",
        "..",
        "*",
        "web",
        "db",
        "migrate",
        "{{",
        "0.0.0.0/0",
        "é",
        "udp",
        "host",
        "stop_first",
    ];
    let Some(value) = root.pointer_mut(&pointer(root, index)) else {
        return;
    };
    *value = match value.take() {
        Value::Bool(flag) => json!(!flag),
        Value::Number(_) if operand == 63 => json!(i32::MIN),
        Value::Number(_) | Value::Null => json!(boundary(operand)),
        Value::String(text) if operand >= 240 && text.len() < 1000 => json!(text.repeat(1 << (operand % 12))),
        Value::String(_) => json!(WORDS[usize::from(operand) % WORDS.len()]),
        Value::Array(items) => items.iter().cycle().take(usize::from(operand % 8)).cloned().collect(),
        Value::Object(_) => json!({}),
    };
}

fn remove(root: &mut Value, index: usize) {
    let path = pointer(root, index);
    if let Some((parent, key)) = path.rsplit_once('/')
        && let Some(Value::Object(fields)) = root.pointer_mut(parent)
    {
        fields.remove(key);
    }
}

/// Copies a field from one service to another, for combinations that the Compose loader never produces.
fn copy_field(root: &mut Value, index: usize, operand: u8) {
    let Some(services) = root.get_mut("services").and_then(Value::as_object_mut) else {
        return;
    };
    let fields = services.values().filter_map(Value::as_object).flatten();
    let field = fields
        .cycle()
        .nth(index % 256)
        .map(|(key, value)| (key.clone(), value.clone()));
    let to = usize::from(operand) % services.len().max(1);
    if let (Some((key, value)), Some(Value::Object(service))) = (field, services.values_mut().nth(to)) {
        service.insert(key, value);
    }
}
