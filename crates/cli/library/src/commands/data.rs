//! `gantry config` and `gantry secret`.

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::Arc;

use clap::{Args, Subcommand};
use gantry_apply::shared_data::ANNOTATION_SHARED;
use gantry_client::Client;
use gantry_env::{Env, System};
use gantry_model::resource::{DEFAULT_DATA_KEY, DataObject, Kind, Resource, Spec};
use gantry_model::spec::DataKind;
use gantry_model::{ApiError, Bytes64, Name};
use gantry_proto::api::{self, UpdateDataRequest};
use serde_json::{Value, json};

use crate::args::{Global, ShortFormat};
use crate::failure::Outcome;
use crate::filter::Filters;
use crate::output::{self, Format, InspectedObject, Table, age};
use crate::unsupported_flags::{UnsupportedFlags, UnsupportedSet};
use crate::values::labels;
use crate::workflows::batch::inspect_each;
use crate::workflows::names;
use crate::workflows::resources::{self, namespace_of, parse_name};

/// `gantry config …` and `gantry secret …`.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Create one from files or standard input
    Create(CreateArgs),
    /// Change keys or labels, and roll out the services that mount the content
    Update(UpdateArgs),
    /// List them
    #[command(alias = "list")]
    Ls(ListArgs),
    /// Display detailed information; the values of a secret are never shown
    Inspect(InspectArgs),
    /// Remove those that no service uses
    #[command(alias = "remove")]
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
    #[command(flatten)]
    unsupported: UnsupportedFlags<Unsupported>,
    /// Name, or NAMESPACE/NAME; without a namespace, any project can use it as `external`
    name: String,
    /// File with the content, or - for standard input
    #[arg(required_unless_present = "from_file", conflicts_with = "from_file")]
    file: Option<String>,
}

#[derive(Debug)]
struct Unsupported;

impl UnsupportedSet for Unsupported {
    const OPTIONS: &'static [(&'static str, &'static str, &'static str)] = &[
        (
            "driver",
            "secrets are stored by the cluster",
            "pass the content as a file or on standard input",
        ),
        (
            "template-driver",
            "templates are not expanded",
            "expand the template before you pass the content",
        ),
    ];
}

// Arguments of `update`.
#[derive(Debug, Args)]
pub struct UpdateArgs {
    /// Add or change metadata
    #[arg(short, long, value_name = "KEY[=VALUE]")]
    label: Vec<String>,
    /// Add or replace a key with the content of a file
    #[arg(long, value_name = "KEY=FILE")]
    from_file: Vec<String>,
    /// Remove a key
    #[arg(long, value_name = "KEY")]
    remove_key: Vec<String>,
    /// Name, or NAMESPACE/NAME
    name: String,
    /// File with the new content of the only key, or - for standard input
    #[arg(
        required_unless_present_any = ["from_file", "remove_key", "label"],
        conflicts_with_all = ["from_file", "remove_key"]
    )]
    file: Option<String>,
}

// Arguments of `ls`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// Filter output: id=PREFIX, name=PREFIX, label=KEY[=VALUE]
    #[arg(short, long, value_name = "FILTER")]
    filter: Vec<String>,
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
    /// Print the information as YAML
    #[arg(long, conflicts_with_all = ["template", "format", "output"])]
    pretty: bool,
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
        Command::Update(args) => {
            client.resources().update_data(&changes(global, kind, args)?).await?;
            Ok(output::emit(&format!("{}\n", args.name))?)
        }
        Command::Ls(args) => list(global, &client, kind.into(), args).await,
        Command::Inspect(args) => {
            let lookup = async |name: &String| details(global, &client, kind.into(), name).await;
            let format = if args.pretty {
                Format::Yaml
            } else {
                args.format.or(global)
            };
            inspect_each(&args.named.names, format, lookup).await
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
    let invalid = |reason: String| ApiError::invalid(format!("{kind} {text}"), reason);
    let (namespace, name) = names::or_default_namespace(global, text);
    let name = Name::long(name).map_err(|error| invalid(error.to_string()))?;
    Ok((parse_name("namespace", &namespace)?, name))
}

fn requested(global: &Global, kind: DataKind, args: &CreateArgs) -> Result<Resource, ApiError> {
    args.unsupported.check()?;
    let (namespace, name) = qualified(global, kind.into(), &args.name)?;
    if kind == DataKind::Config && args.data_type.is_some() {
        return Err(ApiError::invalid("--type", "only a secret has a type"));
    }
    let mut data = read_keys(&args.from_file)?;
    if let Some(path) = &args.file {
        data.insert(DEFAULT_DATA_KEY.to_string(), read(path)?);
    }
    let object = DataObject {
        data_type: args.data_type.clone().unwrap_or_default(),
        data: Arc::new(data),
        version: None,
        binary_keys: Vec::new(),
    };
    let mut resource = Resource::new(Some(namespace), name, Spec::of_data(kind, object));
    resource.metadata.labels = labels(&args.label)?;
    if global.qualified(&args.name).0.is_empty() {
        let annotations = &mut resource.metadata.annotations;
        annotations.insert(ANNOTATION_SHARED.to_string(), "true".to_string());
    }
    Ok(resource)
}

