//! `logging`: log retention on the node, and log drivers.

use gantry_model::spec::LogLimits;

use super::keys;
use super::scalar::{count, non_empty_text, size, text};
use crate::yaml::cursor::Cursor;

/// Docker's file-based log drivers, which match how every node stores logs.
const FILE_DRIVERS: &[&str] = &["json-file", "local"];

/// Reads the driver and its options. With any driver, logs are also stored on the node.
pub(crate) fn logging(at: &Cursor<'_>) -> Option<LogLimits> {
    let at = &at.deferring();
    at.check_keys(keys::LOGGING);
    let driver = at.get("driver");
    let other_driver = driver
        .and_then(|driver| non_empty_text(&driver))
        .filter(|name| !FILE_DRIVERS.contains(&name.as_str()));
    if let Some(name) = other_driver {
        if let Some(mut log) = LogLimits::of_driver(&name) {
            if let Some(options) = at.get("options") {
                driver_options(&options, &mut log);
            }
            return Some(log);
        }
        at.warn_key(format!(
            "driver '{name}' has no effect: logs are stored on the node and read with `gantry logs`"
        ));
        return None;
    }
    let options = at.get("options")?;
    options.check_options(keys::LOGGING_OPTIONS);
    Some(LogLimits {
        size_max: options.read("max-size", size),
        files_max: options.read("max-file", count),
        driver: None,
    })
}

fn driver_options(at: &Cursor<'_>, log: &mut LogLimits) {
    for entry in at
        .entries()
        .iter()
        .filter(|entry| !entry.is_null() && !entry.is_empty_text())
    {
        if let Some(value) = text(entry)
            && let Err(reason) = log.set_driver_option(entry.key(), &value)
        {
            entry.error_key(reason.to_string(), None);
        }
    }
}
