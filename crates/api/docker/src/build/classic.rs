//! The classic endpoints: `POST /build` takes a tar archive and returns lines of JSON.

use std::collections::{BTreeMap, HashMap};

use axum::response::Response;
use futures::TryStreamExt;
use gantry_dockerfile::ast::Kind;
use gantry_model::build::{BuildEvent, BuildRequest, MAIN_CONTEXT};
use gantry_model::spec::{BuildSpec, Ulimit};
use gantry_model::{ApiError, ByteSize, ImageReference, go_duration};
use gantry_proto::Convert;
use gantry_proto::api::{ImageRequest, PruneImagesRequest};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::call::{self, Build, Context, Update};
use super::files::{CONTEXT_BYTES_MAX, Files};
use crate::error::{Error, Result};
use crate::query::Query;
use crate::request::Request;
use crate::response::{self, Sender};
use crate::{json, registry_auth};

/// Parameters that are not applied, as in BuildKit. Clients send them with empty or zero values by default.
const IGNORED: [&str; 9] = [
    "memory",
    "memswap",
    "cpushares",
    "cpusetcpus",
    "cpusetmems",
    "cpuperiod",
    "cpuquota",
    "cgroupparent",
    "isolation",
];

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NamedUlimit {
    name: String,
    soft: i64,
    hard: i64,
}

pub async fn build(mut request: Request) -> Result<Response> {
    let (options, contexts) = match load(&mut request).await {
        Ok(loaded) => loaded,
        Err(error) => {
            // Some clients read the response only after they have sent the whole context.
            let mut rest = request.upload();
            let mut bytes = 0;
            while let Ok(Some(chunk)) = rest.try_next().await
                && bytes < CONTEXT_BYTES_MAX
            {
                bytes += chunk.len() as u64;
            }
            return Err(error);
        }
    };
    let build = Build::start(&request.backend, &options, contexts, None).await?;
    let is_set = |name: &&str| {
        request
            .query
            .get(name)
            .is_some_and(|value| !matches!(value, "0" | "default"))
    };
    let printer = Printer {
        is_quiet: request.query.flag("q"),
        is_buildkit: request.query.get("version") == Some("2"),
        ignored: IGNORED.into_iter().filter(is_set).collect(),
        uses_cache: !options.spec.no_cache,
        settings: settings(&options.dockerfile),
        ..Printer::default()
    };
    Ok(response::json_lines(response::produce(move |sender| {
        printer.follow(build, sender)
    })))
}

/// Receives the context, and returns the request with its Dockerfile.
async fn load(request: &mut Request) -> Result<(BuildRequest, BTreeMap<String, Context>)> {
    let mut options = options(&request.query)?;
    let credentials = registry_auth::from_config_header(request.header("x-registry-config"));
    options.registry_auth = Convert::from_proto(credentials)?;
    if request.query.get("version") != Some("2") {
        restrict_cache(request, &mut options.spec).await;
    }
    let name = request.query.get("dockerfile").unwrap_or("Dockerfile").to_string();
    let mut files = if let Some(url) = request.query.get("remote") {
        call::fetch(&request.backend, url, &options, &name).await?
    } else {
        let mut files = call::spool(&request.backend, CONTEXT_BYTES_MAX)?;
        let mut chunks = request.upload();
        while let Some(chunk) = chunks.try_next().await? {
            files.append(&chunk).await?;
        }
        files.unpack(None, &name).await?
    };
    (options.dockerfile_name, options.dockerfile) = files.dockerfile(&name).await?;
    if let Some(error) = gantry_dockerfile::parse(&options.dockerfile)
        .err()
        .unwrap_or_default()
        .first()
    {
        let line = error.span.map_or(1, |span| span.line);
        return Err(Error::invalid(format!(
            "dockerfile parse error on line {line}: {}",
            error.message
        )));
    }
    remove_ignored(&mut files, &options.dockerfile_name).await?;
    Ok((
        options,
        BTreeMap::from([(MAIN_CONTEXT.to_string(), Context::Files(files))]),
    ))
}

/// For the classic builder, the sources of the cache are images on the node, and a build that names only missing ones has no cache.
async fn restrict_cache(request: &Request, spec: &mut BuildSpec) {
    let sources = std::mem::take(&mut spec.cache_from);
    for image in &sources {
        let found = request
            .engine()
            .inspect_image(ImageRequest { image: image.clone() })
            .await;
        spec.cache_from.extend(found.is_ok().then(|| image.clone()));
    }
    spec.no_cache |= spec.cache_from.is_empty() && !sources.is_empty();
}

