//! Gets and lists.
//!
//! **Invariant:** all pages of a list show one version, and any server can serve them. A page is rendered while the client reads it, so
//! it is never in memory as a whole, unless it needs a conversion webhook, whose failure must precede the response.

use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures::stream;
use gantry_kube_objects::json::append;
use gantry_kube_objects::{FieldError, Json, Status};
use gantry_kube_translate::{ObjectKey, version};
use gantry_rpc::limiter::Reservation;
use serde_json::{Value, json};

use super::cursors::Cursors;
use super::format::Format;
use super::history::{self, requested_revision};
use super::request::Request;
use super::response::{self, cluster_error, invalid_options};
use super::scale;
use super::selection::{BATCH_MAX, Cursor, Selection};
use crate::context::{Context, Cost};

/// How long the pages of a list show one version at most. This is the interval in which kube-apiserver compacts its history.
const TOKEN_LIFETIME_MS: u64 = 5 * 60 * 1000;

/// Returns one object, or its scale.
pub async fn get(request: &Request) -> Result<Response, Status> {
    let format = Format::of(request)?;
    let state = history::not_older_than(request, requested_revision(request)?).await?;
    let object = request.find(&state, &request.target.key())?;
    Ok(respond(request, format, 200, request.present(object).await?))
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
    match Page::open(request, Format::of(request)?, cursors).await {
        Ok(page) => page.into_response(request).await,
        Err(status) if status.code == 410 => Ok(expired(request, &status)),
        Err(status) => Err(status),
    }
}

/// Returns the error for a version that is gone. After the first page, it has a token that continues in the current version.
fn expired(request: &Request, status: &Status) -> Response {
    let mut body = status.to_json();
    if let Ok(token) = Token::decode(request.query.text("continue")) {
        body.set("metadata.continue", Token { revision: 0, ..token }.encode());
    }
    response::json(status.code, &body)
}

/// The content of the parameter `continue`.
#[derive(Default)]
struct Token {
    /// The revision of the list; 0 for the current one.
    revision: u64,
    /// When the first page of that revision was requested.
    started_ms: u64,
    /// The key after which the page starts.
    after: ObjectKey,
}

impl Token {
    fn encode(&self) -> String {
        let parts = json!([self.revision, self.started_ms, self.after.namespace, self.after.name]);
        URL_SAFE_NO_PAD.encode(parts.to_string())
    }

    fn decode(text: &str) -> Result<Self, Status> {
        let decoded = URL_SAFE_NO_PAD.decode(text).ok();
        let parsed = decoded.and_then(|bytes| serde_json::from_slice::<(u64, u64, String, String)>(&bytes).ok());
        let (revision, started_ms, namespace, name) =
            parsed.ok_or_else(|| Status::bad_request("invalid continue token"))?;
        let after = ObjectKey { namespace, name };
        Ok(Self {
            revision,
            started_ms,
            after,
        })
    }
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

/// Returns the requested revision, whether the list must show exactly that one, and where the page starts.
fn position(request: &Request, has_limit: bool) -> Result<(Option<u64>, bool, Token), Status> {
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
        return Ok((revision, is_exact, Token::default()));
    }
    if revision.is_some() {
        return Err(Status::bad_request(
            "specifying resource version is not allowed when using continue",
        ));
    }
    let token = Token::decode(token)?;
    let revision = Some(token.revision).filter(|revision| *revision > 0);
    if revision.is_some() && request.context.env.now().millis().saturating_sub(token.started_ms) > TOKEN_LIFETIME_MS {
        let message = "the continue token has expired: list again, or use the token of this response to continue in the current version";
        return Err(Status::new(410, "Expired", message));
    }
    Ok((revision, true, token))
}

/// A page that is being written. Its metadata follows its items, because it depends on them.
pub struct Page {
    selection: Selection,
    cursor: Cursor,
    _memory: Reservation,
    format: Format,
    now_ms: u64,
    /// When the first page was requested.
    started_ms: u64,
    /// How many more items it may have.
    room: usize,
    /// The key of the last item.
    last: Option<ObjectKey>,
    cursors: Cursors,
}

impl Page {
    /// Finds the page that a request asks for, or fails with 429 if the caller's share has no room for its keys.
    pub async fn open(request: &Request, format: Format, cursors: &Cursors) -> Result<Self, Status> {
        let selection = Selection::of(request)?;
        let limit = request
            .query
            .integer("limit")?
            .and_then(|limit| usize::try_from(limit).ok());
        let limit = limit.filter(|limit| *limit > 0);
        let (revision, is_exact, token) = position(request, limit.is_some())?;
        let state = history::not_older_than(request, revision).await?;
        let past = revision.filter(|revision| is_exact && *revision < state.revision());
        let open = || {
            if let Some(kept) =
                revision.and_then(|revision| cursors.take(&selection.position(revision, token.after.clone())))
            {
                return Ok(kept);
            }
            let state = match past {
                Some(revision) => history::rewind(&request.context, request.resource(), state, revision)?.0,
                None => state,
            };
            Ok(selection.cursor(state, &token.after))
        };
        let cursor = request.compute(Cost::of_caller(), open).await?;
        let now_ms = request.context.env.now().millis();
        Ok(Self {
            _memory: cursor.reserve(request)?,
            selection,
            cursor,
            format,
            now_ms,
            started_ms: if token.revision > 0 { token.started_ms } else { now_ms },
            room: limit.unwrap_or(usize::MAX),
            last: None,
            cursors: cursors.clone(),
        })
    }

    /// Returns the key and uid of each of its objects.
    pub async fn identities(&mut self, context: &Context) -> Result<Vec<(ObjectKey, String)>, Status> {
        let mut cursor = self.cursor.clone();
        let mut identities = Vec::new();
        while identities.len() < self.room && cursor.remaining() > 0 {
            let count = BATCH_MAX.min(self.room - identities.len());
            for object in self.selection.take_objects(context, &mut cursor, count).await? {
                identities.push((ObjectKey::of(&object), object.text("metadata.uid").to_string()));
            }
            tokio::task::yield_now().await;
        }
        Ok(identities)
    }

    /// Returns the response that renders the page.
    pub async fn into_response(mut self, request: &Request) -> Result<Response, Status> {
        let mut buffer = self.head();
        if !self.selection.served.may_convert() {
            return Ok(response::stream(stream::unfold(Some((self, buffer)), step)));
        }
        let mut memory = request.call.share.empty_reservation();
        loop {
            let count = self.room.min(BATCH_MAX);
            let mut items = Vec::new();
            for object in self
                .selection
                .take_objects(&request.context, &mut self.cursor, count)
                .await?
            {
                let key = ObjectKey::of(&object);
                let mut json = Vec::new();
                append(&mut json, &self.format.item(request.resource(), object, self.now_ms));
                items.push((key, json));
            }
            if self.append_items(items, &mut buffer) {
                return Ok(response::encoded(200, buffer));
            }
            memory.grow_to(buffer.capacity()).map_err(cluster_error)?;
            tokio::task::yield_now().await;
        }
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
        self.append_items(items, buffer)
    }

    /// Returns whether these items complete the page.
    fn append_items(&mut self, items: Vec<(ObjectKey, Vec<u8>)>, buffer: &mut Vec<u8>) -> bool {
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
            let token = Token {
                revision,
                started_ms: self.started_ms,
                after: last.clone(),
            };
            metadata.set("continue", token.encode());
            if self.selection.labels.is_everything() && self.selection.fields.is_everything() {
                metadata.set("remainingItemCount", remaining);
            }
        }
        metadata
    }
}
