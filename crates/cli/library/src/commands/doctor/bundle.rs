//! The support archive.
//!
//! **Invariant:** it holds names, addresses, numbers and states, and no text that a user or a container wrote. Specs, labels, logs and the
//! messages of events and replicas are left out instead of being filtered, because a secret can have any form.

use std::io;
use std::path::Path;
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;
use gantry_archive::TarWriter;
use gantry_client::Client;
use gantry_doctor::Survey;
use gantry_env::{WriteOptions, write_atomic};
use gantry_model::event::Event;
use gantry_model::{ApiError, Timestamp};
use gantry_proto::Convert;
use gantry_proto::api::EventsRequest;
use serde_json::{Value, json};

use crate::failure::file_error;
use crate::workflows::status::status_json;

/// Timeout for one page of events.
const EVENTS_TIMEOUT: Duration = Duration::from_secs(15);

/// Writes whatever could be collected.
pub async fn write(path: &Path, client: &Client, survey: &Survey, checks: &Value) -> Result<(), ApiError> {
    let own = json!({ "release": env!("CARGO_PKG_VERSION"), "time_ms": survey.now, "servers": client.servers() });
    let mut files = vec![
        ("doctor.json", format!("{checks:#}\n")),
        ("client.json", format!("{own:#}\n")),
    ];
    if let (Some(best), Some(status)) = (survey.best(), survey.status()) {
        let events = events(client, &best.address).await;
        let events = events.unwrap_or_else(|error| json!({ "error": error.to_string() }));
        files.push(("status.json", format!("{:#}\n", status_json(status))));
        files.push(("events.json", format!("{events:#}\n")));
        files.push(("measurements.txt", format!("{:#?}\n", survey.views)));
    }
    let written = pack(&files, survey.now).and_then(|archive| write_atomic(path, &archive, WriteOptions::PRIVATE));
    written.map_err(|error| file_error("be written", path, &error))
}

async fn events(client: &Client, address: &str) -> Result<Value, ApiError> {
    let mut all = Vec::new();
    let mut after_sequence = 0;
    loop {
        let request = EventsRequest {
            namespace: String::new(),
            after_sequence,
        };
        let batch = client.call_server(address, EVENTS_TIMEOUT, |mut cluster| async move {
            cluster.list_events(request).await
        });
        let batch = batch.await?;
        for event in batch.events {
            let event = Event::from_proto(event)?;
            all.push(json!({ "at_ms": event.at, "object": event.object.to_string(), "kind": event.kind }));
        }
        if !batch.has_more {
            return Ok(Value::Array(all));
        }
        after_sequence = batch.last_sequence;
    }
}

fn pack(files: &[(&str, String)], now: Timestamp) -> io::Result<Vec<u8>> {
    let mut archive = TarWriter::new(GzEncoder::new(Vec::new(), Compression::default()));
    for (name, content) in files {
        let path = format!("gantry-support/{name}");
        archive.append_file(
            &path,
            (now.0 / 1000).cast_signed(),
            content.len() as u64,
            content.as_bytes(),
        )?;
    }
    archive.finish()?.finish()
}
