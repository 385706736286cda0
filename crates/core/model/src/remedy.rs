//! Next steps that a client can take for the user, and the hints that recommend them.
//!
//! `hint!("run {}", Remedy::ActivateNode(name))` has the text "run `gantry node uncordon alpha`", and carries the remedy, from which
//! the console makes a button. A command that has no button stays plain text.
//!
//! **Invariant:** neither [`Remedy`] nor [`Hint`] implements `Display`, so `format!` cannot drop a remedy unnoticed.

use std::fmt::{self, Display};

use serde::{Deserialize, Serialize};

/// The service or volume that a remedy acts on. Displayed as `NAMESPACE/NAME`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemedyTarget {
    /// Its namespace.
    pub namespace: String,
    /// Its name, which for a volume need not be a DNS label.
    pub name: String,
}

impl RemedyTarget {
    /// Refers to `name` in `namespace`.
    #[must_use]
    pub fn new(namespace: &str, name: &str) -> Self {
        Self {
            namespace: namespace.to_string(),
            name: name.to_string(),
        }
    }

    /// Returns the argument for a replica of this service, or else for the service.
    fn argument(&self, replica: Option<&str>) -> String {
        format!("{}/{}", self.namespace, replica.unwrap_or(&self.name))
    }
}

impl Display for RemedyTarget {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.namespace, self.name)
    }
}

/// A next step that is both a command of the CLI and a button of the console.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Remedy {
    /// Read the logs of a service.
    Logs {
        /// The service.
        service: RemedyTarget,
        /// Only the replica or pod with this name.
        replica: Option<String>,
        /// Only this container.
        container: Option<String>,
    },
    /// Read the logs of all services in this namespace.
    ProjectLogs(String),
    /// Explain the status of a service.
    Explain {
        /// The service.
        service: RemedyTarget,
        /// Only the replica with this name.
        replica: Option<String>,
    },
    /// Explain the status of the node with this name.
    ExplainNode(String),
    /// List the events.
    Events,
    /// Check the cluster.
    Doctor,
    /// Start a stopped service.
    StartService(RemedyTarget),
    /// Stop a service.
    StopService(RemedyTarget),
    /// Return a service to the revision before its rollout.
    AbortRollout(RemedyTarget),
    /// Continue the paused rollout of a service.
    ResumeRollout(RemedyTarget),
    /// Continue the rollout of a service with its next stage.
    PromoteRollout(RemedyTarget),
    /// Take a snapshot of a volume.
    BackUpVolume {
        /// The volume.
        volume: RemedyTarget,
        /// Accept that its snapshots are of an earlier volume with this name.
        is_new: bool,
    },
    /// Replace the data of a volume with a snapshot.
    RestoreVolume {
        /// The volume.
        volume: RemedyTarget,
        /// Proceed although its node is down.
        force: bool,
    },
    /// Replace the data of a volume with its standby copy.
    PromoteVolume {
        /// The volume.
        volume: RemedyTarget,
        /// Proceed although its node is down.
        force: bool,
    },
    /// Recover a deleted volume, which the user selects.
    UndeleteVolume,
    /// Let the node with this name accept replicas again.
    ActivateNode(String),
    /// Remove a node from the cluster.
    RemoveNode {
        /// Its name.
        node: String,
        /// Give up the data of its volumes.
        abandon_volumes: bool,
    },
    /// Remove the server with this ID from the cluster.
    RemoveServer(String),
}

