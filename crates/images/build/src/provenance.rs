//! Build provenance: an in-toto statement with a SLSA 0.2 predicate, in BuildKit's format so that existing tools can
//! read it (<https://github.com/moby/buildkit/blob/master/docs/attestations/slsa-definitions.md>).
//!
//! **Invariant:** it contains no timestamps or build IDs, so the same inputs yield the same image and attestation.
//! Out of scope: BuildKit's internal step graph (`buildConfig`), which no other builder has.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::PoisonError;

use gantry_dockerfile::redact_credentials;
use gantry_model::build::BuildRequest;
use gantry_model::spec::Provenance;
use gantry_model::{Bytes64, Digest, ImageReference};
use serde_json::{Map, Value, json};

use crate::error::Result;
use crate::work::BuildJob;

const STATEMENT: &str = "https://in-toto.io/Statement/v0.1";
const PREDICATE: &str = "https://slsa.dev/provenance/v0.2";
const BUILD_TYPE: &str = "https://mobyproject.org/buildkit@v1";
/// Key of BuildKit's extension metadata.
const METADATA: &str = "https://mobyproject.org/buildkit@v1#metadata";

/// Writes the provenance attestation for an image and returns the digest of its manifest.
pub(crate) fn write(work: &BuildJob<'_>, image: Digest, names: &BTreeSet<ImageReference>) -> Result<Digest> {
    let platform = work.graph.platform.to_string();
    let statement = json!({
        "_type": STATEMENT,
        "predicateType": PREDICATE,
        "subject": subjects(image, names, &platform),
        "predicate": predicate(work.request, materials(work)),
    });
    let statement = serde_json::to_vec(&statement).expect("statement serializes to JSON");
    let store = work.store;
    Ok(store.write_attestation(work.lease, PREDICATE, &statement)?)
}

/// Returns one subject per image name, or a placeholder if it has none.
fn subjects(image: Digest, names: &BTreeSet<ImageReference>, platform: &str) -> Vec<Value> {
    let mut names: Vec<String> = names.iter().map(|name| package_url(name, platform)).collect();
    if names.is_empty() {
        names.push("_".to_string());
    }
    let subject = |name: &String| json!({ "name": name, "digest": { "sha256": image.hex() } });
    names.iter().map(subject).collect()
}

/// Returns the build's external inputs with their digests. Files from the client are omitted.
fn materials(work: &BuildJob<'_>) -> Vec<Value> {
    let images = work.images.lock().unwrap_or_else(PoisonError::into_inner);
    let images = images.iter().map(|((reference, platform), image)| {
        let uri = package_url(reference, &platform.to_string());
        json!({ "uri": uri, "digest": { "sha256": image.digest.hex() } })
    });
    let mut materials: Vec<Value> = images.collect();
    let downloads = work.downloads.lock().unwrap_or_else(PoisonError::into_inner);
    let files = downloads.iter();
    materials.extend(
        files.map(|(url, file)| json!({ "uri": redact_credentials(url), "digest": { "sha256": file.digest.hex() } })),
    );
    let commits = work.commits.lock().unwrap_or_else(PoisonError::into_inner);
    let commits = commits.iter();
    materials
        .extend(commits.map(|(uri, commit)| json!({ "uri": redact_credentials(uri), "digest": { "sha1": commit } })));
    materials
}

fn predicate(request: &BuildRequest, materials: Vec<Value>) -> Value {
    // Do not disclose the Dockerfile's path on the client.
    let name = Path::new(&request.dockerfile_name).file_name();
    let name = name.map_or("Dockerfile".into(), |name| name.to_string_lossy());
    let is_max = request.spec.provenance == Provenance::Max;
    let mut parameters = json!({
        "frontend": "dockerfile.v0",
        "args": {},
        "locals": [{ "name": "context" }, { "name": "dockerfile" }],
    });
    let mut details = json!({});
    if is_max {
        parameters["args"] = Value::Object(arguments(request));
        let secrets = request.spec.secrets.iter().map(|secret| json!({ "id": secret.id }));
        parameters["secrets"] = secrets.collect();
        parameters["ssh"] = request.spec.ssh.iter().map(|id| json!({ "id": id })).collect();
        let text = Bytes64(request.dockerfile.clone().into_bytes());
        details["source"] = json!({ "infos": [{ "filename": name, "data": text }] });
    }
    json!({
        "builder": { "id": "" },
        "buildType": BUILD_TYPE,
        "materials": materials,
        "invocation": {
            "configSource": { "entryPoint": name },
            "parameters": parameters,
            "environment": { "platform": gantry_image_store::Platform::host().to_string() },
        },
        "metadata": {
            "reproducible": false,
            "completeness": { "parameters": is_max, "environment": true, "materials": false },
            METADATA: details,
        },
    })
}

/// Returns the build options, using the keys of BuildKit's Dockerfile frontend.
fn arguments(request: &BuildRequest) -> Map<String, Value> {
    let spec = &request.spec;
    let values = spec
        .args
        .iter()
        .filter_map(|(name, value)| Some((name, value.as_ref()?)));
    let values = values.map(|(name, value)| (format!("build-arg:{name}"), Value::from(value.as_str())));
    let labels = spec.labels.iter();
    let labels = labels.map(|(name, value)| (format!("label:{name}"), Value::from(value.as_str())));
    let target = spec
        .target
        .iter()
        .map(|target| ("target".to_string(), Value::from(target.as_str())));
    values.chain(labels).chain(target).collect()
}

/// An image as a package URL.
fn package_url(reference: &ImageReference, platform: &str) -> String {
    let tag = reference.tag().map(|tag| format!("@{tag}")).unwrap_or_default();
    let digest = reference.digest().map(|digest| format!("digest={digest}&"));
    format!(
        "pkg:docker/{}{tag}?{}platform={}",
        reference.familiar_repository(),
        digest.unwrap_or_default(),
        platform.replace('/', "%2F")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_images_as_package_urls() {
        let digest = Digest::from_bytes([7; 32]);
        for (reference, expected) in [
            (
                "alpine".to_string(),
                "pkg:docker/alpine@latest?platform=linux%2Famd64".to_string(),
            ),
            (
                "r.example:5000/a/b:v1".to_string(),
                "pkg:docker/r.example:5000/a/b@v1?platform=linux%2Famd64".to_string(),
            ),
            (
                format!("alpine@{digest}"),
                format!("pkg:docker/alpine?digest={digest}&platform=linux%2Famd64"),
            ),
        ] {
            let reference: ImageReference = reference.parse().expect("a reference");
            assert_eq!(package_url(&reference, "linux/amd64"), expected);
        }
    }

    #[test]
    fn arguments_and_dockerfile_are_included_only_in_max_mode() {
        let mut request = BuildRequest {
            dockerfile: "FROM scratch\n".to_string(),
            dockerfile_name: "/home/ann/app/Dockerfile.prod".to_string(),
            ..BuildRequest::default()
        };
        request.spec.args.insert("TOKEN".to_string(), Some("hush".to_string()));
        request.spec.provenance = Provenance::Min;
        let actual = predicate(&request, Vec::new()).to_string();
        assert!(actual.contains("Dockerfile.prod"), "{actual}");
        assert!(!actual.contains("TOKEN") && !actual.contains("ann"), "{actual}");
        request.spec.provenance = Provenance::Max;
        let actual = predicate(&request, Vec::new());
        assert_eq!(actual["invocation"]["parameters"]["args"]["build-arg:TOKEN"], "hush");
        assert_eq!(
            actual["metadata"][METADATA]["source"]["infos"][0]["data"],
            "RlJPTSBzY3JhdGNoCg=="
        );
    }
}
