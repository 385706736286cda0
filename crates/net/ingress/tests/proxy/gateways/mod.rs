//! Gateways: their listeners, relayed connections, and TLS on both sides.

mod backends;
mod fixture;
mod hosts;
mod listeners;
mod pki;
mod relays;
