//! `gantry events`: cluster events, and events of this machine's standalone containers, images and volumes.
//!
//! **Invariant:** past events are printed once and in time order. Later events are printed as they arrive.

use clap::Args;
use gantry_client::{Client, Engine, EventWatch, next_message};
use gantry_env::{Env, System};
use gantry_model::event::Event;
use gantry_model::{ApiError, EngineEvent, ErrorCode, Subject, Timestamp};
use gantry_proto::Convert;
use gantry_proto::api::{EngineEvents, WatchEventsRequest};
use serde_json::{Value, json};
use tonic::Streaming;

use crate::args::{Global, NodeArgs};
use crate::failure::Outcome;
use crate::output::{self, Format, age};
use crate::values::parse_time;
use crate::workflows::{names, replicas};

// Arguments of `gantry events`.
#[derive(Debug, Args)]
pub struct EventsArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Keep streaming new events
    #[arg(short, long)]
    follow: bool,
    /// Show events since a timestamp or a relative duration, such as 10m
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<Timestamp>,
    /// Show events until this time (with --follow, exit at that time)
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<Timestamp>,
    /// Filter output: type=container, event=die, container=NAME, service=NAME, image=NAME, volume=NAME, label=KEY[=VALUE]
    #[arg(long, value_name = "FILTER")]
    filter: Vec<String>,
}

/// An event formatted for output.
struct FormattedEvent {
    at: Timestamp,
    object: String,
    line: String,
    json: Value,
    docker: Value,
}

/// Prints events, oldest first.
pub async fn run(global: &Global, args: &EventsArgs) -> Outcome {
    let mut node = watch_node(global, args).await?;
    let cluster = match cluster_events(global, args).await {
        // Standalone containers do not need a server.
        Err(error) if node.is_some() => {
            output::note(&format!("showing only this node's events: {error}"));
            None
        }
        cluster => cluster?,
    };
    let (subjects, cluster) = cluster.unzip();
    let subjects = subjects.unwrap_or_default();
    let (past, mut cluster) = cluster.unzip();
    let mut past = format_cluster_events(past.unwrap_or_default(), args, &subjects);
    if let Some(stream) = &mut node {
        past.extend(node_events(next_message(stream).await?.unwrap_or_default())?);
    }
    past.sort_by_key(|formatted| formatted.at);
    for formatted in past {
        print(global.output, args, &formatted)?;
    }
    if !args.follow {
        return Ok(());
    }
    let remaining = args.until.map(|until| until.since(System.now()).to_std());
    let deadline = async {
        match remaining {
            Some(remaining) => tokio::time::sleep(remaining).await,
            None => std::future::pending().await,
        }
    };
    tokio::pin!(deadline);
    while cluster.is_some() || node.is_some() {
        let events = tokio::select! {
            () = &mut deadline => return Ok(()),
            events = next_of_cluster(&mut cluster) => format_cluster_events(events?, args, &subjects),
            batch = next(&mut node) => batch?.map(node_events).transpose()?.unwrap_or_default(),
        };
        for formatted in events {
            print(global.output, args, &formatted)?;
        }
    }
    Ok(())
}

/// Returns the next message, setting the stream to `None` when it ends. Never resolves if the stream is already `None`.
async fn next<T>(stream: &mut Option<Streaming<T>>) -> Result<Option<T>, ApiError> {
    let Some(open) = stream else {
        return std::future::pending().await;
    };
    let message = next_message(open).await?;
    if message.is_none() {
        *stream = None;
    }
    Ok(message)
}

/// Opens the event stream of the selected node, or of the local agent if there is one and no namespace or service was given.
async fn watch_node(global: &Global, args: &EventsArgs) -> Result<Option<Streaming<EngineEvents>>, ApiError> {
    let named = args.node.name();
    let is_of_service = args.filter.iter().any(|filter| filter.starts_with("service="));
    if named.is_none() && (is_of_service || !global.namespace().is_empty()) {
        return Ok(None);
    }
    let engine = match named {
        Some(_) => Some(Engine::open(global, named).await?),
        None => Engine::local().await,
    };
    let Some(engine) = engine else { return Ok(None) };
    let request = WatchEventsRequest {
        filters: args.filter.clone(),
        only_past: !args.follow,
        ..WatchEventsRequest::default()
    };
    engine.watch_events(request).await.map(Some)
}

/// The past events of the cluster, and a watch of the later ones.
type ClusterEvents = (Vec<Event>, EventWatch);

/// Returns the [`subjects`] of the filters, and the events.
async fn cluster_events(global: &Global, args: &EventsArgs) -> Result<Option<(Vec<String>, ClusterEvents)>, ApiError> {
    if args.node.name().is_some() {
        return Ok(None);
    }
    let client = Client::open(global).await?;
    let subjects = subjects(global, &client, &args.filter).await?;
    Ok(Some((subjects, client.events(&global.namespace()).await?)))
}

