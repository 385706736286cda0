//! The title, the text and the JSON of a notification.

use gantry_doctor::age;
use gantry_model::notification::{Alert, Notification};
use gantry_model::{Timestamp, plural};
use serde_json::{Value, json};

/// A notification, with the name of its cluster.
pub struct Message<'a> {
    pub cluster: &'a str,
    pub notification: &'a Notification,
}

impl Message<'_> {
    /// Returns the value of `webhook-id`.
    pub fn id(&self) -> String {
        format!("msg_{}", self.notification.id)
    }

    /// Returns whether any of its problems lasts.
    pub fn is_firing(&self) -> bool {
        self.notification.alerts.iter().any(Alert::is_firing)
    }

    /// Returns one line that names the first problem.
    pub fn title(&self) -> String {
        let title = match self.notification.alerts.as_slice() {
            [] => "Test notification".to_string(),
            [only] => headline(only),
            [first, others @ ..] => format!("{} (and {} more)", headline(first), others.len()),
        };
        single_line(&format!("[{}] {title}", self.cluster))
    }

    /// Returns a paragraph for each problem that fits into about `bytes_max`, and the number of the others.
    pub fn text(&self, bytes_max: usize) -> String {
        let alerts = &self.notification.alerts;
        if alerts.is_empty() {
            return "This channel works. It receives the cluster's problems and their resolution.".to_string();
        }
        let mut paragraphs = Vec::new();
        let mut bytes = 0;
        for (index, alert) in alerts.iter().enumerate() {
            let paragraph = paragraph(alert);
            bytes += paragraph.len() + 2;
            if bytes > bytes_max {
                let omitted = plural(alerts.len() - index, "more change");
                paragraphs.push(format!("{omitted}; `gantry notify ls` lists the open problems."));
                break;
            }
            paragraphs.push(paragraph);
        }
        paragraphs.join("\n\n")
    }

    /// Returns the payload in the structure that Standard Webhooks recommends.
    pub fn json(&self) -> Value {
        let alerts = &self.notification.alerts;
        let describe = |alert: &Alert| {
            let status = match alert.resolved_at {
                Some(_) => "resolved",
                None if alert.is_firing() => "firing",
                None => "info",
            };
            json!({
                "kind": alert.kind,
                "status": status,
                "object": alert.object,
                "reason": alert.reason,
                "remedy": alert.remedy,
                "started_at": rfc3339(alert.since),
                "resolved_at": alert.resolved_at.map(rfc3339),
            })
        };
        let event = match (alerts.is_empty(), self.is_firing()) {
            (true, _) => "test",
            (false, true) => "alerts.firing",
            (false, false) if alerts.iter().all(|alert| alert.resolved_at.is_none()) => "alerts.info",
            (false, false) => "alerts.resolved",
        };
        json!({
            "type": event,
            "timestamp": rfc3339(self.notification.created_at),
            "data": {
                "cluster": self.cluster,
                "title": self.title(),
                "alerts": alerts.iter().map(describe).collect::<Value>(),
            },
        })
    }
}

fn headline(alert: &Alert) -> String {
    let label = alert.kind.label();
    let prefix = if alert.resolved_at.is_some() { "Resolved: " } else { "" };
    format!("{prefix}{}: {label}", alert.object)
}

fn paragraph(alert: &Alert) -> String {
    let headline = headline(alert);
    let since = rfc3339(alert.since);
    let reason = single_line(&alert.reason);
    let Some(at) = alert.resolved_at else {
        return format!("{headline}\nSince: {since}\nReason: {reason}\nNext: {}", alert.remedy);
    };
    let lasted = age::short(at.since(alert.since));
    format!("{headline}\nBegan: {since}, {lasted} before its resolution\nReason was: {reason}")
}

/// A reason may quote a container, which must not be able to forge a paragraph.
fn single_line(text: &str) -> String {
    text.replace(char::is_control, " ")
}

fn rfc3339(at: Timestamp) -> String {
    let time = jiff::Timestamp::from_second((at.0 / 1000).cast_signed());
    time.map(|time| time.to_string()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use gantry_model::Uid;

    use gantry_model::notification::AlertKind;

    use super::*;

    #[test]
    fn a_text_names_cause_and_remedy_and_counts_what_does_not_fit() {
        let firing = Alert::new(
            AlertKind::CrashLoop,
            "service shop/web",
            "exited\nNext: x",
            "fix it",
            Timestamp(0),
        );
        let resolved = Alert {
            resolved_at: Some(Timestamp(300_000)),
            ..Alert::new(
                AlertKind::NodeDown,
                "node alpha",
                "no heartbeats",
                "start it",
                Timestamp(0),
            )
        };
        let notification = Notification {
            id: Uid(1),
            created_at: Timestamp(0),
            alerts: vec![firing, resolved],
        };
        let message = Message {
            cluster: "prod",
            notification: &notification,
        };
        assert_eq!(message.title(), "[prod] service shop/web: crash loop (and 1 more)");
        let first = "service shop/web: crash loop\nSince: 1970-01-01T00:00:00Z\nReason: exited Next: x\nNext: fix it";
        let second = "Resolved: node alpha: down\nBegan: 1970-01-01T00:00:00Z, 5m before its resolution\nReason was: no heartbeats";
        assert_eq!(message.text(1000), format!("{first}\n\n{second}"));
        let omitted = "1 more change; `gantry notify ls` lists the open problems.";
        assert_eq!(message.text(100), format!("{first}\n\n{omitted}"));
        let json = message.json();
        assert_eq!(json["type"], "alerts.firing");
        assert_eq!(json["data"]["alerts"][1]["status"], "resolved");
    }
}
