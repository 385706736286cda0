//! `gantry ci`: manages the rules for CI jobs, and gets a job its token.

mod token;

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use gantry_client::Client;
use gantry_model::ci::{CiPlatform, CiRule, ClaimCondition, PreviewPolicy, UsedTokens};
use gantry_model::sign_in::Issuer;
use gantry_model::{ApiError, DurationMs, Name};
use gantry_proto::{Convert, api};
use serde_json::json;

use crate::args::Global;
use crate::failure::{Outcome, file_error};
use crate::output::{self, Table};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Give the jobs of a repository a role in the namespace given with -n, or previews
    Add(Box<AddArgs>),
    /// List rules
    Ls,
    /// Remove a rule, and end the access of its jobs
    Rm {
        /// Rule name
        name: Name,
    },
    /// Exchange this job's ID token, and print a value for GANTRY_ACCESS_TOKEN
    Token {
        /// Audience of the rule
        #[arg(long, env = "GANTRY_AUDIENCE")]
        audience: String,
    },
}

#[derive(Debug, Args)]
pub struct AddArgs {
    /// Rule name; its jobs are the user ci:NAME
    name: Name,
    /// Platform that runs the jobs
    #[arg(long, value_enum)]
    platform: Platform,
    /// Audience of the jobs' tokens, which no other rule, cluster or service uses
    #[arg(long)]
    audience: String,
    /// Issuer of a self-hosted platform [default: that of github.com or gitlab.com]
    #[arg(long, value_name = "URL", required_if_eq("platform", "forgejo"))]
    issuer: Option<String>,
    /// CA certificates of the issuer [default: those of the servers' machines]
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Allow the repository or GitLab project with this ID
    #[arg(long, value_name = "ID")]
    repository_id: Vec<u64>,
    /// Allow the repositories of the organization, group or user with this ID
    #[arg(long, value_name = "ID")]
    owner_id: Vec<u64>,
    /// Allow only this branch; a final * matches any rest
    #[arg(long, value_name = "NAME")]
    branch: Vec<String>,
    /// Allow only this tag; a final * matches any rest
    #[arg(long, value_name = "NAME")]
    tag: Vec<String>,
    /// Require a claim, such as environment=production; the values of one claim are alternatives
    #[arg(long, value_name = "NAME=VALUE")]
    claim: Vec<String>,
    /// Role in the namespace [default: edit]
    #[arg(long, conflicts_with = "preview_prefix")]
    role: Option<String>,
    /// Lifetime of a job's access
    #[arg(long, value_name = "DURATION", default_value = "1h")]
    ttl: DurationMs,
    /// Allow previews whose names start with this, such as shop-pr-
    #[arg(long, value_name = "PREFIX", requires = "preview_domain")]
    preview_prefix: Option<String>,
    /// Domain under which each preview gets a host
    #[arg(long, value_name = "DOMAIN", requires = "preview_prefix")]
    preview_domain: Option<String>,
    /// Time from a preview's last deployment to its deletion
    #[arg(long, value_name = "DURATION", default_value = "72h", requires = "preview_prefix")]
    preview_ttl: DurationMs,
    /// Namespace whose settings, labels, limits and network policies each preview gets [default: isolated, with default limits]
    #[arg(long, value_name = "NAMESPACE", requires = "preview_prefix")]
    preview_template: Option<Name>,
    /// Maximum number of previews
    #[arg(long, value_name = "COUNT", default_value_t = 20, requires = "preview_prefix")]
    max_previews: u32,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Platform {
    Github,
    Gitlab,
    Forgejo,
}

impl AddArgs {
    fn rule(&self) -> Result<CiRule, ApiError> {
        let (platform, public_issuer) = match self.platform {
            Platform::Github => (CiPlatform::Github, "https://token.actions.githubusercontent.com"),
            Platform::Gitlab => (CiPlatform::Gitlab, "https://gitlab.com"),
            Platform::Forgejo => (CiPlatform::Forgejo, ""),
        };
        let url = self.issuer.as_deref().unwrap_or(public_issuer).to_string();
        let ca_pem = match &self.ca_file {
            Some(path) => std::fs::read_to_string(path).map_err(|error| file_error("be read", path, &error))?,
            None => String::new(),
        };
        let previews = self.preview_prefix.clone().map(|prefix| PreviewPolicy {
            prefix,
            domain: self.preview_domain.clone().unwrap_or_default(),
            lifetime: self.preview_ttl,
            count_max: self.max_previews,
            template: self.preview_template.clone(),
        });
        Ok(CiRule {
            name: self.name.clone(),
            platform,
            issuer: Issuer { url, ca_pem },
            audience: self.audience.clone(),
            conditions: self.conditions(platform)?,
            session_ttl: self.ttl,
            previews,
            used: UsedTokens::default(),
        })
    }

