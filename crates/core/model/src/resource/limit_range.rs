//! The defaults and bounds that a LimitRange sets for containers and replicas.

use serde::{Deserialize, Serialize};

use super::compute::{Setting, format_amount};
use crate::spec::{Container, ReplicaTemplate};

/// The defaults and bounds of one resource in a LimitRange. Amounts have the units of [`Setting::of`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ResourceRange {
    /// The name of the resource, such as `cpu`.
    pub resource: String,
    /// Whether the bounds are for the sum over a replica's containers, instead of for each.
    pub is_per_replica: bool,
    /// The smallest request.
    pub min: Option<u64>,
    /// The largest limit.
    pub max: Option<u64>,
    /// The largest ratio of the limit to the request, in thousandths.
    pub ratio_permille_max: Option<u64>,
    /// The limit of a container that has none.
    pub default_limit: Option<u64>,
    /// The request of a container that has neither a request nor a limit.
    pub default_request: Option<u64>,
}

impl ResourceRange {
    /// Gives a container the defaults that it lacks. As in Kubernetes, its own limit takes precedence over the default request.
    pub fn fill(&self, container: &mut Container) {
        let resource = self.resource.as_str();
        if let Some(default) = self.default_request {
            let own_limit = Setting::Limit.of(container, resource);
            Setting::Request.fill(container, resource, if own_limit > 0 { own_limit } else { default });
        }
        Setting::Limit.fill(container, resource, self.default_limit.unwrap_or(0));
    }

    /// Checks the containers of a replica.
    ///
    /// # Errors
    /// Returns the bound that is violated, in the words of kube-apiserver.
    pub fn check(&self, template: &ReplicaTemplate) -> Result<(), String> {
        let resource = self.resource.as_str();
        if self.is_per_replica {
            return self.check_amounts("Pod", |setting| setting.of_replica(template, resource));
        }
        let mut containers = template.all();
        containers.try_for_each(|container| self.check_amounts("Container", |setting| setting.of(container, resource)))
    }

    fn check_amounts(&self, scope: &str, amount: impl Fn(Setting) -> u64) -> Result<(), String> {
        let resource = self.resource.as_str();
        let request = amount(Setting::Request);
        let limit = amount(Setting::Limit);
        let show = |amount: u64| match amount {
            0 => "not set".to_string(),
            _ => format_amount(resource, amount),
        };
        let violated = |title: &str, bound: u64, setting: &str, actual: u64| {
            let bound = format_amount(resource, bound);
            let actual = show(actual);
            Err(format!(
                "{title} {resource} usage per {scope} is {bound}, but {setting} is {actual}"
            ))
        };
        match (self.min, self.max) {
            (Some(min), _) if request < min => return violated("minimum", min, "request", request),
            (_, Some(max)) if limit == 0 || limit > max => return violated("maximum", max, "limit", limit),
            (_, Some(max)) if request > max => return violated("maximum", max, "request", request),
            _ => {}
        }
        let exceeds = |ratio: &u64| limit == 0 || u128::from(limit) * 1000 > u128::from(request) * u128::from(*ratio);
        let Some(ratio) = self.ratio_permille_max.filter(exceeds) else {
            return Ok(());
        };
        Err(format!(
            "{resource} max limit to request ratio per {scope} is {}.{:03}, but request is {} and limit is {}",
            ratio / 1000,
            ratio % 1000,
            show(request),
            show(limit)
        ))
    }
}
