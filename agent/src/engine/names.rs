//! Generates default container names from an adjective and the surname of an engineer or scientist. This module is
//! pure.

/// The first part of a name.
const ADJECTIVES: [&str; 48] = [
    "agile", "amber", "bold", "brave", "brisk", "bright", "calm", "candid", "careful", "cheerful", "clear", "clever",
    "crisp", "curious", "daring", "deft", "eager", "earnest", "even", "fair", "fleet", "frank", "gentle", "glad",
    "handy", "hardy", "keen", "kind", "lively", "loyal", "lucid", "merry", "neat", "nimble", "patient", "plucky",
    "polite", "prompt", "quick", "quiet", "ready", "serene", "sharp", "steady", "sturdy", "sunny", "swift", "wise",
];
/// Engineers, harbour builders and computing pioneers.
const SURNAMES: [&str; 56] = [
    "ampere",
    "arup",
    "babbage",
    "bazalgette",
    "bell",
    "bessemer",
    "boole",
    "brunel",
    "carnot",
    "curie",
    "diesel",
    "dijkstra",
    "eads",
    "eiffel",
    "ellet",
    "faraday",
    "fulton",
    "gauss",
    "goethals",
    "hamilton",
    "hertz",
    "hollerith",
    "hopper",
    "hypatia",
    "johnson",
    "joule",
    "kelvin",
    "kilby",
    "lamarr",
    "lamport",
    "lesseps",
    "liskov",
    "lovelace",
    "maxwell",
    "mclean",
    "meitner",
    "moore",
    "naur",
    "newcomen",
    "noether",
    "ohm",
    "otis",
    "perronet",
    "rankine",
    "rennie",
    "roebling",
    "shannon",
    "smeaton",
    "stevin",
    "telford",
    "tesla",
    "turing",
    "vauban",
    "volta",
    "watt",
    "zuse",
];

/// Generates an unused name such as `brisk_hopper` from a random number. Appends a number if all combinations are
/// taken.
pub(super) fn generate(random: u64, is_taken: impl Fn(&str) -> bool) -> String {
    let adjectives = ADJECTIVES.len() as u64;
    let surnames = SURNAMES.len() as u64;
    let pairs = adjectives * surnames;
    let start = random % pairs;
    for round in 0u64.. {
        for step in 0..pairs {
            let pair = (start + step) % pairs;
            let adjective = ADJECTIVES[(pair / surnames) as usize];
            let surname = SURNAMES[(pair % surnames) as usize];
            let name = match round {
                0 => format!("{adjective}_{surname}"),
                number => format!("{adjective}_{surname}{number}"),
            };
            if !is_taken(&name) {
                return name;
            }
        }
    }
    unreachable!("the loop is unbounded")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn names_never_run_out_and_never_repeat() {
        let mut taken = BTreeSet::new();
        for _ in 0..ADJECTIVES.len() * SURNAMES.len() + 10 {
            let name = generate(12_345, |name| taken.contains(name));
            assert!(name.parse::<gantry_model::Name>().is_ok(), "{name}");
            assert!(taken.insert(name));
        }
    }
}
