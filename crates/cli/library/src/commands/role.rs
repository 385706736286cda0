//! `gantry role`: manages roles and role bindings, in the namespace given with `-n` or else in the whole cluster.

use clap::{Args, Subcommand};
use gantry_auth::{resource, verb};
use gantry_client::Client;
use gantry_model::Name;
use gantry_model::resource::{API_GROUP, Kind, Resource, RoleBindingSpec, RoleSpec, Rule, Spec, Subject};
use serde_json::{Value, json};

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, Table};
use crate::workflows::access::{self, selected_namespace};
use crate::workflows::resources::{namespace_of, remove, show};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Create a role
    Create(CreateArgs),
    /// List roles
    Ls,
    /// Remove roles
    Rm {
        /// Role names
        #[arg(required = true, value_name = "ROLE")]
        roles: Vec<String>,
    },
    /// Grant a role to users or groups
    Bind(BindArgs),
    /// List role bindings
    Bindings,
    /// Remove role bindings
    Unbind {
        /// Binding names
        #[arg(required = true, value_name = "BINDING")]
        bindings: Vec<String>,
    },
}

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Role name
    name: Name,
    /// Verbs to allow, such as get, list, watch, create, update, delete or *
    #[arg(long = "verb", required = true, value_name = "VERB", value_delimiter = ',')]
    verbs: Vec<String>,
    /// Resources to allow them on, such as services, replicas/log or *
    #[arg(long = "resource", required = true, value_name = "RESOURCE", value_delimiter = ',')]
    resources: Vec<String>,
    /// Only allow requests for objects with this name
    #[arg(long = "resource-name", value_name = "NAME", value_delimiter = ',')]
    resource_names: Vec<String>,
}

#[derive(Debug, Args)]
pub struct BindArgs {
    /// Role name
    role: Name,
    /// User to grant the role to
    #[arg(
        long = "user",
        value_name = "USER",
        value_delimiter = ',',
        required_unless_present = "groups"
    )]
    users: Vec<String>,
    /// Group to grant the role to
    #[arg(long = "group", value_name = "GROUP", value_delimiter = ',')]
    groups: Vec<String>,
    /// Binding name [default: user-USER-ROLE or group-GROUP-ROLE]
    #[arg(long)]
    name: Option<Name>,
}

/// Runs a `gantry role` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    let client = Client::open(global).await?;
    match command {
        Command::Create(args) => create(global, &client, args).await,
        Command::Ls => list_roles(global, &client).await,
        Command::Rm { roles } => remove(&client, Kind::Role, &global.namespace(), &roles).await,
        Command::Bind(args) => bind(global, &client, args).await,
        Command::Bindings => list_bindings(global, &client).await,
        Command::Unbind { bindings } => remove(&client, Kind::RoleBinding, &global.namespace(), &bindings).await,
    }
}

async fn create(global: &Global, client: &Client, args: CreateArgs) -> Outcome {
    for warning in unknown_terms(&args.verbs, &args.resources) {
        output::note(&format!("warning: {warning}"));
    }
    let rules = vec![Rule {
        api_groups: vec![API_GROUP.to_string()],
        resources: args.resources,
        verbs: args.verbs,
        resource_names: args.resource_names,
        non_resource_urls: Vec::new(),
    }];
    let role = Resource::new(
        selected_namespace(global)?,
        args.name,
        Spec::Role(RoleSpec::from(rules)),
    );
    create_and_show(global, client, &role).await
}

/// Describes the verbs and resources that no request needs. They are not errors, because a newer server may know them.
fn unknown_terms(verbs: &[String], resources: &[String]) -> Vec<String> {
    let mut known = resource::ALL.to_vec();
    known.extend(Kind::ALL.map(Kind::plural));
    known.sort_unstable();
    known.dedup();
    let mut warnings = Vec::new();
    for (noun, terms, known) in [("verb", verbs, verb::ALL), ("resource", resources, known.as_slice())] {
        for term in terms {
            let subresource = term.strip_prefix('*').filter(|rest| rest.starts_with('/'));
            let is_match = |name: &&str| *name == term.as_str() || subresource.is_some_and(|rest| name.ends_with(rest));
            if term != "*" && !known.iter().any(is_match) {
                warnings.push(format!(
                    "unknown {noun} '{term}' grants nothing; expected one of {}",
                    known.join(", ")
                ));
            }
        }
    }
    warnings
}