/// Returns the instructions that only change the configuration, by the line of the last instruction before them that does more.
fn settings(dockerfile: &str) -> HashMap<u32, Vec<String>> {
    let mut settings: HashMap<u32, Vec<String>> = HashMap::new();
    for stage in gantry_dockerfile::parse(dockerfile)
        .map(|parsed| parsed.stages)
        .unwrap_or_default()
    {
        let mut line = stage.from.span.line;
        for instruction in stage.instructions {
            if matches!(
                instruction.kind,
                Kind::Add(_) | Kind::Copy(_) | Kind::Run(_) | Kind::Workdir(_)
            ) {
                line = instruction.span.line;
            } else {
                settings.entry(line).or_default().push(instruction.text);
            }
        }
    }
    settings
}

/// Clients apply `.dockerignore` to all files but itself and the Dockerfile.
async fn remove_ignored(files: &mut Files, dockerfile: &str) -> Result<()> {
    let rules = call::ignore_rules(files.read_text(".dockerignore").await?)?;
    for path in [dockerfile.trim_start_matches("./"), ".dockerignore"] {
        if rules.is_ignored(path) {
            files.remove(path);
        }
    }
    Ok(())
}

/// Decodes a parameter whose value is JSON.
fn decode<T: DeserializeOwned>(query: &Query, name: &str) -> Result<T> {
    let value = serde_json::from_str(query.get(name).unwrap_or("null")).map_err(|error| json::invalid(&error));
    let decoded = value.and_then(json::decode);
    decoded.map_err(|error| Error::invalid(format!("invalid {name}: {}", error.message)))
}

fn options(query: &Query) -> Result<BuildRequest> {
    for (parameter, is_given, hint) in [
        ("squash", query.flag("squash"), "use a multi-stage build"),
        ("securityopt", query.get("securityopt").is_some(), "omit it"),
        (
            "outputs",
            !decode::<Vec<Value>>(query, "outputs")?.is_empty(),
            "use Buildx",
        ),
        (
            "remote=client-session",
            query.get("remote") == Some("client-session"),
            "use Buildx, or set DOCKER_BUILDKIT=0",
        ),
    ] {
        if is_given {
            let error = ApiError::invalid(format!("build option {parameter}"), "is not supported");
            return Err(error.hint(hint).into());
        }
    }
    for tag in query.all("t") {
        let reference = tag.parse::<ImageReference>();
        reference.map_err(|error| Error::invalid(format!("invalid reference format: {error}")))?;
    }
    let host = |text: &str| {
        let (name, address) = text.split_once(['=', ':']).unwrap_or((text, ""));
        (name.to_string(), address.trim_matches(['[', ']']).to_string())
    };
    let ulimits = decode::<Vec<NamedUlimit>>(query, "ulimits")?.into_iter();
    let network = query.get("networkmode").filter(|mode| *mode != "bridge");
    let spec = BuildSpec {
        target: query.get("target").map(str::to_string),
        args: decode(query, "buildargs")?,
        labels: decode(query, "labels")?,
        platforms: query.all("platform").map(str::to_string).collect(),
        network: network.map(str::to_string),
        pull: query.flag("pull"),
        no_cache: query.flag("nocache"),
        cache_from: decode(query, "cachefrom")?,
        extra_hosts: query.all("extrahosts").map(host).collect(),
        shm_size: query.number::<u64>("shmsize")?.filter(|bytes| *bytes > 0).map(ByteSize),
        ulimits: ulimits
            .map(|NamedUlimit { name, soft, hard }| (name, Ulimit { soft, hard }))
            .collect(),
        ..BuildSpec::default()
    };
    Ok(BuildRequest {
        spec,
        tags: query.all("t").map(str::to_string).collect(),
        ..BuildRequest::default()
    })
}