fn changes(global: &Global, kind: DataKind, args: &UpdateArgs) -> Result<UpdateDataRequest, ApiError> {
    let (namespace, name) = qualified(global, kind.into(), &args.name)?;
    let content = args.file.as_deref().map(read).transpose()?;
    let data = read_keys(&args.from_file)?.into_iter();
    Ok(UpdateDataRequest {
        kind: api::Kind::from(Kind::from(kind)).into(),
        namespace: namespace.to_string(),
        name: name.to_string(),
        content: content.map(|content| content.0.into()),
        remove_keys: args.remove_key.clone(),
        data: data.map(|(key, value)| (key, value.0.into())).collect(),
        labels: labels(&args.label)?.into_iter().collect(),
        resource_version: 0,
    })
}

/// Reads the files of `--from-file` options.
fn read_keys(entries: &[String]) -> Result<BTreeMap<String, Bytes64>, ApiError> {
    let mut data = BTreeMap::new();
    for entry in entries {
        let invalid = |reason: &str| ApiError::invalid(format!("--from-file {entry}"), reason);
        let (key, path) = entry.split_once('=').ok_or_else(|| invalid("expected KEY=FILE"))?;
        if data.insert(key.to_string(), read(path)?).is_some() {
            return Err(invalid("the key is given twice"));
        }
    }
    Ok(data)
}

fn read(path: &str) -> Result<Bytes64, ApiError> {
    let invalid = |reason: String| ApiError::invalid(format!("file {path}"), reason);
    let source: Box<dyn Read> = match path {
        "-" => Box::new(std::io::stdin()),
        _ => Box::new(std::fs::File::open(path).map_err(|error| invalid(error.to_string()))?),
    };
    let mut content = Vec::new();
    let result = source.take(DataKind::BYTES_MAX as u64 + 1).read_to_end(&mut content);
    if result.map_err(|error| invalid(error.to_string()))? > DataKind::BYTES_MAX {
        return Err(invalid(format!("exceeds the limit of {} bytes", DataKind::BYTES_MAX)));
    }
    Ok(Bytes64(content))
}

async fn list(global: &Global, client: &Client, kind: Kind, args: &ListArgs) -> Outcome {
    let filters = Filters::parse(&args.filter, &["id", "name", "label"])?;
    let mut table = Table::new(&["NAME", "NAMESPACE", "KEYS", "CREATED"]);
    let now = System.now();
    for resource in client.list_resources(kind, &global.namespace()).await? {
        let name = resource.metadata.name.as_str();
        let namespace = namespace_of(&resource);
        let is_selected = filters.allows("id", |id| resource.metadata.uid.to_string().starts_with(id))
            && filters.allows("name", |prefix| name.starts_with(prefix))
            && filters.allows_labels(&resource.metadata.labels);
        if !is_selected {
            continue;
        }
        let keys = keys(&resource).join(",");
        let created = age::ago(now, resource.metadata.created_at);
        // A bare name would denote the object of the default namespace.
        table.push(
            format!("{namespace}/{name}"),
            [name, namespace, keys.as_str(), created.as_str()],
            to_json(&resource),
        );
        table.add_docker(docker(&resource));
    }
    match args.quiet {
        true => output::list(Format::Name, &table, "")?,
        false => global.print_list(&table, &format!("no {} found", kind.plural()))?,
    }
    Ok(())
}

async fn details(global: &Global, client: &Client, kind: Kind, text: &str) -> Result<Vec<InspectedObject>, ApiError> {
    let (resource, _) = resources::get(client, kind, qualified(global, kind, text)?).await?;
    Ok(vec![InspectedObject {
        name: resource.metadata.name.to_string(),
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

/// Returns a config or secret with Docker's field names, and with its namespace and keys.
fn docker(resource: &Resource) -> Value {
    let metadata = &resource.metadata;
    let mut json = json!({
        "ID": metadata.uid,
        "Namespace": metadata.namespace,
        "Keys": keys(resource),
        "Name": metadata.name,
        "Labels": metadata.labels,
        "CreatedAt": age::precise(metadata.created_at),
        "Spec": { "Name": metadata.name, "Labels": metadata.labels },
    });
    if let Some((DataKind::Config, config)) = resource.data() {
        json["Data"] = json!(*config.data);
        json["Spec"]["Data"] = json!(config.data.get(DEFAULT_DATA_KEY));
    }
    json
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inspect_shows_no_secret_value() {
        for kind in [DataKind::Config, DataKind::Secret] {
            let object = DataObject {
                data_type: String::new(),
                data: Arc::new(["a", "b"].map(|key| (key.to_string(), Bytes64(vec![1]))).into()),
                version: None,
                binary_keys: Vec::new(),
            };
            let name = Name::new("shop").expect("valid name");
            let resource = Resource::new(Some(name.clone()), name, Spec::of_data(kind, object));
            let shown = docker(&resource);
            assert_eq!(shown["Keys"], json!(["a", "b"]));
            assert_eq!(shown["Namespace"], "shop");
            assert_eq!(shown["Data"].is_null(), kind == DataKind::Secret);
        }
    }
}
