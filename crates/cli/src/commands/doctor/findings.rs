//! The results of checks, and their text form.

use serde::Serialize;

/// Findings per check in the text form. In a large cluster, one cause has thousands.
const SHOWN_MAX: usize = 10;

/// The result of a check, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    Ok,
    /// Nothing could be measured.
    Unknown,
    /// The cluster works, but is at risk or degraded.
    Warning,
    Error,
}

impl Status {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Unknown => "unknown",
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}

/// One problem.
#[derive(Debug, Serialize)]
pub struct Finding {
    pub status: Status,
    pub object: String,
    pub reason: String,
    pub remedy: String,
}

/// One aspect of the cluster.
#[derive(Debug, Serialize)]
pub struct Check {
    pub name: &'static str,
    pub status: Status,
    /// What was measured.
    pub summary: String,
    /// Errors first.
    pub findings: Vec<Finding>,
}

impl Check {
    /// Starts a check. Without a summary, nothing was measured.
    pub fn new(name: &'static str, summary: Option<String>) -> Self {
        Self {
            name,
            status: if summary.is_some() { Status::Ok } else { Status::Unknown },
            summary: summary.unwrap_or_else(|| "not checked: no member reported".to_string()),
            findings: Vec::new(),
        }
    }

    pub fn add(&mut self, status: Status, object: &str, reason: impl Into<String>, remedy: impl Into<String>) {
        self.status = self.status.max(status);
        let position = self.findings.partition_point(|finding| finding.status >= status);
        let finding = Finding {
            status,
            object: object.to_string(),
            reason: reason.into(),
            remedy: remedy.into(),
        };
        self.findings.insert(position, finding);
    }
}

/// Formats one line per check, followed by its findings. Consecutive findings with the same remedy share it.
pub fn render(checks: &[Check]) -> String {
    let mut text = String::new();
    for check in checks {
        text.push_str(&format!(
            "{:<9}{:<14}{}\n",
            check.status.as_str(),
            check.name,
            check.summary
        ));
        let (shown, hidden) = check.findings.split_at(check.findings.len().min(SHOWN_MAX));
        for group in shown.chunk_by(|one, next| one.remedy == next.remedy) {
            for finding in group {
                text.push_str(&format!("         - {}: {}\n", finding.object, finding.reason));
            }
            text.push_str(&format!("           remedy: {}\n", group[0].remedy));
        }
        if !hidden.is_empty() {
            text.push_str(&format!(
                "         - and {} more; use -o json to list all\n",
                hidden.len()
            ));
        }
    }
    text
}