    fn conditions(&self, platform: CiPlatform) -> Result<Vec<ClaimCondition>, ApiError> {
        let names = platform.claims();
        let mut pairs: Vec<(&str, String)> = Vec::new();
        pairs.extend(
            self.repository_id
                .iter()
                .map(|id| (names.repository_id, id.to_string())),
        );
        pairs.extend(self.owner_id.iter().map(|id| (names.owner_id, id.to_string())));
        pairs.extend(
            self.branch
                .iter()
                .map(|name| (names.reference, format!("refs/heads/{name}"))),
        );
        pairs.extend(
            self.tag
                .iter()
                .map(|name| (names.reference, format!("refs/tags/{name}"))),
        );
        for text in &self.claim {
            let Some((claim, value)) = text.split_once('=') else {
                return Err(ApiError::invalid(format!("--claim {text}"), "expected NAME=VALUE"));
            };
            pairs.push((claim, value.to_string()));
        }
        let conditions = pairs.into_iter().map(|(claim, value)| ClaimCondition {
            claim: claim.to_string(),
            value,
        });
        Ok(conditions.collect())
    }
}

/// Runs a `gantry ci` subcommand.
pub async fn run(global: &Global, command: Command) -> Outcome {
    match command {
        Command::Add(args) => add(global, &args).await,
        Command::Ls => list(global).await,
        Command::Rm { name } => {
            let request = api::RemoveCiRuleRequest { name: name.to_string() };
            Client::open(global).await?.ci().remove_ci_rule(&request).await?;
            global.print(name.as_str(), &json!({ "name": name }), || format!("{name}\n"))
        }
        Command::Token { audience } => {
            let token = token::exchange(global, &audience).await?;
            global.print(&token, &json!({ "token": token }), || format!("{token}\n"))
        }
    }
}

async fn add(global: &Global, args: &AddArgs) -> Outcome {
    let rule = args.rule()?;
    let default_role = if global.namespace.is_some() { "edit" } else { "" };
    let request = api::AddCiRuleRequest {
        rule: Convert::to_proto(&rule),
        namespace: global.namespace(),
        role: args.role.as_deref().unwrap_or(default_role).to_string(),
    };
    Client::open(global).await?.ci().add_ci_rule(&request).await?;
    let names = rule.platform.claims();
    if !rule.restricts(names.repository_id) && !rule.restricts(names.owner_id) {
        output::warn(
            "after a rename or deletion, a stranger can register this name; prefer --repository-id or --owner-id",
        );
    }
    if rule.previews.is_none() && !rule.restricts(names.reference) {
        output::warn("the rule names no branch or tag; limit it with --branch or --tag");
    }
    if rule.restricts(names.event) {
        output::warn("the rule replaces the default events; make sure that its jobs run no code from forks");
    }
    let user = rule.user();
    global.print(rule.name.as_str(), &json!({ "name": rule.name, "user": user }), || {
        format!("added CI rule {}; its jobs are the user {user}\n", rule.name)
    })
}

async fn list(global: &Global) -> Outcome {
    let reply = Client::open(global).await?.ci().list_ci_rules(&api::Empty {}).await?;
    let mut table = Table::new(&["NAME", "ISSUER", "AUDIENCE", "CONDITIONS", "PREVIEWS"]);
    for message in reply.rules {
        let rule = <CiRule as Convert<api::CiRule>>::from_proto(message)?;
        let conditions = rule
            .conditions
            .iter()
            .map(|ClaimCondition { claim, value }| format!("{claim}={value}"));
        let conditions: Vec<String> = conditions.collect();
        let json = json!({
            "name": rule.name, "platform": rule.platform, "issuer": rule.issuer.url, "audience": rule.audience,
            "conditions": conditions, "ttl_ms": rule.session_ttl, "previews": rule.previews,
        });
        let hosts = rule
            .previews
            .map(|previews| format!("{}*.{}", previews.prefix, previews.domain));
        let cells = [
            rule.name.to_string(),
            rule.issuer.url,
            rule.audience,
            conditions.join(" "),
            hosts.unwrap_or_default(),
        ];
        table.push(rule.name.to_string(), cells, json);
    }
    global.print_list(&table, "no CI rules found; add one with `gantry ci add`")
}
