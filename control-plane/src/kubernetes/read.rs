//! Gets and lists.
//!
//! **Invariant:** all pages of a list show one version, and any server can serve them. A page is rendered while the client reads it, so
//! it is never in memory as a whole.

use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures::stream;
use gantry_kube_objects::{FieldError, Json, Status};
use gantry_kube_translate::{ObjectKey, version};
use gantry_rpc::limiter::Reservation;
use serde_json::{Value, json};

use super::cursors::Cursors;
use super::format::Format;
use super::history::{self, requested_revision};
use super::request::Request;
use super::response::{self, append, invalid_options};
use super::scale;
use super::selection::{BATCH_MAX, Cursor, Selection};
use crate::context::Cost;

/// Returns one object, or its scale.
pub async fn get(request: &Request) -> Result<Response, Status> {
    let format = Format::of(request)?;
    let state = history::not_older_than(request, requested_revision(request)?).await?;
    let object = request.find(&state, &request.target.key())?;
    Ok(respond(request, format, 200, request.served.present(object)))
}

/// Returns the response with an object, or with its scale if that is the target.
pub fn respond(request: &Request, format: Format, code: u16, object: Value) -> Response {
    let resource = request.resource();
    let object = match request.target.subresource.as_str() {
        "scale" => scale::of(resource, &object),
        _ => object,
    };
    response::json(
        code,
        &format.single(resource, object, request.context.env.now().millis()),
    )
}

/// Returns one page of a list.
pub async fn list(request: &Request, cursors: &Cursors) -> Result<Response, Status> {
    let format = Format::of(request)?;
    let selection = Selection::of(request)?;
    let limit = request
        .query
        .integer("limit")?
        .and_then(|limit| usize::try_from(limit).ok());
    let limit = limit.filter(|limit| *limit > 0);
    let (revision, is_exact, after) = position(request, limit.is_some())?;
    let state = history::not_older_than(request, revision).await?;
    let past = revision.filter(|revision| is_exact && *revision < state.revision());
    let open = || {
        if let Some(kept) = revision.and_then(|revision| cursors.take(&selection.position(revision, after.clone()))) {
            return Ok(kept);
        }
        let state = match past {
            Some(revision) => history::rewind(&request.context, request.resource(), state, revision)?.0,
            None => state,
        };
        Ok(selection.cursor(state, &after))
    };
    let cursor = request.compute(Cost::of_caller(), open).await?;
    let page = Page {
        room: limit.unwrap_or(usize::MAX),
        cursors: cursors.clone(),
        ..Page::new(request, selection, cursor, format)?
    };
    Ok(page.into_response())
}

/// An incomplete page, and the bytes that its next part starts with.
type Unfinished = Option<(Page, Vec<u8>)>;

/// Returns the next part of a page, and the page unless that part is its last.
async fn step(next: Unfinished) -> Option<(Bytes, Unfinished)> {
    let (mut page, mut buffer) = next?;
    loop {
        // The limiter may pause the response here. It counts a part only once that is returned, so none is kept across a yield.
        tokio::task::yield_now().await;
        if page.fill(&mut buffer) {
            break;
        }
        if !buffer.is_empty() {
            return Some((buffer.into(), Some((page, Vec::new()))));
        }
    }
    if let Some(last) = page.last.filter(|_| page.cursor.remaining() > 0) {
        let position = page.selection.position(page.cursor.state.revision(), last);
        page.cursors.keep(position, page.cursor);
    }
    Some((buffer.into(), None))
}

