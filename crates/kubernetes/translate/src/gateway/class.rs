//! GatewayClasses: the one that every cluster has, and the status of those that name this controller.

use gantry_kube_objects::Json;
use gantry_state::Key;
use serde_json::{Value, json};

use super::batch::Batch;
use super::condition::{ACCEPTED, Condition, Failure};
use super::reader::Reader;
use super::subject::{CONTROLLER, Document, Subject, Type};
use crate::document;

/// The features that the ingress supports, by their names in the conformance suite. The API requires ascending order.
const FEATURES: &str = "BackendTLSPolicy BackendTLSPolicySANValidation GRPCRoute GRPCRouteNamedRouteRule Gateway GatewayAddressEmpty \
    GatewayBackendClientCertificate GatewayFrontendClientCertificateValidation \
    GatewayFrontendClientCertificateValidationInsecureFallback GatewayHTTPListenerIsolation \
    GatewayHTTPSListenerDetectMisdirectedRequests GatewayPort8080 GatewayStaticAddresses HTTPRoute HTTPRoute303RedirectStatusCode \
    HTTPRoute307RedirectStatusCode HTTPRoute308RedirectStatusCode HTTPRouteBackendProtocolH2C HTTPRouteBackendProtocolWebSocket \
    HTTPRouteBackendRequestHeaderModification HTTPRouteBackendTimeout HTTPRouteCORS HTTPRouteDestinationPortMatching \
    HTTPRouteHostRewrite HTTPRouteMethodMatching HTTPRouteNamedRouteRule HTTPRouteParentRefPort HTTPRoutePathRedirect \
    HTTPRoutePathRewrite HTTPRoutePortRedirect HTTPRouteQueryParamMatching HTTPRouteRequestMirror HTTPRouteRequestMultipleMirrors \
    HTTPRouteRequestPercentageMirror HTTPRouteRequestTimeout HTTPRouteResponseHeaderModification HTTPRouteSchemeRedirect ListenerSet \
    ReferenceGrant TCPRoute TLSRoute TLSRouteModeMixed TLSRouteModeTerminate UDPRoute";

pub(super) fn built_in() -> Subject {
    Subject::new(Type::GatewayClass, "", "gantry")
}

/// Creates the built-in class if it is missing and its kind is defined. Returns whether it did.
pub(super) fn create_built_in(reader: &mut Reader<'_>, batch: &mut Batch<'_>) -> bool {
    let class = built_in();
    let definition = reader.resource(class.kind.definition());
    let is_defined = definition.is_some_and(|definition| definition.metadata.deleted_at.is_none());
    if !is_defined || reader.state.resource(&class.key()).is_some() {
        return false;
    }
    let Some(resource) = document::type_of(reader.state, &class.key()) else {
        return false;
    };
    let object = json!({
        "kind": resource.kind,
        "apiVersion": resource.api_version(),
        "metadata": {"name": class.name.as_str(), "generation": 1},
        "spec": {"controllerName": CONTROLLER, "description": "The built-in ingress"},
    });
    batch.write.depend_on(Key::Resource(class.kind.definition()));
    document::put(&mut batch.write, &resource, &object).is_ok()
}

/// Returns the spec of a Gateway's class if it names this controller.
pub(super) fn of_gateway(reader: &mut Reader<'_>, gateway: &Value) -> Option<Value> {
    let class = Subject::new(Type::GatewayClass, "", gateway.text("gatewayClassName"));
    reader.resource(class.key());
    let spec = class.load(reader.state)?.spec().clone();
    (spec.text("controllerName") == CONTROLLER).then_some(spec)
}

/// Returns the failure of an object with a `parametersRef`, since there are no parameters to refer to.
pub(super) fn check_parameters(object: &Value, owner: &str) -> Option<Failure> {
    let message = || format!("the parametersRef of the {owner} is not supported: remove it");
    object
        .has("parametersRef")
        .then(|| Failure::new("InvalidParameters", message()))
}

pub(super) fn report(batch: &mut Batch<'_>, class: Document<'_>) {
    if class.spec().text("controllerName") != CONTROLLER {
        return;
    }
    let accepted = Condition::unless(ACCEPTED, check_parameters(class.spec(), "GatewayClass").as_ref());
    let conditions = batch.stamp(&class).conditions(class.body.at("status"), &[accepted]);
    let features: Vec<Value> = FEATURES.split(' ').map(|name| json!({"name": name})).collect();
    batch.set_status(class, json!({"conditions": conditions, "supportedFeatures": features}));
}
