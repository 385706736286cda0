//! New sizes and images for the containers of a running replica.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::{Container, Resources, ServiceSpec};
use crate::Name;

/// The resources that one container has instead of those in its template.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Resize {
    /// The container's name.
    pub container: Name,
    /// Its resources. Only CPU and memory differ from the template.
    pub resources: Resources,
    /// Whether a change of CPU restarts it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restarts_for_cpu: bool,
    /// Whether a change of memory restarts it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restarts_for_memory: bool,
}

impl Resize {
    /// Returns whether a container that runs with `actual` has to restart.
    #[must_use]
    pub fn needs_restart(&self, actual: &Resources) -> bool {
        let cpu = |resources: &Resources| (resources.cpu_reservation, resources.cpu_limit);
        let memory = |resources: &Resources| (resources.memory_reservation, resources.memory_limit);
        (self.restarts_for_cpu && cpu(actual) != cpu(&self.resources))
            || (self.restarts_for_memory && memory(actual) != memory(&self.resources))
    }
}

impl ServiceSpec {
    /// Gives the container with this name another image.
    pub fn set_image(&mut self, container: &Name, image: &str, digest: Option<String>) {
        if let Some(own) = self.template.all_mut().find(|own| own.name == *container) {
            own.spec.image = image.to_string();
            own.spec.image_digest = digest;
        }
    }

    /// Returns the spec of one replica, with other sizes and with containers after its own. It skips those that it has already.
    #[must_use]
    pub fn changed<'a>(&self, sizes: &[Resize], added: impl IntoIterator<Item = &'a Container>) -> Cow<'_, Self> {
        let mut spec = Cow::Borrowed(self);
        for size in sizes {
            let named = spec.to_mut().template.all_mut().find(|own| own.name == size.container);
            if let Some(container) = named {
                container.resources.clone_from(&size.resources);
            }
        }
        for container in added {
            if spec.template.get(container.name.as_str()).is_none() {
                spec.to_mut().template.containers.push(container.clone());
            }
        }
        spec
    }
}