/// Converts the progress of a build to text.
#[derive(Default)]
struct Printer {
    is_quiet: bool,
    /// Whether the client expects the image's ID in BuildKit's form.
    is_buildkit: bool,
    ignored: Vec<&'static str>,
    uses_cache: bool,
    /// The instructions of the steps that have one, and their lines.
    instructions: HashMap<u32, (String, u32)>,
    /// See [`settings`]. The builder has no steps for them, but Docker lists them.
    settings: HashMap<u32, Vec<String>>,
    started: usize,
    /// The start of a character that the output of a step has not completed yet.
    partial: HashMap<(u32, u8), Vec<u8>>,
    /// The message and the exit code of the first command that has failed.
    failure: Option<(String, i32)>,
}

impl Printer {
    async fn follow(mut self, mut build: Build, sender: Sender<Value>) -> Result<()> {
        for name in std::mem::take(&mut self.ignored) {
            let text = format!("[Warning] build option {name} is not supported and has no effect\n");
            self.print(&sender, text).await;
        }
        let result = loop {
            match (build.next().await, &self.failure) {
                (Ok(Update::Event(event)), _) => {
                    let text = self.text(event);
                    self.print(&sender, text).await;
                }
                (Ok(Update::Data(_)), _) => {}
                (Ok(Update::Finished(result)), _) => break result,
                (Err(_), Some((message, code))) => {
                    let error = json!({"errorDetail": {"code": code, "message": message}, "error": message});
                    sender.send(error).await;
                    return Ok(());
                }
                (Err(error), None) => return Err(error.into()),
            }
        };
        let id = &result.config_digest;
        if self.is_buildkit {
            sender.send(json!({"id": "moby.image.id", "aux": {"ID": id}})).await;
        } else if !self.is_quiet {
            sender.send(json!({"aux": {"ID": id}})).await;
        }
        if self.is_quiet {
            sender.send(json!({"stream": format!("{id}\n")})).await;
        }
        // Some clients take the ID from this line.
        let hex = id.trim_start_matches("sha256:");
        self.print(&sender, format!("Successfully built {hex:.12}\n")).await;
        for reference in &result.references {
            let name = reference
                .parse::<ImageReference>()
                .map_or(reference.clone(), |name| name.familiar());
            self.print(&sender, format!("Successfully tagged {name}\n")).await;
        }
        Ok(())
    }

    async fn print(&self, sender: &Sender<Value>, text: String) {
        if !self.is_quiet && !text.is_empty() {
            sender.send(json!({"stream": text})).await;
        }
    }

    fn text(&mut self, event: BuildEvent) -> String {
        match event {
            BuildEvent::Step {
                id,
                title,
                line: Some(line),
            } => {
                let position = title.strip_prefix('[').and_then(|title| title.split_once("] "));
                let instruction = position.map_or(title.as_str(), |(_, instruction)| instruction);
                self.instructions.insert(id, (instruction.to_string(), line));
            }
            BuildEvent::Started { id, .. } if let Some((instruction, _)) = self.instructions.get(&id) => {
                self.started += 1;
                // Base images are loaded before the other steps are known, so there is no total.
                return format!("Step {} : {instruction}\n", self.started);
            }
            BuildEvent::Log { id, stream, data } => {
                let pending = self.partial.entry((id, stream)).or_default();
                pending.extend(data.0);
                let incomplete = pending.utf8_chunks().last().map_or(0, |chunk| chunk.invalid().len());
                let rest = pending.split_off(pending.len() - incomplete);
                let text = String::from_utf8_lossy(&std::mem::replace(pending, rest)).into_owned();
                // Only its color marks the standard error.
                return if stream == 2 {
                    format!("\x1b[91m{text}\x1b[0m")
                } else {
                    text
                };
            }
            BuildEvent::Done { id, cached, .. } if let Some((instruction, line)) = self.instructions.get(&id) => {
                let outcome = if cached && self.uses_cache {
                    " ---> Using cache\n"
                } else {
                    ""
                };
                let mut text = if instruction.starts_with("FROM ") {
                    String::new()
                } else {
                    outcome.to_string()
                };
                for setting in self.settings.remove(line).unwrap_or_default() {
                    self.started += 1;
                    text += &format!("Step {} : {setting}\n{outcome}", self.started);
                }
                return text;
            }
            BuildEvent::Failed {
                id,
                exit_code: Some(code),
                ..
            } => {
                let command = self
                    .instructions
                    .get(&id)
                    .map_or("", |(text, _)| text.trim_start_matches("RUN "));
                let shell = if command.starts_with(['[', '-']) {
                    ""
                } else {
                    "/bin/sh -c "
                };
                let message = format!("The command '{shell}{command}' returned a non-zero code: {code}");
                self.failure.get_or_insert((message, code));
            }
            BuildEvent::Warning { message, .. } => return format!("[Warning] {message}\n"),
            BuildEvent::Step { .. }
            | BuildEvent::Started { .. }
            | BuildEvent::Progress { .. }
            | BuildEvent::Done { .. }
            | BuildEvent::Failed { .. } => {}
        }
        String::new()
    }
}

