//! Compares nftables tables in the kernel with the text that they were loaded from.
//!
//! `nft` does not list rules as they were written, and tables are changed incrementally. The text is therefore loaded into a
//! temporary network namespace, and the two listings are compared.
//!
//! **Invariant:** a comparison changes nothing in the node's namespace.

use std::collections::BTreeMap;

use crate::{NetworkError, namespace, nft};

/// The lines of each chain, set and other object, by the first line of its table and its own.
type Objects<'a> = BTreeMap<(&'a str, &'a str), Vec<&'a str>>;

/// Returns whether `table` differs from what `text` creates, in any family that the text uses. A text that the kernel rejects
/// creates nothing, so no table differs from it.
pub(crate) async fn is_modified(table: &str, text: String) -> Result<bool, NetworkError> {
    if !nft::has_table(table).await? {
        return Ok(true);
    }
    let name = table.to_string();
    let load = async move {
        nft::commit(&name, &text).await?;
        nft::list_with_elements(&["ruleset"]).await
    };
    let expected = match namespace::in_temporary(load).await {
        Err(NetworkError::Rules { .. }) => return Ok(false),
        listing => listing?,
    };
    let mut present = String::new();
    for line in expected.lines().filter(|line| line.starts_with("table ")) {
        let object: Vec<&str> = line.split(' ').take(3).collect();
        present += &nft::list_with_elements(&object).await?;
    }
    // Without a listing, nothing shows that the table is intact.
    Ok(expected.is_empty() || parse(&present) != parse(&expected))
}

/// Parses a listing, without what depends on the history of a table or on its namespace: the order of objects and elements,
/// elements that packets add, and conntrack timeouts, whose defaults are sysctls.
fn parse(listing: &str) -> Objects<'_> {
    let mut objects = Objects::new();
    let mut key = ("", "");
    for line in listing.lines().filter(|line| !line.is_empty()) {
        // Newer versions append the number of elements to a set's size.
        let text = line.split(" # ").next().unwrap_or(line).trim();
        if line.starts_with("table ") {
            key = (text, "");
        } else if !line.starts_with("\t\t") {
            key.1 = text;
        }
        if !text.starts_with("policy = ") {
            objects.entry(key).or_default().push(text);
        }
    }
    objects.values_mut().for_each(normalize_elements);
    objects
}

fn normalize_elements(lines: &mut Vec<&str>) {
    const START: &str = "elements = {";
    let Some(first) = lines.iter().position(|line| line.starts_with(START)) else {
        return;
    };
    let listed = lines.split_off(first);
    if lines
        .iter()
        .any(|line| line.starts_with("flags ") && line.contains("dynamic"))
    {
        return;
    }
    let elements = listed
        .into_iter()
        .flat_map(|line| line.trim_start_matches(START).split([',', '}']));
    lines.extend(elements.map(str::trim).filter(|element| !element.is_empty()));
    lines[first..].sort_unstable();
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHAIN: &str = "\tchain c {\n\t\tip saddr @s accept\n\t\tdrop\n\t}\n\n";

    fn set(flags: &str, elements: &str) -> String {
        format!("\tset s {{\n\t\tflags {flags}\n\t\telements = {{ {elements} }}\n\t}}\n\n")
    }

    fn is_same(left: &str, right: &str) -> bool {
        let [left, right] = [left, right].map(|objects| format!("table ip t {{\n{objects}}}\n"));
        parse(&left) == parse(&right)
    }

    #[test]
    fn only_the_order_of_rules_matters() {
        let ascending = set("interval", "1, 2,\n\t\t\t     3");
        let descending = set("interval", "3, 2,\n\t\t\t     1");
        assert!(is_same(&format!("{ascending}{CHAIN}"), &format!("{CHAIN}{descending}")));
        assert!(!is_same(&ascending, &set("interval", "1, 2")));
        assert!(!is_same(CHAIN, "\tchain c {\n\t\tdrop\n\t\tip saddr @s accept\n\t}\n"));
        assert!(!is_same(CHAIN, &format!("\tflags dormant\n{CHAIN}")));
    }

    #[test]
    fn elements_that_packets_add_are_ignored() {
        let empty = "\tset s {\n\t\tflags dynamic,timeout\n\t}\n";
        assert!(is_same(&set("dynamic,timeout", "1 expires 3s"), empty));
    }
}
