//! Port publishing options.

use std::collections::BTreeSet;

use clap::Args;
use gantry_docker::options::ports::{key, parse};
use gantry_model::ApiError;
use gantry_model::spec::PortSpec;

// Port publishing options.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Ports")]
pub struct PortOptions {
    /// Publish a container's port or port range to the host
    #[arg(short, long, value_name = "[[ADDRESS:]PORT:]PORT[/PROTOCOL]")]
    publish: Vec<String>,
    /// Publish all exposed ports to random ports
    #[arg(short = 'P', long)]
    publish_all: bool,
    /// Expose a port or a range of ports
    #[arg(long, value_name = "PORT[/PROTOCOL]")]
    expose: Vec<String>,
}

impl PortOptions {
    pub(super) const fn publish_all(&self) -> bool {
        self.publish_all
    }

    pub(super) fn specs(&self) -> Result<Vec<PortSpec>, ApiError> {
        let mut all = Vec::new();
        for text in &self.publish {
            all.extend(parse("--publish", text)?);
        }
        Ok(all)
    }

    pub(super) fn exposed(&self) -> Result<BTreeSet<String>, ApiError> {
        let mut all = BTreeSet::new();
        for text in &self.expose {
            all.extend(parse("--expose", text)?.iter().map(key));
        }
        Ok(all)
    }
}