/// Returns the requested revision, whether the list must show exactly that one, and the key after which the page starts.
fn position(request: &Request, has_limit: bool) -> Result<(Option<u64>, bool, ObjectKey), Status> {
    let revision = requested_revision(request)?;
    let token = request.query.text("continue");
    let forbidden = |field: &str, why: &str| Err(invalid_options("ListOptions", FieldError::forbidden(field, why)));
    let field = "resourceVersionMatch";
    let is_exact = match request.query.text(field) {
        _ if request.query.get("sendInitialEvents").is_some() => {
            return forbidden("sendInitialEvents", "sendInitialEvents is forbidden for list");
        }
        "" => has_limit,
        _ if request.query.text("resourceVersion").is_empty() || !token.is_empty() => {
            return forbidden(
                field,
                "resourceVersionMatch requires resourceVersion, and is forbidden with continue",
            );
        }
        "Exact" if revision.is_none() => {
            return forbidden(
                field,
                "resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"",
            );
        }
        "Exact" => true,
        "NotOlderThan" => false,
        other => {
            let cause = FieldError::unsupported(field, &other.into(), &["Exact", "NotOlderThan", ""]);
            return Err(invalid_options("ListOptions", cause));
        }
    };
    if token.is_empty() {
        return Ok((revision, is_exact, ObjectKey::default()));
    }
    if revision.is_some() {
        return Err(Status::bad_request(
            "specifying resource version is not allowed when using continue",
        ));
    }
    let decoded = URL_SAFE_NO_PAD.decode(token).ok();
    let parsed = decoded.and_then(|bytes| serde_json::from_slice::<(u64, String, String)>(&bytes).ok());
    let (revision, namespace, name) = parsed.ok_or_else(|| Status::bad_request("invalid continue token"))?;
    Ok((Some(revision), true, ObjectKey { namespace, name }))
}

/// A page that is being written. Its metadata follows its items, because it depends on them.
pub struct Page {
    selection: Selection,
    cursor: Cursor,
    _memory: Reservation,
    format: Format,
    now_ms: u64,
    /// How many more items it may have.
    room: usize,
    /// The key of the last item.
    last: Option<ObjectKey>,
    cursors: Cursors,
}

impl Page {
    /// Creates a page of all remaining objects, or fails with 429.
    pub fn new(request: &Request, selection: Selection, cursor: Cursor, format: Format) -> Result<Self, Status> {
        Ok(Self {
            _memory: cursor.reserve(request)?,
            selection,
            cursor,
            format,
            now_ms: request.context.env.now().millis(),
            room: usize::MAX,
            last: None,
            cursors: Cursors::default(),
        })
    }

    /// Returns the response that renders the page.
    pub fn into_response(self) -> Response {
        let head = self.head();
        response::stream(stream::unfold(Some((self, head)), step))
    }

    /// Returns the text before the first item.
    fn head(&self) -> Vec<u8> {
        let (list, field) = self.format.list(&self.selection.served.resource);
        let mut buffer = Vec::new();
        append(&mut buffer, &list);
        buffer.pop();
        buffer.extend_from_slice(format!(",\"{field}\":[").as_bytes());
        buffer
    }

    /// Appends the next items, and returns whether that completed the page.
    fn fill(&mut self, buffer: &mut Vec<u8>) -> bool {
        let count = self.room.min(BATCH_MAX);
        let items = self
            .selection
            .take_items(&mut self.cursor, count, self.format, self.now_ms);
        buffer.reserve(items.iter().map(|(_, json)| json.len() + 1).sum());
        for (key, json) in items {
            if self.last.replace(key).is_some() {
                buffer.push(b',');
            }
            buffer.extend_from_slice(&json);
            self.room -= 1;
        }
        let is_complete = self.room == 0 || self.cursor.remaining() == 0;
        if is_complete {
            buffer.extend_from_slice(b"],\"metadata\":");
            append(buffer, &self.metadata());
            buffer.extend_from_slice(b"}\n");
        }
        is_complete
    }

    fn metadata(&self) -> Value {
        let revision = self.cursor.state.revision();
        let remaining = self.cursor.remaining();
        let mut metadata = json!({"resourceVersion": version::encode(revision)});
        if let Some(last) = self.last.as_ref().filter(|_| remaining > 0) {
            let token = json!([revision, last.namespace, last.name]).to_string();
            metadata.set("continue", URL_SAFE_NO_PAD.encode(token));
            if self.selection.labels.is_everything() && self.selection.fields.is_everything() {
                metadata.set("remainingItemCount", remaining);
            }
        }
        metadata
    }
}
