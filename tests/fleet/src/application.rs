//! Generated applications: services of several sizes on a shared network, mostly without published ports.

use anyhow::Result;
use gantry_model::spec::Application;
use gantry_model::{ByteSize, MilliCpu};
use gantry_proto::Convert;
use gantry_proto::api::ApplyRequest;
use serde_json::{Map, Value, json};

/// The image that every agent reports as present.
pub const IMAGE: &str = "docker.io/library/app:v1";

/// Digest of that image.
pub const IMAGE_DIGEST: &str = "sha256:00000000000000000000000000000000000000000000000000000000000000aa";

/// The namespace whose service publishes a port, so that every node routes to it.
pub const OPEN: &str = "open";

/// Returns an application with one service per size.
#[must_use]
pub fn application(namespace: &str, sizes: &[u32]) -> ApplyRequest {
    let services: Map<String, Value> = sizes
        .iter()
        .enumerate()
        .map(|(index, size)| (format!("s{index}"), service(namespace, *size)))
        .collect();
    let application = json!({ "namespace": namespace, "services": services, "networks": { "default": {} } });
    let application: Application = serde_json::from_value(application).expect("the generated application is valid");
    ApplyRequest {
        application: Some(application.to_proto()),
        ..ApplyRequest::default()
    }
}

/// Returns a spec similar to what `docker compose config` produces for a small web service.
fn service(namespace: &str, replicas: u32) -> Value {
    let port = json!({ "target": 8080, "published": 18_080, "protocol": "tcp", "mode": "ingress" });
    let ports = if namespace == OPEN { vec![port] } else { Vec::new() };
    json!({
        "ports": ports,
        "mode": { "replicated": { "replicas": replicas } },
        "template": { "containers": [{
            "name": "main",
            "spec": {
                "image": IMAGE,
                "command": ["serve", "--listen", "0.0.0.0:8080"],
                "environment": { "LOG_LEVEL": "info", "DATABASE_URL": "postgres://db:5432/app", "WORKERS": "4" },
            },
            "resources": { "cpu_reservation": MilliCpu(100), "memory_reservation": ByteSize::mib(64) },
        }] },
        "networks": { "default": { "aliases": [], "network": format!("{namespace}_default") } },
    })
}

/// Parses a list of sizes such as `60,20,12,6,2`.
///
/// # Errors
/// Returns an error if an element is not a number.
pub fn sizes(text: &str) -> Result<Vec<u32>> {
    Ok(text.split(',').map(str::parse).collect::<Result<_, _>>()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_model::spec::Mode;

    #[test]
    fn generated_application_decodes() {
        let request = application("a", &sizes("3,1").expect("two numbers"));
        let message = request.application.expect("request has an application");
        let application = Application::from_proto(message).expect("an application");
        let modes: Vec<Mode> = application.services.values().map(|spec| spec.mode).collect();
        assert_eq!(
            modes,
            [Mode::Replicated { replicas: 3 }, Mode::Replicated { replicas: 1 }]
        );
        assert!(
            application
                .services
                .values()
                .all(|spec| spec.template.containers[0].resources.cpu_reservation.0 == 100)
        );
        assert!(sizes("3,x").is_err());
    }
}
