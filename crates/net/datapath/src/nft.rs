//! Commits nftables transactions by running `nft`. Each run takes 2.5 ms, or longer with many rules. Small transactions
//! avoid that cost (`nft_netlink`).

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::process::Output;

use crate::watch::DriftWatcher;
use crate::{NetworkError, program};

/// Commits one transaction atomically.
pub(crate) async fn commit(table: &str, text: &str) -> Result<(), NetworkError> {
    let output = run(&["-f", "-"], text).await?;
    if output.status.success() {
        return Ok(());
    }
    let message = String::from_utf8_lossy(&output.stderr);
    let message = message.lines().next().unwrap_or("unknown error").to_string();
    let table = table.to_string();
    Err(NetworkError::Rules { table, message })
}

/// Replaces a whole table. `render` returns the ruleset for a given table name.
///
/// If one transaction deleted and re-added the table, a packet in flight could traverse the new chains while they are
/// still empty, or look up elements of old maps that are already deleted. A temporary table with the same content
/// therefore covers the gap, so that one of the two is always complete. A temporary table left by an interrupted
/// replacement is replaced first.
pub(crate) async fn replace(
    watch: &DriftWatcher,
    table: &str,
    render: impl Fn(&str) -> String,
) -> Result<(), NetworkError> {
    if !has_table(table).await? {
        return watch.tracked(commit(table, &render(table))).await;
    }
    let stand_in = temporary_table(table);
    watch.tracked(commit(&stand_in, &render(&stand_in))).await?;
    watch.tracked(commit(table, &render(table))).await?;
    watch.tracked(commit(&stand_in, &removal(&stand_in).await?)).await
}

fn temporary_table(table: &str) -> String {
    format!("{table}_next")
}

/// Returns whether the table exists.
pub(crate) async fn has_table(table: &str) -> Result<bool, NetworkError> {
    exists(&["-t", "list", "table", "ip", table]).await
}

/// Returns whether the chain exists in the table.
pub(crate) async fn has_chain(table: &str, chain: &str) -> Result<bool, NetworkError> {
    exists(&["-t", "list", "chain", "ip", table, chain]).await
}

/// Returns the output of `nft list`, numeric and without counters. Empty if the object no longer exists.
pub(crate) async fn list_with_elements(object: &[&str]) -> Result<String, NetworkError> {
    let output = run(&[&["-n", "-s", "list"][..], object].concat(), "").await?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the elements of a set of IPv4 addresses. A set that does not exist has none.
pub(crate) async fn addresses_in(table: &str, set: &str) -> Result<BTreeSet<Ipv4Addr>, NetworkError> {
    let listing = list_with_elements(&["set", "ip", table, set]).await?;
    let words = listing.split(|character: char| character == ',' || character.is_whitespace());
    Ok(words.filter_map(|word| word.parse().ok()).collect())
}

async fn exists(arguments: &[&str]) -> Result<bool, NetworkError> {
    Ok(run(arguments, "").await?.status.success())
}

async fn run(arguments: &[&str], input: &str) -> Result<Output, NetworkError> {
    program::run("nft", arguments, input)
        .await?
        .ok_or_else(|| NetworkError::Program {
            program: "nft",
            source: nix::errno::Errno::ENOENT.into(),
        })
}

/// Removes the table and its temporary table, if they exist, in one transaction.
pub(crate) async fn delete_table(table: &str) -> Result<(), NetworkError> {
    let text = removal(&temporary_table(table)).await? + &removal(table).await?;
    commit(table, &text).await
}

async fn removal(table: &str) -> Result<String, NetworkError> {
    let mut text = format!("add table ip {table}\ndelete table ip {table}\n");
    if has_table_ipv6(table).await? {
        text += &removal_ipv6(table);
    }
    Ok(text)
}

fn removal_ipv6(table: &str) -> String {
    format!("delete table ip6 {table}\n")
}

async fn has_table_ipv6(table: &str) -> Result<bool, NetworkError> {
    exists(&["-t", "list", "table", "ip6", table]).await
}

/// Removes the IPv6 table if it exists.
pub(crate) async fn remove_ipv6(watch: &DriftWatcher, table: &str) -> Result<(), NetworkError> {
    if has_table_ipv6(table).await? {
        watch.tracked(commit(table, &removal_ipv6(table))).await?;
    }
    Ok(())
}
