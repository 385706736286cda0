//! The results of checks, and their text and wire forms.

use gantry_model::notification::AlertKind;
use gantry_model::{Hint, Remedy};
use gantry_proto::Convert;
use gantry_proto::api::{DoctorCheck, DoctorFinding, DoctorStatus};
use serde::Serialize;

/// Findings per check in the text form. In a large cluster, one cause has thousands.
const SHOWN_MAX: usize = 10;

/// Findings per check in the wire form.
const SENT_MAX: usize = 20;

/// The result of a check, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    /// Nothing was found.
    Ok,
    /// Nothing was found, but not everything could be measured.
    Unknown,
    /// The cluster works, but is at risk or degraded.
    Warning,
    /// Part of the cluster does not work.
    Error,
}

impl Status {
    /// Returns the worst status of the checks.
    pub fn worst(checks: &[Check]) -> Self {
        checks.iter().map(|check| check.status).max().unwrap_or(Self::Ok)
    }

    /// Returns the name that is shown.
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
    /// How severe it is.
    pub status: Status,
    /// What it affects, such as `node alpha`.
    pub object: String,
    /// What is wrong.
    pub reason: String,
    /// What to do.
    pub remedy: String,
    /// The remedies that this text recommends.
    #[serde(skip)]
    pub remedies: Vec<Remedy>,
    /// The kind of notification that it causes, if any.
    #[serde(skip)]
    pub alert: Option<AlertKind>,
}

/// One aspect of the cluster.
#[derive(Debug, Serialize)]
pub struct Check {
    /// Such as `quorum`.
    pub name: &'static str,
    /// At least as bad as that of each finding.
    pub status: Status,
    /// What was measured.
    pub summary: String,
    /// Errors first.
    pub findings: Vec<Finding>,
}

impl Check {
    /// Starts a check. Without a summary, nothing was measured.
    pub(crate) fn new(name: &'static str, summary: Option<String>) -> Self {
        Self {
            name,
            status: if summary.is_some() { Status::Ok } else { Status::Unknown },
            summary: summary.unwrap_or_else(|| "not checked: no member reported".to_string()),
            findings: Vec::new(),
        }
    }

    /// Notes that the check lacks the measurements of this many members.
    pub(crate) fn lacking(mut self, members: usize) -> Self {
        if members > 0 && self.status != Status::Unknown {
            self.status = self.status.max(Status::Unknown);
            self.summary.push_str(&format!("; members not checked: {members}"));
        }
        self
    }

    pub(crate) fn add(&mut self, status: Status, object: &str, reason: impl Into<String>, remedy: impl Into<Hint>) {
        self.add_alerting(None, status, object, reason, remedy);
    }

    pub(crate) fn add_alerting(
        &mut self,
        alert: Option<AlertKind>,
        status: Status,
        object: &str,
        reason: impl Into<String>,
        remedy: impl Into<Hint>,
    ) {
        self.status = self.status.max(status);
        let position = self.findings.partition_point(|finding| finding.status >= status);
        let hint = remedy.into();
        let finding = Finding {
            status,
            object: object.to_string(),
            reason: reason.into(),
            remedy: hint.text,
            remedies: hint.remedies,
            alert,
        };
        self.findings.insert(position, finding);
    }
}

impl From<Status> for DoctorStatus {
    fn from(status: Status) -> Self {
        match status {
            Status::Ok => Self::Ok,
            Status::Unknown => Self::Unknown,
            Status::Warning => Self::Warning,
            Status::Error => Self::Error,
        }
    }
}

impl From<Check> for DoctorCheck {
    fn from(check: Check) -> Self {
        let omitted = check.findings.len().saturating_sub(SENT_MAX);
        let finding = |finding: Finding| DoctorFinding {
            status: DoctorStatus::from(finding.status).into(),
            object: finding.object,
            reason: finding.reason,
            remedy: finding.remedy,
            remedies: finding.remedies.to_proto(),
        };
        Self {
            name: check.name.to_string(),
            status: DoctorStatus::from(check.status).into(),
            summary: check.summary,
            findings: check.findings.into_iter().take(SENT_MAX).map(finding).collect(),
            findings_omitted: u32::try_from(omitted).unwrap_or(u32::MAX),
        }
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
        for group in shown.chunk_by(|finding, next| finding.remedy == next.remedy) {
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
