//! What keeps the clients of a service from being served, or soon will. `operations::health` finds it.

use gantry_model::notification::{Alert, AlertKind};
use gantry_model::{DurationMs, Hint, ObjectRef, Timestamp};

/// One such problem.
#[derive(Debug, Clone)]
pub struct Symptom {
    /// What is wrong.
    pub kind: AlertKind,
    /// A service or a node.
    pub object: ObjectRef,
    /// The details, followed by the change that has preceded it.
    pub reason: String,
    /// What to do.
    pub hint: Hint,
    /// When it began.
    pub since: Timestamp,
}

impl Symptom {
    /// Returns it as a notification reports it.
    #[must_use]
    pub fn to_alert(&self) -> Alert {
        Alert::new(
            self.kind,
            &self.object.to_string(),
            &self.reason,
            &self.hint.text,
            self.since,
        )
    }
}

/// The symptoms that this server has last learned from the nodes.
#[derive(Debug, Default)]
pub struct MeasuredSymptoms {
    /// When it asked them, on the monotonic clock.
    pub at: Option<DurationMs>,
    /// What they have revealed.
    pub symptoms: Vec<Symptom>,
}
