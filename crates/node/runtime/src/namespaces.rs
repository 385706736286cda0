//! Converts the spec's namespace modes into the plan's namespaces.

use std::path::PathBuf;

use gantry_model::ApiError;
use gantry_model::spec::{NamespaceMode, UserNamespace};
use gantry_shim::plan::{IdRanges, NamespacePlan, NamespacesPlan, UserNamespacePlan};

use crate::{LaunchInput, Network};

pub(crate) fn plan(input: &LaunchInput<'_>) -> Result<NamespacesPlan, ApiError> {
    let container = input.container;
    let peers = input.options.peers;
    Ok(NamespacesPlan {
        pid: namespace("pid", &container.pid, peers.pid)?,
        ipc: match (&*container.ipc, &input.options.ipc_namespace) {
            (NamespaceMode::Private, Some(path)) => NamespacePlan::Path(path.clone()),
            (mode, _) => namespace("ipc", mode, peers.ipc)?,
        },
        uts: namespace("uts", &container.uts, peers.uts)?,
        cgroup: namespace("cgroup", &container.cgroup, peers.cgroup)?,
        network: match &input.network {
            Network::Path(path) => NamespacePlan::Path(path.clone()),
            Network::Empty => NamespacePlan::New,
            Network::Host => NamespacePlan::Host,
        },
        time: NamespacePlan::Host,
        time_offsets: Vec::new(),
        user: user(input)?,
    })
}

fn namespace(kind: &str, mode: &NamespaceMode, peer: Option<u32>) -> Result<NamespacePlan, ApiError> {
    match mode {
        NamespaceMode::Private | NamespaceMode::Shareable | NamespaceMode::None => Ok(NamespacePlan::New),
        NamespaceMode::Host => Ok(NamespacePlan::Host),
        NamespaceMode::Container(name) => {
            let missing = || {
                let reason =
                    format!("cannot share the {kind} namespace of container '{name}': it is not running on this node");
                ApiError::conflict("", reason).hint("start that container first, on the same node")
            };
            let pid = peer.ok_or_else(missing)?;
            Ok(NamespacePlan::Path(PathBuf::from(format!("/proc/{pid}/ns/{kind}"))))
        }
    }
}

fn user(input: &LaunchInput<'_>) -> Result<UserNamespacePlan, ApiError> {
    match (input.container.userns, input.options.user_ids) {
        (UserNamespace::Default | UserNamespace::Node, _) => Ok(UserNamespacePlan::Host),
        (UserNamespace::Auto { .. }, _) if input.container.privileged => {
            let reason = "a privileged container cannot use a user namespace";
            Err(ApiError::invalid("", reason).hint("remove `privileged` or `userns`"))
        }
        (UserNamespace::Auto { .. }, None) => {
            let reason = "no user ID range was allocated for the container";
            Err(ApiError::internal("", reason))
        }
        (UserNamespace::Auto { .. }, Some(ids)) => {
            let ranges = IdRanges::of(ids.first, ids.count);
            Ok(match input.options.user_namespace.clone() {
                Some(path) => UserNamespacePlan::Path { path, ranges },
                None => UserNamespacePlan::New(ranges),
            })
        }
    }
}
