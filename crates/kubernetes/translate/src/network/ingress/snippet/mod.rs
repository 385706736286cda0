//! Translates the snippets of ingress-nginx.
//!
//! `configuration-snippet` and `auth-snippet` change the rules of their Ingress. `server-snippet` adds rules to each of its hosts:
//!
//! ```text
//! rewrite ^/old/(.*) /$1 last;       # priority 3: /old/data/a is matched again as /data/a, without the rules of this priority
//! location = /ping { return 200; }   # priority 2
//! location ~ ^/data/ { deny all; }   # priority 1: also before the path /data/public of another Ingress, which has none
//! ```
//!
//! **Invariant:** a location has no backend, as in nginx without `proxy_pass`. It can therefore expose nothing that another rule protects.

mod block;
mod syntax;

use std::cmp::Reverse;

use gantry_kube_objects::FieldError;
use gantry_model::spec::{
    ComputedHeader, DirectResponse, HeaderTarget, HostPattern, IngressRule, PathPattern, RegexScope,
};
use gantry_traefik::escape;
use serde_json::Value;

use self::block::{ANY_PATH, Block, expression, header};
use self::syntax::{Directive, SnippetError, parse};
use super::annotations::Annotations;

const SERVER: &str = "server-snippet";
const CONFIGURATION: &str = "configuration-snippet";

/// The priorities follow the order in which nginx selects. A plain prefix has none, and competes with the paths of Ingresses by its length.
const PRIORITY_SERVER: u32 = 3;
const PRIORITY_EXACT: u32 = 2;
pub(super) const PRIORITY_REGEX: u32 = 1;

/// What the snippets add besides their changes of the template for all rules.
#[derive(Default)]
pub(super) struct Snippets {
    /// The rules that each host gets.
    pub(super) rules: Vec<IngressRule>,
    /// The headers to remove from the responses of backends.
    pub(super) hidden_headers: Vec<String>,
    /// Those of the own `server-snippet`, which the template has.
    server_headers: Option<ServerHeaders>,
    has_added_headers: bool,
}

/// The changes of headers at the top of a `server-snippet`, which all paths of the host inherit.
#[derive(PartialEq)]
pub(super) struct ServerHeaders {
    more: Vec<ComputedHeader>,
    added: Vec<ComputedHeader>,
    hidden: Vec<String>,
    /// The memory of a copy.
    pub(super) bytes: usize,
}

impl ServerHeaders {
    /// Returns `None` if the snippet has none, or is invalid.
    pub(super) fn read(snippet: &str) -> Option<Self> {
        Self::of(&Server::read(snippet).ok()?.block)
    }

    fn of(block: &Block) -> Option<Self> {
        let computed = block.more_headers.iter().chain(&block.added_headers);
        let lengths = computed.map(|header| header.name.len() + header.value.len());
        let lengths = lengths.chain(block.hidden_headers.iter().map(String::len));
        block.changes_headers().then(|| Self {
            more: block.more_headers.clone(),
            added: block.added_headers.clone(),
            hidden: block.hidden_headers.clone(),
            bytes: lengths.map(|length| length + size_of::<ComputedHeader>()).sum(),
        })
    }
}

impl Snippets {
    /// Gives rules the headers of their host. As in nginx, an own `add_header` or `proxy_hide_header` replaces the inherited ones.
    pub(super) fn inherit(&self, headers: &ServerHeaders, rules: &mut [IngressRule]) {
        if self.server_headers.as_ref() == Some(headers) {
            return;
        }
        for rule in rules {
            let added = headers.added.iter().filter(|_| !self.has_added_headers);
            let all = headers.more.iter().chain(added).chain(&rule.filters.computed_headers);
            let all = Vec::from_iter(all.cloned());
            if all
                .iter()
                .any(|header| header.name.eq_ignore_ascii_case("strict-transport-security"))
            {
                rule.filters.hsts = None;
            }
            rule.filters.computed_headers = all;
            for backend in rule.backends.iter_mut().filter(|_| self.hidden_headers.is_empty()) {
                backend.response_headers.remove.clone_from(&headers.hidden);
            }
        }
    }

