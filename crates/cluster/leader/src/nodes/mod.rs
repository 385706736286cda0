//! The nodes as the leader knows them: their registration, their leases and the reports of their agents.

mod closed_ports;
mod confidential;
mod csi;
mod declared;
pub mod duplicate;
mod info;
mod lease;
mod register;
mod report;
mod static_addresses;
mod withdrawal;

pub use confidential::concealed_message;
pub use info::{NodeInfo, is_valid_name};
pub use lease::Leases;
pub use register::{register, register_all};
pub use report::{Report, promotion_event, report, rerun_warning};
pub use withdrawal::Withdrawal;
