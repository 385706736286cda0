//! Turns the problem that a CA reports for a challenge (RFC 8555, section 6.7) into a short reason with a remedy.

use instant_acme::Problem;

/// Describes a failed validation. `uses_dns` distinguishes the DNS-01 challenge from HTTP-01.
pub(super) fn describe(problem: &Problem, uses_dns: bool) -> String {
    let urn = problem.r#type.as_deref().unwrap_or_default();
    let remedy = match (urn.trim_start_matches("urn:ietf:params:acme:error:"), uses_dns) {
        ("caa", _) => "allow this CA in the domain's CAA records",
        ("dns" | "unauthorized" | "incorrectResponse", true) => "check that the DNS provider serves the public zone",
        ("dns" | "unauthorized" | "incorrectResponse" | "connection", false) => {
            "point its A and AAAA records at the nodes, and open port 80"
        }
        _ => return format!("ACME validation failed: {problem}"),
    };
    // CAs prefix the cause with the long URL of the challenge, some of them twice.
    let parts = problem.detail.as_deref().unwrap_or(urn).split(": ");
    let mut parts: Vec<&str> = parts.collect();
    let innermost = parts.pop();
    parts.retain(|part| !part.contains("/.well-known/acme-challenge/"));
    parts.extend(innermost);
    format!(
        "ACME validation failed: {}; {remedy}",
        parts.join(": ").replace('"', "")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_validation_has_its_cause_and_a_remedy() {
        let refused = "Get \"http://a.test/.well-known/acme-challenge/token\": dial tcp: refused";
        for (kind, detail, uses_dns, expected) in [
            ("connection", refused, false, "failed: dial tcp: refused; point its A"),
            ("dns", "no TXT record", true, "no TXT record; check that the DNS"),
            ("caa", "forbidden", false, "forbidden; allow this CA"),
            ("serverInternal", "busy", false, "busy (urn:"),
        ] {
            let error = Problem {
                r#type: Some(format!("urn:ietf:params:acme:error:{kind}")),
                detail: Some(detail.to_string()),
                status: None,
                subproblems: Vec::new(),
            };
            let text = describe(&error, uses_dns);
            assert!(text.contains(expected), "{text}");
        }
    }
}
