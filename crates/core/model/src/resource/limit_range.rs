//! The defaults and bounds that a LimitRange sets for containers and replicas.

use std::fmt;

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
    pub fn check(&self, template: &ReplicaTemplate) -> Result<(), RangeViolation> {
        let resource = self.resource.as_str();
        if self.is_per_replica {
            return self.check_amounts("Pod", |setting| setting.of_replica(template, resource));
        }
        let mut containers = template.all();
        containers.try_for_each(|container| self.check_amounts("Container", |setting| setting.of(container, resource)))
    }

    fn check_amounts(&self, scope: &'static str, amount: impl Fn(Setting) -> u64) -> Result<(), RangeViolation> {
        let request = amount(Setting::Request);
        let limit = amount(Setting::Limit);
        let bound = match (self.min, self.max, self.ratio_permille_max) {
            (Some(min), _, _) if request < min => Bound::RequestMin(min),
            (_, Some(max), _) if limit == 0 || limit > max => Bound::LimitMax(max),
            (_, Some(max), _) if request > max => Bound::RequestMax(max),
            (_, _, Some(ratio)) if limit == 0 || u128::from(limit) * 1000 > u128::from(request) * u128::from(ratio) => {
                Bound::RatioPermilleMax(ratio)
            }
            _ => return Ok(()),
        };
        Err(RangeViolation {
            resource: self.resource.to_string(),
            scope,
            bound,
            request,
            limit,
        })
    }
}

/// The error for a container or replica whose resources are outside a [`ResourceRange`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct RangeViolation {
    resource: String,
    /// `Pod` or `Container`.
    scope: &'static str,
    bound: Bound,
    request: u64,
    limit: u64,
}

/// The bound that is violated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bound {
    RequestMin(u64),
    RequestMax(u64),
    LimitMax(u64),
    RatioPermilleMax(u64),
}

impl fmt::Display for RangeViolation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { resource, scope, .. } = self;
        let request = format_setting(resource, self.request);
        let limit = format_setting(resource, self.limit);
        let (title, bound, setting, actual) = match self.bound {
            Bound::RequestMin(min) => ("minimum", min, "request", request),
            Bound::RequestMax(max) => ("maximum", max, "request", request),
            Bound::LimitMax(max) => ("maximum", max, "limit", limit),
            Bound::RatioPermilleMax(permille) => {
                let ratio = format!("{}.{:03}", permille / 1000, permille % 1000);
                return write!(
                    formatter,
                    "{resource} max limit to request ratio per {scope} is {ratio}, \
                     but request is {request} and limit is {limit}"
                );
            }
        };
        let bound = format_amount(resource, bound);
        write!(
            formatter,
            "{title} {resource} usage per {scope} is {bound}, but {setting} is {actual}"
        )
    }
}

fn format_setting(resource: &str, amount: u64) -> String {
    match amount {
        0 => "not set".to_string(),
        _ => format_amount(resource, amount),
    }
}