    /// Reads the snippets. `template` already has the effects of the other annotations.
    pub(super) fn read(annotations: &mut Annotations<'_>, template: &mut IngressRule) -> Result<Self, FieldError> {
        if template.protections.forward.is_some()
            && let Some(headers) = annotations.read_block("auth-snippet", authentication)?
        {
            template.filters.computed_headers = headers;
        }
        let server = annotations.read_block(SERVER, Server::read)?;
        let own = annotations.read_block(CONFIGURATION, |text| read_block(&parse(text)?, None))?;
        if server.is_none() && own.is_none() {
            return Ok(Self::default());
        }
        let server = server.unwrap_or_default();
        let own = own.unwrap_or_default();
        if own.restricts_clients() && !(template.protections.allow.is_empty() && template.protections.deny.is_empty()) {
            return Err(annotations.invalid(
                CONFIGURATION,
                "deny cannot be combined with an annotation for source ranges: keep one list",
            ));
        }
        if own.is_rewrite_open && annotations.text("rewrite-target").is_some() {
            return Err(annotations.invalid(
                CONFIGURATION,
                "with rewrite-target, a rewrite needs the flag last or break",
            ));
        }
        own.apply(&server.block, template);
        server.warn(annotations);
        Ok(Self {
            rules: server.rules(),
            server_headers: ServerHeaders::of(&server.block),
            has_added_headers: !(own.added_headers.is_empty() && server.block.added_headers.is_empty()),
            hidden_headers: if own.hidden_headers.is_empty() {
                server.block.hidden_headers
            } else {
                own.hidden_headers
            },
        })
    }
}

/// Returns the warnings about the `server-snippet` of an Ingress. Each describes something that ingress-nginx does too.
pub(crate) fn warnings(ingress: &Value) -> Vec<String> {
    let mut annotations = Annotations::of(ingress);
    if let Ok(Some(server)) = annotations.read_block(SERVER, Server::read) {
        server.warn(&mut annotations);
    }
    annotations.warnings
}

fn authentication(text: &str) -> Result<Vec<ComputedHeader>, SnippetError> {
    let mut headers = Vec::new();
    for directive in parse(text)? {
        match directive.words()[..] {
            // That request has no body.
            ["proxy_pass_request_body", "off"] | ["proxy_set_header", "Content-Length", ""] => {}
            ["proxy_set_header", "X-Forwarded-For", "$proxy_add_x_forwarded_for"] => {}
            ["proxy_set_header", name, value] => {
                headers.push(header(&directive, HeaderTarget::Authentication, name, value)?)
            }
            _ => return Err(directive.unsupported()),
        }
    }
    Ok(headers)
}

fn read_block(directives: &[Directive], pattern: Option<String>) -> Result<Block, SnippetError> {
    let mut block = Block::with_pattern(pattern);
    directives.iter().try_for_each(|directive| block.add(directive))?;
    Ok(block)
}

/// A `server-snippet`.
#[derive(Default)]
struct Server {
    block: Block,
    locations: Vec<Location>,
}

impl Server {
    fn read(text: &str) -> Result<Self, SnippetError> {
        let mut server = Self::default();
        for directive in parse(text)? {
            match (&directive.block, directive.name()) {
                (Some(inner), _) => server.locations.push(Location::read(&directive, inner)?),
                // They would have to protect the other Ingresses of the host too.
                (None, "allow" | "deny") => return Err(directive.unsupported()),
                (None, _) => server.block.add(&directive)?,
            }
        }
        // The sort is stable, so expressions keep their order.
        server.locations.sort_by_key(|location| Reverse(location.prefix_length));
        Ok(server)
    }