impl Remedy {
    /// Returns the command line.
    #[must_use]
    pub fn command(&self) -> String {
        match self {
            Self::Logs {
                service,
                replica,
                container,
            } => {
                let source = service.argument(replica.as_deref());
                match container {
                    Some(container) => format!("gantry logs {source} --container {container}"),
                    None => format!("gantry logs {source}"),
                }
            }
            Self::ProjectLogs(namespace) => format!("gantry compose -p {namespace} logs"),
            Self::Explain { service, replica } => format!("gantry explain {}", service.argument(replica.as_deref())),
            Self::ExplainNode(node) => format!("gantry explain {node}"),
            Self::Events => "gantry events".to_string(),
            Self::Doctor => "gantry doctor".to_string(),
            Self::StartService(service) => format!("gantry compose -p {} start {}", service.namespace, service.name),
            Self::StopService(service) => format!("gantry compose -p {} stop {}", service.namespace, service.name),
            Self::AbortRollout(service) => format!("gantry service abort {service}"),
            Self::ResumeRollout(service) => format!("gantry service resume {service}"),
            Self::PromoteRollout(service) => format!("gantry service promote {service}"),
            Self::BackUpVolume { volume, is_new } => {
                format!("gantry volume backup {volume}{}", flag(" --new-volume", *is_new))
            }
            Self::RestoreVolume { volume, force } => {
                format!("gantry volume restore{} {volume}", flag(" --force", *force))
            }
            Self::PromoteVolume { volume, force } => {
                format!("gantry volume promote{} {volume}", flag(" --force", *force))
            }
            Self::UndeleteVolume => "gantry volume undelete NAME".to_string(),
            Self::ActivateNode(node) => format!("gantry node uncordon {node}"),
            Self::RemoveNode { node, abandon_volumes } => {
                format!("gantry node rm{} {node}", flag(" --abandon-volumes", *abandon_volumes))
            }
            Self::RemoveServer(server) => format!("gantry cluster remove {server}"),
        }
    }

    /// Returns the removal of a node that gives up no data.
    #[must_use]
    pub fn remove_node(name: &str) -> Self {
        Self::RemoveNode {
            node: name.to_string(),
            abandon_volumes: false,
        }
    }

    /// Returns the removal of a node that gives up the data of its volumes.
    #[must_use]
    pub fn abandon_node(name: &str) -> Self {
        Self::RemoveNode {
            node: name.to_string(),
            abandon_volumes: true,
        }
    }
}

const fn flag(text: &str, is_set: bool) -> &str {
    if is_set { text } else { "" }
}

/// A suggested next step. Create it with [`hint!`](crate::hint), or from plain text.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Hint {
    /// One line, with commands between backticks.
    pub text: String,
    /// The remedies whose commands the text contains, in that order.
    pub remedies: Vec<Remedy>,
}

impl Hint {
    /// Returns whether nothing is suggested.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.text.is_empty()
    }

    /// Takes over the remedies of `part`, and returns its text for the caller to insert.
    pub fn embed(&mut self, part: impl Into<Self>) -> String {
        let part = part.into();
        self.remedies.extend(part.remedies);
        part.text
    }

    /// Concatenates hints, with a separator between them.
    #[must_use]
    pub fn join(parts: Vec<Self>, separator: &str) -> Self {
        let mut joined = Self::default();
        let texts: Vec<String> = parts.into_iter().map(|part| joined.embed(part)).collect();
        joined.text = texts.join(separator);
        joined
    }
}

impl From<Remedy> for Hint {
    fn from(remedy: Remedy) -> Self {
        Self {
            text: format!("`{}`", remedy.command()),
            remedies: vec![remedy],
        }
    }
}

impl From<String> for Hint {
    fn from(text: String) -> Self {
        Self {
            text,
            remedies: Vec::new(),
        }
    }
}

impl From<&str> for Hint {
    fn from(text: &str) -> Self {
        text.to_string().into()
    }
}

/// Formats a [`Hint`] like `format!`. Each positional argument is a [`Remedy`], another hint or plain text.
#[macro_export]
macro_rules! hint {
    ($format:literal $(, $part:expr)+ $(,)?) => {{
        let mut parts = $crate::Hint::default();
        let text = format!($format $(, parts.embed($part))+);
        $crate::Hint { text, remedies: parts.remedies }
    }};
    ($format:literal) => {
        $crate::Hint::from(format!($format))
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_hints_keep_their_remedies_in_order() {
        let choices = vec![hint!("see {}", Remedy::Events), "wait".into()];
        let hint = hint!("{}; then run {}", Hint::join(choices, ", or "), Remedy::Doctor);
        assert_eq!(hint.text, "see `gantry events`, or wait; then run `gantry doctor`");
        assert_eq!(hint.remedies, [Remedy::Events, Remedy::Doctor]);
    }

    #[test]
    fn a_command_in_quoted_output_is_no_remedy() {
        let output = "run `gantry node rm alpha`";
        assert!(hint!("it printed: {output}").remedies.is_empty());
    }
}
