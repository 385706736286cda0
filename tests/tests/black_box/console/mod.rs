//! The web console: its gateway, the methods that it calls, and the page in a real browser.

mod browser;
mod gateway;
mod proxy;
mod usage;