/// Returns the services and slots, as `shop/web` and `shop/web.2`, that the `service` and `container` filters name.
async fn subjects(global: &Global, client: &Client, filters: &[String]) -> Result<Vec<String>, ApiError> {
    let mut subjects = Vec::new();
    for filter in filters {
        let Some(("service" | "container", text)) = filter.split_once('=') else {
            continue;
        };
        let (namespace, name) = names::resolve(global, client, text).await?;
        match client.service(&namespace, &name).await {
            Ok(service) => subjects.push(format!("{}/{}", service.namespace, service.name)),
            Err(error) if error.code != ErrorCode::NotFound => return Err(error),
            Err(_) => match client.replicas(&namespace, &name).await.map(|mut found| found.pop()) {
                Ok(Some(replica)) => {
                    let slots = [
                        replica.name(),
                        replicas::short_name(&replica, &client.node_names().await?),
                    ];
                    subjects.extend(slots.map(|slot| format!("{}/{slot}", replica.namespace)));
                }
                Err(error) if error.code != ErrorCode::NotFound => return Err(error),
                // Events outlive their objects.
                Ok(None) | Err(_) => subjects.push(format!("{namespace}/{name}")),
            },
        }
    }
    Ok(subjects)
}

/// Returns the next events. Never resolves without a watch.
async fn next_of_cluster(watch: &mut Option<EventWatch>) -> Result<Vec<Event>, ApiError> {
    match watch {
        Some(watch) => watch.next().await,
        None => std::future::pending().await,
    }
}

fn print(format: Format, args: &EventsArgs, formatted: &FormattedEvent) -> Outcome {
    let is_wanted = args.since.is_none_or(|since| formatted.at >= since);
    if is_wanted && args.until.is_none_or(|until| formatted.at <= until) {
        let docker = &formatted.docker;
        if format.is_docker_json() && docker.is_object() {
            // Docker's JSON output uses different field names than its templates.
            return Ok(output::emit(&format!("{}\n", docker_json_names(docker)))?);
        }
        output::stream_item(format, &formatted.object, (&formatted.json, docker), || {
            formatted.line.clone()
        })?;
    }
    Ok(())
}

fn format_cluster_events(events: Vec<Event>, args: &EventsArgs, subjects: &[String]) -> Vec<FormattedEvent> {
    let selected = events
        .into_iter()
        .filter(|event| matches_filters(event, &args.filter, subjects));
    let formatted = selected.map(|event| {
        let object = event.object.to_string();
        let mut json = json!(event);
        json["object"] = object.as_str().into();
        FormattedEvent {
            at: event.at,
            line: line(event.at, &object, &event.kind.to_string(), &message_with_actor(&event)),
            docker: docker_swarm_event(&event),
            json,
            object,
        }
    });
    formatted.collect()
}

fn message_with_actor(event: &Event) -> String {
    if event.actor.is_empty() {
        return event.message.clone();
    }
    let separator = if event.message.is_empty() { "" } else { " " };
    format!("{}{separator}(by {})", event.message, event.actor)
}

/// Filters with the same key are alternatives. Image and volume filters exclude all cluster events. A subject
/// without a namespace matches in all of them.
fn matches_filters(event: &Event, filters: &[String], subjects: &[String]) -> bool {
    let name = event.object.qualified_name();
    let unqualified = format!("/{}", event.object.local_name());
    let is_subject = event.object.service_name().is_some()
        && subjects
            .iter()
            .any(|subject| names::belongs_to(&name, subject) || names::belongs_to(&unqualified, subject));
    let pairs = filters.iter().filter_map(|filter| filter.split_once('='));
    let matches_key = |key: &str, found: &str| {
        let mut requested = pairs.clone().filter(|(of, _)| *of == key).peekable();
        requested.peek().is_none() || requested.any(|(_, value)| value == found)
    };
    let mut keys = pairs.clone().map(|(key, _)| key);
    keys.all(|key| matches!(key, "type" | "event") || is_subject && matches!(key, "service" | "container"))
        && matches_key("type", &event.object.kind.to_string())
        && matches_key("event", &event.kind.to_string())
}

fn node_events(batch: EngineEvents) -> Result<Vec<FormattedEvent>, ApiError> {
    batch.items.into_iter().map(node_event).collect()
}

fn node_event(message: gantry_proto::api::EngineEvent) -> Result<FormattedEvent, ApiError> {
    let event = EngineEvent::from_proto(message)?;
    let json = json!(event);
    let name = event
        .attributes
        .get("name")
        .filter(|_| event.subject == Subject::Container);
    let object = format!("{} {}", event.subject.as_str(), name.unwrap_or(&event.id));
    let details = [("exitCode", "exit code"), ("signal", "signal"), ("oldName", "was")];
    let detail = details
        .iter()
        .find_map(|(key, word)| Some(format!("{word} {}", event.attributes.get(*key)?)));
    Ok(FormattedEvent {
        at: event.at,
        line: line(event.at, &object, &event.action, &detail.unwrap_or_default()),
        object,
        docker: docker(&event),
        json,
    })
}

