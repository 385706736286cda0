//! Features of `ADD` beyond `COPY`: archive extraction and URL downloads. Git checkouts are in `git`.

pub(crate) mod archive;
pub(crate) mod download;

use gantry_dialer::Dialer;
use gantry_model::build::BuildRequest;

use crate::builder::Builder;

/// The alternative to allowing a refused address in the whole cluster.
pub(crate) const ENTITLEMENT_HINT: &str =
    "a user with host access who trusts the Dockerfile can instead build with --allow network.host";

/// Returns the dialer for the sources of a build, which are fetched from the node's network.
pub(crate) fn dialer(builder: &Builder, request: &BuildRequest) -> Dialer {
    match request.namespace() {
        _ if request.spec.allows_host_network() => Dialer::unrestricted(),
        Some(namespace) => builder.config.dialer.for_build(&namespace, &request.limits),
        None => builder.config.dialer.clone(),
    }
}
