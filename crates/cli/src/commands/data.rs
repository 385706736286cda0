//! `gantry config` and `gantry secret`.

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::Arc;

use clap::{Args, Subcommand};
use gantry_client::Client;
use gantry_env::{Env, System};
use gantry_model::resource::{DEFAULT_DATA_KEY, DataObject, Kind, Resource, Spec};
use gantry_model::spec::DataKind;
use gantry_model::{ApiError, Bytes64, ErrorCode, Name};
use serde_json::{Value, json};

use super::container::{inspect_each, labels};
use super::role::{namespace_of, parse_name};
use crate::args::{Global, ShortFormat};
use crate::failure::Outcome;
use crate::output::{self, Column, InspectedObject, Table, age};

/// `gantry config …` and `gantry secret …`.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Create one from files or standard input
    Create(CreateArgs),
    /// List them
    Ls(ListArgs),
    /// Display detailed information; the values of a secret are never shown
    Inspect(InspectArgs),
    /// Remove those that no service uses
    Rm(NamesArgs),
}

// Arguments of `create`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Set metadata
    #[arg(short, long, value_name = "KEY[=VALUE]")]
    label: Vec<String>,
    /// Add a key with the content of a file
    #[arg(long, value_name = "KEY=FILE")]
    from_file: Vec<String>,
    /// Set the format of a secret, such as kubernetes.io/tls
    #[arg(long = "type", value_name = "TYPE")]
    data_type: Option<String>,
    /// Name, or NAMESPACE/NAME
    name: String,
    /// File with the content, or - for standard input
    #[arg(required_unless_present = "from_file", conflicts_with = "from_file")]
    file: Option<String>,
}

// Arguments of `ls`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// Only display names, as NAMESPACE/NAME
    #[arg(short, long)]
    quiet: bool,
}

// Arguments of `inspect`.
#[derive(Debug, Args)]
pub struct InspectArgs {
    #[command(flatten)]
    named: NamesArgs,
    #[command(flatten)]
    format: ShortFormat,
}

// Configs or secrets by name.
#[derive(Debug, Args)]
pub struct NamesArgs {
    /// Names, or NAMESPACE/NAME
    #[arg(required = true)]
    names: Vec<String>,
}

/// Runs a subcommand for configs or for secrets.
pub async fn run(global: &Global, kind: DataKind, command: &Command) -> Outcome {
    let client = Client::open(global).await?;
    match command {
        Command::Create(args) => {
            client.create_resource(&requested(global, kind, args)?).await?;
            Ok(output::emit(&format!("{}\n", args.name))?)
        }
        Command::Ls(args) => list(global, &client, kind.into(), args).await,
        Command::Inspect(args) => {
            let lookup = async |name: &String| details(global, &client, kind.into(), name).await;
            inspect_each(&args.named.names, args.format.or(global), lookup).await
        }
        Command::Rm(args) => {
            for text in &args.names {
                let (namespace, name) = qualified(global, kind.into(), text)?;
                client
                    .delete_resource(kind.into(), namespace.as_str(), name.as_str())
                    .await?;
                output::emit(&format!("{text}\n"))?;
            }
            Ok(())
        }
    }
}

fn qualified(global: &Global, kind: Kind, text: &str) -> Result<(Name, Name), ApiError> {
    let invalid = |reason: String| ApiError::new(ErrorCode::Invalid, format!("{kind} {text}"), reason);
    let (namespace, name) = global.qualified(text);
    if namespace.is_empty() {
        return Err(invalid("no namespace specified".to_string()).hint("use -n NAMESPACE or NAMESPACE/NAME"));
    }
    let name = Name::long(name).map_err(|error| invalid(error.to_string()))?;
    Ok((parse_name("namespace", &namespace)?, name))
}

