//! Which devices a container gets that has reserved so many of a kind. The scheduler has counted; here they get their names.
//!
//! What a container has stands in its folder and counts while it runs, so a new agent needs to take nothing over.
//!
//! **Invariant:** two containers share a device only where none is free, which takes overcommitment.

use std::fs;
use std::path::Path;

use gantry_model::object::distinct_devices;
use gantry_model::spec::GenericResource;

/// The file with the names, one to a line.
pub(in crate::drivers) const FILE: &str = "devices";

/// Whether a generic resource may be devices: a kind of CDI is `vendor.com/class`.
pub(in crate::drivers) fn is_device(resource: &GenericResource) -> bool {
    resource.kind.contains('/')
}

/// What the container of a folder was given last.
pub(in crate::drivers) fn given(folder: &Path) -> Vec<String> {
    let text = fs::read_to_string(folder.join(FILE)).unwrap_or_default();
    text.lines().map(str::to_string).collect()
}

/// Of the node's `devices` those that are least often among the `taken`.
pub(in crate::drivers) fn choose(reserved: &[GenericResource], devices: &[String], taken: &[String]) -> Vec<String> {
    let of_kind = |resource: &GenericResource| {
        let mut own = distinct_devices(devices, &resource.kind);
        own.sort_by_key(|name| taken.iter().filter(|other| other == name).count());
        own.truncate(usize::try_from(resource.value).unwrap_or(usize::MAX));
        own
    };
    reserved.iter().flat_map(of_kind).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_devices_go_first_and_then_those_that_are_shared_least() {
        let devices = ["a/gpu=0", "a/gpu=1", "a/gpu=2", "a/gpu=all"].map(String::from);
        let chosen = |value, taken: &[usize]| {
            let taken: Vec<String> = taken.iter().map(|place| devices[*place].clone()).collect();
            let kind = "a/gpu".to_string();
            choose(&[GenericResource { kind, value }], &devices, &taken)
        };
        assert_eq!(chosen(2, &[1]), ["a/gpu=0", "a/gpu=2"]);
        assert_eq!(chosen(1, &[0, 0, 1, 1, 2]), ["a/gpu=2"]);
    }
}
