//! The checks of a CertificateSigningRequest. The content of its PEM blocks is left to the signer.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::Value;

use super::field::Field;
use crate::Json;

/// The values of `spec.usages`, from RFC 5280 (4.2.1.3 and 4.2.1.12).
const USAGES: &str = "any,cert sign,client auth,code signing,content commitment,crl sign,data encipherment,decipher only,\
    digital signature,email protection,encipher only,ipsec end system,ipsec tunnel,ipsec user,key agreement,key encipherment,\
    microsoft sgc,netscape sgc,ocsp signing,s/mime,server auth,signing,timestamping";

/// The conditions that are final.
const OUTCOMES: [&str; 3] = ["Approved", "Denied", "Failed"];

pub(super) fn check(request: &Field<'_>) {
    spec(&request.get("spec"));
    conditions(&request.get("status.conditions"));
    let certificate = request.get("status.certificate");
    let is_issued = certificate.old.is_some_and(|old| !old.text("").is_empty());
    if is_issued && certificate.is_changed() {
        certificate.forbidden("updates may not modify existing certificate content");
    } else if !certificate.text("").is_empty() && !is_pem(&certificate, "CERTIFICATE") {
        certificate.invalid_redacted("must contain at least one CERTIFICATE PEM block");
    }
}

fn spec(spec: &Field<'_>) {
    let request = spec.get("request");
    request.invalid_if(
        !is_pem(&request, "CERTIFICATE REQUEST"),
        "PEM block type must be CERTIFICATE REQUEST",
    );
    let signer = spec.get("signerName");
    match signer.text("").split_once('/') {
        _ if signer.text("").is_empty() => signer.required(""),
        Some((domain, path)) if domain.contains('.') && !path.contains('/') => {
            signer.check_text("subdomain", domain);
            signer.check_text("subdomain", path);
        }
        _ => signer.invalid("must be a fully qualified domain and path of the form 'example.com/signer-name'"),
    }
    signer.invalid_if(
        signer.text("") == "kubernetes.io/legacy-unknown",
        "the legacy signer is not allowed",
    );
    let usages = spec.get("usages");
    usages.required_if(true, "");
    usages.unique("");
    let known: Vec<&str> = USAGES.split(',').collect();
    usages.each("").for_each(|usage| usage.one_of(&known));
    if spec.has("expirationSeconds") {
        spec.get("expirationSeconds").check("600..");
    }
}

fn conditions(conditions: &Field<'_>) {
    let has = |list: &Value, kind: &str| list.items("").iter().any(|condition| condition.text("type") == kind);
    conditions.unique("type");
    for condition in conditions.each("") {
        condition.get("type").required_if(true, "");
        match OUTCOMES.contains(&condition.text("type")) {
            true => condition.get("status").one_of(&["True"]),
            false => condition.get("status").one_of(&["False", "True", "Unknown"]),
        }
    }
    let is_ambiguous = has(conditions.value, "Approved") && has(conditions.value, "Denied");
    conditions.invalid_if(is_ambiguous, "Approved and Denied conditions are mutually exclusive");
    for kind in OUTCOMES {
        if conditions.old.is_some_and(|old| has(old, kind)) && !has(conditions.value, kind) {
            conditions.forbidden(&format!("updates may not remove a condition of type {kind:?}"));
        }
    }
}

/// Whether base64 text decodes to a PEM block with this label.
fn is_pem(encoded: &Value, label: &str) -> bool {
    let bytes = BASE64_STANDARD.decode(encoded.text("")).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    ["BEGIN", "END"]
        .iter()
        .all(|edge| text.contains(&format!("-----{edge} {label}-----")))
}