pub async fn prune(request: Request) -> Result<Response> {
    let query = &request.query;
    let filters = query.filters(&["until", "unused-for"])?;
    let mut unused_for_ms = 0;
    for text in filters.get("until").iter().chain(filters.get("unused-for")) {
        let invalid = || {
            Error::invalid(format!(
                "invalid filter 'until={text}': expected a duration such as 24h"
            ))
        };
        let duration = go_duration::parse(text).ok_or_else(invalid)?;
        unused_for_ms = u64::try_from(duration.as_millis())
            .unwrap_or(u64::MAX)
            .max(unused_for_ms)
            .max(1);
    }
    let sizes = ["keep-storage", "reserved-space", "max-used-space", "min-free-space"];
    if sizes.iter().any(|name| query.flag(name)) {
        return Err(call::no_size_limits().into());
    }
    let pruning = PruneImagesRequest {
        all: query.flag("all") && unused_for_ms == 0,
        // Zero would select the default age, which Docker does not have.
        unused_for_ms: unused_for_ms.max(1),
        ..PruneImagesRequest::default()
    };
    let pruned = request.engine().prune_build_cache(pruning).await?.into_inner();
    Ok(response::json(
        &json!({"CachesDeleted": pruned.deleted, "SpaceReclaimed": pruned.freed_bytes}),
    ))
}

#[cfg(test)]
mod tests {
    use gantry_model::Bytes64;
    use gantry_proto::api::PruneImagesReply;

    use super::*;
    use crate::testing::FakeApi;

    #[test]
    fn parameters_become_a_request() {
        let query = r#"t=a&t=b:1&buildargs={"A":"1","B":null}&labels=null&cachefrom=["c"]&shmsize=0&networkmode=bridge&extrahosts=six:[::1]&ulimits=[{"Name":"nofile","Soft":1,"Hard":2}]&pull=True&nocache=False"#;
        let BuildRequest { spec, tags, .. } = options(&Query::parse(query)).unwrap();
        assert_eq!(tags, ["a", "b:1"]);
        assert_eq!(
            (spec.args["A"].as_deref(), spec.args["B"].as_deref()),
            (Some("1"), None)
        );
        assert_eq!(spec.cache_from, ["c"]);
        assert_eq!(spec.extra_hosts, [("six".to_string(), "::1".to_string())]);
        assert_eq!(spec.ulimits["nofile"], Ulimit { soft: 1, hard: 2 });
        assert!(spec.pull && !spec.no_cache && spec.network.is_none() && spec.shm_size.is_none());
        for query in ["squash=1", "t=UPPER", "buildargs=[", "remote=client-session"] {
            assert!(options(&Query::parse(query)).is_err(), "{query}");
        }
    }

    #[test]
    fn a_character_may_span_two_messages() {
        let mut printer = Printer::default();
        let mut log = |data: &[u8]| {
            printer.text(BuildEvent::Log {
                id: 0,
                stream: 1,
                data: Bytes64(data.to_vec()),
            })
        };
        assert_eq!(log(b"caf\xc3"), "caf");
        assert_eq!(log(b"\xa9\n"), "é\n");
    }

    #[tokio::test]
    async fn an_age_limits_pruning_even_with_all() {
        let api = FakeApi::default().on("PruneBuildCache", |request: PruneImagesRequest| {
            assert_eq!((request.all, request.unused_for_ms), (false, 3_600_000));
            Ok(vec![PruneImagesReply {
                freed_bytes: 5,
                ..PruneImagesReply::default()
            }])
        });
        let (status, body) = api
            .send("POST /build/prune?all=1&filters=%7B%22until%22:%5B%221h%22%5D%7D", "")
            .await;
        assert_eq!((status, body["SpaceReclaimed"].as_u64()), (200, Some(5)));
        assert_eq!(api.send("POST /build/prune?keep-storage=100", "").await.0, 400);
    }
}