fn requested(global: &Global, kind: DataKind, args: &CreateArgs) -> Result<Resource, ApiError> {
    let (namespace, name) = qualified(global, kind.into(), &args.name)?;
    if kind == DataKind::Config && args.data_type.is_some() {
        return Err(ApiError::new(ErrorCode::Invalid, "--type", "only a secret has a type"));
    }
    let mut data = BTreeMap::new();
    if let Some(path) = &args.file {
        data.insert(DEFAULT_DATA_KEY.to_string(), read(path, kind)?);
    }
    for entry in &args.from_file {
        let invalid = |reason: &str| ApiError::new(ErrorCode::Invalid, format!("--from-file {entry}"), reason);
        let (key, path) = entry.split_once('=').ok_or_else(|| invalid("expected KEY=FILE"))?;
        if data.insert(key.to_string(), read(path, kind)?).is_some() {
            return Err(invalid("the key is given twice"));
        }
    }
    let object = DataObject {
        data_type: args.data_type.clone().unwrap_or_default(),
        data: Arc::new(data),
        version: None,
    };
    let mut resource = Resource::new(Some(namespace), name, Spec::of_data(kind, object));
    resource.metadata.labels = labels(&args.label)?;
    Ok(resource)
}

fn read(path: &str, kind: DataKind) -> Result<Bytes64, ApiError> {
    let invalid = |reason: String| ApiError::new(ErrorCode::Invalid, format!("file {path}"), reason);
    let source: Box<dyn Read> = match path {
        "-" => Box::new(std::io::stdin()),
        _ => Box::new(std::fs::File::open(path).map_err(|error| invalid(error.to_string()))?),
    };
    let mut content = Vec::new();
    let result = source.take(kind.size_max() as u64 + 1).read_to_end(&mut content);
    if result.map_err(|error| invalid(error.to_string()))? > kind.size_max() {
        return Err(invalid(format!("exceeds the limit of {} bytes", kind.size_max())));
    }
    Ok(Bytes64(content))
}

async fn list(global: &Global, client: &Client, kind: Kind, args: &ListArgs) -> Outcome {
    let mut table = Table::new(["NAME", "NAMESPACE", "KEYS", "CREATED"].map(Column::new).into());
    let (now, mut names) = (System.now(), String::new());
    for resource in client.list_resources(kind, &global.namespace()).await? {
        let (name, namespace) = (resource.metadata.name.as_str(), namespace_of(&resource));
        let (keys, created) = (keys(&resource).join(","), age::ago(now, resource.metadata.created_at));
        names.push_str(&format!("{namespace}/{name}\n"));
        table.push(
            name,
            [name, namespace, keys.as_str(), created.as_str()],
            to_json(&resource),
        );
        table.add_docker(docker(&resource));
    }
    match args.quiet {
        true => output::emit(&names)?,
        false => output::list(global.output, &table, &format!("no {} found", kind.plural()))?,
    }
    Ok(())
}

async fn details(global: &Global, client: &Client, kind: Kind, text: &str) -> Result<Vec<InspectedObject>, ApiError> {
    let (namespace, name) = qualified(global, kind, text)?;
    let found = client.get_resource(kind, namespace.as_str(), name.as_str()).await?;
    let not_found = || ApiError::new(ErrorCode::NotFound, format!("{kind} {namespace}/{name}"), "not found");
    let (resource, _) = found.ok_or_else(not_found)?;
    Ok(vec![InspectedObject {
        name: name.to_string(),
        json: to_json(&resource),
        docker: docker(&resource),
    }])
}

fn keys(resource: &Resource) -> Vec<&str> {
    let entries = resource.data().into_iter().flat_map(|(_, object)| object.data.keys());
    entries.map(String::as_str).collect()
}

fn to_json(resource: &Resource) -> Value {
    let mut json = json!(resource.metadata);
    json["keys"] = json!(keys(resource));
    match resource.data() {
        Some((DataKind::Config, config)) => json["data"] = json!(*config.data),
        Some((DataKind::Secret, secret)) => json["type"] = json!(secret.data_type),
        None => {}
    }
    json
}

/// Returns a config or secret with Docker's field names.
fn docker(resource: &Resource) -> Value {
    let metadata = &resource.metadata;
    json!({
        "ID": metadata.uid,
        "Name": metadata.name,
        "Labels": metadata.labels,
        "CreatedAt": age::precise(metadata.created_at),
        "Spec": { "Name": metadata.name, "Labels": metadata.labels },
    })
}
