//! Parses mount options in the syntax of `mount(8)`, Docker and the OCI runtime specification.

use gantry_shim::plan::{AttributePlan, IdmapPlan, PropagationMode, PropagationPlan};
use gantry_sys::mount::attribute::{
    ATIME, NO_ATIME, NO_DEV, NO_DIR_ATIME, NO_EXEC, NO_SUID, NO_SYMLINK_FOLLOW, READ_ONLY, STRICT_ATIME,
};

/// Parsed mount options.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MountOptions {
    /// Attributes of the mount itself.
    pub attributes: AttributePlan,
    /// Attributes of the mount and its submounts (`rro`, `rnosuid`…).
    pub recursive_attributes: AttributePlan,
    /// The mount propagation mode.
    pub propagation: Option<PropagationPlan>,
    /// Set for a bind mount (`bind`, `rbind`).
    pub bind: Option<BindDepth>,
    /// Whether to populate a tmpfs with the image's content at the target (`tmpcopyup`).
    pub copy_up: bool,
    /// Set for an ID-mapped mount (`idmap`, `ridmap`). The ranges are specified separately.
    pub idmap: Option<IdmapPlan>,
    /// All other options, which are passed to the file system.
    pub data: Vec<(String, Option<String>)>,
}

/// Whether a bind mount includes submounts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BindDepth {
    /// Only the mount itself.
    Single,
    /// The mount and its submounts.
    Recursive,
}

/// Name, bits to clear, bits to set.
const ATTRIBUTES: &[(&str, u64, u64)] = &[
    ("ro", 0, READ_ONLY),
    ("rw", READ_ONLY, 0),
    ("nosuid", 0, NO_SUID),
    ("suid", NO_SUID, 0),
    ("nodev", 0, NO_DEV),
    ("dev", NO_DEV, 0),
    ("noexec", 0, NO_EXEC),
    ("exec", NO_EXEC, 0),
    ("noatime", ATIME, NO_ATIME),
    ("atime", NO_ATIME, 0),
    ("relatime", ATIME, 0),
    ("norelatime", 0, 0),
    ("strictatime", ATIME, STRICT_ATIME),
    ("nostrictatime", STRICT_ATIME, 0),
    ("nodiratime", 0, NO_DIR_ATIME),
    ("diratime", NO_DIR_ATIME, 0),
    ("nosymfollow", 0, NO_SYMLINK_FOLLOW),
    ("symfollow", NO_SYMLINK_FOLLOW, 0),
];

const PROPAGATION: &[(&str, PropagationMode)] = &[
    ("private", PropagationMode::Private),
    ("slave", PropagationMode::Slave),
    ("shared", PropagationMode::Shared),
    ("unbindable", PropagationMode::Unbindable),
];

impl MountOptions {
    /// Parses a list of options. Unknown options are passed to the file system, which rejects those it does not
    /// support.
    #[must_use]
    pub fn parse<'a>(options: impl IntoIterator<Item = &'a str>) -> Self {
        let mut parsed = Self::default();
        for option in options {
            parsed.add(option);
        }
        parsed
    }

    fn add(&mut self, option: &str) {
        let mode = |name: &str| {
            PROPAGATION
                .iter()
                .find(|(known, _)| *known == name)
                .map(|(_, mode)| *mode)
        };
        let recursive = option.strip_prefix('r');
        match option {
            // These are fstab options for mount(8), not kernel options.
            "" | "defaults" | "nofail" | "auto" | "noauto" | "user" | "nouser" => {}
            "bind" => self.bind = Some(BindDepth::Single),
            "rbind" => self.bind = Some(BindDepth::Recursive),
            "tmpcopyup" => self.copy_up = true,
            "idmap" | "ridmap" => {
                self.idmap = Some(IdmapPlan {
                    ranges: None,
                    recursive: option == "ridmap",
                    is_optional: false,
                });
            }
            _ => {
                if let Some((_, clear, set)) = attribute(option) {
                    apply(&mut self.attributes, clear, set);
                } else if let Some((_, clear, set)) = recursive.and_then(attribute) {
                    apply(&mut self.recursive_attributes, clear, set);
                } else if let Some(mode) = mode(option) {
                    self.propagation = Some(PropagationPlan { mode, recursive: false });
                } else if let Some(mode) = recursive.and_then(mode) {
                    self.propagation = Some(PropagationPlan { mode, recursive: true });
                } else {
                    let (key, value) = match option.split_once('=') {
                        Some((key, value)) => (key, Some(value.to_string())),
                        None => (option, None),
                    };
                    self.data.push((key.to_string(), value));
                }
            }
        }
    }
}

fn attribute(name: &str) -> Option<(&'static str, u64, u64)> {
    ATTRIBUTES.iter().find(|(known, ..)| *known == name).copied()
}

/// The later option wins.
fn apply(plan: &mut AttributePlan, clear: u64, set: u64) {
    plan.set = plan.set & !clear | set;
    plan.clear = plan.clear & !set | clear;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_attributes_propagation_and_data() {
        let parsed = MountOptions::parse(["rbind", "ro", "rro", "nosuid", "suid", "rslave", "size=64k", "noswap"]);
        assert_eq!(parsed.bind, Some(BindDepth::Recursive));
        assert_eq!((parsed.attributes.set, parsed.attributes.clear), (READ_ONLY, NO_SUID));
        assert_eq!(parsed.recursive_attributes, AttributePlan::setting(READ_ONLY));
        let slave = PropagationPlan {
            mode: PropagationMode::Slave,
            recursive: true,
        };
        assert_eq!(parsed.propagation, Some(slave));
        let data = [
            ("size".to_string(), Some("64k".to_string())),
            ("noswap".to_string(), None),
        ];
        assert_eq!(parsed.data, data);
    }

    #[test]
    fn the_later_option_wins() {
        let parsed = MountOptions::parse(["noatime", "strictatime", "ro", "rw"]);
        assert_eq!(parsed.attributes.set, STRICT_ATIME);
        assert_eq!(parsed.attributes.clear & READ_ONLY, READ_ONLY);
        let relatime = MountOptions::parse(["noatime", "relatime"]);
        assert_eq!((relatime.attributes.set, relatime.attributes.clear), (0, ATIME));
        assert_eq!(
            MountOptions::parse(["ridmap"]).idmap.map(|idmap| idmap.recursive),
            Some(true)
        );
    }
}
