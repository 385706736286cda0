//! Environment, label and DNS options.

use std::path::PathBuf;

use clap::Args;
use gantry_docker::options::host;
use gantry_model::ApiError;
use gantry_model::spec::ContainerSpec;

use crate::values::{invalid, lines, pairs, variables};

// Variables, labels and name resolution.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Environment")]
pub struct EnvironmentOptions {
    /// Set an environment variable (without a value, it is read from the local environment)
    #[arg(short, long, value_name = "KEY[=VALUE]")]
    env: Vec<String>,
    /// Read in a file of environment variables
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Set metadata on the container
    #[arg(short, long, value_name = "KEY[=VALUE]")]
    label: Vec<String>,
    /// Read in a line-delimited file of labels
    #[arg(long, value_name = "FILE")]
    label_file: Vec<PathBuf>,
    /// Add a custom host-to-IP mapping (host-gateway resolves to the node)
    #[arg(long, value_name = "NAME:ADDRESS")]
    add_host: Vec<String>,
    /// Set custom DNS servers
    #[arg(long, value_name = "ADDRESS")]
    dns: Vec<String>,
    /// Set custom DNS search domains
    #[arg(long, value_name = "DOMAIN")]
    dns_search: Vec<String>,
    /// Set DNS options
    #[arg(long, value_name = "OPTION", visible_alias = "dns-opt")]
    dns_option: Vec<String>,
}

impl EnvironmentOptions {
    pub(super) fn apply(&self, container: &mut ContainerSpec) -> Result<(), ApiError> {
        container.environment = variables(&self.env_file, &self.env)?.into();
        for path in &self.label_file {
            container.labels.extend(pairs("--label-file", &lines(path)?)?);
        }
        container.labels.extend(pairs("--label", &self.label)?);
        container.extra_hosts = self.add_host.iter().map(|text| host(text)).collect::<Result<_, _>>()?;
        for address in &self.dns {
            if address.parse::<std::net::IpAddr>().is_err() {
                return Err(invalid(
                    "--dns",
                    address,
                    "invalid IP address",
                    "use an IP address, such as 1.1.1.1",
                ));
            }
        }
        container.dns = self.dns.clone();
        container.dns_search = self.dns_search.clone().into();
        container.dns_opt = self.dns_option.clone().into();
        Ok(())
    }
}
