//! The standard gRPC health and reflection services.

use std::sync::LazyLock;

use axum::Router;
use axum::extract::Request;
use tonic::service::Routes;
use tonic_reflection::server::Builder;
use tower::{ServiceExt, service_fn};

/// Built on first use, because each version keeps its own decoded copy of all descriptors.
static REFLECTION: LazyLock<Router> = LazyLock::new(|| {
    const VALID: &str = "the descriptors were encoded at build time";
    let reflection = || {
        Builder::configure()
            .register_encoded_file_descriptor_set(gantry_proto::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            // Clients need these types to decode error details.
            .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
    };
    Routes::new(reflection().build_v1().expect(VALID))
        .add_service(reflection().build_v1alpha().expect(VALID))
        .into_axum_router()
});

/// Adds `grpc.health.v1`, which reports that this server is serving, and both versions of reflection.
pub fn with_discovery(routes: Routes) -> Router {
    let (_, health) = tonic_health::server::health_reporter();
    let reflection = service_fn(|request: Request| Router::clone(&REFLECTION).oneshot(request));
    let router = routes.add_service(health).into_axum_router();
    router
        .route_service("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", reflection)
        .route_service(
            "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
            reflection,
        )
}
