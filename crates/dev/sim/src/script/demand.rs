//! Scripts whose services sleep. Their clients are in `world::node::clients`.

use gantry_model::DurationMs;

use super::{Script, ScriptAction};
use crate::rng::Rng;
use crate::specs;

impl Script {
    /// Generates the native script with services that sleep after a few seconds, as far as their specs allow that.
    #[must_use]
    pub fn with_sleep(seed: u64) -> Self {
        let mut script = Self::native(seed);
        let mut rng = Rng::new(seed ^ 0x51EE);
        for step in &mut script.steps {
            let ScriptAction::Apply { service, spec } = &mut step.action else {
                continue;
            };
            let mut sleeping = spec.clone();
            sleeping.demand.sleep_after = Some(DurationMs(rng.between(1_000, 3_000)));
            if specs::NAMES.contains(&service.as_str()) && sleeping.validate().is_ok() {
                *spec = sleeping;
            }
        }
        script
    }
}
