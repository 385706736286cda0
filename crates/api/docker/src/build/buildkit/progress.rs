//! Converts build events and failures to BuildKit's progress messages and errors.

use std::collections::{BTreeMap, HashMap};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bollard_buildkit_proto::google::protobuf::{Any, Timestamp as ProtoTime};
use bollard_buildkit_proto::google::rpc;
use bollard_buildkit_proto::moby::buildkit::v1::{StatusResponse, Vertex, VertexLog, VertexStatus, VertexWarning};
use gantry_env::{Env, System};
use gantry_model::build::BuildEvent;
use gantry_model::{ApiError, Cause, Timestamp};
use prost::Message;
use serde_json::json;
use sha2::{Digest as _, Sha256};
use tonic::{Code, Status};

/// The ID of the step that loads the Dockerfile. The builder's own IDs start at both ends of the range.
pub const DEFINITION_STEP: u32 = u32::MAX / 2;

/// The steps of a build, which BuildKit calls vertices.
#[derive(Default)]
pub struct Progress {
    build: String,
    /// Each step with its unfinished transfers.
    steps: HashMap<u32, (Vertex, BTreeMap<String, VertexStatus>)>,
    has_failed: bool,
    /// The name and the text of the Dockerfile, once it is known.
    pub dockerfile: Option<(String, String)>,
}

fn time(Timestamp(ms): Timestamp) -> Option<ProtoTime> {
    Some(ProtoTime {
        seconds: i64::try_from(ms / 1000).ok()?,
        nanos: i32::try_from(ms % 1000 * 1_000_000).ok()?,
    })
}

impl Progress {
    pub fn new(build: &str) -> Self {
        Self {
            build: build.to_string(),
            ..Self::default()
        }
    }

    fn step(&mut self, id: u32) -> &mut (Vertex, BTreeMap<String, VertexStatus>) {
        self.steps.entry(id).or_insert_with(|| {
            // A client merges the vertices of its builds by digest.
            let vertex = Vertex {
                digest: format!(
                    "sha256:{:x}",
                    base16ct::HexDisplay(&Sha256::digest(format!("{}/{id}", self.build)))
                ),
                ..Vertex::default()
            };
            (vertex, BTreeMap::new())
        })
    }

    /// Returns the message for an event.
    pub fn apply(&mut self, event: BuildEvent) -> StatusResponse {
        let now = time(System.now());
        let mut status = StatusResponse::default();
        match event {
            BuildEvent::Step { id, title, .. } => self.step(id).0.name = title,
            // The node's clock may differ, and logs have no time of their own.
            BuildEvent::Started { id, .. } => {
                let (vertex, _) = self.step(id);
                vertex.started = now;
                status.vertexes.push(vertex.clone());
            }
            BuildEvent::Progress {
                id,
                what,
                current,
                total,
            } => {
                // The subject of a push starts with its phase, and would take a line for each.
                let what = what.rsplit(' ').next().unwrap_or_default().to_string();
                let (vertex, transfers) = self.step(id);
                let transfer = VertexStatus {
                    id: what.clone(),
                    vertex: vertex.digest.clone(),
                    name: String::new(),
                    current: current.cast_signed(),
                    total: total.cast_signed(),
                    timestamp: now,
                    started: transfers.get(&what).map_or(now, |earlier| earlier.started),
                    completed: None,
                };
                transfers.insert(what, transfer.clone());
                status.statuses.push(transfer);
            }
            BuildEvent::Log { id, stream, data } => status.logs.push(VertexLog {
                vertex: self.step(id).0.digest.clone(),
                timestamp: now,
                stream: stream.into(),
                msg: data.0,
            }),
            BuildEvent::Done { id, cached, .. } => {
                self.step(id).0.cached = cached;
                return self.complete(id);
            }
            BuildEvent::Failed { id, reason, .. } => {
                // The first failure cancels the other steps, which clients recognize by Go's message.
                let is_cancelled = std::mem::replace(&mut self.has_failed, true);
                self.step(id).0.error = if is_cancelled {
                    "context canceled".to_string()
                } else {
                    reason
                };
                return self.complete(id);
            }
            BuildEvent::Warning { rule, message, line } => {
                let rule = if rule.is_empty() { rule } else { rule + ": " };
                let line = if line == 0 {
                    String::new()
                } else {
                    format!(" (line {line})")
                };
                status.warnings.push(VertexWarning {
                    vertex: self.step(DEFINITION_STEP).0.digest.clone(),
                    level: 1,
                    short: format!("{rule}{message}{line}").into_bytes(),
                    ..VertexWarning::default()
                });
            }
        }
        status
    }

    fn complete(&mut self, id: u32) -> StatusResponse {
        let now = time(System.now());
        let (vertex, transfers) = self.step(id);
        vertex.started = vertex.started.or(now);
        vertex.completed = now;
        let transfers = std::mem::take(transfers).into_values();
        StatusResponse {
            vertexes: vec![vertex.clone()],
            statuses: transfers
                .map(|transfer| VertexStatus {
                    completed: now,
                    ..transfer
                })
                .collect(),
            ..StatusResponse::default()
        }
    }

    /// Converts a failure. If it has a line, the client prints that part of the Dockerfile.
    pub fn error(&self, error: &ApiError) -> Status {
        let message = error.to_string();
        let (Some(Cause::DockerfileLine(line)), Some((name, text))) = (&error.details.cause, &self.dockerfile) else {
            return Status::unknown(message);
        };
        // The details are a header, which must stay small, so only the lines near the failure keep their text.
        let lines = (1u32..).zip(text.lines()).take(*line as usize + 4);
        let lines = lines.map(|(number, text)| {
            if number + 4 >= *line && text.len() < 1000 {
                text
            } else {
                ""
            }
        });
        let data = BASE64_STANDARD.encode(lines.collect::<Vec<_>>().join("\n"));
        let source = json!({
            "info": { "filename": name, "data": data },
            "ranges": [{ "start": { "line": line }, "end": { "line": line } }],
        });
        let details = rpc::Status {
            code: Code::Unknown.into(),
            message: message.clone(),
            details: vec![Any {
                type_url: "github.com/moby/buildkit/errdefs.Source+json".to_string(),
                value: source.to_string().into_bytes(),
            }],
        };
        Status::with_details(Code::Unknown, message, details.encode_to_vec().into())
    }
}