    fn warn(&self, annotations: &mut Annotations<'_>) {
        if !self.block.proxy_headers.is_empty() {
            annotations.warn(
                SERVER,
                "proxy_set_header has no effect here, as in ingress-nginx: move it to configuration-snippet",
            );
        }
        for Location { line, block, .. } in &self.locations {
            if !block.has_return && !block.denies_all() && block.rewrites.is_empty() {
                let text = format!(
                    "line {line}: a location has no backend, so admitted clients get 404 as in ingress-nginx: to serve the path, \
                     give it an Ingress of its own instead"
                );
                annotations.warn(SERVER, &text);
            }
        }
    }

    fn rules(&self) -> Vec<IngressRule> {
        let mut whole = rule(PathPattern::all(), PRIORITY_SERVER);
        whole.conditions.skips_rerouted = true;
        self.block.apply(&Block::default(), &mut whole);
        let mut rules = Vec::new();
        for mut rewrite in std::mem::take(&mut whole.filters.rewrites) {
            // A location is selected afterwards, even with `break`.
            rewrite.reroutes = rewrite.status.is_none();
            let mut single = whole.clone();
            single.path = search(&rewrite.pattern);
            single.filters.respond = None;
            single.filters.rewrites.push(rewrite);
            rules.push(single);
        }
        if whole.filters.respond.is_some() {
            rules.push(whole);
        }
        rules.extend(self.locations.iter().map(|location| location.rule(&self.block)));
        rules
    }
}

struct Location {
    line: usize,
    path: PathPattern,
    priority: u32,
    /// Zero for an expression.
    prefix_length: usize,
    block: Block,
}

impl Location {
    fn read(directive: &Directive, inner: &[Directive]) -> Result<Self, SnippetError> {
        let (modifier, text) = match directive.words()[..] {
            [_, modifier, text] => (modifier, text),
            [_, text] => {
                let modifier = ["=", "~*", "~"]
                    .into_iter()
                    .find(|modifier| text.starts_with(*modifier));
                text.split_at(modifier.map_or(0, str::len))
            }
            _ => return Err(directive.unsupported()),
        };
        let source = match modifier {
            "~" => text.to_string(),
            "~*" => format!("(?i){text}"),
            "" | "=" | "^~" if text.starts_with('/') => escape(text),
            _ => return Err(directive.unsupported()),
        };
        let source = expression(directive, &source)?;
        let is_regex = modifier.starts_with('~');
        let block = read_block(inner, is_regex.then(|| source.clone()))?;
        if block
            .rewrites
            .iter()
            .any(|rewrite| !rewrite.reroutes && rewrite.status.is_none())
        {
            return Err(directive.error("has no backend for a rewrite with break: use last"));
        }
        let (path, priority) = match modifier {
            "=" => (
                format!("={text}")
                    .parse::<PathPattern>()
                    .map_err(|error| directive.error(error))?,
                PRIORITY_EXACT,
            ),
            "^~" => (PathPattern::Regex(source, RegexScope::Start), PRIORITY_REGEX),
            "" => (PathPattern::Regex(source, RegexScope::Start), 0),
            _ => (search(&source), PRIORITY_REGEX),
        };
        Ok(Self {
            line: directive.line,
            path,
            priority,
            prefix_length: if is_regex { 0 } else { text.len() },
            block,
        })
    }

    fn rule(&self, server: &Block) -> IngressRule {
        let mut rule = rule(self.path.clone(), self.priority);
        self.block.apply(server, &mut rule);
        rule.filters.respond.get_or_insert(DirectResponse {
            status: 404,
            body: String::new(),
            content_type: None,
        });
        rule
    }
}

fn rule(path: PathPattern, priority: u32) -> IngressRule {
    let mut rule = IngressRule::new(HostPattern::Any, path, None);
    rule.conditions.priority = priority;
    rule
}

/// Returns the pattern for the paths that contain a match of an expression.
fn search(expression: &str) -> PathPattern {
    match expression {
        ANY_PATH => PathPattern::all(),
        _ if expression.starts_with("^/") && !expression.contains('|') => {
            PathPattern::Regex(expression.to_string(), RegexScope::Start)
        }
        _ => PathPattern::Regex(format!(".*(?:{expression})"), RegexScope::Start),
    }
}
