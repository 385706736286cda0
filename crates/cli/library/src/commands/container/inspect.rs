//! `gantry inspect`: detailed information on containers and other named objects.

use clap::{Args, ValueEnum};
use gantry_model::container::Container;
use gantry_model::{ApiError, ErrorCode};
use gantry_proto::Convert;
use gantry_proto::api::ContainerRequest;
use serde_json::Value;

use super::locate::locate;
use super::verbs::NamesArgs;
use crate::args::{Global, ShortFormat};
use crate::failure::Outcome;
use crate::output::{Format, InspectedObject};
use crate::workflows::batch::inspect_each;
use crate::workflows::{images, networks, volumes};

// Arguments of `gantry inspect`.
#[derive(Debug, Args)]
pub struct InspectArgs {
    #[command(flatten)]
    named: NamesArgs,
    #[command(flatten)]
    format: ShortFormat,
    /// Only inspect objects of this type [default: try each type in order]
    #[arg(long = "type", value_enum, value_name = "TYPE")]
    kind: Option<ObjectType>,
}

/// The object types that can be inspected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ObjectType {
    /// A container or replica
    Container,
    /// An image in the node's store
    Image,
    /// A volume on the node
    Volume,
    /// A cluster network
    Network,
}

/// Inspects the named objects.
pub async fn run(global: &Global, args: &InspectArgs) -> Outcome {
    let lookup = async |name: &String| find_object(global, args, name).await;
    inspect_each(&args.named.containers, args.format.or(global), lookup).await
}

/// Returns the first object with this name, in the order of [`ObjectType`].
async fn find_object(global: &Global, args: &InspectArgs, name: &str) -> Result<Vec<InspectedObject>, ApiError> {
    let node = args.named.node.name();
    let kinds = args
        .kind
        .map_or_else(|| ObjectType::value_variants().to_vec(), |kind| vec![kind]);
    let mut first = None;
    for kind in kinds {
        let shown = match kind {
            ObjectType::Container => container(global, node, name, args.format.or(global)).await,
            ObjectType::Image => images::fetch_details(global, node, name).await,
            ObjectType::Volume => volumes::fetch_details(global, node, name).await,
            ObjectType::Network => networks::fetch_details(global, name).await,
        };
        match shown {
            // If nothing matches, report the error of the first type (container).
            Err(error) if error.code == ErrorCode::NotFound || first.is_some() => {
                first.get_or_insert(error);
            }
            shown => return shown,
        }
    }
    first.map_or_else(|| Ok(Vec::new()), Err)
}

async fn container(
    global: &Global,
    node: Option<&str>,
    name: &str,
    format: Format,
) -> Result<Vec<InspectedObject>, ApiError> {
    let (engine, resolved_name) = locate(global, node, name).await?;
    let request = ContainerRequest {
        container: resolved_name,
    };
    let reply = engine.inspect_container(request).await?;
    let found = Container::from_proto(reply)?;
    let is_native_format = matches!(format, Format::Json | Format::Yaml | Format::Name);
    let docker = if is_native_format {
        Value::Null
    } else {
        let mut shown = gantry_docker::render::inspect(&found);
        // As `gantry ps` shows it.
        shown["Id"] = serde_json::json!(found.id);
        shown
    };
    Ok(vec![InspectedObject {
        name: name.to_string(),
        json: serde_json::json!(found),
        docker,
    }])
}