async fn bind(global: &Global, client: &Client, args: BindArgs) -> Outcome {
    let mut request = access::binding(global, &args.role, args.users.clone())?;
    request.groups = args.groups;
    request.name = args.name.map(|name| name.to_string()).unwrap_or_default();
    let bound = client.access().bind_role(&request).await?;
    let binding = Resource::try_from(bound.binding.clone().unwrap_or_default())?;
    show(global, &binding, &to_json(&binding), "created")?;
    access::warn_of_binding(&bound);
    // Only a caller who may read users gets the warning. For the others, each lookup would be audited as denied.
    if client.is_allowed(verb::GET, Kind::User.plural()).await.unwrap_or(false) {
        // A name with a colon is that of a service account or an admin, which are not stored as users.
        for user in args.users.iter().filter(|user| !user.contains(':')) {
            if matches!(client.get_resource(Kind::User, "", user).await, Ok(None)) {
                output::note(&format!(
                    "warning: user '{user}' does not exist; the binding applies to any user that is added with this name"
                ));
            }
        }
    }
    Ok(())
}

async fn create_and_show(global: &Global, client: &Client, resource: &Resource) -> Outcome {
    client.create_resource(resource).await?;
    show(global, resource, &to_json(resource), "created")
}

async fn list_roles(global: &Global, client: &Client) -> Outcome {
    let mut table = Table::new(&["NAME", "NAMESPACE", "RULES"]);
    for resource in client.list_resources(Kind::Role, &global.namespace()).await? {
        let Spec::Role(role) = &resource.spec else { continue };
        let name = resource.metadata.name.as_str();
        let rules = role.rules.len().to_string();
        table.push(
            name,
            [name, namespace_of(&resource), rules.as_str()],
            to_json(&resource),
        );
    }
    global.print_list(&table, "no roles found")
}

async fn list_bindings(global: &Global, client: &Client) -> Outcome {
    let mut table = Table::new(&["NAME", "NAMESPACE", "ROLE", "USERS", "GROUPS"]);
    for resource in client.list_resources(Kind::RoleBinding, &global.namespace()).await? {
        let Spec::RoleBinding(binding) = &resource.spec else {
            continue;
        };
        let (users, groups) = users_and_groups(binding);
        let cells = [
            resource.metadata.name.to_string(),
            namespace_of(&resource).to_string(),
            binding.role.name().to_string(),
            users.join(","),
            groups.join(","),
        ];
        table.push(resource.metadata.name.as_str(), cells, to_json(&resource));
    }
    global.print_list(&table, "no role bindings found")
}

fn to_json(resource: &Resource) -> Value {
    let mut json = json!({ "name": resource.metadata.name, "namespace": namespace_of(resource) });
    if let Spec::Role(role) = &resource.spec {
        json["rules"] = json!(role.rules);
        if !role.aggregates.is_empty() {
            json["aggregates"] = json!(role.aggregates);
        }
    }
    if let Spec::RoleBinding(binding) = &resource.spec {
        let (users, groups) = users_and_groups(binding);
        json["role"] = json!(binding.role.name());
        json["users"] = json!(users);
        json["groups"] = json!(groups);
    }
    json
}

fn users_and_groups(binding: &RoleBindingSpec) -> (Vec<&str>, Vec<&str>) {
    let mut users = Vec::new();
    let mut groups = Vec::new();
    for subject in &binding.subjects {
        match subject {
            Subject::User(name) => users.push(name.as_str()),
            Subject::Group(name) => groups.push(name.as_str()),
        }
    }
    (users, groups)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unknown_verbs_and_resources_cause_warnings() {
        let verbs = ["get", "*", "gte"].map(String::from);
        let resources = ["routes", "replicas/log", "*/scale", "*", "servces"].map(String::from);
        let warnings = unknown_terms(&verbs, &resources);
        assert_eq!(warnings.len(), 2, "{warnings:?}");
        assert!(warnings[0].contains("verb 'gte'") && warnings[1].contains("resource 'servces'"));
    }
}
