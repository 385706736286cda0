//! `gantry compose images`: the image of each container of a project.

use std::collections::BTreeSet;

use clap::Args;
use gantry_client::Query;
use gantry_env::{Env, System};
use gantry_model::ImageReference;
use gantry_model::object::RevisionRecord;
use serde_json::{Value, json};

use super::containers::Selection;
use super::options::ProjectOptions;
use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, Table, age};

/// The digits of a short image ID.
const ID_LENGTH: usize = 12;

// Arguments of `gantry compose images`.
#[derive(Debug, Args)]
pub struct ImagesArgs {
    /// Only show these services
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Only display IDs
    #[arg(short, long)]
    quiet: bool,
}

/// Lists the images that the containers were created from, whatever their tags mean now.
pub async fn run(global: &Global, options: &ProjectOptions, args: &ImagesArgs) -> Outcome {
    let selection = Selection::open(global, options, &args.services).await?;
    let client = &selection.client;
    let query = Query::namespace(&selection.project.namespace);
    let ((_, mut members), revisions, (images, _)) =
        tokio::try_join!(selection.read(), client.list::<RevisionRecord>(&query), client.images())?;
    members.sort_by(|left, right| left.name.cmp(&right.name));
    let mut table = Table::new(&[
        "CONTAINER",
        "REPOSITORY",
        "TAG",
        "PLATFORM",
        "IMAGE ID",
        "SIZE",
        "CREATED",
    ]);
    let mut ids = BTreeSet::new();
    for member in &members {
        let replica = &member.replica;
        let Some(spec) = replica.effective_spec_in(&revisions) else {
            continue;
        };
        let template = &spec.template;
        let container = &template.get(&member.container).unwrap_or(template.first()).spec;
        let reference = container.image.parse::<ImageReference>().ok();
        let repository = reference
            .as_ref()
            .map(ImageReference::familiar_repository)
            .unwrap_or_default();
        let tag = reference.as_ref().and_then(ImageReference::tag).unwrap_or_default();
        let image = images
            .iter()
            .find(|image| Some(&image.digest) == container.image_digest.as_ref());
        let id = image.map_or("", |image| image.config_digest.as_str());
        let digits = id.trim_start_matches("sha256:");
        ids.extend(Some(digits).filter(|digits| !digits.is_empty()));
        let platform = image.map_or("", |image| image.platform.as_str());
        let size = image.map(|image| image.size).unwrap_or_default();
        let created = image.and_then(|image| image.created_at);
        let cells = [
            member.name.clone(),
            repository.clone(),
            if tag.is_empty() { "<none>" } else { tag }.to_string(),
            platform.to_string(),
            digits.chars().take(ID_LENGTH).collect(),
            size.to_string(),
            created.map_or("N/A".to_string(), |at| {
                format!("{} ago", age::docker(System.now().since(at)))
            }),
        ];
        let fields = json!({
            "ID": id, "ContainerName": member.name, "Repository": repository, "Tag": tag, "Platform": platform,
            "Size": size.0, "Created": created.map(age::precise),
        });
        table.push(member.name.as_str(), cells, fields);
    }
    let rows = || table.rows.iter().map(|row| row.json.clone()).collect::<Value>();
    match global.output {
        _ if args.quiet => output::emit(&output::lines(ids))?,
        format if format.is_docker_json() => output::emit(&format!("{}\n", rows()))?,
        format => output::list_with_header(format, &table)?,
    }
    Ok(())
}