/// Returns an event with the field names of `docker events`.
fn docker(event: &EngineEvent) -> Value {
    json!({
        "Type": event.subject.as_str(),
        "Action": event.action,
        "Status": event.action,
        "ID": event.id,
        "From": event.attributes.get("image"),
        "Scope": "local",
        "Actor": { "ID": event.id, "Attributes": event.attributes },
        "Time": event.at.0 / 1000,
        "TimeNano": event.at.0 * 1_000_000,
    })
}

/// Returns a cluster event in the format of a Docker Swarm event.
fn docker_swarm_event(event: &Event) -> Value {
    let name = event.object.qualified_name();
    json!({
        "Type": event.object.kind,
        "Action": event.kind,
        "Status": event.kind,
        "ID": name,
        "From": "",
        "Scope": "swarm",
        "Actor": { "ID": name, "Attributes": { "name": name, "message": event.message } },
        "Time": event.at.0 / 1000,
        "TimeNano": event.at.0 * 1_000_000,
    })
}

/// Lowercases the fields that start with a lowercase letter in the JSON of `docker events`.
fn docker_json_names(docker: &Value) -> Value {
    let fields = docker.as_object().into_iter().flatten();
    let renamed = fields.map(|(name, value)| {
        let name = match name.as_str() {
            "Type" | "Action" | "Actor" => name.clone(),
            "ID" => "id".to_string(),
            name => name[..1].to_ascii_lowercase() + &name[1..],
        };
        (name, value.clone())
    });
    Value::Object(renamed.collect())
}

fn line(at: Timestamp, object: &str, what: &str, message: &str) -> String {
    let message = if message.is_empty() {
        String::new()
    } else {
        format!(": {message}")
    };
    format!("{}  {object}  {what}{message}\n", age::precise(at))
}

#[cfg(test)]
mod tests {
    use gantry_model::event::EventKind;
    use gantry_model::{ObjectKind, ObjectRef};

    use super::*;

    /// Returns an event of the replica `shop/web.2`.
    fn event(kind: EventKind) -> Event {
        let mut object = ObjectRef::namespaced(ObjectKind::Replica, "shop", "web");
        object.replica = Some(gantry_model::ReplicaRef {
            slot: gantry_model::object::Slot::Index(2),
            id: gantry_model::ReplicaId(1),
        });
        Event {
            sequence: 1,
            at: Timestamp(1000),
            object,
            kind,
            related: None,
            message: String::new(),
            actor: String::new(),
        }
    }

    #[test]
    fn event_is_formatted_as_one_line() {
        let at = Timestamp(1000);
        assert_eq!(
            line(at, "replica shop/web.2", "failed", "exit code 1"),
            "1970-01-01T00:00:01.000Z  replica shop/web.2  failed: exit code 1\n"
        );
        assert_eq!(
            line(at, "node a", "ready", ""),
            "1970-01-01T00:00:01.000Z  node a  ready\n"
        );
        let cluster_events = docker_swarm_event(&event(EventKind::Failed));
        assert_eq!(
            (&cluster_events["Type"], &cluster_events["Actor"]["ID"]),
            (&json!("replica"), &json!("shop/web.2"))
        );
        let event = EngineEvent {
            at,
            node: "alpha".into(),
            subject: Subject::Container,
            action: "die".into(),
            id: "1".into(),
            attributes: [("name", "web"), ("exitCode", "3")]
                .map(|(key, value)| (key.to_string(), value.to_string()))
                .into(),
        };
        let formatted = node_event(event.to_proto()).expect("an event");
        assert!(
            formatted.line.ends_with("  container web  die: exit code 3\n"),
            "{}",
            formatted.line
        );
        assert_eq!(formatted.docker["Actor"]["Attributes"]["exitCode"], "3");
    }

    #[test]
    fn message_names_the_actor() {
        let mut scaled = event(EventKind::Updated);
        scaled.message = "2 replicas".to_string();
        assert_eq!(message_with_actor(&scaled), "2 replicas");
        scaled.actor = "alice".to_string();
        assert_eq!(message_with_actor(&scaled), "2 replicas (by alice)");
    }

    #[test]
    fn filters_apply_to_cluster_events() {
        let failed = event(EventKind::Failed);
        for (filters, expected) in [
            (vec![], true),
            (vec!["type=replica"], true),
            (vec!["type=container"], false),
            (vec!["event=failed", "event=die"], true),
            (vec!["container=web"], false),
        ] {
            let filters: Vec<String> = filters.into_iter().map(str::to_string).collect();
            assert_eq!(matches_filters(&failed, &filters, &[]), expected, "{filters:?}");
        }
        for (subject, expected) in [
            ("shop/web", true),
            ("/web.2", true),
            ("shop/web.20", false),
            ("blog/web", false),
        ] {
            let found = matches_filters(&failed, &["service=x".to_string()], &[subject.to_string()]);
            assert_eq!(found, expected, "{subject}");
        }
    }
}
