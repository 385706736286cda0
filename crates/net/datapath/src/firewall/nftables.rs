//! Reads and changes the tables of firewalls that use nftables directly, as firewalld does.

use std::hash::{DefaultHasher, Hash, Hasher};

use super::accepts::Edit;
use super::listing;
use super::table::{Hook, Table};
use crate::{NetworkError, nft, program};

/// Returns the tables that filter in one of the `wanted` hooks, each as its family and name.
pub(super) async fn filter_tables(wanted: &[Hook]) -> Result<Vec<String>, NetworkError> {
    let listed = program::read("nft", &["list", "chains"]).await?.unwrap_or_default();
    let tables = listed.split_inclusive("\n}\n").filter_map(|chains| {
        let words: Vec<&str> = chains.split_whitespace().take(3).collect();
        let ["table", family @ ("ip" | "ip6" | "inet"), name] = words[..] else {
            return None;
        };
        let mut hooks = chains.split("type filter hook ").skip(1);
        let filters = hooks.any(|rest| {
            rest.split(' ')
                .next()
                .and_then(Hook::parse)
                .is_some_and(|hook| wanted.contains(&hook))
        });
        filters.then(|| format!("{family} {name}"))
    });
    Ok(tables.collect())
}

/// Reads a table. Returns `None` if it no longer exists.
pub(super) async fn read(table: &str) -> Result<Option<Table>, NetworkError> {
    let listed = program::read("nft", &["--handle", "--stateless", "list", "table", table]).await?;
    Ok(listed.map(|text| listing::parse(table, &text)))
}

/// Changes a chain in one transaction.
pub(super) async fn apply(table: &str, edit: &Edit<'_>) -> Result<(), NetworkError> {
    let chain = format!("{table} {}", edit.chain);
    let command = match edit.before {
        Some((_, rule)) => format!("insert rule {chain} position {}", rule.handle),
        None => format!("add rule {chain}"),
    };
    let mut text = String::new();
    for (accept, comment) in &edit.added {
        let expression = accept.expression();
        text.push_str(&format!("{command} {expression} accept comment \"{comment}\"\n"));
    }
    for rule in &edit.removed {
        text.push_str(&format!("delete rule {chain} handle {}\n", rule.handle));
    }
    nft::commit(table, &text).await
}

/// Makes `commands` the content of the `inet` table `name`, or removes the table if there are none. Returns whether the
/// table had other content.
pub(super) async fn ensure_table(name: &str, commands: &str) -> Result<bool, NetworkError> {
    let mut hasher = DefaultHasher::new();
    commands.hash(&mut hasher);
    let marker = format!("comment \"{:016x}\"", hasher.finish());
    let listed = program::read("nft", &["list", "chain", "inet", name, "version"]).await?;
    let mut text = format!("add table inet {name}\ndelete table inet {name}\n");
    match listed {
        None if commands.is_empty() => return Ok(false),
        Some(listed) if listed.contains(&marker) => return Ok(false),
        Some(_) if commands.is_empty() => {}
        Some(_) | None => text.push_str(&format!(
            "add table inet {name}\nadd chain inet {name} version\nadd rule inet {name} version return {marker}\n{commands}"
        )),
    }
    nft::commit(name, &text).await.map(|()| true)
}
