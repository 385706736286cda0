//! `pid`, `ipc`, `uts`, `cgroup` and `userns_mode`: the namespaces that a container shares with its node.

use gantry_model::spec::{ContainerSpec, NamespaceMode, UserNamespace};

use super::scalar::{choice, non_empty_text};
use crate::yaml::cursor::Cursor;

/// Reads the namespace modes.
pub(crate) fn namespaces(service: &Cursor<'_>, container: &mut ContainerSpec) {
    const HOST: (&str, NamespaceMode) = ("host", NamespaceMode::Host);
    const PRIVATE: (&str, NamespaceMode) = ("private", NamespaceMode::Private);
    let read = |key, words: &[(&str, NamespaceMode)]| service.read(key, |at| mode(at, key, words)).unwrap_or_default();
    container.pid = read("pid", &[HOST, PRIVATE]).into();
    let ipc_modes = [
        PRIVATE,
        ("shareable", NamespaceMode::Shareable),
        ("none", NamespaceMode::None),
        HOST,
    ];
    container.ipc = read("ipc", &ipc_modes).into();
    container.uts = read("uts", &[HOST, PRIVATE]).into();
    container.cgroup = read("cgroup", &[HOST, PRIVATE]).into();
    container.userns = service.read("userns_mode", user_namespace).unwrap_or_default();
    if let Some(at) = service.get("isolation")
        && let Some(word) = non_empty_text(&at)
        && word != "default"
    {
        at.warn_ignored("it only applies to Windows");
    }
}

/// Returns `None` for the namespace of another container, which `joins` reads.
fn mode(at: &Cursor<'_>, key: &str, words: &[(&str, NamespaceMode)]) -> Option<NamespaceMode> {
    if matches!(key, "pid" | "ipc") && super::joins::is_reference(&non_empty_text(at)?) {
        return None;
    }
    choice(at, words)
}

/// `host`, `auto` or `auto:size=COUNT`.
fn user_namespace(at: &Cursor<'_>) -> Option<UserNamespace> {
    let text = non_empty_text(at)?;
    match text.split_once(":size=") {
        None if text == "host" => Some(UserNamespace::Node),
        None if text == "auto" => Some(UserNamespace::Auto { size: None }),
        Some(("auto", size)) if size.parse::<u32>().is_ok_and(|size| size > 0) => Some(UserNamespace::Auto {
            size: size.parse().ok(),
        }),
        Some(_) | None => {
            at.deferring().error_with(
                format!("invalid user namespace mode '{text}'"),
                "use host, auto, or auto:size=65536",
            );
            None
        }
    }
}
